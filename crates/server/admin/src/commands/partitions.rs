//! Hot and large partitions (`nodetool toppartitions`).

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use cql_lite::types::partition_key::split;
use cql_lite::types::text::cast_text;
use helenus_client::terminal::printable;
use helenus_node::managed::{ManagedServices, TIMED_SAMPLINGS_MAX};
use helenus_request::workload::{PartitionAccess, PartitionCounts};
use helenus_schema::Table;
use helenus_storage::model::PartitionLabel;
use serde::{Deserialize, Serialize};

use crate::access::{Access, RemoteClient};
use crate::cli::args::NodeArgs;
use crate::cli::error::{CliError, CliResult};
use crate::cli::layout::{Columns, Out, format_size, write_unreachable};
use crate::command::{Command, Filter, Gather, Reply, Scope, run_blocking};
use crate::error::{AdminError, Result};
use crate::peers::gather;
use crate::selection::resolve_names;

const DURATION_MAX: Duration = Duration::from_secs(300);
const COUNT_MAX: usize = 256;

// docs/operate/monitor.md explains these thresholds.
const HOT_SHARE: f64 = 0.05;
const HOT_COUNT: u64 = 30;
const HOT_FACTOR: u64 = 4;
const HOT_SHARE_OF_ALL: f64 = 0.1;
const LARGE_BYTES: u64 = 100 << 20;

/// The result of [`TopPartitions`]. Each list is in descending order and has up to the
/// requested number of partitions per table.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct TopPartitionsReport {
    /// The period that the counts cover.
    pub window_millis: u64,
    /// The partitions that clients read most often by key.
    pub reads: Vec<HotPartition>,
    /// The partitions that clients wrote most often.
    pub writes: Vec<HotPartition>,
    /// The largest partitions on disk, from 1 MiB.
    pub large: Vec<LargePartition>,
    /// The addresses of the members whose counts are missing.
    pub unreachable: Vec<String>,
}

impl TopPartitionsReport {
    pub(super) fn merge(parts: &[NodePartitions], count: usize, unreachable: Vec<String>) -> Self {
        let mut sizes = BTreeMap::<_, u64>::new();
        for (name, bytes) in parts.iter().flat_map(|part| &part.large) {
            let size = sizes.entry(name.clone()).or_default();
            *size = (*size).max(*bytes);
        }
        let large = sizes
            .into_iter()
            .map(|(name, bytes)| LargePartition { name, bytes, is_large: bytes >= LARGE_BYTES })
            .collect();
        TopPartitionsReport {
            window_millis: parts.iter().map(|part| part.window_millis).max().unwrap_or(0),
            reads: merge(parts.iter().map(|part| &part.reads), count),
            writes: merge(parts.iter().map(|part| &part.writes), count),
            large: top_per_table(large, count, |partition| (&partition.name, partition.bytes)),
            unreachable,
        }
    }
}

/// Names a partition.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PartitionName {
    /// The keyspace.
    pub keyspace: String,
    /// The table.
    pub table: String,
    /// The key as `getendpoints` accepts it, `token(N)` for a key of over 256 bytes, or `None` if it
    /// is masked for the caller.
    pub key: Option<String>,
}

/// A frequently accessed partition.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct HotPartition {
    /// The partition.
    #[serde(flatten)]
    pub name: PartitionName,
    /// The number of requests. It is estimated from a sample above about 2,000 per second and node.
    pub count: u64,
    /// An upper bound on the sampled requests that `count` omits.
    pub error: u64,
    /// `count` as a fraction of the table's reads or writes.
    pub share: f64,
    /// Whether it stands out enough to be a problem.
    #[serde(default)]
    pub is_hot: bool,
}

/// A large partition.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LargePartition {
    /// The partition.
    #[serde(flatten)]
    pub name: PartitionName,
    /// The uncompressed size on the replica with the most data, including overwritten rows.
    pub bytes: u64,
    /// Whether it is large enough to be a problem.
    #[serde(default)]
    pub is_large: bool,
}

