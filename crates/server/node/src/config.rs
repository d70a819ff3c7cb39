//! The configuration of a node, composed of the sections that the crates declare.
//!
//! The sections declared here belong to the services that read several sections (`data_dir`,
//! `membership` and `frontend`), to the libraries that they construct, and to the programs that run
//! a node.

mod clock;
mod cluster;
mod encryption;
mod listen;
mod log_levels;
mod memory;
mod protection;
mod storage;
mod telemetry;
#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::time::Duration;

use helenus_auth::config::{AuditConfig, AuthConfig};
use helenus_backup::config::BackupConfig;
use helenus_cluster::config::RepairConfig;
use helenus_cluster::members::{BASE_LEVEL, FEATURE_LEVEL};
use helenus_config::config_section;
use helenus_config::format::{
    Auto, Custom, NAME, Number, OPTIONAL_PATH, PATH, Size, Time, format_optional, parse_optional,
};
use helenus_config::units::{HOUR, MIB, MILLISECOND, TIB};
use helenus_config::{AutoSize, Keys, MutableNested, Nested, Section, TlsConfig, key};
use helenus_coordinator::config::Timeouts;
use helenus_platform::runtime::{Runtime, SHUTDOWN_TIMEOUT_DEFAULT};
use helenus_request::guardrails::GuardrailConfig;
use helenus_request::internal_clients::InternalClients;
use helenus_storage::BlockLayout;
use helenus_transport::config::LimitsConfig;
use helenus_views::config::ViewConfig;

pub use clock::ClockConfig;
pub use cluster::{ClusterConfig, ClusterSecretConfig, Seed};
pub use encryption::EncryptionConfig;
pub use helenus_auth::config::Authenticator;
pub use helenus_request::dialect::{CqlConfig, Dialect};
pub use listen::{HttpConfig, ListenConfig};
pub use log_levels::LogLevels;
pub use storage::{
    CacheConfig, CommitFailurePolicy, CommitLogConfig, CompactionConfig, DiskConfig,
    DiskFailurePolicy, DurabilityMode, FailurePolicies, MemtableConfig, SnapshotConfig,
};
pub use telemetry::{LogConfig, TracingConfig};

config_section! {
    /// The complete configuration of a node, in the order of the configuration file.
    pub struct Config {
        /// Name of the cluster. Must be the same on every node; drivers verify it.
        cluster_name: String = "Helenus".into() => key("cluster_name", NAME),
        /// Name of this node, unique in its cluster. A node with an empty data directory replaces
        /// the dead member of the same name, at any address. Without a name, it replaces the dead
        /// member at its own address, unless that has a name.
        node_name: Option<String> = None => key("node_name", OPTIONAL_NAME),
        /// Directory for this node's data, commit log and snapshots. Must not be shared.
        /// Initialized if empty.
        data_dir: PathBuf = "./helenus-data".into() => key("data_dir", PATH),
        /// Directory of *.cql scripts. The node that initializes the cluster runs them once, in
        /// name order, before it accepts clients.
        init_dir: Option<PathBuf> = None => key("init_dir", OPTIONAL_PATH),
        /// Data center of this node, used by drivers for routing.
        data_center: String = "datacenter1".into() => key("data_center", NAME),
        /// Rack of this node.
        rack: String = "rack1".into() => key("rack", NAME),
        /// Availability zone in which this node runs; requires node_name. A new member takes it as
        /// its rack, unless every member of its data center is in the rack set above.
        zone: Option<String> = None => key("zone", OPTIONAL_NAME),
        /// Number of request threads; 0 means one per core.
        worker_threads: usize = 0 => key("worker_threads", Number(0, 1024)),
        /// Memory for the node, including the page cache of its files, from which the other auto
        /// sizes are derived. At least 256 MiB. Set it if the node shares its machine without a
        /// cgroup. auto: the machine's memory or cgroup limit.
        memory_limit: AutoSize = AutoSize::from(2 << 30)
            => key("memory_limit", Auto(Size(MIB, 64 * TIB))),
        /// Time allowed for a graceful shutdown. After it, the process exits with code 1, and the
        /// next start replays the commit log. No acknowledged write is lost.
        shutdown_timeout: Duration = SHUTDOWN_TIMEOUT_DEFAULT
            => key("shutdown_timeout", Time(100 * MILLISECOND, HOUR)),
        /// The actions taken when the disk fails.
        failure_policies: FailurePolicies => Nested,
        /// The `[cluster]` section.
        cluster: ClusterConfig => Nested,
        /// The `[clock]` section.
        clock: ClockConfig => Nested,
        /// The `[listen]` section.
        listen: ListenConfig => Nested,
        /// The `[cql]` section.
        cql: CqlConfig => Nested,
        /// The `[timeouts]` section.
        timeouts: Timeouts => MutableNested,
        /// The `[http]` section.
        http: HttpConfig => Nested,
        /// The `[commit_log]` section.
        commit_log: CommitLogConfig => Nested,
        /// The `[memtable]` section.
        memtable: MemtableConfig => Nested,
        /// The `[compaction]` section.
        compaction: CompactionConfig => Nested,
        /// The `[cache]` section.
        cache: CacheConfig => Nested,
        /// The `[limits]` section.
        limits: LimitsConfig => Nested,
        /// The `[disk]` section.
        disk: DiskConfig => Nested,
        /// The `[log]` section.
        log: LogConfig => MutableNested,
        /// The `[tracing]` section.
        tracing: TracingConfig => Nested,
        /// The `[repair]` section.
        repair: RepairConfig => Nested,
        /// The `[views]` section.
        views: ViewConfig => Nested,
        /// The `[snapshot]` section.
        snapshot: SnapshotConfig => Nested,
        /// The `[backup]` section.
        backup: BackupConfig => Nested,
        /// The `[auth]` section.
        auth: AuthConfig => Nested,
        /// The `[tls]` section.
        tls: TlsConfig => Nested,
        /// The `[encryption]` section.
        encryption: EncryptionConfig => Nested,
        /// The `[audit]` section.
        audit: AuditConfig => Nested,
        /// The bytes that a repair compares between two records of its progress. Tests lower it. It
        /// is not a configuration key.
        repair_part_size: u64 = 1 << 30 => NoKey,
        /// The bytes by which filters and indexes may enlarge a block cache whose size is `auto`. It
        /// is not a configuration key.
        block_cache_growth: u64 = 0 => NoKey,
        /// Replaces the number of descriptors for SSTables, which follows the process's limit. Tests
        /// set it. It is not a configuration key.
        open_files_max: Option<usize> = None => NoKey,
        /// Makes the commit log and the disk reserve grow with the data, and pauses periodic checks
        /// while nothing is written. An embedded database sets it. It is not a configuration key.
        starts_small: bool = false => NoKey,
        /// Which SSTables get column blocks. Tests set it. It is not a configuration key.
        block_layout: BlockLayout = BlockLayout::Adaptive => NoKey,
        /// The `[guardrails]` section.
        guardrails: GuardrailConfig => MutableNested,
        /// The highest feature level that the node supports. Tests lower it to imitate an older
        /// release. It is not a configuration key.
        supported_level: u32 = FEATURE_LEVEL => NoKey,
        /// Whether a new data directory serves any replication from its one copy. Embedded and
        /// ephemeral nodes always set it. It is not a configuration key.
        create_single_copy: bool = false => NoKey,
    }
}

