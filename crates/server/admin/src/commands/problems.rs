//! The problems that the console and `helenus status` list. docs/operate/monitor.md has their thresholds.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use helenus_client::terminal::printable;
use helenus_cluster::health::Condition;
use helenus_cluster::state::ClusterState;
use helenus_cluster::voters::VoterPlacement;
use helenus_jobs::task::{TaskState, TaskStatus};
use helenus_node::config::Dialect;
use helenus_node::managed::ManagedServices;
use helenus_platform::runtime::BoxFuture;
use serde::{Deserialize, Serialize};

use crate::access::{Access, RemoteClient};
use crate::cli::args::NodeArgs;
use crate::cli::error::CliResult;
use crate::cli::layout::{Out, counted, format_age, format_size};
use crate::command::{Command, Filter, Reply, Scope, run_command};
use crate::commands::handoff::ListPendingHints;
use crate::commands::members::{NodeStatus, Status};
use crate::commands::operations::Operations;
use crate::commands::partitions::{
    HotPartition, PartitionName, TopPartitions, TopPartitionsReport, restrict,
};
use crate::commands::repair::RepairStatus;
use crate::commands::statements::{StatementReport, StatementStats};
use crate::commands::stats::{Info, NodeInfo};
use crate::commands::tasks::{ListTasks, is_backup_task, is_step};
use crate::commands::traffic::RequestHistory;
use crate::error::Result;
use crate::peers::{PEER_TIMEOUT, execute_on_members, gather_within, node_name};
use crate::redaction::without_secrets;

/// Health checks run `helenus status`, so it waits only briefly for a peer.
const STATUS_TIMEOUT_MILLIS: u64 = 500;
/// How much longer than its peers a check may take, as when the local disk has stalled.
const CHECK_GRACE: Duration = Duration::from_millis(250);
const FAILED_TASK_MILLIS: i64 = 3_600_000;
const SAMPLES_PER_MINUTE: usize = 30;
const ERRORS_MIN: u64 = 10;
const REQUESTS_PER_ERROR: u64 = 1000;
const PARTITIONS_PER_TABLE: usize = 10;

/// Something in the cluster that needs an operator's attention.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// Whether it threatens availability or data. Otherwise it is a warning.
    pub is_critical: bool,
    /// A summary, without a final period.
    pub title: String,
    /// The cause or remedy, with commands in backticks. For a partition, it is the rest of a
    /// sentence that starts with the partition.
    pub detail: String,
    /// What it is about. Only this field may hold a partition key or a statement.
    pub subject: ProblemSubject,
}

/// What a [`Problem`] is about, which decides who may see it and where the console links to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "lowercase")]
#[expect(missing_docs, reason = "the names describe the variants")]
pub enum ProblemSubject {
    Cluster,
    Errors,
    Repair,
    Task { kind: String },
    Statement { id: String, keyspace: String, table: String, text: String },
    Partition(PartitionName),
}

impl Problem {
    fn warning(title: String, detail: impl Into<String>) -> Problem {
        let subject = ProblemSubject::Cluster;
        Problem { is_critical: false, title, detail: detail.into(), subject }
    }

    fn critical(title: String, detail: impl Into<String>) -> Problem {
        Problem { is_critical: true, ..Problem::warning(title, detail) }
    }

    fn about(self, subject: ProblemSubject) -> Problem {
        Problem { subject, ..self }
    }

    /// Masks the problem for `client`, and returns whether the client may see it.
    fn restrict(&mut self, client: &RemoteClient<'_>) -> bool {
        match &mut self.subject {
            ProblemSubject::Cluster | ProblemSubject::Errors | ProblemSubject::Repair => true,
            ProblemSubject::Task { kind } => {
                if is_backup_task(kind) {
                    self.detail = without_secrets(&self.detail);
                }
                true
            }
            ProblemSubject::Statement { keyspace, table, .. } => {
                client.may_select(client.table(keyspace, table))
            }
            ProblemSubject::Partition(name) => restrict(client, name),
        }
    }
}