/// One node's counts.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct NodePartitions {
    window_millis: u64,
    reads: AccessCounts,
    writes: AccessCounts,
    large: Vec<(PartitionName, u64)>,
}

#[derive(Default, Serialize, Deserialize)]
struct AccessCounts {
    /// The keyspace, table and number of requests.
    totals: Vec<(String, String, u64)>,
    /// The partition, count and error.
    partitions: Vec<(PartitionName, u64, u64)>,
}

/// Show the most frequently accessed partitions and the largest ones
#[derive(Debug, Args, Serialize, Deserialize)]
#[command(
    after_help = "Counts the client requests that the node coordinates. Without a duration, it reports \
    the last 30 to 60 seconds at once.\n\nExamples:\n  helenus toppartitions --cluster\n  \
    helenus toppartitions -k 3 shop orders 5000"
)]
pub struct TopPartitions {
    // In a request, these are keyspace or `keyspace.table` names.
    /// A keyspace and a table (* for all), then the milliseconds to sample for; each is optional
    #[arg(id = "arguments", value_name = "ARGUMENTS", num_args = 0..=3)]
    pub names: Vec<String>,
    /// Number of partitions to show per table
    #[arg(short = 'k', long = "top", default_value_t = 10)]
    pub count: usize,
    /// The time to sample for, up to five minutes. `None` reports the last 30 to 60 seconds at once.
    #[arg(skip)]
    pub duration_millis: Option<u64>,
    /// Merge the counts of all nodes
    #[arg(long)]
    #[serde(default)]
    pub cluster: bool,
}

impl Command for TopPartitions {
    const NAME: &str = "toppartitions";
    const ACCESS: Access = Access::Read;
    const FILTER: Option<Filter<Self>> = Some(|_, client, report| {
        report.reads.retain_mut(|partition| restrict(client, &mut partition.name));
        report.writes.retain_mut(|partition| restrict(client, &mut partition.name));
        report.large.retain_mut(|partition| restrict(client, &mut partition.name));
        Ok(())
    });
    const SCOPE: Scope<Self> = Scope::cluster();
    type Output = TopPartitionsReport;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        self.validate()?;
        resolve_names(&node.store.metadata.schema(), &self.names)?;
        let busy = || {
            AdminError::Invalid(format!(
                "{TIMED_SAMPLINGS_MAX} timed samplings are already running; wait, or omit the duration"
            ))
        };
        let acquire = |_| node.timed_samplings.try_acquire().ok_or_else(busy);
        let _permit = self.duration().map(acquire).transpose()?;
        let (parts, unreachable) = gather(node, self, self.cluster).await?;
        Ok(Reply::Done(TopPartitionsReport::merge(&parts, self.count, unreachable)))
    }

    fn print(&self, out: Out<'_>, report: Self::Output) -> io::Result<()> {
        let table = |name: &PartitionName| format!("{}.{}", name.keyspace, name.table);
        let key = |name: &PartitionName| {
            printable(name.key.as_deref().unwrap_or("(masked)")).into_owned()
        };
        let seconds = report.window_millis as f64 / 1000.0;
        for (kind, partitions) in [("reads", &report.reads), ("writes", &report.writes)] {
            writeln!(out, "Frequency of {kind} by partition, over {seconds:.1} s:")?;
            if partitions.is_empty() {
                writeln!(out, "Nothing recorded during sampling period...")?;
            } else {
                let mut columns = Columns::new(partitions);
                columns.add("Table", &|hot| table(&hot.name));
                columns.add("Partition", &|hot| key(&hot.name));
                columns.add("Count", &|hot| hot.count.to_string());
                columns.add("+/-", &|hot| hot.error.to_string());
                columns.add("Share of table", &|hot| format!("{:.1}%", hot.share * 100.0));
                columns.write(out)?;
            }
            writeln!(out)?;
        }
        writeln!(out, "Largest partitions on disk:")?;
        if report.large.is_empty() {
            writeln!(out, "No partition has 1 MiB in an SSTable.")?;
        } else {
            let mut columns = Columns::new(&report.large);
            columns.add("Table", &|large| table(&large.name));
            columns.add("Partition", &|large| key(&large.name));
            columns.add("Size", &|large| format_size(large.bytes));
            columns.write(out)?;
        }
        write_unreachable(out, &report.unreachable)
    }

    fn invoke(self, node: &NodeArgs) -> CliResult {
        let mut arguments: Vec<&str> = self.names.iter().map(String::as_str).collect();
        let duration_millis = arguments.last().and_then(|last| last.parse().ok());
        arguments.truncate(arguments.len() - usize::from(duration_millis.is_some()));
        let names = match arguments[..] {
            [] | ["*"] | ["*", "*"] => vec![],
            [keyspace] | [keyspace, "*"] => vec![keyspace.to_owned()],
            [keyspace, table] => vec![format!("{keyspace}.{table}")],
            [.., duration] => {
                let message = format!("duration '{duration}' is not a number of milliseconds");
                return Err(CliError::Usage(message));
            }
        };
        node.execute(TopPartitions { names, duration_millis, ..self })
    }
}

