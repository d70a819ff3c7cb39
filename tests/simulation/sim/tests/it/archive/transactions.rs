//! A restore to a moment has each transaction wholly or not at all.
//!
//! A transfer updates two accounts and inserts a row into another table, so three partitions must
//! agree. No hint or Paxos repair finishes a transaction once a test has started to drop messages.

use std::cell::RefCell;
use std::ops::Range;
use std::rc::Rc;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use cql_lite::wire::{Consistency, QueryOptions};
use helenus_admin::{Backup, BackupAction, RestoreOptions};
use helenus_consensus::message::{Phase, Request, Role};
use helenus_coordinator::Partition;
use helenus_internode::fault_injection::{Interceptor, VerbFault};
use helenus_internode::{IncomingMessage, Verb};
use helenus_platform::clock::Clock;
use helenus_platform::disk::{Disk, FaultyDisk};
use helenus_platform::net::Latency;
use helenus_platform::random::Random;
use helenus_replica::mutation_message;
use helenus_sim::SimCluster;
use helenus_storage::model::TableId;

use super::{
    ARCHIVE_INTERVAL, URL, at, await_window, chunks, enable_archive, list, now, restore_copy,
    select, start, windows,
};
use crate::seeded_tests;

const ACCOUNTS: u64 = 24;
const INITIAL_BALANCE: i64 = 1_000_000;
const WRITE_TIMEOUT: Duration = Duration::from_millis(500);
const RESTORES: usize = 3;

/// A class of internode requests that a node can be made to drop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Message {
    Decision,
    /// A commit or a read repair.
    Write(TableId),
    /// A hint or a Paxos repair.
    Recovery,
}

impl Message {
    fn classify(message: &IncomingMessage) -> Option<Message> {
        match message.verb {
            Verb::Paxos => {
                let Phase::Propose(_, proposal) = Request::decode(&message.payload).unwrap().phase
                else {
                    return None;
                };
                matches!(proposal.role, Role::Decision { .. }).then_some(Message::Decision)
            }
            Verb::Mutation => {
                let mutation = mutation_message::decode(&message.payload).unwrap().mutation;
                Some(Message::Write(Partition::written_by(mutation).ok()?.table))
            }
            Verb::HintedMutation | Verb::PaxosRepair => Some(Message::Recovery),
            _ => None,
        }
    }
}

struct Transfer {
    begun_at: i64,
    /// The time of the response, or `None` after an error.
    acknowledged_at: Arc<OnceLock<Option<i64>>>,
}

struct Bank {
    cluster: SimCluster,
    repository: FaultyDisk,
    transfers: Vec<Transfer>,
    /// The messages that are dropped, each with the node that drops it.
    drops: Rc<RefCell<Vec<(usize, Message)>>>,
    interceptor: Interceptor,
}

impl Bank {
    /// Starts a cluster with an open window.
    fn start(seed: u64, nodes: usize) -> Bank {
        let repository = FaultyDisk::new(seed);
        let cluster = start(seed, nodes, &repository, |config| {
            enable_archive(config);
            config.timeouts.write = WRITE_TIMEOUT;
            config.repair.enabled = false;
        });
        cluster.create_keyspace("k", nodes.min(3));
        for table in [
            "accounts (id int PRIMARY KEY, balance int)",
            "transfers (id int PRIMARY KEY, payer int, payee int)",
        ] {
            cluster.ddl(&format!("CREATE TABLE k.{table} WITH transactional_mode = 'mixed_reads'"));
        }
        for id in 0..ACCOUNTS {
            let cql = format!("UPDATE k.accounts SET balance = {INITIAL_BALANCE} WHERE id = {id}");
            cluster.execute(0, &cql, Consistency::Quorum).unwrap();
        }
        await_window(&cluster, 0);
        let drops = Rc::<RefCell<Vec<(usize, Message)>>>::default();
        let rules = drops.clone();
        let current_node = cluster.current_node();
        let interceptor = Interceptor::install(move |message| {
            let rule = (current_node()?, Message::classify(message)?);
            rules.borrow().contains(&rule).then_some(VerbFault::Hang)
        });
        Bank { cluster, repository, transfers: Vec::new(), drops, interceptor }
    }