/// Returns the problems of the whole cluster, the critical ones first.
#[derive(Debug, Serialize, Deserialize)]
pub struct Problems {
    /// Time allowed for a peer to respond. The default and maximum is two seconds.
    pub timeout_millis: Option<u64>,
}

impl Command for Problems {
    const NAME: &str = "problems";
    const ACCESS: Access = Access::Read;
    const FILTER: Option<Filter<Self>> = Some(|_, client, problems| {
        problems.retain_mut(|problem| problem.restrict(client));
        Ok(())
    });
    const SCOPE: Scope<Self> = Scope::Direct;
    type Output = Vec<Problem>;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let timeout = self.timeout_millis.map_or(PEER_TIMEOUT, Duration::from_millis);
        let checks = Checks { node: node.clone(), timeout: timeout.min(PEER_TIMEOUT) };
        let all = join_all([
            checks.bounded("nodes", Box::pin(checks.nodes())),
            checks.bounded("hints", Box::pin(checks.hints())),
            checks.bounded("statements", Box::pin(checks.statements())),
            checks.bounded("partitions", Box::pin(checks.partitions())),
            checks.bounded("repair", Box::pin(checks.repair())),
            checks.bounded("tasks", Box::pin(checks.tasks())),
            checks.bounded("operations", Box::pin(checks.operations())),
            checks.bounded("errors", Box::pin(checks.errors())),
        ]);
        let mut problems: Vec<Problem> = all.await.concat();
        problems.sort_by_key(|problem| !problem.is_critical);
        Ok(Reply::Done(problems))
    }
}

/// The checks send peers only commands that earlier releases know too.
struct Checks {
    node: Arc<ManagedServices>,
    timeout: Duration,
}

impl Checks {
    /// Limits the time of a check. A failure is a problem itself, so it is never taken for health.
    async fn bounded(
        &self,
        name: &str,
        check: BoxFuture<'_, Result<Vec<Problem>>>,
    ) -> Vec<Problem> {
        let runtime = self.node.supervisor.runtime();
        let error = match runtime.timeout(self.timeout + CHECK_GRACE, check).await {
            Some(Ok(problems)) => return problems,
            Some(Err(error)) => error.to_string(),
            None => "The check timed out.".to_owned(),
        };
        vec![Problem::warning(format!("Cannot check {name}"), error)]
    }

    async fn local<C: Command>(&self, command: C) -> Result<C::Output> {
        let output = run_command(&self.node, &command).await?;
        Ok(serde_json::from_value(output)?)
    }

    /// Returns the name and output of each member that responds. `nodes` reports the others.
    async fn on_members<C: Command>(&self, command: C) -> Result<Vec<(String, C::Output)>> {
        let members = execute_on_members(&self.node, &command, self.timeout).await;
        let mut outputs = Vec::new();
        for member in members {
            if let Some(output) = member.result {
                let name = node_name(&self.node, &member.address, member.port);
                outputs.push((name, serde_json::from_value(output)?));
            }
        }
        Ok(outputs)
    }