impl Gather for TopPartitions {
    type Part = NodePartitions;

    async fn part(&self, node: &ManagedServices) -> Result<Self::Part> {
        self.validate()?;
        let tables = resolve_names(&node.store.metadata.schema(), &self.names)?;
        let sampler = &node.query.partitions;
        let (counts, window) = match self.duration() {
            None => sampler.recent(),
            Some(duration) => {
                let ids = tables.iter().map(|table| table.id).collect();
                let window = node.supervisor.runtime().sleep(duration);
                (sampler.sample_during(ids, window).await, duration)
            }
        };
        let ids: Vec<_> = tables.iter().map(|table| table.id).collect();
        let sizes: Vec<_> = run_blocking(node, move |store| {
            Ok(ids.into_iter().map(|id| store.engine.statistics().large_partitions(id)).collect())
        })
        .await?;
        let large = tables.iter().zip(sizes).flat_map(|(table, sizes)| {
            let sizes = sizes.into_iter();
            let sizes = sizes.map(|(partition, bytes)| (partition_name(table, &partition), bytes));
            top_per_table(sizes.collect(), self.count, |(name, bytes)| (name, *bytes))
        });
        Ok(NodePartitions {
            window_millis: window.as_millis() as u64,
            reads: access_counts(&counts, PartitionAccess::Read, &tables),
            writes: access_counts(&counts, PartitionAccess::Write, &tables),
            large: large.collect(),
        })
    }

    fn sampling_period(&self) -> Duration {
        self.duration().unwrap_or_default()
    }
}

/// Removes the key if it is masked for `client`. Returns whether the client may see the partition.
pub(super) fn restrict(client: &RemoteClient<'_>, name: &mut PartitionName) -> bool {
    let table = client.table(&name.keyspace, &name.table);
    if client.masks_partition_key(table) {
        name.key = None;
    }
    client.may_select(table)
}

impl TopPartitions {
    fn duration(&self) -> Option<Duration> {
        self.duration_millis.map(Duration::from_millis)
    }

    fn validate(&self) -> Result<()> {
        if self.duration() > Some(DURATION_MAX) || !(1..=COUNT_MAX).contains(&self.count) {
            return Err(AdminError::Invalid(format!(
                "the duration must be at most {} ms, and the count from 1 to {COUNT_MAX}",
                DURATION_MAX.as_millis()
            )));
        }
        Ok(())
    }
}

