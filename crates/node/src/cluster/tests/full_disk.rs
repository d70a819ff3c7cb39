//! One node of three has a full disk: clients notice nothing, through whichever node they come.

use cql_lite::wire::{Consistency, ResultBody};

use super::*;
use crate::tests::run_at;

const QUORUM: Consistency = Consistency::Quorum;
const FULL: usize = 1;

fn cluster(seed: u64) -> Lab {
    let lab = Lab::of_three(seed);
    for text in [
        "CREATE KEYSPACE k WITH replication = {'class': 'NetworkTopologyStrategy', 'datacenter1': 3}",
        "CREATE TABLE k.t (a int PRIMARY KEY, v text)",
        "CREATE TABLE k.n (a int PRIMARY KEY, v counter)",
    ] {
        run_at(&lab.node(0), text, Consistency::One).unwrap();
    }
    lab.runtime.run_for(Duration::from_secs(5));
    lab
}

impl Lab {
    /// A statement that must succeed, and soon.
    fn ask(&self, at: usize, text: &str, level: Consistency) -> ResultBody {
        let began = self.clock.monotonic();
        let done = run_at(&self.node(at), text, level);
        let took = self.clock.monotonic() - began;
        let start = &text[..text.len().min(60)];
        let done = done.unwrap_or_else(|error| panic!("through {at}: {start}: {error}, {took:?}"));
        assert!(took < Duration::from_secs(1), "through {at}: {start}: {took:?}");
        done
    }

    fn count(&self, at: usize, text: &str, level: Consistency) -> usize {
        match self.ask(at, text, level) {
            ResultBody::Rows(rows) => rows.len(),
            other => panic!("{other:?}"),
        }
    }

    /// So many rows that segments of the log and memtables are used up, through each node by turns.
    fn write_large(&self, rows: std::ops::Range<usize>) {
        let value = "f".repeat(4000);
        for row in rows {
            let text = format!("INSERT INTO k.t (a, v) VALUES ({row}, '{value}')");
            self.ask(row % 3, &text, QUORUM);
        }
    }
}

#[test]
fn clients_notice_nothing_of_a_full_disk_and_the_node_has_everything_when_there_is_room() {
    let lab = cluster(31);
    lab.write_large(0..30);
    lab.machines[FULL].disk.set_full(true);
    lab.write_large(30..300);
    let why = lab.node(FULL).readiness().unwrap_err();
    assert!(why.contains("the disk is full"), "{why}");
    let before = lab.count(FULL, "SELECT a FROM k.t", Consistency::One);
    assert!(before < 250, "{before} rows: the disk was not full");
    for at in 0..3 {
        for row in (at..300).step_by(7) {
            assert_eq!(lab.count(at, &format!("SELECT v FROM k.t WHERE a = {row}"), QUORUM), 1);
        }
        assert_eq!(lab.count(at, "SELECT a FROM k.t", QUORUM), 300 + 2 * at);
        let batch = format!(
            "BEGIN BATCH INSERT INTO k.t (a) VALUES ({}); INSERT INTO k.t (a) VALUES ({}); APPLY BATCH",
            300 + 2 * at,
            301 + 2 * at
        );
        lab.ask(at, &batch, QUORUM);
        lab.ask(at, "UPDATE k.n SET v = v + 1 WHERE a = 1", QUORUM);
    }
    // A minute later it is as good.
    lab.runtime.run_for(Duration::from_secs(60));
    lab.write_large(306..330);

    lab.machines[FULL].disk.set_full(false);
    lab.run_until("it takes writes", |lab| lab.node(FULL).engine().disk_full().is_none());
    lab.run_until("hints are delivered", |lab| {
        lab.count(FULL, "SELECT a FROM k.t", Consistency::One) == 330
    });
    let counted = "SELECT a FROM k.n WHERE a = 1 AND v = 3 ALLOW FILTERING";
    lab.run_until("counters too", |lab| lab.count(FULL, counted, Consistency::One) == 1);
    lab.write_large(330..360);
    assert_eq!(lab.count(FULL, "SELECT a FROM k.t", Consistency::All), 360);
}

#[test]
fn what_is_decided_on_the_schema_while_a_disk_is_full_applies_there_when_there_is_room() {
    let lab = cluster(32);
    lab.write_large(0..30);
    lab.machines[FULL].disk.set_full(true);
    lab.write_large(30..100);
    run_at(&lab.node(0), "CREATE TABLE k.later (a int PRIMARY KEY)", QUORUM).unwrap();
    run_at(&lab.node(0), "TRUNCATE k.t", QUORUM).unwrap();
    for row in 0..20 {
        let at = [0, 2][row % 2];
        lab.ask(at, &format!("INSERT INTO k.later (a) VALUES ({row})"), QUORUM);
        lab.ask(at, &format!("INSERT INTO k.t (a) VALUES ({row})"), QUORUM);
    }
    // It does not know what the others have truncated: by its word, writes would be lost.
    assert_eq!([0, 1, 2].map(|at| lab.node(at).serves()), [true, false, true]);
    lab.runtime.run_for(Duration::from_secs(30));
    let version = |lab: &Lab, at| lab.node(at).metadata().state().version;
    assert!(version(&lab, FULL) < version(&lab, 0));

    lab.machines[FULL].disk.set_full(false);
    lab.run_until("it catches up", |lab| version(lab, FULL) == version(lab, 0));
    for table in ["later", "t"] {
        let text = format!("SELECT a FROM k.{table}");
        lab.run_until(table, |lab| lab.count(FULL, &text, Consistency::One) == 20);
    }
    assert!(lab.node(FULL).engine().failure().is_none() && lab.node(FULL).serves());
    run_at(&lab.node(FULL), "CREATE TABLE k.last (a int PRIMARY KEY)", QUORUM).unwrap();
}