    async fn nodes(&self) -> Result<Vec<Problem>> {
        let responses = execute_on_members(&self.node, &Info::default(), self.timeout).await;
        let members = self.local(Status { keyspace: None }).await?;
        let is_up = |member: &NodeStatus| member.status.starts_with('U');
        let mut problems = Vec::new();
        let mut initializers = Vec::new();
        let mut dialects = BTreeMap::<String, Vec<String>>::new();
        for member in &members {
            let name = node_name(&self.node, &member.address, member.port);
            let response = responses.iter().find(|response| response.host_id == member.host_id);
            if !is_up(member) {
                problems.push(down_problem(&name, member));
            } else if let Some(error) = response.and_then(|response| response.error.as_ref()) {
                let detail = format!("{error}. Check its log and its load.");
                problems.push(Problem::warning(format!("Node {name} does not respond"), detail));
            }
            for condition in Condition::ALL {
                if member.conditions.iter().any(|reported| reported == condition.name()) {
                    problems.push(condition_problem(&name, condition));
                }
            }
            if let Some(info) = response.and_then(|response| response.result.as_ref()) {
                let mut info = NodeInfo::deserialize(info)?;
                let dialect = info.dialect.take();
                let dialect = dialect.unwrap_or_else(|| Dialect::Helenus.name().to_owned());
                if info.would_initialize && members.len() > 1 {
                    initializers.push(name.clone());
                }
                problems.extend(storage_problems(&name, info));
                dialects.entry(dialect).or_default().push(name);
            }
        }
        if dialects.len() > 1 {
            let mut detail = String::new();
            for (dialect, names) in dialects {
                detail += &format!("{dialect}: {}. ", names.join(", "));
            }
            detail += "The result of a statement depends on its coordinator. Give every node the \
                       same value, and restart it.";
            problems.push(Problem::warning("Nodes disagree on cql.dialect".to_owned(), detail));
        }
        if !initializers.is_empty() {
            problems.push(Problem::warning(
                format!("{} would start a new cluster if erased", initializers.join(", ")),
                "It would serve an empty database if its peers were down then. Set \
                 `cluster.allow_initialization = false` there, or list other nodes in \
                 `cluster.seeds` without `cluster.seed_timeout`.",
            ));
        }
        problems.extend(voter_placement_problem(&self.node.store.metadata.state()));
        let voters = members.iter().filter(|member| member.votes).count();
        let voters_up = members.iter().filter(|member| member.votes && is_up(member)).count();
        if voters > 0 && 2 * voters_up <= voters {
            problems.push(Problem::critical(
                "Schema and topology changes are blocked".to_owned(),
                "They need a majority of the metadata voters. Restart the nodes that are down.",
            ));
        }
        Ok(problems)
    }

    async fn hints(&self) -> Result<Vec<Problem>> {
        let members = self.on_members(ListPendingHints).await?;
        let mut sizes = BTreeMap::<String, u64>::new();
        for hints in members.into_iter().flat_map(|(_, hints)| hints) {
            let target = match hints.address.parse::<SocketAddr>() {
                Ok(address) => node_name(&self.node, &address.ip().to_string(), address.port()),
                Err(_) => hints.host_id,
            };
            *sizes.entry(target).or_default() += hints.bytes + hints.pending_bytes;
        }
        let detail = "The node missed writes. They are delivered while it is up, and repair covers \
                      any that expire.";
        let mut problems = Vec::new();
        for (target, bytes) in sizes {
            let title = format!("{} of hints are waiting for {target}", format_size(bytes));
            problems.push(Problem::warning(title, detail));
        }
        Ok(problems)
    }

    async fn statements(&self) -> Result<Vec<Problem>> {
        let command = StatementStats::default();
        let (parts, unreachable) = gather_within(&self.node, &command, self.timeout).await;
        let mut report = StatementReport::merge(parts, unreachable);
        report.statements.sort_by_key(|summary| Reverse(summary.tombstones));
        let mut problems = Vec::new();
        for summary in report.statements {
            let per_call = summary.tombstones / summary.calls.max(1);
            if per_call < report.heavy_tombstones_per_call {
                continue;
            }
            let title = format!("A statement scans {per_call} tombstones per call");
            let detail = "See `helenus statementstats --cluster --sort tombstones`.";
            problems.push(Problem::warning(title, detail).about(ProblemSubject::Statement {
                id: summary.id,
                keyspace: summary.keyspace,
                table: summary.table,
                text: summary.statement,
            }));
        }
        Ok(problems)
    }

