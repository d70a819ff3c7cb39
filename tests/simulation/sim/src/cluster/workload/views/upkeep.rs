//! The harness's part in the view workload: frequent sweeps, and the checks of the healed cluster.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use cql_lite::wire::Consistency;
use helenus_admin::{SweepView, ViewName};
use helenus_cluster::view_build::ScanKind;
use helenus_node::Node;
use helenus_platform::random::Random;
use helenus_platform::runtime::Runtime;
use helenus_storage::model::{PartitionBound, PartitionKey, RowRef};
use helenus_storage::{Cursor, Downtime, Flow, Partitions, ReadCommand, Sink};
use serde_json::Value;

use crate::cluster::members::Ownership;
use crate::cluster::view_model::{RowId, Shape};
use crate::cluster::workload::{ClientTask, bigint, records};
use crate::cluster::{CHECK_INTERVAL, STARTUP_TIMEOUT, Simulation, Workload};
use crate::harness::client::run_with_timeout;
use crate::workload::locked;

/// Time between the end of a sweep and the start of the next.
const SWEEP_PAUSE: Duration = Duration::from_millis(300);
const MIXED_SWEEP_PAUSE: Duration = Duration::from_secs(2);
const SWEEP_TIMEOUT: Duration = Duration::from_secs(20);
/// A sweep may keep the pointer of a row that expired this recently: twice `clock.max_offset`,
/// rounded up.
const EXPIRY_MARGIN_SECONDS: i32 = 12;

/// The sweeps that the harness requests, one at a time.
#[derive(Default)]
pub(in crate::cluster) struct SweepSchedule {
    outcome: Option<Arc<OnceLock<Result<Value, String>>>>,
    next_start: Duration,
}

fn sweep_command(keyspace: &str, name: &str) -> SweepView {
    SweepView { name: ViewName { keyspace: keyspace.to_owned(), view: name.to_owned() } }
}

/// The partition keys and positions of the live pointers in a node's engine.
#[derive(Default)]
struct StoredPointers {
    partition: Vec<u8>,
    keys: Vec<(Vec<u8>, Vec<u8>)>,
}

impl Sink for StoredPointers {
    fn partition(&mut self, key: &PartitionKey, _: Option<RowRef<'_>>) -> Flow {
        self.partition = key.key.to_vec();
        Flow::Continue
    }

    fn row(&mut self, position: &[u8], _: RowRef<'_>) -> Flow {
        self.keys.push((self.partition.clone(), position.to_vec()));
        Flow::Continue
    }

    fn end_partition(&mut self) -> Flow {
        Flow::Continue
    }
}

/// Returns the view partition and the base row of each pointer that `node` stores.
fn stored_pointers(node: &Node, name: &str) -> Result<BTreeSet<(u64, RowId)>, String> {
    let schema = node.metadata().schema();
    let view = schema.table("sim", name).ok_or("the view is unknown")?.id;
    let mapping = schema.view_mapping(view).ok_or("the view has no base table")?;
    let all = Partitions::Range { start: PartitionBound::Min, end: PartitionBound::Max };
    let command = ReadCommand::new(view, all, i64::from(u32::MAX));
    let mut stored = StoredPointers::default();
    let result = node.engine().read_blocking(&command, &mut Cursor::new(&command), &mut stored);
    drop(result.map_err(|error| error.to_string())?);
    let mut pointers = BTreeSet::new();
    for (partition, position) in stored.keys {
        let base = mapping.base_key(&partition, &position).map_err(|error| format!("{error:?}"))?;
        let keys = bigint(Some(&partition[..])).zip(bigint(Some(&base.partition[..])));
        let (Some((partition, p)), [.., c, _]) = (keys, &base.clustering[..]) else {
            return Err(format!("malformed pointer {partition:?}, {position:?}"));
        };
        pointers.insert((partition, (p, u64::from(*c))));
    }
    Ok(pointers)
}

impl ClientTask {
    /// Returns the start epoch of a view's last refill, 0 if it has had none, or `None` while it
    /// awaits one. Between two equal epochs, the view has awaited none.
    pub(super) fn last_refill(&self, name: &str) -> Option<u64> {
        let nodes = self.context.nodes.iter().filter_map(|node| node.node());
        let state = nodes.map(|node| node.metadata().state()).max_by_key(|state| state.epoch)?;
        let Some(view) = state.schema.table("sim", name) else { return Some(0) };
        let build = state.view_build(view.id);
        let epoch = build.scan(ScanKind::Refill).map_or(0, |refill| refill.start_epoch);
        build.awaiting_refill().is_empty().then_some(epoch)
    }

    /// Compares a view with the base table. An error means that the comparison must be repeated.
    async fn compare_view(&mut self, name: &str, shape: Shape) -> Result<(), String> {
        let refill = self.last_refill(name).ok_or(format!("{name} is not filled again"))?;
        let now = self.read_time();
        let base = self.fetch_base("", Consistency::All, now).await.map_err(|e| e.to_string())?;
        let view = self.fetch_view(name, shape, None, now).await.map_err(|e| e.to_string())?;
        let later = self.fetch_base("", Consistency::All, now).await.map_err(|e| e.to_string())?;
        if later != base {
            return Err("the base table is still changing".to_owned());
        }
        if self.last_refill(name) != Some(refill) {
            return Err(format!("a scan of {name} has omitted a replica"));
        }
        let outcome = match shape.project(&base) {
            expected if expected == view => Ok(()),
            expected => Err(format!("in the end, the view has {view:?} instead of {expected:?}")),
        };
        self.record_outcome(name, outcome);
        Ok(())
    }

