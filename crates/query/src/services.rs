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
use helenus_cluster::metadata::Metadata;
use helenus_config::Live;
use helenus_coordinator::{Coordinator, TimestampGenerator};
use helenus_workload_stats::PartitionSampler;

use super::guardrails::Guardrails;
use super::select::AggregateMetrics;
use super::source::VirtualTableProvider;
use crate::InternalClients;

/// The node services that statement execution depends on.
pub struct Services {
    /// The cluster metadata, including the schema.
    pub metadata: Arc<Metadata>,
    /// Executes reads and writes against replicas.
    pub coordinator: Arc<Coordinator>,
    /// The local replica.
    pub replica: LocalReplica,
    /// Replica placement and liveness.
    pub locator: Arc<ReplicaLocator>,
    /// Sends aggregate steps to replicas. `None` on a standalone node.
    pub internode: Option<Arc<Internode>>,
    /// Thread pools for long computations.
    pub workers: Arc<Workers>,
    /// Timers.
    pub runtime: Arc<dyn Runtime>,
    /// The provider of virtual table rows.
    pub virtual_tables: Arc<dyn VirtualTableProvider>,
    /// The time source.
    pub clock: Arc<dyn Clock>,
    /// The source of randomness for UUIDs.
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
    /// The authentication settings.
    pub auth: AuthConfig,
    /// Hashes and checks passwords.
    pub hash_pool: HashPool,
    /// The audit log.
    pub audit: Arc<AuditSwitch>,
    /// Detects hot partitions.
    pub partitions: Arc<PartitionSampler>,
    /// The guardrails in effect.
    pub guardrails: Live<Guardrails>,
    /// Metrics of aggregates over token ranges.
    pub aggregate_metrics: AggregateMetrics,
}

impl std::fmt::Debug for Services {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("Services")
    }
}