    async fn partitions(&self) -> Result<Vec<Problem>> {
        let count = PARTITIONS_PER_TABLE;
        let command =
            TopPartitions { names: Vec::new(), count, duration_millis: None, cluster: true };
        let (parts, unreachable) = gather_within(&self.node, &command, self.timeout).await;
        let mut report = TopPartitionsReport::merge(&parts, count, unreachable);
        // Consumers poll the few partitions of a change log, whose key the user cannot change.
        let schema = self.node.store.metadata.schema();
        for partitions in [&mut report.reads, &mut report.writes] {
            partitions.retain(|HotPartition { name, .. }| {
                !schema.table(&name.keyspace, &name.table).is_some_and(|table| table.is_cdc_table())
            });
        }
        let period = format_age(report.window_millis / 1000);
        let mut problems = hot_partition_problems(report.reads, "reads", &period);
        problems.extend(hot_partition_problems(report.writes, "writes", &period));
        for partition in report.large.into_iter().filter(|partition| partition.is_large) {
            let name = partition.name;
            let title = format!("Large partition in {}.{}", name.keyspace, name.table);
            let detail = format!("holds {}.", format_size(partition.bytes));
            problems.push(Problem::warning(title, detail).about(ProblemSubject::Partition(name)));
        }
        Ok(problems)
    }

    async fn repair(&self) -> Result<Vec<Problem>> {
        let report = self.local(RepairStatus).await?;
        let ages = report.tables.iter().map(|age| age.seconds);
        let overdue: Vec<u64> = ages.filter(|age| *age > report.overdue_seconds).collect();
        let Some(oldest) = overdue.iter().max() else { return Ok(Vec::new()) };
        let title = format!("Repair is overdue for {}", counted(overdue.len(), "table"));
        let remedy = if report.enabled { "Bring all replicas up" } else { "Set `repair.enabled`" };
        let detail = format!(
            "The oldest range has waited {}, and keeps its tombstones. {remedy}, or run \
             `helenus repair`.",
            format_age(*oldest)
        );
        Ok(vec![Problem::warning(title, detail).about(ProblemSubject::Repair)])
    }

    async fn tasks(&self) -> Result<Vec<Problem>> {
        let members = self.on_members(ListTasks::default()).await?;
        let since_millis = self.node.store.clock.wall_micros() / 1000 - FAILED_TASK_MILLIS;
        let mut tasks = Vec::new();
        for (name, listed) in &members {
            // Nodes of earlier releases also list the steps that have finished.
            tasks
                .extend(listed.iter().filter(|task| !is_step(&task.kind)).map(|task| (name, task)));
        }
        tasks.sort_by_key(|(_, task)| end_millis(task));
        let mut failures = BTreeMap::<String, (usize, String)>::new();
        for &(name, task) in &tasks {
            if task.state != TaskState::Failed || end_millis(task) <= since_millis {
                continue;
            }
            if !tasks.iter().any(|(node, other)| is_successful_retry(other, task, *node == name)) {
                let (count, latest) = failures.entry(task.kind.clone()).or_default();
                *count += 1;
                *latest = format!("{name}: {}", task.error.as_deref().unwrap_or_default());
            }
        }
        let mut problems = Vec::new();
        for (kind, (count, latest)) in failures {
            let tasks = counted(count, &format!("{kind} task"));
            let title = format!("{tasks} failed in the last hour");
            problems.push(Problem::warning(title, latest).about(ProblemSubject::Task { kind }));
        }
        Ok(problems)
    }

    async fn operations(&self) -> Result<Vec<Problem>> {
        let operations = self.local(Operations::default()).await?;
        let mut problems = Vec::new();
        for operation in operations {
            let Some(reason) = operation.waiting else { continue };
            let kind = operation.kind;
            let title = format!("The {kind} of {} is waiting", operation.subject);
            problems.push(Problem::warning(title, reason).about(ProblemSubject::Task { kind }));
        }
        Ok(problems)
    }

