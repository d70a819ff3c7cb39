//! Replicated reads on divergent and faulty replicas.
//!
//! Each write reaches a chosen subset of the replicas of `k.t`, and also `reference.t`, which has a
//! single replica. Expected results are read from the latter without involving a coordinator. The
//! storage crate's model test covers that local read path.

mod extended_cql;
mod faults;
mod filtering;
mod nearest;
mod reconciliation;
mod replica;
mod resumption;
mod scan;
mod search;
mod short_pages;
mod views;
mod workload;

use std::cell::{Cell, RefCell};
use std::ops::Deref;
use std::rc::Rc;
use std::time::Duration;

use cql_lite::wire::{Consistency, ErrorBody, QueryOptions};
use helenus_admin::DisableHandoff;
use helenus_internode::fault_injection::{Interceptor, VerbFault};
use helenus_internode::{IncomingMessage, Verb};
use helenus_platform::clock::Clock;
use helenus_platform::random::{Random, SeededRandom};
use helenus_replica::read_message::{ReadKind, ReadRequest};
use helenus_sim::{SimCluster, draw_block_layout};

use crate::node::{compact, flush, net_stats};
use workload::{COLUMNS, Query};

/// Time after which a coordinator ranks a recovered replica like any other.
const REPLICA_SCORE_TTL: Duration = Duration::from_secs(11);
const READ_TIMEOUT: Duration = Duration::from_secs(5);

type ResultRows = Vec<Vec<Option<Vec<u8>>>>;

/// A node's handling of peer requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Behavior {
    #[default]
    Healthy,
    HangReads,
    /// Only reads of the given kind hang.
    Hang(ReadKind),
    FailReads,
    /// Each read hangs, fails or succeeds at random.
    Flaky,
    DropWrites,
    /// Mutations fail, as on a full disk.
    RejectWrites,
}

/// The injected behavior of one node, and counts of the reads that peers sent to it.
#[derive(Default)]
struct Replica {
    behavior: Cell<Behavior>,
    reads: Cell<u64>,
    hung_reads: Cell<u64>,
    failed_reads: Cell<u64>,
}

impl Replica {
    fn fault(&self, message: &IncomingMessage, random: &SeededRandom) -> Option<VerbFault> {
        let fail = VerbFault::Fail(helenus_replica::failure::ENGINE);
        let fault = match (message.verb, self.behavior.get()) {
            (Verb::Mutation, Behavior::DropWrites) => return Some(VerbFault::Hang),
            (Verb::Mutation, Behavior::RejectWrites) => return Some(fail),
            // A step of an aggregate reads the replica that runs it, without a message.
            (Verb::Aggregate, Behavior::HangReads) => return Some(VerbFault::Hang),
            (Verb::Aggregate, Behavior::FailReads) => return Some(fail),
            (Verb::Read, Behavior::HangReads) => Some(VerbFault::Hang),
            (Verb::Read, Behavior::Hang(kind)) => {
                let request = ReadRequest::decode(&message.payload).unwrap();
                (request.kind == kind).then_some(VerbFault::Hang)
            }
            (Verb::Read, Behavior::FailReads) => Some(fail),
            (Verb::Read, Behavior::Flaky) => {
                [VerbFault::Hang, fail].get(random.below(4) as usize).copied()
            }
            (Verb::Read, _) => None,
            _ => return None,
        };
        self.reads.update(|count| count + 1);
        self.hung_reads.update(|count| count + u64::from(fault == Some(VerbFault::Hang)));
        self.failed_reads.update(|count| count + u64::from(fault == Some(fail)));
        fault
    }
}

/// Data nodes, followed by a reference node in another data center that holds only the reference
/// table.
struct ReadCluster {
    cluster: SimCluster,
    replicas: Rc<Vec<Replica>>,
    reference_node: usize,
    /// The number of partitions that writes and reads choose from.
    partition_count: u64,
    /// The statements written so far, for failure messages.
    history: RefCell<Vec<String>>,
    _interceptor: Interceptor,
}

impl Deref for ReadCluster {
    type Target = SimCluster;

    fn deref(&self) -> &SimCluster {
        &self.cluster
    }
}

