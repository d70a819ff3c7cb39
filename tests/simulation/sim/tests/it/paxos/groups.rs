//! Conditional updates that queue on one coordinator share their rounds, and behave as if they had
//! run one after the other.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use cql_lite::wire::{Consistency, ErrorBody, ErrorKind, QueryOptions, Rows};
use helenus_coordinator::config::Timeouts;
use helenus_internode::Verb;
use helenus_internode::fault_injection::{Interceptor, VerbFault};
use helenus_platform::clock::Clock;
use helenus_platform::fault_injection::InjectedFault;
use helenus_platform::net::Latency;
use helenus_platform::random::Random;
use helenus_platform::runtime::Runtime;
use helenus_replica::failure;

use super::Message::Prepare;
use super::{Script, is_applied};

const DELAY: Duration = Duration::from_millis(20);

type Response = Result<Rows, ErrorBody>;

pub(super) fn start() -> Script {
    prepare(Script::start(3, 3, |config| config.timeouts = Timeouts::default()))
}

/// Creates two equal tables, and makes the rounds of node 0 slow.
pub(super) fn prepare(script: Script) -> Script {
    for table in ["t", "model"] {
        script.cluster.ddl(&format!(
            "CREATE TABLE sim.{table} (p int, c int, s int STATIC, v int, l list<int>, \
             m map<int, int>, large text, PRIMARY KEY (p, c))"
        ));
    }
    let latency = Duration::from_micros(5);
    script.cluster.network.set_latency(Latency {
        min: latency,
        max: latency,
        ..Latency::default()
    });
    script.set_delay(0, 1, DELAY);
    script.set_delay(0, 2, DELAY);
    script
}

pub(super) fn options() -> QueryOptions<'static> {
    QueryOptions { consistency: Consistency::Quorum, ..QueryOptions::default() }
}

impl Script {
    /// Sends each statement to node 0 from a client of its own, in order and without waiting.
    fn send_all(&self, statements: &[String]) -> Vec<Arc<OnceLock<Response>>> {
        let clients: Vec<_> = statements.iter().map(|_| self.cluster.connect(0)).collect();
        let mut responses = Vec::new();
        for (mut client, cql) in clients.into_iter().zip(statements.to_vec()) {
            responses.push(
                self.cluster.spawn(async move { client.execute(&cql, options()).await.unwrap() }),
            );
            self.sleep(Duration::from_micros(200));
        }
        responses
    }

    pub(super) fn run_all(&self, statements: &[String]) -> Vec<Response> {
        let responses = self.send_all(statements);
        self.cluster
            .run_until("all updates complete", || responses.iter().all(|r| r.get().is_some()));
        responses.iter().map(|response| response.get().unwrap().clone()).collect()
    }

    pub(super) fn grouped_updates(&self) -> u64 {
        self.cluster.node(0).managed().query.paxos.metrics.grouped_updates.get()
    }
}

pub(super) fn random_update(random: &dyn Random, key: u64) -> String {
    let row = format!("WHERE p = {key} AND c = {}", random.below(3));
    let other = random.below(3);
    let v = random.below(3);
    let batch = |first: String| {
        format!("BEGIN BATCH {first}; UPDATE sim.t SET v = {v} {row} IF v != {v}; APPLY BATCH")
    };
    match random.below(16) {
        0 | 1 => {
            format!("INSERT INTO sim.t (p, c, l) VALUES ({key}, {other}, [{v}]) IF NOT EXISTS")
        }
        2 => format!("UPDATE sim.t SET v = v + 1 {row} IF EXISTS"),
        3 => format!("UPDATE sim.t USING TTL 9999 SET v = {v}, s = {other} {row} IF v = null"),
        4 => format!("UPDATE sim.t SET v = null, s = null {row} IF v != null AND s != {v}"),
        5 => format!("UPDATE sim.t SET l = l + [{v}, {other}] {row} IF EXISTS"),
        6 => format!("UPDATE sim.t SET l = [{v}] + l {row} IF v != 9"),
        7 => format!("UPDATE sim.t SET l[{other}] = 7 {row} IF EXISTS"),
        8 => format!("UPDATE sim.t SET l = l - [{v}], m = {{{v}: 1}} {row} IF m[{v}] = null"),
        9 => format!("UPDATE sim.t SET m[{v}] = {other} {row} IF l != []"),
        10 => format!("DELETE FROM sim.t {row} IF EXISTS"),
        11 => format!("DELETE l, m, v FROM sim.t {row} IF EXISTS"),
        12 => format!("UPDATE sim.t SET s = {v} WHERE p = {key} IF s = {other}"),
        13 => batch(format!("DELETE FROM sim.t WHERE p = {key} AND c > {other}")),
        14 => batch(format!("DELETE FROM sim.t WHERE p = {key}")),
        _ => batch(format!("UPDATE sim.t SET v = 5 WHERE p = {key} AND c = {other}")),
    }
}

