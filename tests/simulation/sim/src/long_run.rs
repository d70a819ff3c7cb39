//! Long runs, which check that nothing grows without bound.
//!
//! Three nodes serve a steady load, whose live data has a constant size, for days. Each hour is
//! one *round*: the clients write, the nodes do their background work for a few seconds, and the
//! clocks skip the rest of the hour. TTLs, grace periods, repairs and backups are scaled down to a
//! few rounds. Periods that cannot be configured, such as the expiry margin, keep their real length.

mod allowance;
mod growth;
mod plan;
mod workload;

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use helenus_node::config::Config;
use helenus_platform::disk::{Disk, MemoryDisk};
use helenus_platform::random::Random;
use helenus_storage::model::Token;

use crate::SimCluster;
use allowance::Faults;
use growth::History;
pub use plan::Plan;
use workload::Workload;

const NODES: usize = 3;
const ROUND: Duration = Duration::from_secs(3600);
/// A period that ends in every second round.
const TWO_ROUNDS: Duration = Duration::from_secs(90 * 60);
/// Time in which the nodes store their hints and start most of the work that has become due.
const SETTLE_TIME: Duration = Duration::from_secs(2);
/// Work that takes longer continues in the next round.
const TASK_TIME_MAX: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// A run ends after this many rounds for each planned period, even if it has not covered them.
const ROUNDS_PER_PERIOD_MAX: u32 = 4;
const ROUNDS_PER_READ: u32 = 4;
const FAULT_PROBABILITY: f64 = 0.06;
const OUTAGE_ROUNDS_MAX: u64 = 4;
const REPOSITORY: &str = "/shared/backups";
const KEY_FILE: &str = "/shared/key";

/// The outcome of a run whose reads were all correct.
#[derive(Debug)]
pub struct Report {
    /// A description of each quantity that did not level off.
    pub growing: Vec<String>,
    /// The number of quantities that were checked.
    pub quantities: usize,
    /// The length of the run, in TTLs.
    pub ttls: usize,
    /// The number of times that all ranges of a replicated table were repaired.
    pub repairs: usize,
    /// The number of scheduled backups.
    pub backups: usize,
    /// The number of rows that reads returned.
    pub rows_checked: usize,
}

struct LongRun<'a> {
    plan: &'a Plan,
    cluster: SimCluster,
    shared_disk: Arc<dyn Disk>,
    /// The node that is down, and the round in which it returns.
    outage: Option<(usize, u32)>,
    faults: Faults,
    /// The recorded times of the repairs of `a.items`.
    repairs: BTreeSet<i64>,
    backups: BTreeSet<String>,
}

/// Runs `plan`. `configure` may change the nodes' configuration afterwards.
///
/// # Errors
///
/// Describes the first wrong result of a read, or a request that failed while all nodes were up.
pub fn run(plan: &Plan, configure: impl Fn(&mut Config)) -> Result<Report, String> {
    let mut run = LongRun::start(plan, configure).map_err(|error| error.to_string())?;
    let mut workload = Workload::create(plan, &run.cluster);
    let mut history = History::default();
    let mut ttls = 0;
    let mut extended_rounds = None;
    for round in 0.. {
        let is_covered = ttls.min(run.repairs.len()).min(run.backups.len()) >= plan.periods;
        if is_covered || round >= ROUNDS_PER_PERIOD_MAX * plan.periods as u32 {
            // A quantity may have stepped to a new level, as when a partition moves to other nodes.
            // Growth without a bound is only clearer in a run of twice the length.
            let rounds = if history.growing().is_empty() { round } else { 2 * round };
            if round >= *extended_rounds.get_or_insert(rounds) {
                break;
            }
        }
        ttls = (round * ROUND.as_secs() as u32 / plan.ttl_seconds) as usize;
        let in_round = |error| format!("round {round}: {error}");
        run.skip_to_next_round();
        run.end_outage(round);
        workload.write(&run.cluster, round, &run.serving_nodes()).map_err(in_round)?;
        run.flush();
        run.start_fault(round);
        run.await_background_work();
        run.count_backups();
        if run.outage.is_some() {
            run.faults.outage_rounds += 1;
            continue;
        }
        if round % ROUNDS_PER_READ == ROUNDS_PER_READ - 1 {
            run.cluster.await_all_up();
            workload.check(&run.cluster, round).map_err(in_round)?;
        }
        let sample = growth::measure(&run.cluster, &*run.shared_disk, run.faults);
        history.add(round, sample.map_err(|error| in_round(error.to_string()))?);
    }
    Ok(Report {
        growing: history.growing(),
        quantities: history.quantities(),
        ttls,
        repairs: run.repairs.len(),
        backups: run.backups.len(),
        rows_checked: workload.rows_checked,
    })
}

