//! The availability invariant: from five seconds after a single fault (30 for a pending replica),
//! every read and uncontended write through a healthy coordinator succeeds, because
//! each range has two healthy replicas.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::ops::Range;
use std::time::Duration;

use cql_lite::wire::{Consistency, QueryOptions};
use helenus_node::config::Config;
use helenus_platform::fault_injection::InjectedFault;
use helenus_platform::net::Latency;
use helenus_platform::random::{Random, SeededRandom};
use helenus_sim::SimCluster;

use crate::node::{flush, sstable};
use crate::{search_seeds, seeded_tests};

const DETECTION_TIME: Duration = Duration::from_secs(5);
const SUSPENSION_TIME: Duration = Duration::from_secs(30);
const DDL_TIME_MAX: Duration = Duration::from_secs(2);
const KEYS: u64 = 24;
const REQUEST_KINDS: u64 = 7;
const ROUNDS: usize = 8;
const YEAR_MICROS: i64 = 365 * 86_400 * 1_000_000;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    /// Between the sick node and one peer. Both remain healthy coordinators.
    CutLink,
    OneWayLink,
    InboundDropped,
    SlowLinks,
    PacketLoss,
    FailedDisk,
    StalledDisk,
    SlowDisk,
    FullDisk,
    ClockJump,
    Paused,
    Killed,
    CorruptBlock,
    RolledBack,
    /// Writes then use ALL, which the natural replicas can satisfy.
    FailedJoiningNode,
}

const FAULTS: [Fault; 15] = [
    Fault::CutLink,
    Fault::OneWayLink,
    Fault::InboundDropped,
    Fault::SlowLinks,
    Fault::PacketLoss,
    Fault::FailedDisk,
    Fault::StalledDisk,
    Fault::SlowDisk,
    Fault::FullDisk,
    Fault::ClockJump,
    Fault::Paused,
    Fault::Killed,
    Fault::CorruptBlock,
    Fault::RolledBack,
    Fault::FailedJoiningNode,
];

fn pick<T: Copy>(random: &dyn Random, items: &[T]) -> T {
    items[usize::try_from(random.below(items.len() as u64)).unwrap()]
}

fn randomize_limits(random: &dyn Random, config: &mut Config) {
    config.cluster.tokens.num_tokens = pick(random, &[1, 4, 16]);
    config.cluster.send_queue.bytes = pick(random, &[4 << 20, 256 << 20]);
    config.commit_log.segment_size = pick(random, &[64 << 10, 256 << 10]);
    config.memtable.flush_size.bytes = pick(random, &[2 << 10, 1 << 20]);
    config.cache.file_cache_size.bytes = pick(random, &[4 << 10, 1 << 20]);
    config.disk.fetch_threads = pick(random, &[1, 4]);
    config.repair.enabled = random.next_bool(0.5);
    config.cluster.connections_per_peer = pick(random, &[1, 2, 5]);
}

/// A cluster and the model of its tables.
struct Run {
    cluster: SimCluster,
    coordinators: Vec<usize>,
    values: BTreeMap<u64, u64>,
    counters: BTreeMap<u64, u64>,
    transactions: u64,
    write_consistency: Consistency,
}

impl Run {
    fn start(seed: u64) -> Run {
        let nodes = pick(&SeededRandom::new(!seed), &[3, 4, 5, 5]);
        let cluster = SimCluster::new(seed, nodes)
            .configure(|_, config| randomize_limits(&SeededRandom::new(seed), config))
            .start_all();
        cluster.create_keyspace("k", 3);
        cluster.ddl("CREATE TABLE k.t (a bigint PRIMARY KEY, v bigint)");
        cluster.ddl("CREATE INDEX ON k.t (v) USING 'sai'");
        cluster.ddl("CREATE TABLE k.counters (a bigint PRIMARY KEY, v counter)");
        cluster.ddl("CREATE TABLE k.locks (a bigint PRIMARY KEY)");
        cluster.await_all_up();
        let mut values = BTreeMap::new();
        for key in 0..KEYS {
            let cql = format!("INSERT INTO k.t (a, v) VALUES ({key}, 0)");
            cluster.execute(0, &cql, Consistency::All).unwrap();
            values.insert(key, 0);
        }
        for node in cluster.nodes() {
            flush(&cluster, node);
            cluster.disk(node).set_cache_miss_probability(pick(&cluster.random, &[0.0, 1.0]));
        }
        let coordinators = cluster.nodes().collect();
        Run {
            cluster,
            coordinators,
            values,
            counters: BTreeMap::new(),
            transactions: 0,
            write_consistency: Consistency::Quorum,
        }
    }