fn describe(response: &Response) -> String {
    match response {
        Ok(rows) => format!("{:?}", Vec::from_iter(rows.iter())),
        Err(error) => error.message.clone(),
    }
}

#[test]
fn grouped_updates_match_sequential_ones() {
    let script = start();
    let cluster = &script.cluster;
    let run_on_model =
        |cql: &str| cluster.execute_with(1, &cql.replace("sim.t", "sim.model"), options());
    for key in 0..12 {
        let statements: Vec<_> = (0..40).map(|_| random_update(&cluster.random, key)).collect();
        for (cql, response) in statements.iter().zip(script.run_all(&statements)) {
            assert_eq!(
                describe(&response),
                describe(&run_on_model(cql)),
                "{cql} in {statements:#?}"
            );
        }
        let select = format!("SELECT * FROM sim.t WHERE p = {key}");
        let rows = cluster.execute_with(1, &select, options());
        assert_eq!(describe(&rows), describe(&run_on_model(&select)));
    }
    assert!(script.grouped_updates() > 300, "{}", script.grouped_updates());
}

/// Returns a transaction on the partition `key` and on one of the next two.
pub(super) fn random_transaction(random: &dyn Random, key: u64) -> String {
    let first = format!("WHERE p = {key} AND c = {}", random.below(2));
    let partition = key + 1 + random.below(2);
    let second = format!("WHERE p = {partition} AND c = {}", random.below(2));
    let v = random.below(3);
    let write = match random.below(9) {
        0 => format!("UPDATE sim.t SET v += 1, l += [{v}] {second};"),
        1 => format!("UPDATE sim.t SET v = a.v, l = a.l, s = {v} {second};"),
        2 => format!("DELETE FROM sim.t {second};"),
        3 => format!("DELETE FROM sim.t WHERE p = {partition};"),
        4 => format!("DELETE FROM sim.t {second}; UPDATE sim.t SET v = {v} {second};"),
        // This fails unless the list is long enough.
        5 => format!("UPDATE sim.t SET l[{v}] = 7 {second};"),
        _ => format!("UPDATE sim.t SET v = {v}, l += [{v}] {second};"),
    };
    format!(
        "BEGIN TRANSACTION LET a = (SELECT * FROM sim.t {first}); \
         LET b = (SELECT * FROM sim.t {second}); SELECT [applied], a.v, a.l, b.v, b.l, b.s; \
         IF a.v IS NULL OR b.v IS NULL OR b.v != {v} THEN \
         UPDATE sim.t SET v = {v}, l += [{v}] {first}; {write} END IF COMMIT TRANSACTION"
    )
}