impl ReadCluster {
    fn new(seed: u64, data_nodes: usize, replication_factor: usize) -> Self {
        Self::with_timeout(seed, data_nodes, replication_factor, READ_TIMEOUT)
    }

    fn with_timeout(
        seed: u64,
        data_nodes: usize,
        replication_factor: usize,
        timeout: Duration,
    ) -> Self {
        let random = SeededRandom::new(seed ^ 0x5eed);
        let cluster = SimCluster::new(seed, data_nodes + 1).configure(|node, config| {
            config.data_center = if node < data_nodes { "data" } else { "outside" }.to_owned();
            config.cache.file_cache_size.bytes =
                if random.next_bool(0.5) { 4 << 10 } else { 64 << 10 };
            config.block_layout = draw_block_layout(seed, node);
            config.timeouts.read = timeout;
            config.timeouts.range = timeout;
            // The tests depend on replicas that stay stale until they are read.
            config.repair.enabled = false;
        });
        let cluster = cluster.start_all();
        for (keyspace, data_center, factor) in
            [("k", "data", replication_factor), ("reference", "outside", 1)]
        {
            cluster.ddl(&format!(
                "CREATE KEYSPACE {keyspace} WITH replication = \
                 {{'class': 'NetworkTopologyStrategy', '{data_center}': {factor}}}"
            ));
            cluster.ddl(&format!("CREATE TABLE {keyspace}.t {COLUMNS}"));
        }
        for node in cluster.nodes() {
            cluster.disk(node).set_cache_miss_probability(0.3);
            // Hints would undo the divergence.
            cluster.admin(node, DisableHandoff).unwrap();
            // Open the connections, so that later messages arrive promptly.
            cluster.execute(node, "SELECT p FROM k.t", Consistency::All).unwrap();
        }
        let keys = 1 + random.below(6);
        let replicas: Rc<Vec<_>> = Rc::new(cluster.nodes().map(|_| Replica::default()).collect());
        let (interceptor_replicas, current_node) = (replicas.clone(), cluster.current_node());
        let _interceptor = Interceptor::install(move |message| {
            interceptor_replicas[current_node()?].fault(message, &random)
        });
        let history = RefCell::default();
        ReadCluster {
            cluster,
            replicas,
            reference_node: data_nodes,
            partition_count: keys,
            history,
            _interceptor,
        }
    }

    fn random_index(&self, bound: usize) -> usize {
        self.random.below(bound as u64) as usize
    }

    /// Sets the behavior of the listed nodes and makes all others healthy.
    fn set_behavior(&self, nodes: &[usize], behavior: Behavior) {
        for (node, replica) in self.replicas.iter().enumerate() {
            replica.behavior.set(if nodes.contains(&node) { behavior } else { Behavior::Healthy });
        }
    }

    fn heal_replicas(&self) {
        self.set_behavior(&[], Behavior::Healthy);
    }

    /// Returns the nodes that received a read since the last call.
    fn take_contacted(&self) -> Vec<usize> {
        self.nodes().filter(|node| self.replicas[*node].reads.take() > 0).collect()
    }

    /// Makes `coordinator` prefer all other replicas to `nodes`.
    fn deprioritize_replicas(&self, coordinator: usize, nodes: &[usize]) {
        self.run_for(REPLICA_SCORE_TTL);
        for node in nodes {
            self.set_behavior(&[*node], Behavior::FailReads);
            let cql = "SELECT p FROM k.t WHERE p = -1";
            self.execute(coordinator, cql, Consistency::All).unwrap_err();
        }
        self.heal_replicas();
        self.take_contacted();
    }

    /// Returns a `now_in_seconds` value, so that statements evaluate TTLs at the same instant.
    fn now_seconds(&self) -> i32 {
        i32::try_from(self.clock.wall_micros() / 1_000_000).unwrap()
    }

    /// Applies a random write to the reference table and to the replicas among `nodes`.
    fn write(&self, nodes: &[usize]) {
        self.write_statement(nodes, &workload::write(&self.random, self.partition_count));
    }