    /// Sweeps a view, and fails if a replica keeps a stale pointer. That may be a late hint, or have
    /// a timestamp from a clock that ran ahead.
    async fn sweep_view(
        &mut self,
        name: &str,
        shape: Shape,
        ownership: &Ownership,
    ) -> Result<(), String> {
        let nodes: Vec<Node> = self.context.nodes.iter().filter_map(|node| node.node()).collect();
        // For an hour after a restart, a node's sweeps leave out its downtime (docs/operate/maintenance.md).
        let mut now = self.now_in_seconds();
        for node in &nodes {
            let guarded = node.engine().purge_clock().guarded_micros(Downtime::Doubted) / 1_000_000;
            now = now.min(i32::try_from(guarded).unwrap_or(i32::MAX));
        }
        let now = now - EXPIRY_MARGIN_SECONDS;
        let base = self.fetch_base("", Consistency::All, now).await.map_err(|e| e.to_string())?;
        let live = shape.pointers(&base);
        let coordinator = nodes.first().ok_or("no node is serving")?;
        let runtime: Arc<dyn Runtime> = Arc::new(self.context.runtime.clone());
        let sweep = Box::pin(helenus_admin::execute(coordinator, sweep_command("sim", name)));
        let outcome = run_with_timeout(&runtime, SWEEP_TIMEOUT, sweep).await;
        outcome.ok_or("the sweep is stuck")?.map_err(|error| error.to_string())?;
        for node in &nodes {
            let mut stale = stored_pointers(node, name)?;
            stale.retain(|pointer| !live.contains_key(pointer));
            // The ranges that a node has given up wait for its cleanup.
            let host = node.identity().host_id;
            stale.retain(|(key, _)| ownership.replicas_of_partition(*key).contains(&host));
            if !stale.is_empty() {
                let address = node.config().listen.address;
                return Err(format!("{address} keeps the stale pointers {stale:?} of {name}"));
            }
        }
        Ok(())
    }

    async fn check_final_views(mut self, ownership: Ownership) -> Result<(), String> {
        let views = locked(&self.context.oracle).views.views.clone();
        for (name, shape) in views {
            self.compare_view(&name, shape).await?;
            self.sweep_view(&name, shape, &ownership).await?;
            self.check_view(&name, shape, None).await.map_err(|error| error.to_string())?;
        }
        Ok(())
    }
}

impl Simulation {
    /// Waits until the first views, which are created under load, are built.
    pub(in crate::cluster) fn await_views(&self) -> Result<(), String> {
        let mut expected = records::view_count(&self.options);
        if self.options.runs(Workload::Views) {
            expected += Shape::ALL.len();
        }
        let deadline = self.now() + STARTUP_TIMEOUT;
        loop {
            let state = self.newest_state()?;
            let built = state.schema.views().filter(|view| state.view_build(view.id).is_built());
            if built.count() >= expected {
                return Ok(());
            }
            if self.now() > deadline {
                return Err(format!("the views are not built after {STARTUP_TIMEOUT:?}"));
            }
            self.run_for(20 * CHECK_INTERVAL)?;
        }
    }

    /// Starts a fence and a sweep of a random view, once the previous one has ended.
    pub(in crate::cluster) fn request_sweep(&self) {
        let mut schedule = self.sweeps.borrow_mut();
        if let Some(outcome) = schedule.outcome.clone() {
            let Some(outcome) = outcome.get() else { return };
            if let Ok(status) = outcome {
                self.count("sweeps", 1);
                self.count("pointers swept", status["discarded"].as_u64().unwrap_or(0));
            }
            let pause = if self.options.mix.is_some() { MIXED_SWEEP_PAUSE } else { SWEEP_PAUSE };
            *schedule = SweepSchedule { outcome: None, next_start: self.now() + pause };
        }
        let is_wanted = self.options.workloads.contains_any(&[Workload::Views, Workload::Records]);
        if !is_wanted || self.now() < schedule.next_start {
            return;
        }
        let Ok(state) = self.newest_state() else { return };
        let views: Vec<_> = state.schema.views().collect();
        if views.is_empty() {
            return;
        }
        let random = &self.cluster.random;
        let view = views[random.below(views.len() as u64) as usize];
        let node = random.below(self.cluster.machines.len() as u64) as usize;
        let command = sweep_command(&view.keyspace, &view.name);
        schedule.outcome = self.send_command(node, command.into());
    }

    /// Checks that each view equals its base table, and that a sweep leaves no stale pointer.
    pub(in crate::cluster) fn check_views(&self) -> Result<(), String> {
        self.sweeps.replace(SweepSchedule { outcome: None, next_start: Duration::MAX });
        self.retry_until_ok("checking the views", || {
            let client = self.new_client(Workload::Views);
            let ownership = self.current_ownership();
            async move { client.check_final_views(ownership?).await }
        })
    }

    pub(in crate::cluster) fn count_view_events(&self) {
        for (event, count) in &locked(&self.oracle).views.events {
            self.count(event, *count);
        }
    }
}