    fn writes(&self, table: &str) -> Message {
        let mut nodes = self.cluster.machines.iter().filter_map(|machine| machine.node());
        let schema = nodes.next().unwrap().metadata().schema();
        Message::Write(schema.table("k", table).unwrap().id)
    }

    /// Replaces the rules: `nodes` drop `messages`, and every node drops those of recovery.
    fn drop_messages(&self, nodes: &[usize], messages: &[Message]) {
        let mut drops = self.drops.borrow_mut();
        drops.clear();
        drops.extend(self.cluster.nodes().map(|node| (node, Message::Recovery)));
        for node in nodes {
            drops.extend(messages.iter().map(|message| (*node, *message)));
        }
    }

    /// Starts a transfer in the background. Its amount is its id plus one.
    fn transfer(&mut self, node: usize, payer: u64, payee: u64) {
        let id = self.transfers.len();
        let amount = id + 1;
        let cql = format!(
            "BEGIN TRANSACTION \
             UPDATE k.accounts SET balance -= {amount} WHERE id = {payer}; \
             UPDATE k.accounts SET balance += {amount} WHERE id = {payee}; \
             INSERT INTO k.transfers (id, payer, payee) VALUES ({id}, {payer}, {payee}); \
             COMMIT TRANSACTION"
        );
        let mut client = self.cluster.connect(node);
        let clock = self.cluster.clock.clone();
        let begun_at = now(&self.cluster);
        let acknowledged_at = self.cluster.spawn(async move {
            let options = QueryOptions { consistency: Consistency::Quorum, ..Default::default() };
            client.execute(&cql, options).await.ok()?.ok()?;
            Some(clock.wall_micros())
        });
        self.transfers.push(Transfer { begun_at, acknowledged_at });
    }

    /// Runs a transfer on node 0 that must fail, and returns a moment after it.
    fn fail_transfer(&mut self) -> i64 {
        self.transfer(0, 0, 1);
        let outcome = &self.transfers.last().unwrap().acknowledged_at;
        self.cluster.run_until("the transfer ends", || outcome.get().is_some());
        assert_eq!(outcome.get(), Some(&None));
        now(&self.cluster)
    }

    /// Leaves a transfer decided, with its secondaries committed only on node 0.
    fn commit_in_part(&mut self) -> i64 {
        self.drop_messages(&[1, 2], &[self.writes("accounts"), self.writes("transfers")]);
        self.fail_transfer()
    }

    /// Makes the requests to node 0 queue, so that they form groups.
    fn delay_rounds_of_node_0(&self) {
        let delay = Duration::from_millis(10);
        for peer in [1, 2] {
            let latency = Latency { min: delay, max: delay, ..Latency::default() };
            self.cluster.set_latency(0, peer, latency);
        }
    }

    /// Runs transfer 0 on node 0, and leaves the group of transfers 1 to 4 committed only there.
    /// Transfer `n` pays to account `n + 1`. Returns a moment after them.
    fn commit_group_in_part(&mut self) -> i64 {
        self.delay_rounds_of_node_0();
        for payee in 1..=5 {
            self.transfer(0, 0, payee);
        }
        let has_ended = |id: usize| self.transfers[id].acknowledged_at.get().is_some();
        self.cluster.run_until("the first transfer ends", || has_ended(0));
        self.drop_messages(&[1, 2], &[self.writes("accounts"), self.writes("transfers")]);
        self.cluster.run_until("the group ends", || (1..5).all(has_ended));
        self.cluster.run_for(WRITE_TIMEOUT);
        let grouped = self.cluster.node(0).managed().query.paxos.metrics.transactions.grouped.get();
        assert_eq!(grouped, 3, "transfers 2 to 4 share the rounds of transfer 1");
        now(&self.cluster)
    }

