//! A random workload with crashes, a lost node and topology changes, restored to random moments.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use cql_lite::wire::{Consistency, QueryOptions, Rows};
use helenus_admin::{Decommission, SetWeight};
use helenus_platform::clock::Clock;
use helenus_platform::disk::{Disk, FaultyDisk};
use helenus_platform::net::Latency;
use helenus_platform::random::Random;
use helenus_sim::{Client, SimCluster};
use parking_lot::Mutex;

use super::{
    ARCHIVE_INTERVAL, await_window, chunks, enable_archive, integer, last_moment_of, now,
    restore_copy, select, start, windows,
};
use crate::seeded_tests;

const TICK: Duration = Duration::from_millis(100);
const BATCH_PARTITIONS: i64 = 3;
const CHAINS: u64 = 2;
const RESTORES: usize = 4;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Kind {
    Insert,
    /// Deletes the row of the operation with this index.
    Delete(i64),
    /// Reads the row of the operation with this index, which may cause a read repair.
    Read(i64),
    Batch,
    /// A batch that also writes the keyspace with one replica.
    MixedBatch,
    Increment,
    /// Adds a link to this chain, on the condition that the link before it is the last.
    Append(u64),
}

#[derive(Clone, Copy, Debug)]
struct Operation {
    kind: Kind,
    begun_at: i64,
    /// Set if it was applied at `QUORUM`.
    acknowledged_at: Option<i64>,
}

struct Scenario {
    cluster: SimCluster,
    repository: FaultyDisk,
    /// The nodes that are or will be members again.
    members: Vec<usize>,
    /// Whether the keyspace `single` exists.
    has_single: bool,
    operations: Arc<Mutex<Vec<Operation>>>,
    idle_clients: Arc<Mutex<BTreeMap<usize, Client>>>,
}

async fn query(client: &mut Client, cql: &str, consistency: Consistency) -> Option<Rows> {
    let options = QueryOptions { consistency, ..QueryOptions::default() };
    client.execute(cql, options).await.ok()?.ok()
}

/// Returns whether the operation was applied, or `None` after an error.
async fn execute(client: &mut Client, kind: Kind, id: i64) -> Option<bool> {
    // These write timestamps have nothing to do with the time of the request.
    let cql = match kind {
        Kind::Insert => format!("INSERT INTO k.rows (id) VALUES ({id}) USING TIMESTAMP 1"),
        Kind::Delete(row) => format!("DELETE FROM k.rows USING TIMESTAMP 2 WHERE id = {row}"),
        Kind::Read(row) => format!("SELECT id FROM k.rows WHERE id = {row}"),
        Kind::Increment => "UPDATE k.counters SET n = n + 1 WHERE id = 0".to_owned(),
        Kind::Batch | Kind::MixedBatch => {
            let mut cql = "BEGIN BATCH ".to_owned();
            if kind == Kind::MixedBatch {
                cql += &format!("INSERT INTO single.rows (id) VALUES ({id}); ");
            }
            for part in 0..BATCH_PARTITIONS {
                cql += &format!("INSERT INTO k.batches (id, part) VALUES ({id}, {part}); ");
            }
            cql + "APPLY BATCH"
        }
        Kind::Append(chain) => {
            let cql = format!("SELECT head FROM k.chains WHERE chain = {chain} LIMIT 1");
            let rows = query(client, &cql, Consistency::Serial).await?;
            let head = rows.iter().next().map(|row| integer(row[0]));
            let expected = head.map_or("null".to_owned(), |head| head.to_string());
            let link = head.unwrap_or(0) + 1;
            format!(
                "BEGIN BATCH UPDATE k.chains SET head = {link} WHERE chain = {chain} IF head = \
                 {expected}; INSERT INTO k.chains (chain, link, id) VALUES ({chain}, {link}, \
                 {id}); APPLY BATCH"
            )
        }
    };
    let rows = query(client, &cql, Consistency::Quorum).await?;
    let is_rejected = rows.iter().next().is_some_and(|row| integer(row[0]) == 0);
    Some(!matches!(kind, Kind::Append(_)) || !is_rejected)
}

