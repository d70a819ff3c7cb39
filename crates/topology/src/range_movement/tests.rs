//! Tests for draining in-flight writes during decommission.

use std::path::Path;

use helenus_common::ClusterId;
use helenus_platform::clock::{Clock, ManualClock};
use helenus_platform::disk::{Disk, MemoryDisk};
use helenus_platform::random::SeededRandom;
use helenus_platform::runtime::SimRuntime;
use helenus_storage::{Engine, Options};

use super::*;
use helenus_cluster::fixtures::member;
use helenus_cluster::metadata::Metadata;
use helenus_common::config::Timeouts;
use helenus_coordinator::{CoordinatorServices, LocalCounterId, Timestamps};
use helenus_replica::Workers;
use helenus_storage::model::counter::CounterId;

const SECOND: Duration = Duration::from_secs(1);

/// Returns a single node's driver and its simulated clock, whose monotonic time starts at zero.
fn single_node() -> (Arc<ManualClock>, SimRuntime, Arc<RangeMovementDriver>) {
    let clock = Arc::new(ManualClock::new(1_700_000_000_000_000));
    let runtime = SimRuntime::new(1, clock.clone());
    let (disk, random) = (Arc::new(MemoryDisk::default()), Arc::new(SeededRandom::new(1)));
    let dir = Path::new("/metadata");
    disk.create_dir_all(dir).unwrap();
    let local_member = member(1, "a", MemberState::Normal);
    let metadata =
        Metadata::create(disk.clone(), clock.clone(), dir, ClusterId([1; 16]), local_member)
            .unwrap();
    let options = Options::new("/engine");
    let engine = Engine::open(options, disk, clock.clone(), random.clone(), &[]).unwrap();
    let services = CoordinatorServices {
        engine,
        metadata: Arc::new(metadata),
        clock: clock.clone(),
        random,
        runtime: Arc::new(runtime.clone()),
        workers: Arc::new(Workers::new(&runtime, 1, 1)),
        timestamps: Arc::new(Timestamps::new(clock.clone(), 0)),
        counter_id: Arc::new(LocalCounterId::new(CounterId { host: [1; 16], generation: 1 })),
        address: ([127, 0, 0, 1], 7000).into(),
    };
    let coordinator = Coordinator::new(services, Timeouts::default(), None);
    let driver = RangeMovementDriver::new(Arc::new(coordinator), Arc::new(runtime.clone()), 1);
    (clock, runtime, Arc::new(driver))
}

#[test]
fn stop_interrupts_drain_at_any_point() {
    let (clock, runtime, driver) = single_node();
    let (stopper, sleep) = (driver.clone(), runtime.sleep(SECOND));
    let stop = async move {
        sleep.await;
        stopper.stop();
    };
    runtime.spawn("stop", Box::pin(stop));
    runtime.block_on(1_000, async move { driver.drain_writes().await }).unwrap();
    assert_eq!(clock.monotonic().as_secs(), 1);

    // Stop immediately after the condition is checked.
    let (clock, runtime, driver) = single_node();
    let wait = async move {
        let is_stopping = || {
            let was_stopping = driver.is_stopping();
            driver.stop();
            was_stopping
        };
        driver.wait_until(is_stopping, SECOND).await;
    };
    runtime.block_on(1_000, wait).unwrap();
    assert_eq!(clock.monotonic().as_secs(), 0, "the stop signal was missed until the timeout");
}