    fn fail_joining_node(&mut self) {
        let joining = self.cluster.add_machine(0);
        self.cluster.machines[joining].config.cluster.stream.throughput = 16;
        let cluster = &self.cluster;
        cluster.start(joining);
        cluster.await_log(joining, "streaming pending ranges");
        let group = &cluster.machines[joining].group;
        match cluster.random.below(5) {
            0 => cluster.kill(joining),
            1 => group.pause(),
            2 => group.stall_workers(true),
            3 => cluster.disk(joining).set_full(true),
            _ => cluster.disk(joining).fail_after_io_ops(0, ErrorKind::Other),
        }
        self.write_consistency = Consistency::All;
    }

    fn roll_back(&mut self, node: usize) {
        let image = self.cluster.save_disk(node);
        self.round().unwrap();
        self.cluster.kill(node);
        self.cluster.restore_disk(node, &image);
        self.cluster.start(node);
    }

    /// Returns the time after which requests must succeed.
    fn inject(&mut self, fault: Fault) -> Duration {
        let cluster = &self.cluster;
        let sick = pick(&cluster.random, &self.coordinators);
        let peers: Vec<usize> = cluster.nodes().filter(|node| *node != sick).collect();
        let peer = pick(&cluster.random, &peers);
        let group = &cluster.machines[sick].group;
        let normal = Latency::default();
        let set_latency = |latency| {
            for peer in &peers {
                cluster.set_latency(sick, *peer, latency);
            }
        };
        println!("  {fault:?} on node {sick} of {} (peer {peer})", cluster.machines.len());
        match fault {
            Fault::CutLink => cluster.network.partition(&[cluster.ip(sick)], &[cluster.ip(peer)]),
            Fault::OneWayLink => cluster.partition_one_way(sick, peer),
            Fault::InboundDropped => {
                for peer in &peers {
                    cluster.partition_one_way(*peer, sick);
                }
            }
            Fault::SlowLinks => {
                set_latency(Latency { min: normal.min * 100, max: normal.max * 100, ..normal });
            }
            // TCP turns a lost packet into a retransmission delay.
            Fault::PacketLoss => {
                let spike_max = Duration::from_millis(1600);
                set_latency(Latency { spike_probability: 0.2, spike_max, ..normal });
            }
            Fault::FailedDisk => cluster.disk(sick).fail_after_io_ops(0, ErrorKind::Other),
            Fault::StalledDisk => group.stall_workers(true),
            Fault::SlowDisk => group.set_worker_delay(Duration::from_millis(200)),
            Fault::FullDisk => cluster.disk(sick).set_full(true),
            Fault::ClockJump => {
                group.step_wall_clock(pick(&cluster.random, &[-1, 1]) * YEAR_MICROS)
            }
            Fault::Paused => group.pause(),
            Fault::Killed => cluster.kill(sick),
            Fault::CorruptBlock => {
                let (path, bytes) = sstable(cluster, sick, "t");
                cluster.disk(sick).flip_bit(&path, cluster.random.below(bytes * 8)).unwrap();
            }
            Fault::RolledBack => self.roll_back(sick),
            Fault::FailedJoiningNode => {
                self.fail_joining_node();
                return SUSPENSION_TIME;
            }
        }
        if matches!(fault, Fault::CutLink | Fault::OneWayLink) {
            // The two ends are the coordinators that are most likely to fail.
            self.coordinators.extend([sick, peer, sick, peer]);
        } else {
            self.coordinators = peers;
        }
        DETECTION_TIME
    }

    /// Returns the first column of all pages, as sorted numbers.
    fn execute(&self, cql: &str, consistency: Consistency) -> Result<Vec<u64>, String> {
        let node = pick(&self.cluster.random, &self.coordinators);
        let page_size = Some(pick(&self.cluster.random, &[7, 5000]));
        let mut numbers = Vec::new();
        let mut state = None;
        loop {
            let paging_state = state.as_deref();
            let options =
                QueryOptions { consistency, page_size, paging_state, ..Default::default() };
            let rows = self.cluster.execute_with(node, cql, options).map_err(|error| {
                format!("unavailable: `{cql}` at {consistency:?} on node {node}: {error:?}")
            })?;
            for row in rows.iter() {
                let bytes = row[0].unwrap().iter();
                numbers.push(bytes.fold(0, |number, byte| number << 8 | u64::from(*byte)));
            }
            state = rows.metadata.paging_state.as_deref().map(<[u8]>::to_vec);
            if state.is_none() {
                numbers.sort_unstable();
                return Ok(numbers);
            }
        }
    }

    fn check(&self, cql: &str, consistency: Consistency, expected: &[u64]) -> Result<(), String> {
        let actual = self.execute(cql, consistency)?;
        if actual != expected {
            return Err(format!("wrong result: `{cql}` returned {actual:?}, not {expected:?}"));
        }
        Ok(())
    }