impl Scenario {
    fn start(seed: u64) -> Scenario {
        let repository = FaultyDisk::new(seed);
        let nodes = 3 + (seed % 2) as usize;
        let cluster = start(seed, nodes, &repository, |config| {
            enable_archive(config);
            config.backup.interval = Duration::from_secs(25);
            config.commit_log.segment_size = 16 << 10;
        });
        // Slow links keep requests in flight for long enough that faults and cuts hit them.
        let max = Duration::from_millis(20);
        let latency = Latency { min: max / 10, max, spike_probability: 0.01, spike_max: max * 10 };
        for first in cluster.nodes() {
            for second in 0..first {
                cluster.set_latency(first, second, latency);
            }
        }
        cluster.create_keyspace("k", 3);
        cluster.ddl("CREATE TABLE k.rows (id int PRIMARY KEY)");
        cluster.ddl("CREATE TABLE k.batches (id int, part int, PRIMARY KEY ((id, part)))");
        cluster.ddl("CREATE TABLE k.counters (id int PRIMARY KEY, n counter)");
        cluster.ddl(
            "CREATE TABLE k.chains (chain int, link int, id int, head int STATIC, \
             PRIMARY KEY (chain, link))",
        );
        let members = cluster.nodes().collect();
        let operations = Arc::default();
        Scenario {
            cluster,
            repository,
            members,
            has_single: false,
            operations,
            idle_clients: Arc::default(),
        }
    }

    fn below(&self, bound: u64) -> u64 {
        self.cluster.random.below(bound)
    }

    fn random_member(&self) -> usize {
        self.members[self.below(self.members.len() as u64) as usize]
    }

    fn begin_operation(&self, node: usize) {
        if self.cluster.machines[node].node().is_none() {
            return;
        }
        let idle_client = self.idle_clients.lock().remove(&node);
        let mut client = idle_client.unwrap_or_else(|| self.cluster.connect(node));
        let id = self.operations.lock().len() as i64;
        let recent = (id - 1 - self.below(20) as i64).max(0);
        let kind = match self.below(8) {
            0 | 1 => Kind::Insert,
            2 => Kind::Delete(recent),
            3 => Kind::Read(recent),
            4 if self.has_single => Kind::MixedBatch,
            4 | 5 => Kind::Batch,
            6 => Kind::Append(self.below(CHAINS)),
            _ => Kind::Increment,
        };
        let begun_at = now(&self.cluster);
        self.operations.lock().push(Operation { kind, begun_at, acknowledged_at: None });
        let operations = self.operations.clone();
        let idle_clients = self.idle_clients.clone();
        let clock = self.cluster.clock.clone();
        self.cluster.spawn(async move {
            let Some(is_applied) = execute(&mut client, kind, id).await else { return };
            if is_applied {
                operations.lock()[id as usize].acknowledged_at = Some(clock.wall_micros());
            }
            idle_clients.lock().insert(node, client);
        });
    }

    fn work(&self, seconds: u64) {
        for _ in 0..10 * seconds {
            self.begin_operation(self.random_member());
            self.cluster.run_for(TICK);
        }
    }

    /// Works until all `members` are normal and no other node is.
    fn work_until_stable(&self) {
        let is_stable = |node: &usize| {
            let Some(node) = self.cluster.machines[*node].node() else { return false };
            let state = node.metadata().state();
            state.operations.active().next().is_none()
                && state.members.active().count() == self.members.len()
        };
        for _ in 0..200 {
            self.work(1);
            if self.members.iter().all(is_stable) {
                return;
            }
        }
        panic!("the topology operation did not finish");
    }

    /// Leaves requests in flight on `node`, for the fault that follows.
    fn load(&self, node: usize) {
        for _ in 0..4 {
            self.begin_operation(node);
        }
        self.cluster.run_for(Duration::from_millis(self.below(60)));
    }

    fn inject_transient_fault(&self) {
        let node = self.random_member();
        self.load(node);
        let seconds = 1 + self.below(4);
        match self.below(4) {
            0 => {
                self.cluster.partition(&[node]);
                self.work(seconds);
                self.cluster.heal();
            }
            1 => {
                self.repository.set_read_only(true);
                self.work(seconds);
                self.repository.set_read_only(false);
            }
            kind => {
                if kind == 2 {
                    self.cluster.crash(node);
                } else {
                    self.cluster.kill(node);
                }
                self.work(seconds);
                self.cluster.start(node);
            }
        }
        self.work(3);
        self.cluster.await_serving([node]);
    }

    fn lose_node(&self) {
        let node = self.random_member();
        self.load(node);
        self.cluster.destroy(node);
        self.work(3);
        let survivor = self.members.iter().find(|member| **member != node).unwrap();
        self.assert_window_is_current(*survivor);
        self.cluster.start_empty(node);
        self.work_until_stable();
    }

