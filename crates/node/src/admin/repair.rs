//! The `repair` command, and the repair ages that `status` and the console show.

use std::collections::{BTreeMap, BTreeSet};

use helenus_common::HostId;
use helenus_topology::{RepairAge, RepairScope, RepairSummary};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::error::{AdminError, Result};
use super::protocol::RepairOptions;
use super::service::resolve_selection;
use super::{AdminService, NodeStatus};

/// The repair state of the cluster's tables.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepairStatus {
    /// This node's `repair.enabled`.
    pub enabled: bool,
    /// This node's `repair.interval`.
    pub interval_seconds: u64,
    /// One entry for each table that has more than one replica.
    pub tables: Vec<RepairAge>,
}

impl AdminService {
    /// Validates the options and starts a repair task.
    pub(crate) fn start_repair(&self, options: RepairOptions) -> Result<Value> {
        let scope = RepairScope {
            tables: resolve_selection(&self.store.metadata.schema(), &options.scope)?,
            primary_only: options.primary_only,
            token_range: options.tokens,
            hosts: self.repair_hosts(&options)?,
            force: options.force,
            is_preview: options.preview,
        };
        let service = self.replication.as_ref().map(|replication| replication.repair.clone());
        let mut description = match (options.scope.keyspace, options.scope.tables.as_slice()) {
            (None, _) => "all keyspaces".to_owned(),
            (Some(keyspace), []) => keyspace,
            (Some(keyspace), tables) => format!("{keyspace}: {}", tables.join(", ")),
        };
        if scope.is_preview {
            description.push_str(" (preview)");
        }
        self.spawn_task("repair", description, |task| async move {
            let summary = match service {
                Some(service) => service.repair(&scope, &task).await?,
                // A standalone node is the only replica of everything.
                None => RepairSummary { is_preview: scope.is_preview, ..RepairSummary::default() },
            };
            Ok(serde_json::to_value(summary)?)
        })
    }

    /// Returns the members that the options select, or `None` if they select all.
    fn repair_hosts(&self, options: &RepairOptions) -> Result<Option<BTreeSet<HostId>>> {
        let mut data_centers: Vec<&String> = options.data_centers.iter().collect();
        data_centers.extend(options.local_data_center.then_some(&self.config.data_center));
        if data_centers.is_empty() && options.hosts.is_empty() {
            return Ok(None);
        }
        let state = self.store.metadata.state();
        let is_unknown =
            |name: &&&String| !state.members.active().any(|member| member.data_center == ***name);
        if let Some(name) = data_centers.iter().find(is_unknown) {
            return Err(AdminError::UnknownDataCenter(String::clone(name)));
        }
        let named = options.hosts.iter().map(|name| Ok(self.membership.resolve_member(name)?));
        let named = named.collect::<Result<BTreeSet<HostId>>>()?;
        let selected = state.members.active().filter(|member| {
            (data_centers.is_empty() || data_centers.contains(&&member.data_center))
                && (named.is_empty() || named.contains(&member.host_id))
        });
        let hosts: BTreeSet<HostId> = selected.map(|member| member.host_id).collect();
        if !hosts.contains(&self.store.metadata.host_id()) {
            return Err(AdminError::RepairExcludesLocalNode);
        }
        Ok(Some(hosts))
    }

    /// Returns the repair age of every member, or only that of `member`.
    pub(crate) fn repair_ages(&self, member: Option<HostId>) -> BTreeMap<HostId, RepairAge> {
        let replication = self.replication.as_ref();
        replication.map(|replication| replication.repair.repair_ages(member)).unwrap_or_default()
    }

    pub(super) fn repair_status(&self) -> RepairStatus {
        let tables = self.replication.as_ref().map(|services| services.repair.table_repair_ages());
        RepairStatus {
            enabled: self.config.repair.enabled,
            interval_seconds: self.config.repair.interval.as_secs(),
            tables: tables.unwrap_or_default(),
        }
    }

    pub(super) fn add_repair_ages(&self, nodes: &mut [NodeStatus]) {
        let ages = self.repair_ages(None).into_iter();
        let mut ages: BTreeMap<_, _> = ages.map(|(host, age)| (host.to_string(), age)).collect();
        for node in nodes.iter_mut() {
            node.unrepaired = ages.remove(&node.host_id);
        }
    }
}