const OPTIONAL_NAME: Custom<Option<String>> = Custom {
    valid_values: "1 to 255 printable characters, or empty",
    parse: |text| parse_optional(text, NAME.parse),
    show: format_optional,
};

/// Declares a field that no file, option or table shows or sets.
struct NoKey;

impl NoKey {
    fn bind<T>(self, _help: &str, _field: &mut T, _keys: &mut Keys<'_>) {}
}

impl Config {
    /// Parses `value` and assigns it to `key`.
    ///
    /// # Errors
    ///
    /// Fails on an unknown key, suggesting the closest name, or an invalid value, stating the valid
    /// range.
    pub fn set(&mut self, key: &str, value: &str) -> Result<(), String> {
        self.keys().set(key, value)
    }

    /// Validates constraints that span several keys.
    ///
    /// # Errors
    ///
    /// Returns a message with the full names of the conflicting keys, by which
    /// [`Sources`](helenus_config::Sources) finds their lines.
    pub fn validate(&self) -> Result<(), String> {
        if !(BASE_LEVEL..=FEATURE_LEVEL).contains(&self.supported_level) {
            return Err(format!(
                "the supported feature level must be from {BASE_LEVEL} to {FEATURE_LEVEL}"
            ));
        }
        if self.commit_log.directory.as_ref().is_some_and(|dir| dir.starts_with(&self.data_dir)) {
            return Err("commit_log.directory must be outside data_dir".to_owned());
        }
        if self.zone.is_some() && self.node_name.is_none() {
            return Err("zone requires node_name: set that too, or use rack".to_owned());
        }
        self.memtable.validate()?;
        self.limits.validate()?;
        if !self.cluster.seeds.is_empty() {
            self.listen.check_fixed_ports()?;
        }
        self.check_protection()?;
        self.clone().keys().check_conflicts()
    }

    /// Renders this configuration as a TOML file that documents every key.
    #[must_use]
    pub fn to_toml(&self) -> String {
        self.clone().keys().to_toml(&Config::for_server().keys())
    }

    /// Returns the number of threads that execute requests on `runtime`.
    pub fn request_threads(&self, runtime: &dyn Runtime) -> usize {
        match self.worker_threads {
            0 => runtime.parallelism(),
            threads => threads,
        }
    }

    /// Returns the rack that the node would have in a new cluster.
    pub fn preferred_rack(&self) -> &str {
        self.zone.as_ref().unwrap_or(&self.rack)
    }

    /// Returns the clients selected by `cluster.internal_client_networks`.
    pub fn internal_clients(&self) -> InternalClients {
        InternalClients {
            networks: self.cluster.internal_client_networks.clone(),
            port: self.listen.native_transport_port,
        }
    }

    /// Returns the seeds, using this node's internode port as the default port.
    pub fn parsed_seeds(&self) -> impl Iterator<Item = Seed> + '_ {
        self.cluster.seeds.iter().filter_map(|text| Seed::parse(text, self.listen.storage_port))
    }
}
