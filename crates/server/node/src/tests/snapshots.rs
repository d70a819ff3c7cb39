//! Snapshot tests: crash safety and naming.

use std::path::Path;
use std::sync::Arc;

use helenus_platform::clock::ManualClock;
use helenus_platform::disk::{Disk, FaultyDisk, PowerLossOptions};
use helenus_platform::random::SeededRandom;
use helenus_platform::runtime::SimRuntime;

use crate::config::Config;
use crate::data_dir::snapshots::SnapshotError;
use crate::{Node, Platform};

fn open(disk: &FaultyDisk, runtime: &SimRuntime, clock: &Arc<ManualClock>) -> Node {
    let platform = Platform {
        disk: Arc::new(disk.for_process()),
        clock: clock.clone(),
        random: Arc::new(SeededRandom::new(1)),
        runtime: Arc::new(runtime.clone()),
    };
    let mut config = Config { data_dir: "/data".into(), ..Config::default() };
    config.commit_log.segment_size = 1 << 16;
    Node::open(platform, config).unwrap()
}

fn take_snapshot(node: &Node) -> Result<(), String> {
    let snapshots = &node.managed().store.snapshots;
    let state = node.metadata().state();
    let pending = snapshots.begin(&state, "s", &[]).map_err(|error| error.to_string())?;
    let files = pending.snapshot.poll().unwrap().map_err(SnapshotError::from);
    snapshots.finish(pending, files).map_err(|error| error.to_string())
}

/// Returns the disk call counter before and after taking one snapshot.
fn snapshot_call_range() -> (u64, u64) {
    let disk = FaultyDisk::new(1);
    let clock = Arc::new(ManualClock::new(1_700_000_000_000_000));
    let runtime = SimRuntime::new(1, clock.clone());
    let node = open(&disk, &runtime, &clock);
    let calls_before = disk.io_ops();
    take_snapshot(&node).unwrap();
    (calls_before, disk.io_ops())
}

#[test]
fn snapshot_is_atomic_across_power_loss() {
    let (first_call, last_call) = snapshot_call_range();
    let mut complete_count = 0;
    for call in first_call + 1..=last_call + 1 {
        let disk = FaultyDisk::new(1);
        let clock = Arc::new(ManualClock::new(1_700_000_000_000_000));
        let runtime = SimRuntime::new(1, clock.clone());
        let node = open(&disk, &runtime, &clock);
        disk.crash_at_io_op(call);
        let result = take_snapshot(&node);
        drop(node);
        runtime.kill();
        disk.power_loss(PowerLossOptions::default());
        let runtime = SimRuntime::new(2, clock.clone());
        let node = open(&disk, &runtime, &clock);
        let exists = disk.for_process().exists(Path::new("/data/snapshots/s")).unwrap();
        let snapshot_dirs = node.managed().store.snapshots.snapshot_dirs().unwrap();
        assert_eq!(exists, !snapshot_dirs.is_empty(), "call {call}: incomplete snapshot remains");
        assert!(snapshot_dirs.iter().all(|(_, is_complete)| *is_complete), "call {call}");
        assert!(result.is_err() || exists, "call {call}: acknowledged snapshot was lost");
        // A complete snapshot is readable, and an incomplete one does not block the next attempt.
        node.managed().store.snapshots.list().unwrap();
        if exists {
            assert_eq!(node.managed().store.snapshots.clear(Some("s")).unwrap(), ["s"]);
            complete_count += 1;
        }
        take_snapshot(&node).unwrap();
        drop(node);
        runtime.kill();
    }
    assert!(complete_count > 0);
}

#[test]
fn invalid_and_duplicate_tags_are_rejected() {
    let disk = FaultyDisk::new(1);
    let clock = Arc::new(ManualClock::new(1_700_000_000_000_000));
    let runtime = SimRuntime::new(1, clock.clone());
    let node = open(&disk, &runtime, &clock);
    let snapshots = &node.managed().store.snapshots;
    let state = node.metadata().state();
    for tag in ["", ".", "..", "../x", "a/b", "a b", ".hidden"] {
        assert!(snapshots.begin(&state, tag, &[]).is_err(), "{tag}");
    }
    take_snapshot(&node).unwrap();
    assert!(take_snapshot(&node).unwrap_err().contains("already exists"));
    assert!(snapshots.clear(Some("other")).unwrap_err().to_string().contains("does not exist"));
    assert_eq!(snapshots.clear(None).unwrap(), ["s"]);
    assert!(snapshots.list().unwrap().is_empty());
}