    async fn errors(&self) -> Result<Vec<Problem>> {
        let members = self.on_members(RequestHistory { count: SAMPLES_PER_MINUTE }).await?;
        let mut errors = 0;
        let mut requests = 0;
        for sample in members.into_iter().flat_map(|(_, samples)| samples) {
            errors += sample.errors;
            requests += sample.read.count + sample.range.count + sample.write.count;
        }
        if errors < ERRORS_MIN.max(requests / REQUESTS_PER_ERROR) {
            return Ok(Vec::new());
        }
        let title = format!("{errors} requests failed in the last minute");
        let detail = "See `helenus statementstats --cluster --sort errors`. Requests that cannot \
                      be parsed or prepared may not be listed.";
        Ok(vec![Problem::warning(title, detail).about(ProblemSubject::Errors)])
    }
}

fn end_millis(task: &TaskStatus) -> i64 {
    (task.started_at_micros / 1000).saturating_add_unsigned(task.elapsed_millis)
}

/// Returns whether `task` has done what `failed` could not.
///
/// Any node can retry a backup or a restore, and usually does so with corrected arguments. Other
/// tasks work on one node's part of the tables that they name.
fn is_successful_retry(task: &TaskStatus, failed: &TaskStatus, is_same_node: bool) -> bool {
    let is_same_work =
        is_backup_task(&task.kind) || (is_same_node && task.description == failed.description);
    task.kind == failed.kind
        && is_same_work
        && task.state == TaskState::Completed
        && task.started_at_micros > failed.started_at_micros
}

fn voter_placement_problem(state: &ClusterState) -> Option<Problem> {
    let placement = VoterPlacement::new(&state.members, |_| true);
    let (site, count) = placement.avoidable_majority()?;
    let title = format!("The {site} has {count} of the {} voters", placement.voter_count());
    let detail = "Losing it would block schema and topology changes. The votes are spread out once \
                  the nodes of the other sites are up, and all nodes run this release.";
    Some(Problem::warning(title, detail))
}

fn down_problem(name: &str, member: &NodeStatus) -> Problem {
    let identity = match &member.name {
        Some(member_name) => format!("named {member_name}"),
        None => "at its address".to_owned(),
    };
    let detail = format!(
        "Restart it. If it is lost, start an empty node {identity}, or run \
         `helenus removenode {}`.",
        member.host_id
    );
    Problem::critical(format!("Node {name} is down"), detail)
}

fn condition_problem(name: &str, condition: Condition) -> Problem {
    const REPAIRING: &str = "It is being repaired. Keep the other replicas up.";
    let (summary, remedy) = match condition {
        Condition::DiskLow => ("is low on disk space", "Free space before it rejects writes."),
        Condition::DiskFull => {
            ("has a full disk", "Free space, for example by clearing snapshots.")
        }
        Condition::DiskStalled => ("has a stalled disk", "Check the device and the kernel log."),
        Condition::DiskFailed => {
            ("has a failed disk", "Fix the disk and restart it, or replace it.")
        }
        Condition::TooManyOpenFiles => ("is out of file descriptors", "Raise its open file limit."),
        Condition::SuspectClock => ("has a suspect clock", "Fix its time synchronization."),
        Condition::WeakAuthentication => (
            "has weaker authentication than other nodes",
            "Its clients can reach all data. Give every node the same `auth.authenticator`.",
        ),
        Condition::ClientsRefused => (
            "refuses clients",
            "Its `auth.authenticator` is too weak. `helenus ready` on that node shows the remedy.",
        ),
        Condition::StaleData => ("was rolled back", REPAIRING),
        Condition::IncompleteRanges => ("has lost data", REPAIRING),
    };
    let title = format!("Node {name} {summary}");
    let detail = format!("It reports `{}`. {remedy}", condition.name());
    match condition {
        Condition::DiskLow | Condition::StaleData | Condition::IncompleteRanges => {
            Problem::warning(title, detail)
        }
        _ => Problem::critical(title, detail),
    }
}

