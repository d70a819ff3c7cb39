//! A backup has each transaction and each logged batch wholly or not at all, without an archive.
//!
//! A transfer updates two accounts and inserts a row into another table. A batch inserts one row into
//! each of three partitions of two plain tables.

use std::cell::RefCell;
use std::ops::Range;
use std::rc::Rc;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use cql_lite::wire::{Consistency, QueryOptions};
use helenus_admin::{Backup, BackupAction, RestoreOptions};
use helenus_internode::Verb;
use helenus_internode::fault_injection::{Interceptor, VerbFault};
use helenus_platform::disk::{Disk, MemoryDisk};
use helenus_platform::fault_injection::InjectedFault;
use helenus_platform::net::Latency;
use helenus_platform::random::Random;
use helenus_sim::SimCluster;
use serde_json::Value;

use crate::archive::select;
use crate::{search_seeds, seeded_tests};

const URL: &str = "/shared/backups";
const ACCOUNTS: u64 = 16;
const INITIAL_BALANCE: i64 = 1_000_000;
const BACKUPS: usize = 4;

fn start(seed: u64, nodes: usize, shared: &Arc<dyn Disk>) -> SimCluster {
    let mut cluster = SimCluster::new(seed, nodes).configure(|_, config| {
        config.timeouts.write = Duration::from_millis(500);
        config.cluster.tokens.num_tokens = 2;
        config.repair.enabled = false;
    });
    cluster.machines.iter_mut().for_each(|machine| machine.shared_disk = Some(shared.clone()));
    cluster.start_all()
}

/// What goes wrong shortly before or during a backup.
#[derive(Clone, Copy, Debug)]
enum Fault {
    None,
    /// A coordinator crashes and restarts.
    Crash,
    /// It stays down until the backup has ended.
    Outage,
    /// It is cut off from the others until then.
    Isolation,
    /// Its peers drop mutations for a moment, so that its writes apply only to itself.
    LostWrites,
    /// They do so until the batchlog has been replayed, and drop hints until the backup has ended.
    LostReplays,
}

/// A backup, and the requests that had been acknowledged when it began.
struct Taken {
    outcome: Result<Value, String>,
    acknowledged: Vec<i64>,
}

struct Bank {
    cluster: SimCluster,
    /// Whether each request was acknowledged by a quorum, by its id. Even ids are transfers.
    requests: Vec<Arc<OnceLock<bool>>>,
    /// The consistency levels that the batches use in turn.
    batch_levels: &'static [Consistency],
    /// The requests that are dropped, each with the node that drops it.
    drops: Rc<RefCell<Vec<(usize, Verb)>>>,
    _interceptor: Interceptor,
}

impl Bank {
    fn open(seed: u64, shared: &Arc<dyn Disk>, batch_levels: &'static [Consistency]) -> Bank {
        let cluster = start(seed, [3, 7, 4][(seed % 3) as usize], shared);
        cluster.create_keyspace("k", 3);
        for table in [
            "accounts (id int PRIMARY KEY, balance int)",
            "transfers (id int PRIMARY KEY, payer int, payee int)",
        ] {
            cluster.ddl(&format!("CREATE TABLE k.{table} WITH transactional_mode = 'mixed_reads'"));
        }
        cluster.ddl("CREATE TABLE k.orders (id int PRIMARY KEY)");
        cluster.ddl("CREATE TABLE k.lines (id int, line int, PRIMARY KEY ((id, line)))");
        for id in 0..ACCOUNTS {
            let cql = format!("UPDATE k.accounts SET balance = {INITIAL_BALANCE} WHERE id = {id}");
            cluster.execute(0, &cql, Consistency::Quorum).unwrap();
        }
        let max = Duration::from_millis(20);
        let latency = Latency { min: max / 10, max, spike_probability: 0.02, spike_max: max * 10 };
        for first in cluster.nodes() {
            for second in 0..first {
                cluster.set_latency(first, second, latency);
            }
        }
        let drops = Rc::<RefCell<Vec<(usize, Verb)>>>::default();
        let rules = drops.clone();
        let current_node = cluster.current_node();
        let interceptor = Interceptor::install(move |message| {
            rules.borrow().contains(&(current_node()?, message.verb)).then_some(VerbFault::Hang)
        });
        Bank { cluster, requests: Vec::new(), batch_levels, drops, _interceptor: interceptor }
    }

    /// Makes every node drop `verbs`, and no others.
    fn drop_requests(&self, verbs: &[Verb]) {
        let rules =
            self.cluster.nodes().flat_map(|node| verbs.iter().map(move |verb| (node, *verb)));
        self.drops.replace(rules.collect());
    }

    fn below(&self, bound: u64) -> u64 {
        self.cluster.random.below(bound)
    }

