//! The default consistency levels of the shell, COPY and the driver.

use std::process::{Command, Output};
use std::time::Duration;

use helenus_driver::blocking::Session;
use helenus_launcher::{Node, TempDir, binary};

use crate::cluster::{TestCluster, await_status};
use crate::protection::{assert_refused, text};

const SCHEMA: &str = "
    CREATE KEYSPACE k WITH replication = {'class': 'NetworkTopologyStrategy', 'datacenter1': 3};
    CREATE TABLE k.t (k int PRIMARY KEY, v text);";
const SELECT: &str = "SELECT v FROM k.t WHERE k = 1;";
const UNAVAILABLE: &str = "Cannot achieve consistency level LOCAL_QUORUM";

fn shell(dir: &TempDir, node: &Node, options: &[&str], script: &str) -> Output {
    let mut command = Command::new(binary());
    command.args(["shell", &node.address.to_string(), "--output", "csv", "-e", script]);
    command.args(options).env("HOME", dir.path()).current_dir(dir.path()).output().unwrap()
}

fn assert_prints(output: &Output, expected: &str) {
    assert!(output.status.success() && text(output).contains(expected), "{output:?}");
}

#[test]
fn lone_node_serves_a_keyspace_of_three_replicas() {
    let dir = TempDir::new();
    let node = Node::start(dir.path(), &[]);
    let run = |script: &str| shell(&dir, &node, &[], script);
    assert_prints(&run(&format!("{SCHEMA} CONSISTENCY")), "level is LOCAL_QUORUM");
    assert_prints(&run(&format!("INSERT INTO k.t (k, v) VALUES (1, 'old'); {SELECT}")), "old");
    assert_prints(&run("UPDATE k.t SET v = 'new' WHERE k = 1 IF v = 'old'"), "True");
    assert_prints(&run("UPDATE k.t SET v = 'lost' WHERE k = 1 IF v = 'old'"), "False,new");
    let plan = text(&run(&format!("EXPLAIN {SELECT}")));
    assert!(plan.contains("ONE") && !plan.contains("rejected"), "{plan}");
    let copies = "COPY k.t TO 'a.csv'; TRUNCATE k.t; COPY k.t FROM 'a.csv';
        COPY (SELECT * FROM k.t) TO STDOUT";
    assert_prints(&run(copies), "1,new");

    let logged = "BEGIN BATCH INSERT INTO k.t (k, v) VALUES (2, 'a');
        INSERT INTO k.t (k, v) VALUES (3, 'b'); APPLY BATCH; SELECT count(*) FROM k.t";
    assert_prints(&run(logged), "count\n3");
    // The attempt at the default level must not have written the part that was available.
    let batch = "CREATE KEYSPACE a; CREATE TABLE a.c (k int PRIMARY KEY, n counter);
        CREATE TABLE k.c (k int PRIMARY KEY, n counter);
        BEGIN COUNTER BATCH UPDATE a.c SET n = n + 7 WHERE k = 1;
        UPDATE k.c SET n = n + 7 WHERE k = 1; APPLY BATCH; SELECT k, n FROM a.c";
    assert_prints(&run(batch), "1,7");

    let chosen = run(&format!("CONSISTENCY LOCAL_QUORUM; {SELECT}"));
    assert_refused(&chosen, UNAVAILABLE);
    assert_refused(&chosen, "`helenus status` shows");
    assert_refused(&shell(&dir, &node, &["--consistency-level=LOCAL_QUORUM"], SELECT), UNAVAILABLE);
    let conditional = "CONSISTENCY LOCAL_QUORUM; DELETE FROM k.t WHERE k = 1 IF EXISTS";
    assert_refused(&run(conditional), UNAVAILABLE);
    assert_prints(&run(SELECT), "new");
}

#[test]
fn last_live_node_of_a_cluster_answers_only_at_a_chosen_level() {
    let cluster = TestCluster::new(&[]);
    let mut nodes = cluster.start([0, 1, 2], Duration::ZERO);
    await_status(&cluster, 0, 3, 0);
    let (dir, node) = (&cluster.dirs[0], nodes.remove(0));
    let insert = "INSERT INTO k.t (k, v) VALUES (1, 'kept');";
    assert_prints(&shell(dir, &node, &[], &format!("{SCHEMA} CONSISTENCY ALL; {insert}")), "ALL");
    for peer in nodes {
        peer.stop();
    }
    await_status(&cluster, 0, 1, 2);

    std::fs::write(dir.path().join("a.csv"), "2,copied\n").unwrap();
    let copies = [
        "COPY k.t TO STDOUT WITH MAXATTEMPTS = 1",
        "COPY (SELECT * FROM k.t) TO STDOUT WITH MAXATTEMPTS = 1",
        "COPY k.t FROM 'a.csv' WITH MAXATTEMPTS = 1",
    ];
    for statement in [&[SELECT, insert][..], &copies].concat() {
        assert_refused(&shell(dir, &node, &[], statement), UNAVAILABLE);
        assert_prints(&shell(dir, &node, &["--consistency-level=ONE"], statement), "");
    }
    let conditional = "CONSISTENCY ONE; DELETE FROM k.t WHERE k = 1 IF EXISTS";
    assert_refused(&shell(dir, &node, &[], conditional), "level SERIAL");

    let cqlsh = |script: &str| shell(dir, &node, &["--as-cqlsh"], script);
    assert_prints(&cqlsh("CONSISTENCY"), "level is ONE");
    assert_prints(&cqlsh(SELECT), "kept");
    for statement in copies {
        assert_refused(&cqlsh(statement), UNAVAILABLE);
        assert_prints(&cqlsh(&format!("CONSISTENCY ONE; {statement}")), "");
    }
}

#[test]
fn driver_decides_conditions_at_serial() {
    let cluster = TestCluster::new(&[]);
    let nodes = cluster.start([0, 1, 2], Duration::ZERO);
    await_status(&cluster, 0, 3, 0);
    assert_prints(&shell(&cluster.dirs[0], &nodes[0], &[], SCHEMA), "");
    let session = Session::connect([nodes[0].address.to_string()]).unwrap();
    let plan = session.query("EXPLAIN DELETE FROM k.t WHERE k = 1 IF EXISTS", ()).unwrap();
    let plan = format!("{:?}", plan.to_vec::<(String, String)>().unwrap());
    assert!(plan.contains("SERIAL") && !plan.contains("LOCAL_SERIAL"), "{plan}");
}
