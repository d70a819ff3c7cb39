//! The `repair` command, and the repair ages that `status` and the console show.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use clap::Args;
use helenus_gossip::HostId;
use helenus_node::managed::ManagedServices;
use helenus_repair::{RepairAge, RepairScope, RepairSummary};
use serde::{Deserialize, Serialize};

use crate::access::Access;
use crate::cli::args::NodeArgs;
use crate::cli::error::CliResult;
use crate::cli::layout::{Out, format_size};
use crate::command::{Command, Reply};
use crate::commands::tasks::spawn_task;
use crate::error::{AdminError, Result};
use crate::selection::{TableSelection, resolve_selection};

/// The repair state of the cluster's tables.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepairStatusReport {
    /// This node's `repair.enabled`.
    pub enabled: bool,
    /// This node's `repair.interval`.
    pub interval_seconds: u64,
    /// The age beyond which the repair of a table is overdue.
    #[serde(default)]
    pub overdue_seconds: u64,
    /// One entry for each table that has more than one replica.
    pub tables: Vec<RepairAge>,
}

/// Compare this node's ranges with their other replicas and transfer what differs
#[derive(Clone, Debug, Default, Args, Serialize, Deserialize)]
#[command(
    after_help = "Nodes repair automatically unless repair.enabled is false. To repair a whole cluster \
    now, run `helenus repair -pr` on every node. A range counts as repaired, which allows \
    its tombstones to be purged, only if all its replicas took part.\n\nExamples:\n  helenus \
    repair\n  helenus repair -pr shop orders\n  helenus repair --preview shop\n  helenus \
    repair -st 0 -et 4611686018427387904 shop"
)]
#[serde(default)]
pub struct Repair {
    /// Keyspace [default: all]
    pub keyspace: Option<String>,
    /// Tables in the keyspace [default: all]
    pub tables: Vec<String>,
    /// Repair only the ranges for which this node is the primary replica (also -pr)
    #[arg(long = "partitioner-range")]
    pub primary_only: bool,
    /// Report the differences without transferring data (also -prv)
    #[arg(long)]
    pub preview: bool,
    /// Limits the repair to the token range `(start, end]`, which may wrap around. A range that
    /// starts at the minimum token includes it.
    #[arg(skip)]
    pub tokens: Option<(i64, i64)>,
    /// Token after which the range to repair starts (also -st)
    #[arg(long, value_name = "TOKEN", allow_hyphen_values = true)]
    #[serde(skip)]
    pub start_token: Option<i64>,
    /// Last token of the range to repair (also -et)
    #[arg(long, value_name = "TOKEN", allow_hyphen_values = true)]
    #[serde(skip)]
    pub end_token: Option<i64>,
    /// Involve only the replicas in these data centers (also -dc)
    #[arg(long = "in-dc", value_name = "NAME", value_delimiter = ',')]
    pub data_centers: Vec<String>,
    /// Involve only the replicas in this node's data center (also -local)
    #[arg(long = "in-local-dc", conflicts_with = "data_centers")]
    pub local_data_center: bool,
    /// Involve only the replicas with these addresses or host ids (also -hosts)
    #[arg(long = "in-hosts", value_name = "HOST", value_delimiter = ',')]
    pub hosts: Vec<String>,
    /// Synchronize the live replicas even if others are down (also -force)
    #[arg(long)]
    pub force: bool,
    /// Compare all data, not only what has arrived since the last repair (also -full)
    #[arg(long)]
    pub full: bool,
    /// Has no effect: replicas are compared concurrently (also -seq, -dcpar)
    #[arg(long, alias = "dc-parallel")]
    #[serde(skip)]
    pub sequential: bool,
    /// Has no effect: tables are repaired one at a time
    #[arg(short, long, value_name = "N")]
    #[serde(skip)]
    pub job_threads: Option<u8>,
}