fn storage_problems(name: &str, storage: NodeInfo) -> Vec<Problem> {
    let mut problems = Vec::new();
    if let Some(failure) = storage.failure {
        let detail = format!("{failure}. Check the disk and restart it.");
        problems.push(Problem::critical(format!("Node {name} rejects writes"), detail));
    }
    for description in storage.second_cluster_rows {
        let title = format!("Node {name} has rows that clients wrote to a second cluster");
        problems.push(Problem::critical(title, format!("{description}.")));
    }
    if storage.state == "drained" {
        let detail = "It serves no requests until it is restarted.";
        problems.push(Problem::warning(format!("Node {name} is drained"), detail));
    }
    let files = storage.corrupt_sstables.iter();
    let mut tables: Vec<_> =
        files.map(|file| format!("{}.{}", file.keyspace, file.table)).collect();
    tables.sort();
    tables.dedup();
    if !tables.is_empty() {
        let title = format!("Node {name} has corrupt SSTables in {}", tables.join(", "));
        let detail = "They are recovered from other replicas. Without any, restore a backup or run \
                      `helenus scrub`.";
        problems.push(Problem::critical(title, detail));
    }
    problems
}

/// Returns a problem for the hottest partition of each table. `partitions` is in descending order.
fn hot_partition_problems(partitions: Vec<HotPartition>, kind: &str, period: &str) -> Vec<Problem> {
    let mut tables = BTreeMap::<String, (HotPartition, usize)>::new();
    for partition in partitions.into_iter().filter(|partition| partition.is_hot) {
        let table = format!("{}.{}", partition.name.keyspace, partition.name.table);
        let (_, count) = tables.entry(table).or_insert((partition, 0));
        *count += 1;
    }
    let mut problems = Vec::new();
    for (table, (hottest, count)) in tables {
        let percent = hottest.share * 100.0;
        let mut detail =
            format!("received {percent:.1}% of the table's {kind} in the last {period}.");
        if count > 1 {
            detail += &format!(" Also hot: {}.", counted(count - 1, "other partition"));
        }
        let problem = Problem::warning(format!("Hot partition in {table}"), detail);
        problems.push(problem.about(ProblemSubject::Partition(hottest.name)));
    }
    problems
}

/// Prints the end of `helenus status`, which succeeds even if the problems cannot be listed.
pub(super) fn print_problems(node: &NodeArgs) -> CliResult {
    let problems = node.request(Problems { timeout_millis: Some(STATUS_TIMEOUT_MILLIS) });
    let problems = problems.unwrap_or_else(|error| {
        vec![Problem::warning("Cannot check for problems".to_owned(), error.to_string())]
    });
    node.print(problems, write_problems)
}

/// Omits keys and statements, because the output of health checks is often logged.
fn write_problems(out: Out<'_>, problems: Vec<Problem>) -> io::Result<()> {
    if !problems.is_empty() {
        writeln!(out, "Needs attention:")?;
    }
    for Problem { is_critical, title, mut detail, subject } in problems {
        if matches!(subject, ProblemSubject::Partition(_)) {
            detail = format!("It {detail} See `helenus toppartitions --cluster`.");
        }
        let severity = if is_critical { "Critical" } else { "Warning" };
        writeln!(out, "  {severity}: {}", without_status_codes(&title))?;
        writeln!(out, "    {}", without_status_codes(&detail))?;
    }
    Ok(())
}

/// Lowercases words such as TRUNCATE and DNS, which a health check that searches for `UN` or `DN`
/// would take for a node.
fn without_status_codes(text: &str) -> String {
    let convert = |word: &str| {
        if word.contains("UN") || word.contains("DN") {
            word.to_lowercase()
        } else {
            word.to_owned()
        }
    };
    let words: Vec<String> = text.split_whitespace().map(convert).collect();
    printable(&words.join(" ")).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn printed_problems_do_not_look_like_nodes() {
        let problem = Problem::warning("TRUNCATE failed".to_owned(), "no\nDNS answer");
        let mut out = Vec::new();
        write_problems(&mut out, vec![problem]).unwrap();
        let expected = "Needs attention:\n  Warning: truncate failed\n    no dns answer\n";
        assert_eq!(String::from_utf8(out).unwrap(), expected);
    }
}