    /// Ends the archive of a node that continues to serve.
    fn end_archive(&mut self, node: usize) {
        self.cluster.machines[node].config.backup.archive_interval = Duration::ZERO;
        self.cluster.restart(node);
        self.cluster.await_all_up();
    }

    /// Loses the cluster, and starts an empty one that mounts its repository.
    fn lose(self) -> Survivor {
        let Bank { cluster, repository, transfers, interceptor, .. } = self;
        drop(interceptor);
        drop(cluster);
        let cluster = start(0, 1, &repository, |_| {});
        Survivor { cluster, repository, transfers, restores: 0 }
    }
}

/// The cluster that a lost one is restored into.
struct Survivor {
    cluster: SimCluster,
    repository: FaultyDisk,
    transfers: Vec<Transfer>,
    restores: usize,
}

impl Survivor {
    /// Restores the bank to `moment`. Returns the ids of its transfers, or what is wrong with it.
    fn restore(&mut self, moment: i64) -> Result<Vec<i64>, String> {
        self.restores += 1;
        let copy = format!("copy{}", self.restores);
        restore_copy(&self.cluster, moment, &copy).unwrap();
        let rows = select(&self.cluster, &format!("SELECT id, payer, payee FROM {copy}.transfers"));
        let mut expected = vec![INITIAL_BALANCE; ACCOUNTS as usize];
        for row in &rows {
            expected[row[1] as usize] -= row[0] + 1;
            expected[row[2] as usize] += row[0] + 1;
        }
        let accounts = select(&self.cluster, &format!("SELECT id, balance FROM {copy}.accounts"));
        let balances: Vec<i64> = accounts.iter().map(|row| row[1]).collect();
        if balances != expected {
            return Err(format!("a transfer is split: {balances:?} instead of {expected:?}"));
        }
        let ids: Vec<i64> = rows.iter().map(|row| row[0]).collect();
        for (transfer, id) in self.transfers.iter().zip(0..) {
            let acknowledged_at = transfer.acknowledged_at.get().copied().flatten();
            if acknowledged_at.is_some_and(|time| time <= moment) && !ids.contains(&id) {
                return Err(format!("transfer {id} is missing"));
            }
            if transfer.begun_at > moment && ids.contains(&id) {
                return Err(format!("transfer {id} is from the future"));
            }
        }
        Ok(ids)
    }

    /// Hides the archived locks and decisions, and returns whether that splits a transfer.
    fn needs_proposals(&mut self, moment: i64) -> bool {
        for path in chunks(&self.repository) {
            let name = path.file_name().unwrap().to_str().unwrap();
            if name.ends_with(".proposals.log") {
                let (round_and_part, _) = name.rsplit_once('-').unwrap();
                let empty = path.with_file_name(format!("{round_and_part}-none.proposals.log"));
                self.repository.rename(&path, &empty).unwrap();
            }
        }
        self.restore(moment).is_err_and(|violation| violation.contains("is split"))
    }
}

#[test]
fn partly_committed_transaction_is_completed() {
    let mut bank = Bank::start(1, 3);
    let before = now(&bank.cluster) - 1;
    let after = bank.commit_in_part();
    await_window(&bank.cluster, 0);
    let mut survivor = bank.lose();
    assert_eq!(survivor.restore(before), Ok(vec![]));
    assert_eq!(survivor.restore(after), Ok(vec![0]));

    // One of the tables has no commit of its own.
    for table in ["k.accounts", "k.transfers"] {
        let options = RestoreOptions { only: Some(table.into()), ..at(after) };
        survivor.cluster.admin(0, options).unwrap();
    }
    let balances = select(&survivor.cluster, "SELECT balance FROM k.accounts WHERE id IN (0, 1)");
    assert_eq!(balances, [[INITIAL_BALANCE - 1], [INITIAL_BALANCE + 1]]);
    assert_eq!(select(&survivor.cluster, "SELECT id FROM k.transfers"), [[0]]);
    assert!(survivor.needs_proposals(after));
}

