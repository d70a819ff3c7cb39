//! What the node says of its tables and of what it is busy with.

use std::net::SocketAddr;

use super::*;
use crate::running::RunningRequests;

/// The values of a view's rows, one column as a bigint.
fn bigints(node: &Node, statement: &str) -> Vec<i64> {
    let ResultBody::Rows(rows) = run(node, statement).unwrap() else { panic!("no rows") };
    let value = |bytes: Option<&[u8]>| i64::from_be_bytes(bytes.unwrap().try_into().unwrap());
    rows.iter().map(|row| value(row[0])).collect()
}

#[test]
fn estimates_of_all_ranges_are_what_there_is() {
    let lab = Lab::new();
    let node = lab.open().unwrap();
    run(
        &node,
        "CREATE KEYSPACE e WITH replication = {'class': 'SimpleStrategy', 'replication_factor': 1}",
    )
    .unwrap();
    run(&node, "CREATE TABLE e.t (k int PRIMARY KEY, v text)").unwrap();
    let of = "WHERE keyspace_name = 'e' AND table_name = 't'";
    let counts = |node: &Node, table: &str| {
        bigints(node, &format!("SELECT partitions_count FROM system.{table} {of}"))
    };
    assert_eq!(counts(&node, "size_estimates"), vec![0; 17], "16 ranges, one around the end");
    for k in 0..500 {
        run(&node, &format!("INSERT INTO e.t (k, v) VALUES ({k}, 'twenty bytes of text')"))
            .unwrap();
    }
    let estimates = counts(&node, "size_estimates");
    assert_eq!(estimates.iter().sum::<i64>(), 500);
    let share = estimates.iter().max().unwrap() - estimates.iter().min().unwrap();
    assert!(share > 0, "ranges are not equally wide: {estimates:?}");
    assert_eq!(counts(&node, "table_estimates").iter().sum::<i64>(), 1000, "of two kinds");
    let sizes =
        bigints(&node, &format!("SELECT mean_partition_size FROM system.size_estimates {of}"));
    assert!(sizes.iter().zip(&estimates).all(|(size, n)| (*size > 20) == (*n > 0)), "{sizes:?}");
    lab.close(node);
}

#[test]
fn a_request_is_listed_while_it_runs_with_what_it_waits() {
    let lab = Lab::new();
    let node = lab.open().unwrap();
    let text = "SELECT key FROM system.local";
    let statement = Arc::new(prepare(&node.metadata().schema(), None, text, None).unwrap());
    let running: Arc<RunningRequests> = Arc::default();
    let client: SocketAddr = ([10, 0, 0, 1], 40_000).into();
    let at = Duration::from_millis;
    let first = running.enter((client, 1), statement.clone(), 0, at(10));
    let second = running.enter((client, 2), statement.clone(), 3, at(5));
    first.waits(at(20));
    let all = running.all();
    assert_eq!(all.iter().map(|one| one.stream).collect::<Vec<_>>(), [2, 1], "the oldest first");
    assert_eq!((all[0].waited(at(50)), all[1].waited(at(50))), (at(0), at(30)));
    first.works(at(60));
    assert_eq!(running.all()[1].waited(at(500)), at(40));
    drop(second);
    let third = running.enter((client, 3), statement, 0, at(70));
    drop(first);
    assert_eq!(running.all().iter().map(|one| one.stream).collect::<Vec<_>>(), [3]);
    drop(third);
    assert!(running.all().is_empty());
    lab.close(node);
}
