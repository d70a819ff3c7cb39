//! Tests for shutdown during a range movement and for its retry policy.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use helenus_cluster::fixtures::member;
use helenus_cluster::locator::ReplicaLocator;
use helenus_cluster::members::MemberState;
use helenus_cluster::metadata::Metadata;
use helenus_coordinator::Coordinator;
use helenus_coordinator::config::Timeouts;
use helenus_coordinator::{LocalCounterId, LocalServices, TimestampGenerator};
use helenus_gossip::ClusterId;
use helenus_internode::RequestError;
use helenus_jobs::Retry;
use helenus_platform::clock::{Clock, ManualClock};
use helenus_platform::disk::{Disk, MemoryDisk};
use helenus_platform::random::SeededRandom;
use helenus_platform::runtime::{Runtime, SimRuntime, Supervisor};
use helenus_replica::{ClusterContext, Workers, WriteWaitQueue};
use helenus_storage::model::counter::CounterId;
use helenus_storage::{Engine, Options};

use crate::error::TopologyError;
use crate::range_movement::drain_writes;

const SECOND: Duration = Duration::from_secs(1);

/// Returns a single node's context and its simulated clock, whose monotonic time starts at zero.
fn single_node() -> (Arc<ManualClock>, SimRuntime, Arc<ClusterContext>, Coordinator) {
    let clock = Arc::new(ManualClock::new(1_700_000_000_000_000));
    let runtime = SimRuntime::new(1, clock.clone());
    let (disk, random) = (Arc::new(MemoryDisk::default()), Arc::new(SeededRandom::new(1)));
    let dir = Path::new("/metadata");
    disk.create_dir_all(dir).unwrap();
    let local_member = member(1, "a", MemberState::Normal);
    let metadata =
        Metadata::create(disk.clone(), clock.clone(), dir, ClusterId([1; 16]), local_member, &[])
            .unwrap();
    let options = Options::new("/engine");
    let tables = [helenus_replica::local_tables::PAXOS.engine_table()];
    let engine = Engine::open(options, disk, clock.clone(), random.clone(), &tables).unwrap();
    let locator = ReplicaLocator::new(metadata.host_id(), None);
    let replica = helenus_replica::LocalReplica::new(engine, Arc::new(metadata));
    let services = LocalServices {
        locator: locator.clone(),
        write_queue: WriteWaitQueue::for_clients(
            replica.clone(),
            clock.clone(),
            Arc::new(runtime.clone()),
        ),
        replica: replica.clone(),
        clock: clock.clone(),
        random,
        runtime: Arc::new(runtime.clone()),
        workers: Arc::new(Workers::new(Arc::new(runtime.clone()), clock.clone(), 1, 1)),
        timestamps: Arc::new(TimestampGenerator::new(clock.clone(), 0)),
        counter_id: Arc::new(LocalCounterId::new(CounterId { host: [1; 16], generation: 1 })),
        address: ([127, 0, 0, 1], 7000).into(),
        view_metrics: helenus_coordinator::views::ViewMetrics::new(&Default::default()),
    };
    let coordinator = Coordinator::new(services, Timeouts::default(), None);
    let context = ClusterContext {
        replica,
        locator,
        internode: None,
        clock: clock.clone(),
        tasks: Supervisor::nested(Arc::new(runtime.clone())),
    };
    (clock, runtime, Arc::new(context), coordinator)
}

#[test]
fn drain_ends_with_the_last_earlier_write() {
    let (clock, runtime, context, coordinator) = single_node();
    let (write, sleep) = (coordinator.begin_write(), runtime.sleep(SECOND));
    let finish = async move {
        sleep.await;
        drop(write);
    };
    runtime.spawn("write", Box::pin(finish));
    let drain = async move { drain_writes(&context, &coordinator).await };
    runtime.block_on(1_000, drain).unwrap().unwrap();
    assert_eq!(clock.monotonic().as_secs(), 1);
}

#[test]
fn stop_interrupts_drain_at_any_point() {
    let (clock, runtime, context, coordinator) = single_node();
    let (stopper, sleep) = (context.clone(), runtime.sleep(SECOND));
    let stop = async move {
        sleep.await;
        stopper.tasks.stop();
    };
    runtime.spawn("stop", Box::pin(stop));
    let _write = coordinator.begin_write();
    let drain = async move { drain_writes(&context, &coordinator).await };
    runtime.block_on(1_000, drain).unwrap().unwrap_err();
    assert_eq!(clock.monotonic().as_secs(), 1);

    // Stop immediately after the flag is checked.
    let (clock, runtime, context, _) = single_node();
    let wait = async move {
        let stop = async {
            context.tasks.stop();
            std::future::pending::<()>().await;
        };
        context.tasks.wait(stop, Some(SECOND)).await
    };
    runtime.block_on(1_000, wait).unwrap().unwrap_err();
    assert_eq!(clock.monotonic().as_secs(), 0, "the stop signal was missed until the timeout");
}

#[test]
fn transient_failures_back_off_and_permanent_ones_need_an_operator() {
    let peer = ([10, 0, 0, 2], 7000).into();
    let transient = TopologyError::Stream(helenus_repair::streaming::StreamError::Request {
        peer,
        source: RequestError::Timeout,
    });
    assert_eq!(transient.retry(), Retry::Failed);
    let permanent =
        TopologyError::Stream(helenus_repair::streaming::StreamError::InvalidResponse {
            peer,
            reason: "no progress".to_owned(),
        });
    assert_eq!(permanent.retry(), Retry::NeedsOperator);
}
