//! One node of three has a slow disk: who reads through it is answered by the others.

use cql_lite::wire::{Consistency, ResultBody};

use super::*;
use crate::tests::run_at;

const SLOW: usize = 0;
const ROWS: usize = 120;
/// What the node waits for its disk, at most.
const DELAY: Duration = Duration::from_millis(800);

/// Rows of which the node has nothing in memory, and neither has its operating system.
fn cluster(seed: u64, speculative_retry: &str) -> Lab {
    let mut lab = Lab::of_three(seed);
    let all = "{'class': 'SimpleStrategy', 'replication_factor': 3}";
    let table = format!(
        "CREATE TABLE k.t (a int PRIMARY KEY, v text) \
         WITH compression = {{'enabled': false}} AND speculative_retry = '{speculative_retry}'"
    );
    for text in [&format!("CREATE KEYSPACE k WITH replication = {all}"), &table] {
        run_at(&lab.node(SLOW), text, Consistency::One).unwrap();
    }
    let value = "s".repeat(8000);
    for row in 0..ROWS {
        let text = format!("INSERT INTO k.t (a, v) VALUES ({row}, '{value}')");
        run_at(&lab.node(SLOW), &text, Consistency::All).unwrap();
    }
    let node = lab.node(SLOW);
    let flushed = node.engine().flush(None).unwrap();
    lab.run_until("it is flushed", |_| node.engine().is_flushed(None, flushed));
    drop(node);
    lab.crash(SLOW);
    lab.machines[SLOW].disk.set_cold(1.0);
    lab.begin(SLOW, &[1, 2]);
    lab.run_until("it comes back", |lab| lab.has_started(SLOW));
    lab.run_until("all know of all", |lab| lab.unheard().is_empty());
    lab
}

impl Lab {
    /// How long it takes to read some of the rows through the slow node, each for the first time.
    fn read_through_slow(&self, rows: std::ops::Range<usize>, level: Consistency) -> Vec<Duration> {
        let read = |row| {
            let began = self.clock.monotonic();
            let text = format!("SELECT v FROM k.t WHERE a = {row}");
            match run_at(&self.node(SLOW), &text, level).unwrap() {
                ResultBody::Rows(found) => assert_eq!(found.len(), 1, "row {row}"),
                other => panic!("{other:?}"),
            }
            self.clock.monotonic() - began
        };
        rows.map(read).collect()
    }
}

#[test]
fn others_are_asked_instead_of_a_slow_disk_and_soon_before_it() {
    for (seed, level) in [(41, Consistency::One), (42, Consistency::Quorum)] {
        let lab = cluster(seed, "99p");
        lab.machines[SLOW].group.set_worker_delay(DELAY);
        let took = lab.read_through_slow(0..ROWS, level);
        let longest = took.iter().max().unwrap();
        let late = Duration::from_millis(20)..Duration::from_millis(100);
        assert!(late.contains(longest), "{level:?}: {took:?}");
        // By now it is known how slow the disk is: nobody waits until it is late.
        let longest = took.iter().skip(ROWS / 2).max().unwrap();
        assert!(*longest < Duration::from_millis(20), "{level:?}: {took:?}");
    }
}

#[test]
fn others_are_asked_for_what_is_on_the_disk_only_if_the_table_allows_it() {
    for (speculative_retry, asked) in [("NEVER", false), ("ALWAYS", true)] {
        let lab = cluster(43, speculative_retry);
        let before = lab.sent();
        lab.read_through_slow(0..20, Consistency::One);
        // Connecting takes longer than all of them.
        lab.runtime.run_for(Duration::from_secs(1));
        assert_eq!(lab.sent() > before, asked, "{speculative_retry}");
    }
}

#[test]
fn others_are_asked_for_what_is_damaged_here() {
    let mut lab = cluster(44, "99p");
    let node = lab.node(SLOW);
    let table = node.metadata().schema().table("k", "t").unwrap().id;
    let (file, bytes) = node.engine().table_files(table).pop().unwrap();
    let path = format!("/data/engine/tables/{:08x}/{file}", table.0);
    // In the middle of its blocks.
    lab.machines[SLOW].disk.flip_bit(path.as_ref(), bytes * 4).unwrap();
    lab.read_through_slow(0..ROWS, Consistency::One);
    assert!(!node.engine().damages().is_empty());
    drop(node);
    // What is at its end must be right for it to be opened.
    lab.crash(SLOW);
    lab.machines[SLOW].disk.flip_bit(path.as_ref(), bytes * 8 - 9).unwrap();
    lab.begin(SLOW, &[1, 2]);
    lab.run_until("it comes back", |lab| lab.has_started(SLOW));
    lab.run_until("all know of all", |lab| lab.unheard().is_empty());
    lab.read_through_slow(0..ROWS, Consistency::One);
}
