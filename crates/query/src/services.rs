//! The node services that statement execution depends on.

use std::sync::Arc;

use helenus_internode::Internode;
use helenus_platform::clock::Clock;
use helenus_platform::memory::MemoryPool;
use helenus_platform::random::Random;
use helenus_platform::runtime::Runtime;
use helenus_replica::{LocalReplica, Workers};

use helenus_auth::HashPool;
use helenus_auth::audit::AuditSwitch;
use helenus_auth::config::AuthConfig;
use helenus_cluster::locator::ReplicaLocator;
use helenus_config::Live;
use helenus_consensus::Paxos;
use helenus_coordinator::{Coordinator, TimestampGenerator};
use helenus_workload_stats::PartitionSampler;

use super::guardrails::Guardrails;
use super::select::AggregateMetrics;
use super::source::VirtualTableProvider;
use crate::InternalClients;

/// The node services that statement execution depends on.
#[expect(missing_docs, reason = "the types describe the fields")]
pub struct Services {
    pub coordinator: Arc<Coordinator>,
    pub paxos: Arc<Paxos>,
    /// Also provides the cluster metadata, including the schema.
    pub replica: LocalReplica,
    pub locator: Arc<ReplicaLocator>,
    /// Sends aggregate steps to replicas. `None` on a standalone node.
    pub internode: Option<Arc<Internode>>,
    pub workers: Arc<Workers>,
    pub runtime: Arc<dyn Runtime>,
    pub virtual_tables: Arc<dyn VirtualTableProvider>,
    pub clock: Arc<dyn Clock>,
    pub random: Arc<dyn Random>,
    /// Generates timestamps for writes without a client timestamp.
    pub timestamps: Arc<TimestampGenerator>,
    /// The pool from which client connections and statements reserve memory.
    pub memory: Arc<MemoryPool>,
    /// The response size at which a page ends.
    pub page_bytes_max: usize,
    /// The name of this node's data center.
    pub data_center: String,
    /// The clients that are given the internode addresses of nodes.
    pub internal_clients: InternalClients,
    pub auth: AuthConfig,
    /// Hashes and checks passwords.
    pub hash_pool: HashPool,
    pub audit: Arc<AuditSwitch>,
    /// Detects hot partitions.
    pub partitions: Arc<PartitionSampler>,
    pub guardrails: Live<Guardrails>,
    pub aggregate_metrics: AggregateMetrics,
}

impl std::fmt::Debug for Services {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("Services")
    }
}