#[test]
fn partly_committed_group_is_completed() {
    let mut bank = Bank::start(1, 3);
    let after = bank.commit_group_in_part();
    await_window(&bank.cluster, 0);
    let mut survivor = bank.lose();
    assert_eq!(survivor.restore(after), Ok(vec![0, 1, 2, 3, 4]));
    assert!(survivor.needs_proposals(after));
}

#[test]
fn read_repair_of_early_members_is_not_replayed_without_their_group() {
    let mut bank = Bank::start(1, 3);
    bank.end_archive(0);
    bank.commit_group_in_part();
    bank.drop_messages(&[], &[]);
    let balances = select(&bank.cluster, "SELECT balance FROM k.accounts WHERE id IN (2, 3)");
    assert_ne!(balances, [[INITIAL_BALANCE]; 2]);
    let after = now(&bank.cluster);
    await_window(&bank.cluster, 1);
    let mut survivor = bank.lose();
    assert_eq!(survivor.restore(after), Ok(vec![0]));
    assert!(survivor.needs_proposals(after));
}

#[test]
fn read_repair_does_not_split_a_group_on_one_partition() {
    let mut bank = Bank::start(1, 3);
    bank.cluster.ddl("CREATE TABLE k.log (p int, c int, PRIMARY KEY (p, c))");
    bank.end_archive(0);
    bank.delay_rounds_of_node_0();
    let mut responses = Vec::new();
    for row in 0..4 {
        let mut client = bank.cluster.connect(0);
        responses.push(bank.cluster.spawn(async move {
            let cql = format!("INSERT INTO k.log (p, c) VALUES (0, {row}) IF NOT EXISTS");
            let options = QueryOptions { consistency: Consistency::Quorum, ..Default::default() };
            drop(client.execute(&cql, options).await);
        }));
    }
    // The first insert has been committed once it has a response, and the group has only begun.
    while responses[0].get().is_none() {
        bank.cluster.run_for(Duration::from_millis(1));
    }
    bank.drop_messages(&[1, 2], &[bank.writes("log")]);
    bank.cluster.run_for(2 * WRITE_TIMEOUT);
    assert_eq!(bank.cluster.node(0).managed().query.paxos.metrics.grouped_updates.get(), 2);
    bank.drop_messages(&[], &[]);
    assert_eq!(select(&bank.cluster, "SELECT c FROM k.log WHERE p = 0 AND c = 3"), [[3]]);
    let after = now(&bank.cluster);
    await_window(&bank.cluster, 1);
    let survivor = bank.lose();
    restore_copy(&survivor.cluster, after, "copy").unwrap();
    assert_eq!(select(&survivor.cluster, "SELECT c FROM copy.log").concat(), [0, 1, 2, 3]);
}

#[test]
fn truncation_discards_its_part_of_a_completed_transaction() {
    let mut bank = Bank::start(1, 3);
    let before_truncation = bank.commit_in_part();
    bank.cluster.run_for(ARCHIVE_INTERVAL);
    bank.cluster.ddl("TRUNCATE k.accounts");
    let after_truncation = now(&bank.cluster);
    await_window(&bank.cluster, 0);
    let mut survivor = bank.lose();
    assert_eq!(survivor.restore(before_truncation), Ok(vec![0]));
    restore_copy(&survivor.cluster, after_truncation, "later").unwrap();
    assert!(select(&survivor.cluster, "SELECT id FROM later.accounts").is_empty());
    assert_eq!(select(&survivor.cluster, "SELECT id FROM later.transfers"), [[0]]);
}

#[test]
fn decision_that_was_never_chosen_is_ignored() {
    let mut bank = Bank::start(1, 3);
    bank.drop_messages(&[1, 2], &[Message::Decision]);
    let after = bank.fail_transfer();
    await_window(&bank.cluster, 0);
    assert_eq!(bank.lose().restore(after), Ok(vec![]));
}