    fn random_node(&self) -> usize {
        self.below(self.cluster.machines.len() as u64) as usize
    }

    /// Starts a transfer and a batch on `node`, if it serves. A transfer's amount is its id plus one.
    fn request(&mut self, node: usize) {
        if !self.cluster.is_serving(node) {
            return;
        }
        let id = self.requests.len();
        let payer = self.below(ACCOUNTS);
        let payee = (payer + 1 + self.below(ACCOUNTS - 1)) % ACCOUNTS;
        let next = id + 1;
        let transfer = format!(
            "BEGIN TRANSACTION \
             UPDATE k.accounts SET balance -= {next} WHERE id = {payer}; \
             UPDATE k.accounts SET balance += {next} WHERE id = {payee}; \
             INSERT INTO k.transfers (id, payer, payee) VALUES ({id}, {payer}, {payee}); \
             COMMIT TRANSACTION"
        );
        let batch = format!(
            "BEGIN BATCH INSERT INTO k.orders (id) VALUES ({next}); \
             INSERT INTO k.lines (id, line) VALUES ({next}, 0); \
             INSERT INTO k.lines (id, line) VALUES ({next}, 1); APPLY BATCH"
        );
        let batch_level = self.batch_levels[id / 2 % self.batch_levels.len()];
        for (cql, consistency) in [(transfer, Consistency::Quorum), (batch, batch_level)] {
            let mut client = self.cluster.connect(node);
            self.requests.push(self.cluster.spawn(async move {
                let options = QueryOptions { consistency, ..Default::default() };
                let result = client.execute(&cql, options).await;
                consistency == Consistency::Quorum && matches!(result, Ok(Ok(_)))
            }));
        }
    }

    fn run_load(&mut self, steps: u64) {
        for _ in 0..steps {
            self.request(self.random_node());
            self.cluster.run_for(Duration::from_millis(self.below(60)));
        }
    }

    fn inject(&mut self, fault: Fault, victim: usize) {
        if matches!(fault, Fault::LostWrites | Fault::LostReplays) {
            self.drop_requests(&[Verb::Mutation, Verb::HintedMutation]);
        }
        for _ in 0..3 {
            self.request(victim);
        }
        self.cluster.run_for(Duration::from_millis(self.below(200)));
        match fault {
            Fault::None => {}
            Fault::Crash => self.cluster.restart(victim),
            Fault::Outage => self.cluster.crash(victim),
            Fault::Isolation => self.cluster.partition(&[victim]),
            Fault::LostWrites => self.drop_requests(&[]),
            Fault::LostReplays => {
                self.cluster.run_for(Duration::from_secs(15));
                self.drop_requests(&[Verb::HintedMutation]);
            }
        }
    }

    fn random_fault(&self) -> Fault {
        use Fault::{Crash, Isolation, LostReplays, LostWrites, Outage};
        [Fault::None, Crash, Outage, Isolation, LostWrites, LostReplays][self.below(6) as usize]
    }

    /// Takes a backup under load, around one fault.
    fn back_up(&mut self, fault: Fault) -> Taken {
        let victim = self.random_node();
        let coordinator = (victim + 1) % self.cluster.machines.len();
        let is_fault_first = matches!(fault, Fault::LostReplays) || self.below(2) == 0;
        self.run_load(4);
        if is_fault_first {
            self.inject(fault, victim);
            // Sometimes the batchlog is replayed meanwhile.
            self.cluster.run_for(Duration::from_secs([0, 0, 12][self.below(3) as usize]));
        }
        let ids = 0..self.requests.len();
        let acknowledged = ids.filter(|id| self.requests[*id].get() == Some(&true));
        let acknowledged = acknowledged.map(|id| id as i64).collect();
        let command = Backup { url: URL.into(), action: BackupAction::Create };
        let outcome = self.cluster.spawn(self.cluster.admin_request(coordinator, command.into()));
        if !is_fault_first {
            self.run_load(self.below(10));
            self.inject(fault, victim);
        }
        for _ in 0..40 {
            if outcome.get().is_none() {
                self.run_load(1);
            }
        }
        self.cluster.run_until("the backup ends", || outcome.get().is_some());
        self.cluster.heal();
        self.drop_requests(&[]);
        if matches!(fault, Fault::Outage) {
            self.cluster.start(victim);
        }
        self.cluster.await_all_up();
        Taken { outcome: outcome.get().unwrap().clone(), acknowledged }
    }
}

