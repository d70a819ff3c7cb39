//! Random writes to subsets of three nodes and random reads over subsets of them. A read must
//! return the reconciled data of its replicas and leave it on each of them.
//!
//! `HELENUS_READS_RUNS` and `HELENUS_READS_OPS` set the size, `HELENUS_READS_SEED` the first seed.

use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures_util::FutureExt;
use helenus_common::context::RequestContext;
use helenus_coordinator::read::{
    Contacts, ReadError, ReadOptions, ReadPart, ReplicatedRead, Speculation,
};
use helenus_platform::random::{Random, SeededRandom};
use helenus_storage::model::{PartitionBound, Slice, Token};
use helenus_storage::replica::{
    PagingPosition, PartitionProgress, ReconcileStatus, Reconciliation, ReplicaCommand,
};
use helenus_storage::{Budget, Partitions, ReadCommand, ReadStatus, ReadTracker};

use crate::collect::{Collector, ResultPartition};
use crate::encode::{encode, expected, read_command};
use crate::fixture::{Fixture, TestNode, contact};
use crate::harness::KEYSPACE;
use crate::model::Model;
use crate::ops::{self, ReadOp, WIDE};
use crate::replica::page;

/// Test nodes and a model of every write sent to any of them.
pub(crate) struct TestCluster {
    pub(crate) fixture: Arc<Fixture>,
    pub(crate) nodes: Vec<TestNode>,
    pub(crate) model: Model,
    pub(crate) random: SeededRandom,
}

/// Parameters of a test read.
#[derive(Clone, Debug)]
pub(crate) struct ReadSpec {
    pub(crate) coordinator: usize,
    /// Replicas in order of preference.
    pub(crate) contacts: Vec<usize>,
    pub(crate) block_for: usize,
    /// Client page size in rows.
    pub(crate) rows: usize,
    pub(crate) rows_hint: u64,
    /// Maximum number of parts per range.
    pub(crate) parts: u64,
    /// Work budget per step.
    pub(crate) units: u64,
    pub(crate) speculation: Speculation,
    pub(crate) timeout: Duration,
}

impl ReadSpec {
    pub(crate) fn new(coordinator: usize, contacts: &[usize], block_for: usize) -> ReadSpec {
        ReadSpec {
            coordinator,
            contacts: contacts.to_vec(),
            block_for,
            rows: usize::MAX,
            rows_hint: 5000,
            parts: 2,
            units: u64::MAX,
            speculation: Speculation::Percentile(99.0),
            timeout: Duration::from_secs(2),
        }
    }
}

impl TestCluster {
    pub(crate) async fn new(fixture: &Arc<Fixture>, seed: u64, count: usize) -> TestCluster {
        let random = SeededRandom::new(seed ^ 0x5eed);
        let mut nodes = Vec::new();
        for number in 0..count {
            let cache = if random.next_bool(0.5) { 0 } else { 64 << 10 };
            let block = [64, 512][random.below(2) as usize];
            let node = fixture.node(number, |options| {
                options.block_bytes = block;
                options.block_cache_bytes = cache;
            });
            let node = node.await;
            node.db.disk.set_cache_miss_probability(0.3);
            node.start_jobs(fixture);
            nodes.push(node);
        }
        TestCluster { fixture: fixture.clone(), nodes, model: Model::default(), random }
    }

    /// Applies a random write to the nodes whose bits are set in `node_mask`.
    pub(crate) async fn write(&mut self, keys: u64, node_mask: u64) {
        let mut write = ops::write(&self.random, keys);
        while write.table != WIDE {
            write = ops::write(&self.random, keys);
        }
        let now = self.fixture.seconds();
        let mutation = encode(&mut self.model, &write, now * 1_000_000, now);
        for (number, node) in self.nodes.iter().enumerate() {
            if node_mask & (1 << number) != 0 {
                node.write(&self.fixture, &mutation).await;
            }
        }
    }

    pub(crate) fn read_op(&self, keys: u64) -> ReadOp {
        loop {
            let op = ops::read(&self.random, keys);
            if op.table == WIDE {
                return op;
            }
        }
    }

    pub(crate) fn command(&self, op: &ReadOp) -> ReadCommand {
        read_command(op, &self.model, self.fixture.seconds())
    }

    pub(crate) fn expected(&self, op: &ReadOp) -> Vec<ResultPartition> {
        expected(op, &self.model, self.fixture.seconds())
    }

    /// Reconciles the data of `nodes` directly, without limits or a network.
    pub(crate) fn reconciled(
        &self,
        command: &ReadCommand,
        nodes: &[usize],
    ) -> Vec<ResultPartition> {
        let base = ReplicaCommand::new(command.clone());
        let mut merge = Reconciliation::new(command.clone(), None, KEYSPACE, nodes.len(), 1 << 20);
        let mut collector = Collector::default();
        loop {
            match merge.run(&mut collector).unwrap() {
                ReconcileStatus::NeedsPages(needed) => {
                    for needed in needed {
                        let node = &self.nodes[nodes[needed.replica]];
                        merge.add(needed.replica, page(node, &needed.command(&base))).unwrap();
                    }
                }
                ReconcileStatus::Done | ReconcileStatus::Stopped => return collector.partitions,
            }
        }
    }

