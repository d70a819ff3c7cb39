//! How far a node goes when its disk fails it, as `disk_failure_policy` and
//! `commit_failure_policy` say.

use std::time::Duration;

use super::lived::files;
use super::*;
use helenus_common::config::{CommitFailurePolicy, DiskFailurePolicy};

/// What became of a node.
#[derive(Debug, PartialEq, Eq)]
enum Fate {
    Serves,
    ServesNobody,
    MustEnd,
}

fn fate(lab: &Lab, node: &Node) -> Fate {
    lab.runtime.run_for(Duration::from_secs(3));
    match (node.shared.faults.fatal(), node.engine().is_drained()) {
        (Some(why), _) => {
            let doomed = node.clone();
            let doom = lab.runtime.block_on(1000, async move { doomed.doomed().await }).unwrap();
            assert_eq!(doom, Doom::Failed(why.to_owned()));
            Fate::MustEnd
        }
        (None, true) => Fate::ServesNobody,
        (None, false) => Fate::Serves,
    }
}

#[test]
fn a_log_that_cannot_be_synced_has_the_consequences_that_are_configured() {
    for (commit_failure_policy, expected) in [
        (CommitFailurePolicy::StopCommit, Fate::Serves),
        (CommitFailurePolicy::Stop, Fate::ServesNobody),
        (CommitFailurePolicy::Die, Fate::MustEnd),
    ] {
        let lab = Lab::new();
        let config = Config { commit_failure_policy, ..Config::default() };
        let node = lab.open_with(config).unwrap();
        fill(&node);
        assert_eq!(fate(&lab, &node), Fate::Serves);
        lab.disk.fail_sync(true);
        drop(run(&node, "INSERT INTO k.t (k) VALUES (10)"));
        assert_eq!(fate(&lab, &node), expected, "{commit_failure_policy:?}");
        assert!(run(&node, "INSERT INTO k.t (k) VALUES (11)").is_err());
    }
}

#[test]
fn a_damaged_sstable_has_the_consequences_that_are_configured() {
    for (disk_failure_policy, expected) in [
        (DiskFailurePolicy::Ignore, Fate::Serves),
        (DiskFailurePolicy::Stop, Fate::Serves),
        (DiskFailurePolicy::StopParanoid, Fate::ServesNobody),
        (DiskFailurePolicy::Die, Fate::MustEnd),
    ] {
        let lab = Lab::new();
        let config = Config { disk_failure_policy, block_cache_bytes: 0, ..Config::default() };
        let node = lab.open_with(config).unwrap();
        fill(&node);
        node.engine().flush(None).unwrap();
        assert_eq!(fate(&lab, &node), Fate::Serves);
        for (path, _) in files(&lab.disk, Path::new("/data/engine/tables")) {
            lab.disk.flip_bit(&path, 130 * 8).unwrap();
        }
        assert!(run(&node, "SELECT * FROM k.t").is_err());
        assert_eq!(fate(&lab, &node), expected, "{disk_failure_policy:?}");
    }
}

#[test]
fn a_disk_that_refuses_to_read_stops_a_node_that_is_to_stop() {
    let lab = Lab::new();
    let disk_failure_policy = DiskFailurePolicy::Stop;
    let config = Config { disk_failure_policy, block_cache_bytes: 0, ..Config::default() };
    let node = lab.open_with(config).unwrap();
    fill(&node);
    node.engine().flush(None).unwrap();
    assert_eq!(fate(&lab, &node), Fate::Serves);
    lab.disk.fail_one_call_after(0, std::io::ErrorKind::Other);
    assert!(run(&node, "SELECT * FROM k.t").is_err());
    assert_eq!(fate(&lab, &node), Fate::ServesNobody);
    let why = node.readiness().unwrap_err();
    assert!(why.contains("its disk failed: /data/engine/tables/"), "{why}");
}