impl Command for Repair {
    const NAME: &str = "repair";
    const ACCESS: Access = Access::Execute;
    type Output = RepairSummary;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let selection =
            TableSelection { keyspace: self.keyspace.clone(), tables: self.tables.clone() };
        let scope = RepairScope {
            tables: resolve_selection(&node.store.metadata.schema(), &selection)?,
            primary_only: self.primary_only,
            token_range: self.tokens,
            hosts: repair_hosts(node, self)?,
            force: self.force,
            is_full: self.full,
            is_preview: self.preview,
        };
        let mut description = match (selection.keyspace, selection.tables.as_slice()) {
            (None, _) => "all keyspaces".to_owned(),
            (Some(keyspace), []) => keyspace,
            (Some(keyspace), tables) => format!("{keyspace}: {}", tables.join(", ")),
        };
        if scope.is_preview {
            description.push_str(" (preview)");
        }
        spawn_task(node, "repair", description, |node, task| async move {
            match &node.replication {
                Some(replication) => Ok(replication.repair.repair(&scope, &task).await?),
                // A standalone node is the only replica of everything.
                None => {
                    Ok(RepairSummary { is_preview: scope.is_preview, ..RepairSummary::default() })
                }
            }
        })
    }

    fn print(&self, out: Out<'_>, summary: Self::Output) -> io::Result<()> {
        let RepairSummary { tables, ranges_compared, ranges_skipped, spans_differing, .. } =
            summary;
        if ranges_compared + ranges_skipped == 0 && summary.warnings.is_empty() {
            return writeln!(out, "Nothing to repair: no selected range has more than one replica");
        }
        let compared = format_size(summary.bytes_compared);
        let differing = format_size(summary.bytes_differing);
        let transferred = format_size(summary.bytes_transferred);
        let digests = format_size(summary.digest_bytes);
        writeln!(out, "{} complete", if summary.is_preview { "Repair preview" } else { "Repair" })?;
        writeln!(out, "Mode            : {}", summary.mode())?;
        writeln!(out, "Tables          : {tables}")?;
        writeln!(out, "Ranges compared : {ranges_compared} ({compared})")?;
        writeln!(out, "Read            : {} on this node", format_size(summary.bytes_read))?;
        if ranges_skipped > 0 {
            writeln!(out, "Ranges skipped  : {ranges_skipped}")?;
        }
        match spans_differing {
            0 => writeln!(out, "Differences     : none")?,
            count => writeln!(out, "Differences     : {count} ({differing})")?,
        }
        if !summary.is_preview {
            writeln!(out, "Transferred     : {transferred} of data, {digests} of hashes")?;
            writeln!(out, "Ranges repaired : {}", summary.ranges_recorded)?;
        }
        summary.warnings.iter().try_for_each(|warning| writeln!(out, "Warning: {warning}"))
    }

    fn invoke(mut self, node: &NodeArgs) -> CliResult {
        self.split_qualified_names();
        let (start, end) = (self.start_token, self.end_token);
        self.tokens = start.or(end).map(|_| (start.unwrap_or(i64::MIN), end.unwrap_or(i64::MAX)));
        node.execute(self)
    }
}

impl Repair {
    /// Accepts `KEYSPACE.TABLE...` as well as `KEYSPACE TABLE...`.
    fn split_qualified_names(&mut self) {
        let Some((keyspace, first)) =
            self.keyspace.as_deref().and_then(|name| name.split_once('.'))
        else {
            return;
        };
        let prefix = format!("{keyspace}.");
        let mut tables = vec![first.to_owned()];
        for name in &self.tables {
            tables.push(name.strip_prefix(prefix.as_str()).unwrap_or(name.as_str()).to_owned());
        }
        self.tables = tables;
        self.keyspace = Some(keyspace.to_owned());
    }
}

/// Returns the members that the options select, or `None` if they select all.
fn repair_hosts(node: &ManagedServices, options: &Repair) -> Result<Option<BTreeSet<HostId>>> {
    let mut data_centers: Vec<&String> = options.data_centers.iter().collect();
    data_centers.extend(options.local_data_center.then_some(&node.config.data_center));
    if data_centers.is_empty() && options.hosts.is_empty() {
        return Ok(None);
    }
    let state = node.store.metadata.state();
    let is_unknown =
        |name: &&&String| !state.members.active().any(|member| member.data_center == ***name);
    if let Some(name) = data_centers.iter().find(is_unknown) {
        return Err(AdminError::UnknownDataCenter(String::clone(name)));
    }
    let named = options.hosts.iter().map(|name| Ok(node.membership.resolve_member(name)?));
    let named = named.collect::<Result<BTreeSet<HostId>>>()?;
    let selected = state.members.active().filter(|member| {
        (data_centers.is_empty() || data_centers.contains(&&member.data_center))
            && (named.is_empty() || named.contains(&member.host_id))
    });
    let hosts: BTreeSet<HostId> = selected.map(|member| member.host_id).collect();
    if !hosts.contains(&node.store.metadata.host_id()) {
        return Err(AdminError::RepairExcludesLocalNode);
    }
    Ok(Some(hosts))
}

/// Returns the cluster's [`RepairStatusReport`].
#[derive(Debug, Serialize, Deserialize)]
pub struct RepairStatus;

impl Command for RepairStatus {
    const NAME: &str = "repairstatus";
    const ACCESS: Access = Access::Read;
    type Output = RepairStatusReport;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let tables = node.replication.as_ref().map(|services| services.repair.table_repair_ages());
        Ok(Reply::Done(RepairStatusReport {
            enabled: node.config.repair.enabled,
            interval_seconds: node.config.repair.interval.as_secs(),
            overdue_seconds: 2 * node.config.repair.interval.as_secs(),
            tables: tables.unwrap_or_default(),
        }))
    }
}