    /// Splits the command into parts, as a coordinator does for differing replica sets.
    fn parts(&self, command: &ReadCommand, spec: &ReadSpec) -> Vec<ReadPart> {
        let replicas = spec.contacts.iter().map(|n| contact(*n, spec.coordinator)).collect();
        let contacts = Contacts { replicas, block_for: spec.block_for };
        let part = |partitions| ReadPart {
            command: ReadCommand { partitions, ..command.clone() },
            contacts: contacts.clone(),
        };
        match &command.partitions {
            Partitions::Many(keys) if self.random.next_bool(0.5) => {
                keys.iter().map(|key| part(Partitions::One(key.clone()))).collect()
            }
            Partitions::Range { start, end } if self.random.next_bool(0.5) => {
                let count = 1 + self.random.below(spec.parts - 1);
                let mut tokens: Vec<i64> =
                    (0..count).map(|_| self.random.next_u64() as i64).collect();
                tokens.sort_unstable();
                tokens.dedup();
                let bounds = tokens.into_iter().map(|token| PartitionBound::After(Token(token)));
                let mut bounds: Vec<_> =
                    bounds.filter(|bound| is_inside(start, bound, end)).collect();
                bounds.push(end.clone());
                let mut start = start.clone();
                let next = |end: PartitionBound| {
                    let start = std::mem::replace(&mut start, end.clone());
                    part(Partitions::Range { start, end })
                };
                bounds.into_iter().map(next).collect()
            }
            partitions => vec![part(partitions.clone())],
        }
    }

    /// Reads all client pages over the network, calling `on_wait` at each wait.
    pub(crate) async fn read(
        &self,
        command: &ReadCommand,
        spec: &ReadSpec,
        mut on_wait: impl FnMut(),
    ) -> Result<Vec<ResultPartition>, ReadError> {
        let services = &self.nodes[spec.coordinator].services;
        let mut collector = Collector::default();
        let mut from = None;
        loop {
            collector.begin_page(spec.rows);
            let options = ReadOptions {
                planner: None,
                keyspace: KEYSPACE,
                from: from.take(),
                rows_hint: spec.rows_hint,
                placement_epoch: 0,
                request: RequestContext::new(0).until(self.fixture.now() + spec.timeout),
                speculation: spec.speculation,
                by_page: false,
                accounting: ReadTracker::default(),
                deferred: false,
            };
            let parts = self.parts(command, spec);
            let mut read = ReplicatedRead::new(services.clone(), parts, options);
            loop {
                match read.try_read(&mut collector, &mut Budget::new(spec.units))? {
                    Poll::Ready(ReadStatus::Done) => return Ok(collector.partitions),
                    Poll::Ready(ReadStatus::Stopped) => break,
                    Poll::Ready(ReadStatus::Yield) => {}
                    Poll::Ready(other) => panic!("unexpected {other:?}"),
                    Poll::Pending => {
                        on_wait();
                        // Waits must be cancel safe.
                        read.readable().now_or_never();
                        match read.try_read(&mut collector, &mut Budget::new(spec.units))? {
                            Poll::Pending => read.readable().await,
                            Poll::Ready(ReadStatus::Done) => return Ok(collector.partitions),
                            Poll::Ready(ReadStatus::Stopped) => break,
                            Poll::Ready(_) => {}
                        }
                    }
                }
            }
            from = Some(next_paging_position(&collector, command));
        }
    }

    pub(crate) fn random_spec(&self, contacts: &[usize], block_for: usize) -> ReadSpec {
        let random = &self.random;
        let coordinator = random.below(self.nodes.len() as u64) as usize;
        ReadSpec {
            rows: if random.next_bool(0.5) { usize::MAX } else { 1 + random.below(6) as usize },
            rows_hint: if random.next_bool(0.5) { 5000 } else { 1 + random.below(6) },
            parts: if random.next_bool(0.5) { 2 } else { 40 },
            units: if random.next_bool(0.5) { u64::MAX } else { 1 + random.below(30) },
            // Generous, to allow for many parts, single-row pages and commit log waits.
            timeout: Duration::from_secs(30),
            ..ReadSpec::new(coordinator, contacts, block_for)
        }
    }

    /// Returns the nodes in random order.
    pub(crate) fn random_order(&self) -> Vec<usize> {
        let mut remaining: Vec<usize> = (0..self.nodes.len()).collect();
        let mut order = Vec::new();
        while !remaining.is_empty() {
            order.push(remaining.swap_remove(self.random.below(remaining.len() as u64) as usize));
        }
        order
    }