#[test]
fn grouped_transactions_match_sequential_ones() {
    let script = start();
    let cluster = &script.cluster;
    for table in ["a", "b"] {
        cluster.ddl(&format!(
            "CREATE TABLE sim.{table} (p int, c int, s int STATIC, v int, l list<int>, \
             PRIMARY KEY (p, c)) WITH transactional_mode = 'full'"
        ));
    }
    let run_on =
        |table, cql: &str| cluster.execute_with(1, &cql.replace("sim.t", table), options());
    for key in [0, 3, 6] {
        let statements: Vec<_> =
            (0..40).map(|_| random_transaction(&cluster.random, key)).collect();
        let grouped: Vec<_> = statements.iter().map(|cql| cql.replace("sim.t", "sim.a")).collect();
        for (cql, response) in statements.iter().zip(script.run_all(&grouped)) {
            // An error names its table.
            let expected = describe(&run_on("sim.b", cql)).replace("sim.b", "sim.a");
            assert_eq!(describe(&response), expected, "{cql} in {statements:#?}");
        }
        let select = format!("SELECT * FROM sim.t WHERE p IN ({key}, {}, {})", key + 1, key + 2);
        assert_eq!(describe(&run_on("sim.a", &select)), describe(&run_on("sim.b", &select)));
    }
    let grouped = cluster.node(0).managed().query.paxos.metrics.transactions.grouped.get();
    assert!(grouped > 100, "{grouped}");
}

pub(super) fn inserts(count: usize, value: &str) -> Vec<String> {
    let insert =
        |row| format!("INSERT INTO sim.t (p, c, large) VALUES (0, {row}, '{value}') IF NOT EXISTS");
    (0..count).map(insert).collect()
}

#[test]
fn grouped_updates_have_ascending_timestamps() {
    let script = start();
    // One after the other, most of these would time out.
    script.run_all(&inserts(200, ""));
    let rows =
        script.cluster.execute_with(1, "SELECT writetime(large) FROM sim.t", options()).unwrap();
    let timestamps: Vec<&[u8]> = rows.iter().map(|row| row[0].unwrap()).collect();
    assert_eq!(timestamps.len(), 200);
    assert!(timestamps.is_sorted_by(|earlier, later| earlier < later));
}

#[test]
fn shadowed_update_fails_no_other_member() {
    let script = start();
    script.cluster.ddl("ALTER TABLE sim.t WITH allow_future_timestamps = true");
    let delete = format!("DELETE FROM sim.t USING TIMESTAMP {} WHERE p = 0 AND c = 3", i64::MAX);
    script.cluster.execute(1, &delete, Consistency::All).unwrap();
    let responses = script.run_all(&inserts(6, ""));
    let applied: Vec<bool> = responses.iter().map(|r| r.as_ref().is_ok_and(is_applied)).collect();
    assert_eq!(applied, [true, true, true, false, true, true]);
}

#[test]
fn later_member_notices_newer_data_in_a_range_that_it_deletes() {
    let script = start();
    script.cluster.ddl("ALTER TABLE sim.t WITH allow_future_timestamps = true");
    let insert = format!("INSERT INTO sim.t (p, c) VALUES (0, 9) USING TIMESTAMP {}", i64::MAX);
    script.cluster.execute(1, &insert, Consistency::All).unwrap();
    let mut statements = inserts(4, "");
    let delete = "DELETE FROM sim.t WHERE p = 0 AND c > 5";
    statements[3] = format!("BEGIN BATCH {}; {delete}; APPLY BATCH", statements[3]);
    let succeeded: Vec<bool> = script.run_all(&statements).iter().map(Result::is_ok).collect();
    assert_eq!(succeeded, [true, true, true, false]);
}

#[test]
fn updates_that_are_too_large_together_run_separately() {
    let script = start();
    let bytes = script.cluster.node(0).engine().write_bytes_max() / 10;
    for response in script.run_all(&inserts(16, &"x".repeat(bytes))) {
        assert!(is_applied(&response.unwrap()));
    }
}

#[test]
fn group_outlives_the_client_that_started_it() {
    let script = start();
    let statements = inserts(6, "");
    let mut client = script.cluster.connect(0);
    script.send_all(&statements[..1]);
    let cql = statements[1].clone();
    // The client leaves during the rounds of its group.
    let timeout = script.cluster.runtime.sleep(DELAY * 7 / 2);
    script.cluster.spawn(async move {
        futures_util::future::select(Box::pin(client.execute(&cql, options())), timeout).await;
    });
    script.sleep(Duration::from_millis(1));
    for response in script.run_all(&statements[2..]) {
        assert!(is_applied(&response.unwrap()));
    }
    assert_eq!(script.grouped_updates(), 4);
}

