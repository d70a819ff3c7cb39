//! The `repair` command, and the repair ages that `status` and the console show.

use std::collections::BTreeSet;
use std::sync::Arc;

use helenus_gossip::HostId;
use helenus_node::managed::ManagedServices;
use helenus_repair::{RepairAge, RepairScope, RepairSummary};
use serde::{Deserialize, Serialize};

use crate::access::Access;
use crate::command::{Command, Registration, Reply, register};
use crate::commands::tasks::spawn_task;
use crate::error::{AdminError, Result};
use crate::selection::{TableSelection, resolve_selection};

pub(super) static COMMANDS: &[Registration] = &[register::<Repair>(), register::<RepairStatus>()];

/// The repair state of the cluster's tables.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepairStatusReport {
    /// This node's `repair.enabled`.
    pub enabled: bool,
    /// This node's `repair.interval`.
    pub interval_seconds: u64,
    /// One entry for each table that has more than one replica.
    pub tables: Vec<RepairAge>,
}

/// Starts a task that repairs this node's ranges and returns a [`RepairSummary`].
///
/// The default repairs all ranges of all tables on this node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Repair {
    /// The keyspace, or `None` for all keyspaces.
    pub keyspace: Option<String>,
    /// Tables in the keyspace. Empty selects all.
    pub tables: Vec<String>,
    /// Limits the repair to the ranges whose first replica is this node.
    pub primary_only: bool,
    /// Limits the repair to the token range `(start, end]`, which may wrap around. A range that
    /// starts at the minimum token includes it.
    pub tokens: Option<(i64, i64)>,
    /// Limits the repair to the replicas in these data centers, unless empty.
    pub data_centers: Vec<String>,
    /// Limits the repair to the replicas in this node's data center.
    pub local_data_center: bool,
    /// Limits the repair to the replicas with these addresses or host ids, unless empty.
    pub hosts: Vec<String>,
    /// Omits down replicas instead of failing.
    pub force: bool,
    /// Compares all data, even what an earlier repair has covered.
    pub full: bool,
    /// Only measures the differences.
    pub preview: bool,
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
        let service = node.replication.as_ref().map(|replication| replication.repair.clone());
        let mut description = match (selection.keyspace, selection.tables.as_slice()) {
            (None, _) => "all keyspaces".to_owned(),
            (Some(keyspace), []) => keyspace,
            (Some(keyspace), tables) => format!("{keyspace}: {}", tables.join(", ")),
        };
        if scope.is_preview {
            description.push_str(" (preview)");
        }
        spawn_task(node, "repair", description, |_, task| async move {
            let summary = match service {
                Some(service) => service.repair(&scope, &task).await?,
                // A standalone node is the only replica of everything.
                None => RepairSummary { is_preview: scope.is_preview, ..RepairSummary::default() },
            };
            Ok(summary)
        })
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
            tables: tables.unwrap_or_default(),
        }))
    }
}