/// Returns what is wrong with the bank in `keyspace`.
fn audit(cluster: &SimCluster, keyspace: &str, acknowledged: &[i64]) -> Result<(), String> {
    let transfers = select(cluster, &format!("SELECT id, payer, payee FROM {keyspace}.transfers"));
    let mut expected = vec![INITIAL_BALANCE; ACCOUNTS as usize];
    for row in &transfers {
        expected[row[1] as usize] -= row[0] + 1;
        expected[row[2] as usize] += row[0] + 1;
    }
    let accounts = select(cluster, &format!("SELECT id, balance FROM {keyspace}.accounts"));
    let balances: Vec<i64> = accounts.iter().map(|row| row[1]).collect();
    if balances != expected {
        return Err(format!("a transfer is split: {balances:?} instead of {expected:?}"));
    }
    let orders = select(cluster, &format!("SELECT id FROM {keyspace}.orders")).concat();
    let lines = select(cluster, &format!("SELECT id FROM {keyspace}.lines")).concat();
    if !lines.iter().copied().eq(orders.iter().flat_map(|id| [*id; 2])) {
        return Err(format!("a batch is split: orders {orders:?}, lines {lines:?}"));
    }
    let is_present = |id: &&i64| orders.contains(id) || transfers.iter().any(|row| row[0] == **id);
    match acknowledged.iter().find(|id| !is_present(id)) {
        Some(id) => Err(format!("request {id} is missing")),
        None => Ok(()),
    }
}

/// Returns the number of backups that succeeded, or what is wrong with one of them.
fn run(seed: u64, choose_fault: fn(&Bank) -> Fault) -> Result<usize, String> {
    use Consistency::{Any, One, Quorum};
    run_at(seed, choose_fault, &[Quorum, One, Quorum, Any])
}

fn run_at(
    seed: u64,
    choose_fault: fn(&Bank) -> Fault,
    batch_levels: &'static [Consistency],
) -> Result<usize, String> {
    helenus_backup::REMOTE_DIRECTORY.set(seed.is_multiple_of(2).then_some(URL));
    let shared: Arc<dyn Disk> = Arc::new(MemoryDisk::new());
    let mut bank = Bank::open(seed, &shared, batch_levels);
    let backups: Vec<Taken> = (0..BACKUPS).map(|_| bank.back_up(choose_fault(&bank))).collect();
    drop(bank);
    let target = start(seed, 1, &shared);
    let mut succeeded = 0;
    for Taken { outcome, acknowledged } in backups {
        let summary = match outcome {
            Ok(summary) => summary,
            Err(error) => {
                println!("seed {seed}: {error}");
                continue;
            }
        };
        succeeded += 1;
        let copy = format!("copy{succeeded}");
        let options = RestoreOptions {
            urls: vec![URL.into()],
            backup: summary["name"].as_str().map(str::to_owned),
            only: Some("k".into()),
            rename: Some(copy.clone()),
            ..RestoreOptions::default()
        };
        target.admin(0, options).unwrap();
        audit(&target, &copy, &acknowledged).map_err(|tear| format!("{tear}, in {summary}"))?;
    }
    Ok(succeeded)
}

fn every_backup_restores_a_right_total(seeds: Range<u64>) {
    let mut succeeded = 0;
    for seed in seeds.clone() {
        succeeded +=
            run(seed, Bank::random_fault).unwrap_or_else(|tear| panic!("seed {seed}: {tear}"));
    }
    let taken = seeds.count() * BACKUPS;
    println!("{succeeded} of {taken} backups succeeded, and were restored");
    assert!(4 * succeeded >= 3 * taken, "only {succeeded} of {taken} backups succeeded");
}
seeded_tests!(every_backup_restores_a_right_total, 1..5);

/// With seven nodes, a part may have no replica among the coordinator and the batchlog's nodes.
#[test]
fn batch_whose_replay_has_only_left_hints_is_whole() {
    assert_eq!(run_at(1, |_| Fault::LostReplays, &[Consistency::Quorum]), Ok(BACKUPS));
}

#[test]
fn batch_that_was_acknowledged_for_its_hints_is_whole() {
    assert_eq!(run_at(1, |_| Fault::LostReplays, &[Consistency::Any]), Ok(BACKUPS));
}

#[track_caller]
fn assert_detected(fault: InjectedFault, recorded_seed: u64, expected: &str) {
    let detect = |seed| {
        fault.scope(|| run(seed, Bank::random_fault)).err().filter(|tear| tear.contains(expected))
    };
    assert!(search_seeds(recorded_seed, 0..60, detect).is_some(), "{fault:?} was not detected");
}

#[test]
fn backup_without_log_tails_is_detected() {
    assert_detected(InjectedFault::BackupWithoutLogTail, 1, "is split");
}

#[test]
fn log_tails_without_a_paxos_repair_are_detected() {
    assert_detected(InjectedFault::BackupSkipsPaxosRepair, 0, "a transfer is split");
}

#[test]
fn log_tails_without_the_batchlog_are_detected() {
    assert_detected(InjectedFault::BackupSkipsBatchlog, 4, "a batch is split");
}