    /// Runs one kind of request, of [`REQUEST_KINDS`].
    fn request(&mut self, kind: u64) -> Result<(), String> {
        use Consistency::{One, Quorum, Serial};
        let key = self.cluster.random.below(KEYS);
        let value = self.cluster.random.below(3);
        let update = |key| format!("UPDATE k.t SET v = {value} WHERE a = {key}");
        match kind {
            0 => {
                self.values.insert(key, value);
                self.check(&update(key), self.write_consistency, &[])?;
                self.check(&format!("SELECT v FROM k.t WHERE a = {key}"), Quorum, &[value])?;
                self.check(&format!("SELECT a FROM k.t WHERE a = {key}"), One, &[key])
            }
            1 => {
                let other = (key + 1) % KEYS;
                self.values.extend([(key, value), (other, value)]);
                let cql = format!("BEGIN BATCH {}; {}; APPLY BATCH", update(key), update(other));
                self.check(&cql, self.write_consistency, &[])
            }
            2 => {
                *self.counters.entry(key).or_default() += 1;
                self.check(
                    &format!("UPDATE k.counters SET v = v + 1 WHERE a = {key}"),
                    Quorum,
                    &[],
                )?;
                let cql = format!("SELECT v FROM k.counters WHERE a = {key}");
                self.check(&cql, Quorum, &[self.counters[&key]])
            }
            3 => {
                self.transactions += 1;
                let key = self.transactions;
                let cql = format!("INSERT INTO k.locks (a) VALUES ({key}) IF NOT EXISTS");
                self.check(&cql, self.write_consistency, &[1])?;
                self.check(&format!("SELECT a FROM k.locks WHERE a = {key}"), Serial, &[key])
            }
            4 => {
                let consistency = pick(&self.cluster.random, &[One, Quorum, Quorum]);
                self.check("SELECT a FROM k.t", consistency, &Vec::from_iter(0..KEYS))
            }
            5 => {
                let keys: Vec<u64> = (0..KEYS).filter(|key| self.values[key] == value).collect();
                self.check(&format!("SELECT a FROM k.t WHERE v = {value}"), Quorum, &keys)
            }
            _ => self.check("SELECT sum(v) FROM k.t", Quorum, &[self.values.values().sum()]),
        }
    }

    /// Runs every kind of request. Any of them may be the first to meet the fault.
    fn round(&mut self) -> Result<(), String> {
        let first = self.cluster.random.below(REQUEST_KINDS);
        for offset in 0..REQUEST_KINDS {
            self.request((first + offset) % REQUEST_KINDS)?;
        }
        Ok(())
    }

    fn change_schema(&self, fault: Fault) -> Result<(), String> {
        let cql = "CREATE TABLE k.added (a int PRIMARY KEY)";
        let (result, elapsed) = self.cluster.timed(|| self.check(cql, Consistency::One, &[]));
        if matches!(fault, Fault::FullDisk | Fault::StalledDisk) && elapsed > DDL_TIME_MAX {
            return Err(format!("slow: `{cql}` took {elapsed:?}"));
        }
        result
    }
}

/// Returns the first violation of the invariant.
fn check_availability(seed: u64, fault: Fault) -> Result<(), String> {
    println!("seed {seed}");
    let mut run = Run::start(seed);
    if run.cluster.random.next_bool(0.5) {
        run.round()?;
    }
    let detection_time = run.inject(fault);
    run.cluster.run_for(detection_time);
    for round in 0..ROUNDS {
        run.round()?;
        if round == ROUNDS / 2 {
            run.change_schema(fault)?;
        }
        // A coordinator must not forget the fault while it is idle.
        let pause = pick(&run.cluster.random, &[0, 0, 300, 6000]);
        run.cluster.run_for(Duration::from_millis(pause));
    }
    Ok(())
}

fn one_fault_fails_no_request(seeds: Range<u64>) {
    let mut violations = Vec::new();
    for seed in seeds {
        let fault = FAULTS[usize::try_from(seed).unwrap() % FAULTS.len()];
        if let Err(violation) = check_availability(seed, fault) {
            violations.push(format!("seed {seed}, {fault:?}: {violation}"));
        }
    }
    assert!(violations.is_empty(), "{violations:#?}");
}
seeded_tests!(one_fault_fails_no_request, 1..FAULTS.len() as u64);

#[test]
fn scan_without_a_spare_replica_is_detected() {
    let find_violation =
        || search_seeds(0, 0..10, |seed| check_availability(seed, Fault::CutLink).err());
    let violation = InjectedFault::IgnoreSickReplicas.scope(find_violation).unwrap();
    assert!(violation.starts_with("unavailable: `SELECT"), "{violation}");
}