/// A hurried request opens a group that cannot finish in its time. Returns which requests succeed.
fn queue_behind_a_hurried_request() -> Vec<bool> {
    let script = start();
    let statements =
        [(0, ""), (1, "USING TIMEOUT 2ms"), (2, ""), (3, "USING TIMEOUT 30ms"), (4, "")];
    let statements = statements.map(|(c, using)| {
        format!("INSERT INTO sim.t (p, c) VALUES (0, {c}) IF NOT EXISTS {using}")
    });
    let responses = script.send_all(&statements);
    script.sleep(Duration::from_millis(35));
    assert!(responses[1].get().is_some() && responses[3].get().is_some(), "they wait too long");
    script.sleep(DELAY * 10);
    let expired = "SELECT c FROM sim.t WHERE p = 0 AND c IN (1, 3)";
    assert_eq!(script.cluster.count_rows(1, expired, Consistency::Serial), 0);
    responses.iter().map(|response| response.get().unwrap().is_ok()).collect()
}

#[test]
fn grouped_updates_keep_their_own_deadlines() {
    assert_eq!(queue_behind_a_hurried_request(), [true, false, true, false, true]);
    let results = InjectedFault::GroupSharesDeadline.scope(queue_behind_a_hurried_request);
    assert_eq!(results, [true, false, false, false, false]);
}

/// The first member of a group arrives long before the second, while the replicas do not respond.
/// It has `time_left` when the group starts. Returns whether the second member succeeds.
fn join_an_old_transaction_group(time_left: Duration) -> bool {
    let script = start();
    script.cluster.ddl(
        "CREATE TABLE sim.a (p int, c int, PRIMARY KEY (p, c)) WITH transactional_mode = 'full'",
    );
    let send = |c| {
        let transaction = format!(
            "BEGIN TRANSACTION INSERT INTO sim.a (p, c) VALUES (0, {c}); \
             INSERT INTO sim.a (p, c) VALUES (1, {c}); COMMIT TRANSACTION"
        );
        script.send_all(&[transaction]).remove(0)
    };
    script.drop_messages(&[(Prepare, &[1, 2])]);
    // The members of a group have arrived within the same second.
    let micros = script.cluster.clock.wall_micros().unsigned_abs();
    script.sleep(Duration::from_micros(1_000_000 - micros % 1_000_000));
    send(0);
    script.sleep(time_left);
    let early = send(1);
    script.sleep(Duration::from_millis(500));
    let late = send(2);
    script.drop_messages(&[]);
    script.sleep(Duration::from_secs(2));
    assert!(early.get().is_some());
    late.get().unwrap().is_ok()
}

#[test]
fn grouped_transactions_keep_their_own_deadlines() {
    // The time of the first member ends during each round in turn.
    let all_succeed =
        || (1..4).all(|round| join_an_old_transaction_group(DELAY * round + DELAY / 2));
    assert!(all_succeed());
    assert!(!InjectedFault::GroupSharesDeadline.scope(all_succeed));
}

/// A failure of type `SIMPLE` tells a client that its update was applied.
#[test]
fn failed_commit_concerns_only_the_members_that_wrote() {
    let script = start();
    let _no_commits = Interceptor::install(|message| {
        (message.verb == Verb::Mutation).then_some(VerbFault::Fail(failure::ENGINE))
    });
    let no_write = "UPDATE sim.t SET v = 1 WHERE p = 0 AND c = 9 IF EXISTS";
    let write = "INSERT INTO sim.t (p, c) VALUES (0, 0) IF NOT EXISTS";
    let responses = script.run_all(&[no_write, no_write, write].map(str::to_owned));
    assert!(!is_applied(responses[1].as_ref().unwrap()));
    let kind = &responses[2].as_ref().unwrap_err().kind;
    assert!(matches!(kind, ErrorKind::WriteFailure { .. }), "{kind:?}");
    assert_eq!(script.grouped_updates(), 1);
}