    fn change_topology(&mut self) {
        let node = self.random_member();
        match self.below(3) {
            0 if self.members.len() > 3 => {
                let request =
                    self.cluster.admin_request(node, Decommission { force: false }.into());
                self.cluster.spawn(request);
                self.members.retain(|member| *member != node);
            }
            1 => {
                self.cluster
                    .spawn(self.cluster.admin_request(node, SetWeight { weight: 1.5 }.into()));
            }
            _ => {
                let added = self.cluster.add_machine(node);
                self.cluster.machines[added].shared_disk = Some(Arc::new(self.repository.clone()));
                self.cluster.start(added);
                self.members.push(added);
            }
        }
        self.work_until_stable();
        self.work(2);
    }

    /// Returns the window, which must be unbroken and reach almost to the present.
    #[track_caller]
    fn assert_window_is_current(&self, node: usize) -> (i64, i64) {
        let delay = 2 * ARCHIVE_INTERVAL + self.cluster.node(node).config().timeouts.write;
        let expected = now(&self.cluster) - delay.as_micros() as i64;
        let windows = windows(&self.cluster, node);
        assert!(matches!(windows[..], [(_, last)] if last >= expected), "{windows:?}, {expected}");
        windows[0]
    }

    /// Runs the workload, and returns its operations and the moments to restore.
    fn run(mut self) -> (Vec<Operation>, Vec<i64>) {
        self.work(2);
        await_window(&self.cluster, 0);
        let is_loss_first = self.below(2) == 0;
        for is_loss in [is_loss_first, !is_loss_first] {
            self.inject_transient_fault();
            self.inject_transient_fault();
            if is_loss {
                self.lose_node();
            } else {
                self.change_topology();
            }
        }
        self.inject_transient_fault();
        let (first, last) = self.assert_window_is_current(self.members[0]);
        self.choose_moments(first, last)
    }

    /// Like [`Scenario::run`], but loses a keyspace for good. The moments are around that loss.
    fn run_and_lose_a_keyspace(mut self) -> (Vec<Operation>, Vec<i64>) {
        self.cluster.create_keyspace("single", 1);
        self.cluster.ddl("CREATE TABLE single.rows (id int PRIMARY KEY)");
        self.has_single = true;
        self.work(2);
        await_window(&self.cluster, 0);
        self.inject_transient_fault();
        let node = self.random_member();
        let first = now(&self.cluster);
        self.load(node);
        self.load(node);
        self.cluster.destroy(node);
        self.members.retain(|member| *member != node);
        self.work(8);
        let last = last_moment_of(&self.cluster, self.members[0], "k.batches");
        assert!(last > first + 3_000_000, "{first}, {last}");
        assert!(last_moment_of(&self.cluster, self.members[0], "single.rows") < first);
        self.choose_moments(first, last)
    }

    fn choose_moments(&self, first: i64, last: i64) -> (Vec<Operation>, Vec<i64>) {
        let operations = self.operations.lock().clone();
        let mut moments = vec![last];
        while moments.len() < RESTORES {
            let operation = operations[self.below(operations.len() as u64) as usize];
            // A failed write is the most likely to be applied in part, and to arrive late.
            let is_wanted = operation.acknowledged_at.is_none() || self.below(20) == 0;
            let moment = operation.begun_at - 10_000 + self.below(100_000) as i64;
            if is_wanted && (first..=last).contains(&moment) {
                moments.push(moment);
            }
        }
        (operations, moments)
    }
}