fn access_counts(
    counts: &PartitionCounts,
    access: PartitionAccess,
    tables: &[Arc<Table>],
) -> AccessCounts {
    let tables: BTreeMap<_, _> = tables.iter().map(|table| ((access, table.id), table)).collect();
    let totals = counts.totals.iter().filter_map(|(id, total)| {
        tables.get(id).map(|table| (table.keyspace.clone(), table.name.clone(), *total))
    });
    let partitions = counts.partitions.iter().filter_map(|((access, table, _), counter)| {
        let name = partition_name(tables.get(&(*access, *table))?, &counter.partition);
        Some((name, counter.count, counter.error))
    });
    AccessCounts { totals: totals.collect(), partitions: partitions.collect() }
}

/// Sums the counts of several nodes.
fn merge<'a>(
    parts: impl Iterator<Item = &'a AccessCounts>,
    count_per_table: usize,
) -> Vec<HotPartition> {
    let mut totals = BTreeMap::<_, f64>::new();
    let mut counters = BTreeMap::<_, (u64, u64)>::new();
    for part in parts {
        for (keyspace, table, total) in &part.totals {
            *totals.entry((keyspace, table)).or_default() += *total as f64;
        }
        for (name, count, error) in &part.partitions {
            let sums = counters.entry(name).or_default();
            *sums = (sums.0.saturating_add(*count), sums.1.saturating_add(*error));
        }
    }
    let partitions = counters.into_iter().map(|(name, (count, error))| {
        let total = totals.get(&(&name.keyspace, &name.table));
        let share = total.map_or(0.0, |total| count as f64 / total);
        HotPartition { name: name.clone(), count, error, share, is_hot: false }
    });
    let partitions: Vec<HotPartition> = partitions.collect();
    let mut top = top_per_table(partitions, count_per_table, |hot| (&hot.name, hot.count));
    mark_hot(&mut top, totals.values().sum());
    top
}

/// Marks the partitions that stand out. In a table with few partitions, all have a large share.
fn mark_hot(partitions: &mut [HotPartition], requests_to_all_tables: f64) {
    let mut tables = BTreeMap::<_, Vec<&mut HotPartition>>::new();
    for partition in partitions {
        let table = (partition.name.keyspace.clone(), partition.name.table.clone());
        tables.entry(table).or_default().push(partition);
    }
    for partitions in tables.into_values() {
        let lowest = partitions.iter().map(|partition| partition.count).min().unwrap_or(0);
        let is_alone = partitions.len() == 1;
        for partition in partitions {
            let stands_out = if is_alone {
                partition.count as f64 >= HOT_SHARE_OF_ALL * requests_to_all_tables
            } else {
                partition.count / HOT_FACTOR >= lowest
            };
            partition.is_hot =
                stands_out && partition.share >= HOT_SHARE && partition.count >= HOT_COUNT;
        }
    }
}

/// Sorts `items` by descending weight and keeps the first `count` of each table.
fn top_per_table<T>(
    mut items: Vec<T>,
    count: usize,
    describe: impl Fn(&T) -> (&PartitionName, u64),
) -> Vec<T> {
    items.sort_by_key(|item| Reverse(describe(item).1));
    let mut listed = BTreeMap::<_, usize>::new();
    items.retain(|item| {
        let name = describe(item).0;
        let listed = listed.entry((name.keyspace.clone(), name.table.clone())).or_default();
        *listed += 1;
        *listed <= count
    });
    items
}

fn partition_name(table: &Table, partition: &PartitionLabel) -> PartitionName {
    let print = |key: &[u8]| {
        let components = split(key, table.partition_key.len()).ok()?;
        let texts = table.partition_key.iter().zip(components).map(|(column, component)| {
            let text = cast_text(&column.ty, component).ok()?;
            Some(if table.partition_key.len() > 1 { text.replace(':', "\\:") } else { text })
        });
        Some(texts.collect::<Option<Vec<_>>>()?.join(":"))
    };
    let key = partition.key.as_deref().and_then(print);
    PartitionName {
        keyspace: table.keyspace.clone(),
        table: table.name.clone(),
        key: Some(key.unwrap_or_else(|| format!("token({})", partition.token.0))),
    }
}
