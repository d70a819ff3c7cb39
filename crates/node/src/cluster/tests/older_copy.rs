//! A node that has lost some of what it had counted: it came back with an older copy of its directory, or
//! a file was damaged.

use cql_lite::wire::{Consistency, ResultBody};

use super::*;
use crate::tests::{run_at, use_runtime};

/// Two nodes with a table of counters on both.
fn of_two(seed: u64) -> Lab {
    let mut lab = Lab::new(seed, 2);
    (0..2).for_each(|at| lab.begin(at, &[0, 1]));
    lab.run_until("both start", |lab| (0..2).all(|at| lab.has_started(at)));
    lab.run_until("both are normal", |lab| lab.normal(0) == 2 && lab.normal(1) == 2);
    use_runtime(&lab.runtime);
    let replication = "{'class': 'SimpleStrategy', 'replication_factor': 2}";
    let schema = format!("CREATE KEYSPACE k WITH replication = {replication}");
    run_at(&lab.node(0), &schema, Consistency::One).unwrap();
    let table = "CREATE TABLE k.c (a int PRIMARY KEY, n counter)";
    run_at(&lab.node(0), table, Consistency::One).unwrap();
    lab
}

fn count(lab: &Lab, at: usize) -> i64 {
    match run_at(&lab.node(at), "SELECT n FROM k.c WHERE a = 1", Consistency::All).unwrap() {
        ResultBody::Rows(rows) => {
            let bytes = rows.iter().next().unwrap()[0].unwrap().to_vec();
            i64::from_be_bytes(bytes.try_into().unwrap())
        }
        other => panic!("{other:?}"),
    }
}

fn add(lab: &Lab, at: usize, times: usize) {
    for _ in 0..times {
        let text = "UPDATE k.c SET n = n + 1 WHERE a = 1";
        run_at(&lab.node(at), text, Consistency::All).unwrap();
    }
}

/// What others have of its counters is newer than what it has: counted on from there under the same
/// name, it would replace theirs.
#[test]
fn what_was_counted_after_the_copy_stays() {
    let mut lab = of_two(31);
    add(&lab, 1, 5);

    let restart = |lab: &mut Lab| {
        lab.begin(1, &[0, 1]);
        lab.run_until("it comes back", |lab| lab.has_started(1));
        lab.runtime.run_for(Duration::from_secs(2));
    };
    let node = lab.node(1);
    lab.run(async move { node.close().await.unwrap() });
    lab.crash(1);
    let copy = lab.machines[1].disk.fork(5);
    restart(&mut lab);
    let generation = lab.node(1).identity().counter_generation;
    add(&lab, 1, 10);
    assert_eq!([count(&lab, 0), count(&lab, 1)], [15, 15]);

    lab.crash(1);
    lab.machines[1].disk = copy;
    restart(&mut lab);
    assert!(lab.node(1).identity().counter_generation > generation);
    add(&lab, 1, 1);
    assert_eq!([count(&lab, 0), count(&lab, 1)], [16, 16]);
    // Once is enough.
    let generation = lab.node(1).identity().counter_generation;
    let node = lab.node(1);
    lab.run(async move { node.close().await.unwrap() });
    lab.crash(1);
    restart(&mut lab);
    assert_eq!(lab.node(1).identity().counter_generation, generation);
}

/// The others still have what a damaged file of this node has counted.
#[test]
fn what_a_lost_file_has_counted_stays() {
    let lab = of_two(32);
    add(&lab, 1, 5);
    let node = lab.node(1);
    let table = node.metadata().schema().table("k", "c").unwrap().id;
    let flushed = node.engine().flush(Some(table)).unwrap();
    lab.run_until("it is flushed", |_| node.engine().is_flushed(Some(table), flushed));
    let (file, bytes) = node.engine().table_files(table).pop().unwrap();
    let disk = &lab.machines[1].disk;
    let path = format!("/data/engine/tables/{:08x}/{file}", table.0);
    disk.flip_bit(path.as_ref(), bytes * 4).unwrap();
    node.set_aside(&[file]).unwrap();
    add(&lab, 1, 1);
    assert_eq!([count(&lab, 0), count(&lab, 1)], [6, 6]);
}