#[test]
fn transaction_that_a_read_repair_copied_in_part_is_completed() {
    let mut bank = Bank::start(1, 3);
    bank.end_archive(0);
    bank.commit_in_part();
    bank.drop_messages(&[], &[]);
    select(&bank.cluster, "SELECT balance FROM k.accounts WHERE id IN (0, 1)");
    let after = now(&bank.cluster);
    await_window(&bank.cluster, 1);
    let mut survivor = bank.lose();
    assert_eq!(survivor.restore(after), Ok(vec![0]));
    assert!(survivor.needs_proposals(after));
}

#[test]
fn read_repair_of_a_deletion_is_not_replayed_without_its_transaction() {
    for deletion in [
        "UPDATE k.tags SET names = {} WHERE id = {id};",
        "DELETE FROM k.tags WHERE id = {id}; DELETE names FROM k.tags WHERE id = {id};",
    ] {
        let mut bank = Bank::start(1, 3);
        bank.cluster.ddl(
            "CREATE TABLE k.tags (id int PRIMARY KEY, names set<int>) \
             WITH transactional_mode = 'mixed_reads'",
        );
        let for_ids = |cql: &str| [0, 1].map(|id| cql.replace("{id}", &id.to_string()));
        for insert in for_ids("UPDATE k.tags SET names = {1} WHERE id = {id}") {
            bank.cluster.execute(0, &insert, Consistency::All).unwrap();
        }
        bank.end_archive(0);
        bank.drop_messages(&[1, 2], &[bank.writes("tags")]);
        let cql = format!("BEGIN TRANSACTION {} COMMIT TRANSACTION", for_ids(deletion).join(" "));
        bank.cluster.execute(0, &cql, Consistency::Quorum).unwrap_err();
        bank.drop_messages(&[], &[]);
        // Only node 0 has the commit, and only of the secondary partition.
        assert_eq!(select(&bank.cluster, "SELECT id FROM k.tags WHERE id IN (0, 1)").len(), 1);
        let after = now(&bank.cluster);
        await_window(&bank.cluster, 1);
        let survivor = bank.lose();
        restore_copy(&survivor.cluster, after, "copy").unwrap();
        assert_eq!(select(&survivor.cluster, "SELECT id FROM copy.tags").len(), 2, "{deletion}");
    }
}

#[test]
fn transaction_that_was_decided_after_the_window_is_omitted() {
    // One of the tables has the primary partition, which has no lock.
    for table in ["accounts", "transfers"] {
        let mut bank = Bank::start(1, 3);
        bank.end_archive(0);
        bank.drop_messages(&[1, 2], &[Message::Decision]);
        let after = bank.fail_transfer();
        await_window(&bank.cluster, 1);
        bank.end_archive(1);

        // Nodes 0 and 1 choose the decision, and only node 2 archives some of the commits.
        bank.drop_messages(&[2], &[Message::Decision, bank.writes(table)]);
        let read = "SELECT id FROM k.transfers WHERE id = 0";
        assert_eq!(bank.cluster.count_rows(0, read, Consistency::Serial), 1);
        bank.cluster
            .execute(0, "SELECT * FROM k.accounts WHERE id IN (0, 1)", Consistency::Serial)
            .unwrap();
        bank.cluster.run_for(2 * ARCHIVE_INTERVAL);
        let mut survivor = bank.lose();
        assert_eq!(survivor.restore(after), Ok(vec![]));
        assert!(survivor.needs_proposals(after));
    }
}

#[test]
fn backup_completes_a_transaction_that_its_snapshots_would_split() {
    let mut bank = Bank::start(1, 3);
    bank.end_archive(0);
    bank.commit_in_part();
    let create = || Backup { url: URL.into(), action: BackupAction::Create };
    let has_window = |bank: &Bank| {
        await_window(&bank.cluster, 1);
        !list(&bank.cluster, 1).last().unwrap()["restorable_from"].is_null()
    };
    let error = bank.cluster.admin(1, create()).unwrap_err();
    assert!(error.contains("k.accounts may have only a part of a transaction"), "{error}");
    assert!(!has_window(&bank));

    bank.drops.borrow_mut().clear();
    bank.cluster.admin(1, create()).unwrap();
    bank.drop_messages(&[], &[]);
    let after = now(&bank.cluster);
    assert!(has_window(&bank));
    assert_eq!(bank.lose().restore(after), Ok(vec![0]));
}