/// Compares the keyspace `copy` with the operations before `moment`.
fn find_violations(
    cluster: &SimCluster,
    copy: &str,
    operations: &[Operation],
    moment: i64,
) -> Vec<String> {
    let rows = select(cluster, &format!("SELECT id FROM {copy}.rows"));
    let rows: BTreeSet<i64> = rows.iter().map(|row| row[0]).collect();
    let batches = select(cluster, &format!("SELECT id FROM {copy}.batches"));
    let links = select(cluster, &format!("SELECT chain, link, id, head FROM {copy}.chains"));
    let mut violations = Vec::new();
    let mut increments = 0..=0;
    for (operation, id) in operations.iter().zip(0..) {
        let must_appear = operation.acknowledged_at.is_some_and(|time| time <= moment);
        let may_appear = operation.begun_at <= moment;
        let appears = match operation.kind {
            Kind::Read(_) => continue,
            Kind::Insert => {
                let may_be_deleted =
                    operations.iter().any(|o| o.kind == Kind::Delete(id) && o.begun_at <= moment);
                rows.contains(&id) || may_be_deleted && may_appear
            }
            Kind::Delete(row) => may_appear && !rows.contains(&row),
            Kind::Batch | Kind::MixedBatch => {
                let parts = batches.iter().filter(|row| row[0] == id).count() as i64;
                if parts != 0 && parts != BATCH_PARTITIONS {
                    violations.push(format!("batch {id} is split: {operation:?}"));
                }
                parts > 0
            }
            Kind::Append(_) => links.iter().any(|link| link[2] == id),
            Kind::Increment => {
                let start = increments.start() + i64::from(must_appear);
                increments = start..=increments.end() + i64::from(may_appear);
                continue;
            }
        };
        if must_appear && !appears {
            violations.push(format!("{id} is missing: {operation:?}"));
        }
        if appears && !may_appear {
            violations.push(format!("{id} is from the future: {operation:?}"));
        }
    }
    for chain in 0..CHAINS as i64 {
        let chain: Vec<_> = links.iter().filter(|link| link[0] == chain).collect();
        let length = chain.len() as i64;
        if !chain.iter().zip(1..).all(|(link, number)| link[1] == number && link[3] == length) {
            violations.push(format!("a conditional update lacks one that it read: {chain:?}"));
        }
    }
    let count = select(cluster, &format!("SELECT n FROM {copy}.counters"));
    let count = count.first().map_or(0, |row| row[0]);
    if !increments.contains(&count) {
        violations.push(format!("the counter is {count}, not in {increments:?}"));
    }
    violations
}

type Workload = fn(Scenario) -> (Vec<Operation>, Vec<i64>);

/// Runs one seed, lets `tamper` change the repository, and restores it into a new cluster.
fn run(seed: u64, workload: Workload, tamper: impl FnOnce(&FaultyDisk)) -> Vec<String> {
    let scenario = Scenario::start(seed);
    let repository = scenario.repository.clone();
    let (operations, moments) = workload(scenario);
    let acknowledged = operations.iter().filter(|o| o.acknowledged_at.is_some()).count();
    assert!(acknowledged * 2 > operations.len(), "only {acknowledged} operations succeeded");
    tamper(&repository);
    let target = start(seed + 1, 1 + (seed / 2 % 2) as usize, &repository, |_| {});
    let mut violations = Vec::new();
    for (index, moment) in moments.into_iter().enumerate() {
        let copy = format!("copy{index}");
        restore_copy(&target, moment, &copy).unwrap();
        for violation in find_violations(&target, &copy, &operations, moment) {
            violations.push(format!("at {moment}: {violation}"));
        }
    }
    violations
}

fn check_seeds(seeds: Range<u64>, workload: Workload) {
    let mut failures = Vec::new();
    for seed in seeds {
        match std::panic::catch_unwind(|| run(seed, workload, |_| {})) {
            Ok(violations) if violations.is_empty() => {}
            Ok(violations) => failures.push(format!("seed {seed}: {violations:#?}")),
            Err(_) => failures.push(format!("seed {seed} panicked")),
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

fn restore_to_a_random_moment_has_exactly_the_earlier_writes(seeds: Range<u64>) {
    check_seeds(seeds, Scenario::run);
}
seeded_tests!(restore_to_a_random_moment_has_exactly_the_earlier_writes, 1..2);

fn restore_beside_a_lost_keyspace_has_exactly_the_earlier_writes(seeds: Range<u64>) {
    check_seeds(seeds, Scenario::run_and_lose_a_keyspace);
}
seeded_tests!(restore_beside_a_lost_keyspace_has_exactly_the_earlier_writes, 1..2);

#[test]
fn checker_detects_a_gap_that_the_archive_hides() {
    let violations = run(0, Scenario::run, |repository| {
        // The rounds stay complete, but their names claim that they are empty.
        for path in chunks(repository) {
            let name = path.file_name().unwrap().to_str().unwrap();
            let mut fields: Vec<&str> = name.split('-').collect();
            fields[2] = "none";
            repository.rename(&path, &path.with_file_name(fields.join("-"))).unwrap();
        }
    });
    assert!(violations.iter().any(|violation| violation.contains("is missing")), "{violations:?}");
}