    /// Like [`Self::write`], for a statement in which `TABLE` stands for the table.
    fn write_statement(&self, nodes: &[usize], cql: &str) {
        self.history.borrow_mut().push(format!("{nodes:?}: {cql:.300}"));
        // Timestamps are out of order, and sometimes equal.
        let spread = if self.random.next_bool(0.3) { 3 } else { 20_000_000 };
        let seconds = self.now_seconds();
        let timestamp = i64::from(seconds) * 1_000_000 + self.random.below(spread) as i64;
        let others: Vec<usize> =
            (0..self.reference_node).filter(|node| !nodes.contains(node)).collect();
        self.set_behavior(&others, Behavior::RejectWrites);
        for (node, table) in [(nodes[0], "k.t"), (self.reference_node, "reference.t")] {
            let options = QueryOptions {
                consistency: Consistency::One,
                timestamp: Some(timestamp),
                now_in_seconds: Some(seconds),
                ..QueryOptions::default()
            };
            self.execute_with(node, &cql.replace("TABLE", table), options).unwrap();
        }
        // Let the write reach the replicas that the coordinator did not wait for.
        self.run_for(Duration::from_millis(1));
        self.heal_replicas();
    }

    /// Returns a random non-empty subset of `nodes`.
    fn subset(&self, nodes: &[usize]) -> Vec<usize> {
        let mask = 1 + self.random_index((1 << nodes.len()) - 1);
        let selected = nodes.iter().enumerate().filter(|(bit, _)| mask & (1 << bit) != 0);
        selected.map(|(_, node)| *node).collect()
    }

    /// Applies a random write to all data nodes, or to all but one.
    fn write_to_majority(&self) {
        let skipped = self.random_index(self.reference_node + 1);
        self.write(&(0..self.reference_node).filter(|node| *node != skipped).collect::<Vec<_>>());
    }

    fn flush_or_compact(&self) {
        let node = self.random_index(self.reference_node);
        flush(self, node);
        if self.random.next_bool(0.3) {
            compact(self, node);
        }
    }

    fn random_query(&self) -> Query {
        Query::random(&self.random, self.partition_count, self.now_seconds())
    }

    fn full_scan(&self) -> Query {
        Query::full_scan(self.now_seconds())
    }

    /// Reads all pages of a query from `k.t`.
    fn read(
        &self,
        node: usize,
        query: &Query,
        consistency: Consistency,
    ) -> Result<ResultRows, ErrorBody> {
        self.read_table("k.t", node, query, consistency)
    }

    /// Returns the result of a query over all writes so far.
    fn expected(&self, query: &Query) -> ResultRows {
        let query = Query { page_size: None, ..query.clone() };
        self.read_table("reference.t", self.reference_node, &query, Consistency::NodeLocal).unwrap()
    }

    /// Asserts that a query returns the result of all writes so far.
    #[track_caller]
    fn assert_reads_all_writes(&self, node: usize, query: &Query, consistency: Consistency) {
        assert_eq!(
            self.read(node, query, consistency),
            Ok(self.expected(query)),
            "{query:?} via node {node} at {consistency:?} after {:#?}",
            self.history.borrow()
        );
    }

    fn read_table(
        &self,
        table: &str,
        node: usize,
        query: &Query,
        consistency: Consistency,
    ) -> Result<ResultRows, ErrorBody> {
        let cql = query.cql.replace("TABLE", table);
        let (mut rows, mut paging_state) = (Vec::new(), None::<Vec<u8>>);
        loop {
            let options = QueryOptions {
                consistency,
                page_size: query.page_size,
                paging_state: paging_state.as_deref(),
                now_in_seconds: Some(query.now_in_seconds),
                ..QueryOptions::default()
            };
            let page = self.execute_with(node, &cql, options)?;
            let to_owned = |cell: Option<&[u8]>| cell.map(<[u8]>::to_vec);
            rows.extend(page.iter().map(|row| row.into_iter().map(to_owned).collect()));
            paging_state = page.metadata.paging_state;
            if paging_state.is_none() {
                return Ok(rows);
            }
        }
    }

    /// Returns the number of read repair mutations that a coordinator has sent.
    fn read_repairs(&self, node: usize) -> u64 {
        net_stats(self, node).read_repair_mutations
    }
}