impl Bank {
    fn below(&self, bound: u64) -> u64 {
        self.cluster.random.below(bound)
    }

    fn random_node(&self) -> usize {
        self.below(self.cluster.machines.len() as u64) as usize
    }

    /// Starts `count` random transfers on `node`, and gives them time for a few rounds.
    fn load(&mut self, node: usize, count: usize) {
        for _ in 0..count {
            let payer = self.below(ACCOUNTS);
            let payee = (payer + 1 + self.below(ACCOUNTS - 1)) % ACCOUNTS;
            self.transfer(node, payer, payee);
        }
        self.cluster.run_for(Duration::from_millis(self.below(150)));
    }

    /// Runs transfers while coordinators crash, and then loses one node after another.
    fn run_until_lost(&mut self) {
        let max = Duration::from_millis(20);
        let latency = Latency { min: max / 10, max, spike_probability: 0.01, spike_max: max * 10 };
        for first in self.cluster.nodes() {
            for second in 0..first {
                self.cluster.set_latency(first, second, latency);
            }
        }
        for round in 0..4 {
            for _ in 0..6 {
                self.load(self.random_node(), 2);
            }
            if round == 1 {
                let create = Backup { url: URL.into(), action: BackupAction::Create };
                self.cluster.spawn(self.cluster.admin_request(self.random_node(), create.into()));
                for _ in 0..20 {
                    self.load(self.random_node(), 1);
                }
            }
            let victim = self.random_node();
            if round >= 2 {
                // Commits get no quorum, so the crash finds more of them unfinished.
                let others: Vec<usize> = self.cluster.nodes().filter(|n| *n != victim).collect();
                let table = ["accounts", "transfers"][self.below(2) as usize];
                self.drop_messages(&others, &[self.writes(table)]);
            }
            self.load(victim, 4);
            self.cluster.restart(victim);
            self.cluster.await_all_up();
            if round >= 2 {
                self.drop_messages(&[], &[]);
            }
        }
        await_window(&self.cluster, 0);
        for node in self.cluster.nodes() {
            self.load(node, 3);
            self.cluster.destroy(node);
            self.cluster.run_for(ARCHIVE_INTERVAL);
        }
    }
}

fn node_count(seed: u64) -> usize {
    [3, 1, 5, 4][(seed % 4) as usize]
}

/// Returns whether the seed left a transaction that the restore had to complete or omit.
fn run_random(seed: u64) -> bool {
    let mut bank = Bank::start(seed, node_count(seed));
    bank.run_until_lost();
    let mut moments = Vec::new();
    for _ in 0..RESTORES {
        let transfer = &bank.transfers[bank.below(bank.transfers.len() as u64) as usize];
        moments.push(transfer.begun_at + bank.below(100_000) as i64);
    }
    let mut survivor = bank.lose();
    let (_, last) = *windows(&survivor.cluster, 0).last().unwrap();
    for moment in moments {
        let moment = moment.min(last);
        if let Err(violation) = survivor.restore(moment) {
            panic!("seed {seed}, at {moment}: {violation}");
        }
    }
    let restored = survivor.restore(last).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    assert!(restored.len() * 4 > survivor.transfers.len(), "seed {seed}: only {restored:?}");
    survivor.needs_proposals(last)
}

fn bank_is_consistent_at_every_moment_of_a_lost_cluster(seeds: Range<u64>) {
    let mut was_corrected = false;
    for seed in seeds.clone() {
        was_corrected |= run_random(seed);
    }
    // One node writes a transaction as one commit log record.
    let has_cluster = seeds.clone().any(|seed| node_count(seed) > 1);
    assert!(has_cluster || !was_corrected);
    assert!(was_corrected || seeds.count() < 4, "no seed left an unfinished transaction");
}
seeded_tests!(bank_is_consistent_at_every_moment_of_a_lost_cluster, 0..4);