    pub(crate) fn flush_or_compact(&self) {
        let node = &self.nodes[self.random.below(self.nodes.len() as u64) as usize];
        node.db.flush().unwrap();
        if self.random.next_bool(0.3) {
            node.db.compact().unwrap();
        }
    }

    fn read_repair_count(&self) -> u64 {
        self.nodes.iter().map(|node| node.services.metrics.read_repairs.get()).sum()
    }
}

/// Returns whether `middle` lies strictly inside the range.
fn is_inside(start: &PartitionBound, middle: &PartitionBound, end: &PartitionBound) -> bool {
    let token = |bound: &PartitionBound, unbounded| match bound {
        PartitionBound::Min | PartitionBound::Max => unbounded,
        PartitionBound::Before(token) | PartitionBound::After(token) => i128::from(token.0),
        PartitionBound::AtKey(key) | PartitionBound::AfterKey(key) => i128::from(key.token.0),
    };
    let middle = token(middle, 0);
    token(start, i128::MIN) < middle && middle < token(end, i128::MAX)
}

/// Returns the paging position for the client's next page.
fn next_paging_position(collector: &Collector, command: &ReadCommand) -> PagingPosition {
    let (key, position, rows) = collector.end();
    let progress = match position {
        None => PartitionProgress::Complete,
        Some(position) if command.reversed => PartitionProgress::UpTo(Slice::from(position)),
        Some(mut position) => {
            position.push(0);
            PartitionProgress::UpTo(Slice::from(position))
        }
    };
    PagingPosition { key, progress, rows }
}

pub(crate) fn env_or(name: &str, default: u64) -> u64 {
    std::env::var(name).ok().and_then(|text| text.parse().ok()).unwrap_or(default)
}

/// Reads from two nodes, then from one of them and the third, checking that reads are monotonic.
/// Returns the number of read repairs.
async fn compare(cluster: &TestCluster, op: &ReadOp, seed: u64) -> u64 {
    let command = cluster.command(op);
    let order = cluster.random_order();
    let spec = cluster.random_spec(&order[..2], 2);
    let expected = cluster.reconciled(&command, &order[..2]);
    let before = cluster.read_repair_count();
    let actual = cluster.read(&command, &spec, || {}).await.unwrap();
    assert_eq!(actual, expected, "seed {seed}: {spec:?} {command:#?}");
    let repaired = cluster.read_repair_count() - before;
    let again = cluster.read(&command, &spec, || {}).await.unwrap();
    assert_eq!(again, expected, "seed {seed}, repaired: {spec:?} {command:#?}");
    assert_eq!(
        cluster.read_repair_count() - before,
        repaired,
        "seed {seed}: {spec:?} {command:#?}"
    );
    if command.distinct || command.rows_per_partition_max < u32::MAX {
        return repaired;
    }
    let all = cluster.reconciled(&command, &order);
    let other = [order[cluster.random.below(2) as usize], order[2]];
    let spec = cluster.random_spec(&other, 2);
    let actual = cluster.read(&command, &spec, || {}).await.unwrap();
    assert_eq!(actual, all, "seed {seed}, other replicas: {spec:?} {command:#?}");
    repaired
}

async fn run(fixture: Arc<Fixture>, seed: u64, count: u64) -> u64 {
    let mut cluster = TestCluster::new(&fixture, seed, 3).await;
    let keys = 1 + cluster.random.below(6);
    let mut repaired = 0;
    for _ in 0..count {
        match cluster.random.below(100) {
            0..=69 => {
                let node_mask = 1 + cluster.random.below(7);
                cluster.write(keys, node_mask).await;
            }
            70..=92 => {
                let op = cluster.read_op(keys);
                repaired += compare(&cluster, &op, seed).await;
            }
            93..=95 => {
                // A read at ALL sees every write.
                let op = cluster.read_op(keys);
                let (command, order) = (cluster.command(&op), cluster.random_order());
                let (spec, expected) = (cluster.random_spec(&order, 3), cluster.expected(&op));
                let actual = cluster.read(&command, &spec, || {}).await.unwrap();
                assert_eq!(actual, expected, "seed {seed}: {spec:?} {command:#?}");
            }
            96 => fixture.sleep(cluster.random.below(20_000)).await,
            _ => cluster.flush_or_compact(),
        }
    }
    repaired
}

#[test]
fn read_reconciles_and_repairs_its_replicas() {
    let first = env_or("HELENUS_READS_SEED", 0);
    let mut repaired = 0;
    for seed in first..first + env_or("HELENUS_READS_RUNS", 20) {
        let fixture = Fixture::new(seed);
        let shared = fixture.clone();
        let count = env_or("HELENUS_READS_OPS", 200);
        repaired += fixture.run(async move { run(shared, seed, count).await });
    }
    assert!(repaired > 100, "too few read repairs to be meaningful: {repaired}");
}
