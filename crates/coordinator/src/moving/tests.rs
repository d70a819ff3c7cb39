//! How long a node that leaves waits for what it has under way.

use std::path::Path;

use helenus_platform::clock::{Clock, ManualClock};
use helenus_platform::disk::{Disk, MemoryDisk};
use helenus_platform::random::SeededRandom;
use helenus_platform::runtime::SimRuntime;
use helenus_storage::{Engine, Options};

use super::*;
use crate::placement::tests::member;
use helenus_cluster::metadata::Metadata;
use helenus_common::config::Timeouts;

const SECOND: Duration = Duration::from_secs(1);

/// The mover of a node, and the time that it lives in, which begins at zero.
fn alone() -> (Arc<ManualClock>, SimRuntime, Arc<Mover>) {
    let clock = Arc::new(ManualClock::new(1_700_000_000_000_000));
    let runtime = SimRuntime::new(1, clock.clone());
    let (disk, random) = (Arc::new(MemoryDisk::default()), Arc::new(SeededRandom::new(1)));
    let dir = Path::new("/metadata");
    disk.create_dir_all(dir).unwrap();
    let own = member(1, "a", MemberState::Normal);
    let metadata = Metadata::create(disk.clone(), clock.clone(), dir, [1; 16], own).unwrap();
    let options = Options::new("/engine");
    let engine = Engine::open(options, disk, clock.clone(), random.clone(), &[]).unwrap();
    let coordinator = Coordinator::new(
        engine,
        Arc::new(metadata),
        clock.clone(),
        random,
        Arc::new(runtime.clone()),
        Timeouts::default(),
    );
    let mover = Mover::new(Arc::new(coordinator), Arc::new(runtime.clone()), 1);
    (clock, runtime, Arc::new(mover))
}

#[test]
fn a_stop_ends_the_wait_of_who_leaves_whenever_it_comes() {
    let (clock, runtime, mover) = alone();
    let (stopped, sleep) = (mover.clone(), runtime.sleep(SECOND));
    let stop = async move {
        sleep.await;
        stopped.stop();
    };
    runtime.spawn("stop", Box::pin(stop));
    runtime.block_on(1_000, async move { mover.close().await }).unwrap();
    assert_eq!(clock.monotonic().as_secs(), 1);

    // Right behind the look whether it has come.
    let (clock, runtime, mover) = alone();
    let wait = async move {
        let is_stopping = || {
            let was = mover.is_stopping();
            mover.stop();
            was
        };
        mover.rest_unless(is_stopping, SECOND).await;
    };
    runtime.block_on(1_000, wait).unwrap();
    assert_eq!(clock.monotonic().as_secs(), 0, "it was heard only after the pause");
}
