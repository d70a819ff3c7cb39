//! Tests for `disk_failure_policy` and `commit_failure_policy`.

use std::time::Duration;

use super::populated_directory::read_all_files;
use super::*;
use crate::config::{CommitFailurePolicy, DiskFailurePolicy};

/// The state of a node after a failure.
#[derive(Debug, PartialEq, Eq)]
enum Outcome {
    Serving,
    Stopped,
    Exiting,
}

fn outcome(fixture: &Fixture, node: &Node) -> Outcome {
    fixture.runtime.run_for(Duration::from_secs(3));
    match (node.managed().failure_state.fatal_reason(), node.engine().is_drained()) {
        (Some(message), _) => {
            let handle = node.clone();
            let reason = fixture
                .runtime
                .block_on(1000, async move { handle.await_shutdown_reason().await })
                .unwrap();
            assert_eq!(reason, ShutdownReason::Failed(message.to_owned()));
            Outcome::Exiting
        }
        (None, true) => Outcome::Stopped,
        (None, false) => Outcome::Serving,
    }
}

#[test]
fn commit_log_sync_failure_follows_policy() {
    for (commit_failure_policy, expected) in [
        (CommitFailurePolicy::StopCommit, Outcome::Serving),
        (CommitFailurePolicy::Stop, Outcome::Stopped),
        (CommitFailurePolicy::Die, Outcome::Exiting),
    ] {
        let fixture = Fixture::new();
        let mut config = Config::default();
        config.failure_policies.commit = commit_failure_policy;
        let node = fixture.open_with(config).unwrap();
        create_test_tables(&node);
        assert_eq!(outcome(&fixture, &node), Outcome::Serving);
        fixture.disk.fail_sync(true);
        drop(run(&node, "INSERT INTO k.t (k) VALUES (10)"));
        assert_eq!(outcome(&fixture, &node), expected, "{commit_failure_policy:?}");
        assert!(run(&node, "INSERT INTO k.t (k) VALUES (11)").is_err());
    }
}

#[test]
fn sstable_corruption_follows_policy() {
    for (disk_failure_policy, expected) in [
        (DiskFailurePolicy::Ignore, Outcome::Serving),
        (DiskFailurePolicy::Stop, Outcome::Serving),
        (DiskFailurePolicy::StopParanoid, Outcome::Stopped),
        (DiskFailurePolicy::Die, Outcome::Exiting),
    ] {
        let fixture = Fixture::new();
        let mut config = Config::default();
        config.failure_policies.disk = disk_failure_policy;
        config.cache.file_cache_size.bytes = 0;
        let node = fixture.open_with(config).unwrap();
        create_test_tables(&node);
        node.engine().flush(None).unwrap();
        assert_eq!(outcome(&fixture, &node), Outcome::Serving);
        for (path, _) in read_all_files(&fixture.disk, Path::new("/data/engine/tables")) {
            fixture.disk.flip_bit(&path, 130 * 8).unwrap();
        }
        assert!(run(&node, "SELECT * FROM k.t").is_err());
        assert_eq!(outcome(&fixture, &node), expected, "{disk_failure_policy:?}");
    }
}

#[test]
fn read_error_triggers_stop_policy() {
    let fixture = Fixture::new();
    let disk_failure_policy = DiskFailurePolicy::Stop;
    let mut config = Config::default();
    config.failure_policies.disk = disk_failure_policy;
    config.cache.file_cache_size.bytes = 0;
    let node = fixture.open_with(config).unwrap();
    create_test_tables(&node);
    node.engine().flush(None).unwrap();
    assert_eq!(outcome(&fixture, &node), Outcome::Serving);
    fixture.disk.fail_one_io_op_after(0, std::io::ErrorKind::Other);
    assert!(run(&node, "SELECT * FROM k.t").is_err());
    assert_eq!(outcome(&fixture, &node), Outcome::Stopped);
    let message = node.managed().check_readiness().unwrap_err().to_string();
    assert!(message.contains("disk failure: table k.t: /data/engine/tables/"), "{message}");
}