fn scale_down(plan: &Plan, config: &mut Config) {
    config.cluster.tokens.num_tokens = 2;
    config.cluster.metadata.log_size = 2 << 10;
    config.compaction.purge_delay = None;
    config.commit_log.segment_size = 16 << 10;
    config.repair.interval = ROUND / 2;
    config.repair.full_interval = 10 * ROUND;
    config.views.sweep_interval = TWO_ROUNDS;
    config.views.rebuild_interval = 10 * ROUND;
    config.backup.url = REPOSITORY.into();
    config.backup.interval = TWO_ROUNDS;
    config.backup.keep = plan.backups_kept;
    config.backup.archive_interval = if plan.archive { SETTLE_TIME } else { Duration::ZERO };
    config.encryption.key_file = plan.encryption.then(|| KEY_FILE.into());
}

impl<'a> LongRun<'a> {
    fn start(plan: &'a Plan, configure: impl Fn(&mut Config)) -> std::io::Result<LongRun<'a>> {
        let shared_disk: Arc<dyn Disk> = Arc::new(MemoryDisk::new());
        shared_disk.create_dir_all(Path::new(REPOSITORY))?;
        shared_disk.create(Path::new(KEY_FILE))?.write_all_at(0, "a".repeat(64).as_bytes())?;
        let mut cluster = SimCluster::new(plan.seed, NODES).configure(|_, config| {
            scale_down(plan, config);
            configure(config);
        });
        for machine in &mut cluster.machines {
            machine.shared_disk = Some(shared_disk.clone());
        }
        Ok(LongRun {
            plan,
            cluster: cluster.start_all(),
            shared_disk,
            outage: None,
            faults: Faults::default(),
            repairs: BTreeSet::new(),
            backups: BTreeSet::new(),
        })
    }

    fn serving_nodes(&self) -> Vec<usize> {
        self.cluster.nodes().filter(|node| self.cluster.is_serving(*node)).collect()
    }

    /// Advances the wall and monotonic clocks together, as if all machines had been paused.
    fn skip_to_next_round(&self) {
        let elapsed = Duration::from_secs(self.cluster.now().as_secs() % ROUND.as_secs());
        let machines = self.cluster.machines.iter().enumerate();
        let serving = machines.filter(|(_, machine)| machine.node().is_some());
        let mut clients: Vec<_> = serving.map(|(node, _)| self.cluster.connect(node)).collect();
        self.cluster.clock.advance(ROUND - elapsed);
        // After a pause, a node rejects writes until then.
        self.cluster.run_until("the nodes have closed their connections", || {
            clients.retain_mut(|client| !client.is_closed());
            clients.is_empty()
        });
    }

    fn start_fault(&mut self, round: u32) {
        let random = &self.cluster.random;
        if self.outage.is_some() {
            return;
        }
        let restarts = self.plan.restarts && random.next_bool(FAULT_PROBABILITY);
        let stays_down = self.plan.outages && random.next_bool(FAULT_PROBABILITY);
        if !restarts && !stays_down {
            return;
        }
        // The crash may interrupt a compaction, a repair or a backup.
        self.cluster.run_for(Duration::from_millis(random.below(3000)));
        let node = random.below(NODES as u64) as usize;
        self.cluster.log.append(&format!("--- node {node} loses power"));
        self.faults.crashes += 1;
        if stays_down {
            self.cluster.crash(node);
            self.outage = Some((node, round + 2 + random.below(OUTAGE_ROUNDS_MAX) as u32));
        } else {
            self.cluster.restart(node);
        }
    }

    fn end_outage(&mut self, round: u32) {
        if let Some((node, _)) = self.outage.take_if(|(_, end)| *end == round) {
            self.cluster.start(node);
        }
        if self.outage.is_none() {
            self.cluster.await_all_up();
        }
    }

    /// Stands for the flushes that a heavier load would cause.
    fn flush(&self) {
        for node in self.serving_nodes() {
            let requested = self.cluster.node(node).engine().flush(None);
            assert!(requested.is_ok(), "node {node} cannot flush: {requested:?}");
        }
    }

    /// Runs until the round's repair is recorded and no task is left, unless a node is down.
    fn await_background_work(&mut self) {
        self.cluster.run_for(SETTLE_TIME);
        if self.outage.is_some() {
            return;
        }
        let deadline = self.cluster.now() + TASK_TIME_MAX;
        let mut is_repaired = !self.cluster.machines[0].config.repair.enabled;
        while self.cluster.now() < deadline {
            is_repaired |= self.repaired_at().is_some_and(|time| self.repairs.insert(time));
            if is_repaired && !self.cluster.nodes().any(|node| self.has_running_task(node)) {
                return;
            }
            self.cluster.run_for(POLL_INTERVAL);
        }
    }

    fn repaired_at(&self) -> Option<i64> {
        let state = self.cluster.node(0).metadata().state();
        let table = state.schema.table("a", "items")?;
        state.repairs.repaired_at(table.id, Token(i64::MIN), Token(i64::MAX))
    }

    fn has_running_task(&self, node: usize) -> bool {
        let tasks = self.cluster.node(node).task_registry().list();
        tasks.iter().any(|task| !task.state.is_finished())
    }

    fn count_backups(&mut self) {
        let manifests = self.shared_disk.list(&Path::new(REPOSITORY).join("backups"));
        for manifest in manifests.unwrap_or_default() {
            if manifest.name.ends_with(".json") && !manifest.name.contains("extra") {
                self.backups.insert(manifest.name);
            }
        }
    }
}
