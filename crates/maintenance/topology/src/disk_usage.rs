//! Estimates how much data range movements bring to each member, from the members' disk usage.
//!
//! A keyspace's data is assumed to be spread evenly over the ring.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use helenus_cluster::checkpoint::{CheckpointKey, split_tokens};
use helenus_cluster::error::{MetadataError, StateError};
use helenus_cluster::placement::Placement;
use helenus_cluster::state::ClusterState;
use helenus_gossip::HostId;
use helenus_internode::{BASE_LEVEL, Rpc, Verb};
use helenus_replica::ClusterContext;
use helenus_storage::model::{KeyspaceId, Token};
use minicbor::{Decode, Encode};

const TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Encode, Decode)]
pub(crate) struct GetDiskUsage;

impl Rpc for GetDiskUsage {
    const VERB: Verb = Verb::DiskUsage;
    const FEATURE_LEVEL: u32 = BASE_LEVEL;
    type Response = NodeUsage;
}

#[derive(Encode, Decode)]
pub(crate) struct NodeUsage {
    /// The size of each keyspace's files and memtables.
    #[n(0)]
    keyspace_bytes: BTreeMap<KeyspaceId, u64>,
    /// How much more the node can store before it rejects writes.
    #[n(1)]
    available_bytes: u64,
}

impl NodeUsage {
    pub(crate) fn local(context: &ClusterContext, available_bytes: &AtomicU64) -> NodeUsage {
        let state = context.metadata().state();
        let engine = context.replica.engine();
        let mut keyspace_bytes = BTreeMap::new();
        for keyspace in state.user_keyspaces() {
            let tables = keyspace.tables.values();
            let stats = tables.filter_map(|table| engine.statistics().table_stats(table.id));
            let bytes = stats.map(|stats| stats.disk_bytes() + stats.memtable_bytes).sum();
            if bytes > 0 {
                keyspace_bytes.insert(keyspace.id, bytes);
            }
        }
        NodeUsage { keyspace_bytes, available_bytes: available_bytes.load(Ordering::Relaxed) }
    }
}

/// The disk usage of the members that have responded.
pub(crate) struct ClusterUsage(BTreeMap<HostId, NodeUsage>);

impl ClusterUsage {
    /// Returns the usage of the members that respond promptly. `available_bytes` is this node's.
    pub(crate) async fn collect(context: &ClusterContext, available_bytes: &AtomicU64) -> Self {
        let state = context.metadata().state();
        let mut queries = Vec::new();
        for member in state.members.active().filter(|member| context.is_up(&member.host_id)) {
            queries.push(async move {
                let host = member.host_id;
                if host == context.metadata().host_id() {
                    return Some((host, NodeUsage::local(context, available_bytes)));
                }
                Some((host, context.call(member, GetDiskUsage, TIMEOUT).await.ok()?))
            });
        }
        ClusterUsage(join_all(queries).await.into_iter().flatten().collect())
    }

    pub(crate) fn available_bytes(&self, host: &HostId) -> Option<u64> {
        self.0.get(host).map(|usage| usage.available_bytes)
    }

    /// Estimates the size of one copy of a keyspace.
    ///
    /// This is the median of the members' estimates, because a few of them may hold ranges that are
    /// pending or await cleanup.
    fn copy_bytes(&self, keyspace: KeyspaceId, placement: &Placement) -> f64 {
        let mut ownership = BTreeMap::<HostId, f64>::new();
        for (first, last) in split_tokens(placement.end_tokens()) {
            for node in placement.resolve_nodes(&placement.replicas(last.0).natural) {
                *ownership.entry(node.host_id).or_default() += ring_fraction(first, last);
            }
        }
        let mut estimates = Vec::new();
        for (host, fraction) in ownership {
            if let Some(usage) = self.0.get(&host) {
                let bytes = usage.keyspace_bytes.get(&keyspace).copied().unwrap_or(0);
                estimates.push(bytes as f64 / fraction);
            }
        }
        estimates.sort_by(f64::total_cmp);
        estimates.get(estimates.len() / 2).copied().unwrap_or(0.0)
    }

    /// Estimates the bytes that each member has yet to receive until all operations in `state` have
    /// completed their last step.
    pub(crate) fn incoming_bytes(
        &self,
        state: &ClusterState,
    ) -> Result<BTreeMap<HostId, u64>, MetadataError> {
        let target_ring = state.members.target_ring().map_err(StateError::from)?;
        let mut in_one_step = state.clone();
        in_one_step.pending_ring = Arc::new(target_ring);
        in_one_step.suspended = Arc::default();
        in_one_step.transition = None;
        let mut incoming = BTreeMap::<HostId, u64>::new();
        for keyspace in state.user_keyspaces() {
            if !self.0.values().any(|usage| usage.keyspace_bytes.contains_key(&keyspace.id)) {
                continue;
            }
            let placement = Placement::new(&in_one_step, keyspace, &HostId::NIL);
            let copy_bytes = self.copy_bytes(keyspace.id, &placement);
            for (first, last) in split_tokens(placement.end_tokens()) {
                let bytes = (copy_bytes * ring_fraction(first, last)) as u64;
                for node in placement.resolve_nodes(&placement.replicas(last.0).pending) {
                    let host = node.host_id;
                    let key = CheckpointKey { keyspace: keyspace.id, host, rebuild: None };
                    if !state.checkpoints.contains(&key, last) {
                        let total = incoming.entry(host).or_default();
                        *total = total.saturating_add(bytes);
                    }
                }
            }
        }
        Ok(incoming)
    }
}

/// Returns the fraction of the ring that an inclusive range covers.
fn ring_fraction(first: Token, last: Token) -> f64 {
    (last.0.abs_diff(first.0) as f64 + 1.0) / u64::MAX as f64
}
