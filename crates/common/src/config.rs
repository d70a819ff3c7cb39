//! Node configuration, set from a file, the environment and `--set` through one key table.
//!
//! Keys are named `section.name`. They appear as TOML in the file, as `HELENUS_SECTION_NAME` in the
//! environment and as `--set section.name=value` on the command line. The command line overrides
//! the environment, which overrides the file.

mod backup_url;
mod file;
mod guardrail_key;
mod guardrails;
mod key;
mod memory;
mod policies;
mod security;
mod seed;
mod units;

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use helenus_platform::runtime::SHUTDOWN_TIMEOUT_DEFAULT;

pub use backup_url::BackupUrl;
pub use guardrails::{Guardrails, Threshold};
pub use key::{Key, ValueRange, keys};
pub use memory::AutoSizes;
pub use policies::{CommitFailurePolicy, DiskFailurePolicy};
pub use security::{
    AuditConfig, AuditDataAccess, AuthConfig, Authenticator, ClusterSecretConfig, InternodeTlsMode,
    NODE_IDENTITY, Secret, TlsConfig, TlsMode,
};
pub use seed::{InternalClients, Seed};
pub use units::{parse_duration, parse_size};

use crate::suggest::edit_distance;

/// The upper bound of `cluster.num_tokens`.
pub const NUM_TOKENS_MAX: usize = 256;
/// The upper bound of `cluster.allocate_tokens_for_local_replication_factor`.
pub const ALLOCATION_FACTOR_MAX: usize = 9;

/// Commit log sync mode, which determines when a write is acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DurabilityMode {
    /// Acknowledges after the sync that covers the write. Concurrent writes share a sync.
    Group,
    /// Acknowledges once written to the operating system, and syncs every `commit_log.sync_period`.
    Periodic,
    /// Starts a sync immediately and acknowledges when it completes.
    Batch,
}

/// Client request timeouts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timeouts {
    /// Timeout for writes.
    pub write: Duration,
    /// Timeout for counter writes.
    pub counter_write: Duration,
    /// Timeout for partition reads.
    pub read: Duration,
    /// Timeout for range reads.
    pub range: Duration,
    /// Timeout for `TRUNCATE`.
    pub truncate: Duration,
}

impl Default for Timeouts {
    /// Returns Cassandra's defaults.
    fn default() -> Timeouts {
        Timeouts {
            write: Duration::from_secs(2),
            counter_write: Duration::from_secs(5),
            read: Duration::from_secs(5),
            range: Duration::from_secs(10),
            truncate: Duration::from_secs(60),
        }
    }
}

/// Bytes of `limits.bytes_in_flight` reserved for each connection.
pub const CONNECTION_BYTES: usize = 16 << 10;

/// Overhead of the largest frame beyond its body: the frame and segment headers and spare read
/// buffer capacity.
const FRAME_MARGIN_BYTES: usize = 1 << 20;

/// The complete configuration of a node.
#[derive(Clone, Debug)]
#[expect(missing_docs, reason = "each field is documented by its entry in the key table")]
pub struct Config {
    pub cluster_name: String,
    pub data_dir: PathBuf,
    pub init_dir: Option<PathBuf>,
    pub listen_address: IpAddr,
    pub cql_port: u16,
    pub internode_address: Option<IpAddr>,
    pub internode_port: u16,
    pub seeds: Vec<String>,
    pub seed_timeout: Duration,
    pub advertise_address: Option<String>,
    pub broadcast_rpc_address: Option<String>,
    pub internal_client_networks: Vec<ipnet::IpNet>,
    pub replace_address: Option<String>,
    pub replace_delay: Duration,
    pub stream_throughput: usize,
    pub bootstrap_timeout: Duration,
    pub internode_compression: bool,
    pub num_tokens: usize,
    pub allocate_tokens_for_local_replication_factor: usize,
    pub send_queue_bytes: usize,
    pub max_hint_window: Duration,
    pub data_center: String,
    pub rack: String,
    pub worker_threads: usize,
    pub shutdown_timeout: Duration,
    pub disk_failure_policy: DiskFailurePolicy,
    pub commit_failure_policy: CommitFailurePolicy,
    pub timeouts: Timeouts,
    pub http_address: Option<IpAddr>,
    pub http_port: u16,
    pub http_console: bool,
    pub http_allowed_hosts: Vec<String>,
    pub durability: DurabilityMode,
    pub sync_period: Duration,
    pub segment_bytes: u64,
    pub log_bytes_max: u64,
    pub skip_corrupt_log: bool,
    pub memtable_flush_bytes: usize,
    pub memtable_total_bytes: usize,
    pub compaction_threads: usize,
    pub compaction_bytes_per_second: u64,
    pub repair_enabled: bool,
    pub repair_interval: Duration,
    pub repair_throughput: usize,
    pub repair_allow_stale_directory: bool,
    pub block_cache_bytes: usize,
    pub auto_sizes: AutoSizes,
    pub frame_bytes_max: usize,
    pub statement_bytes_max: usize,
    pub page_bytes_max: usize,
    pub connections_max: usize,
    pub connections_per_address_max: usize,
    pub bytes_in_flight_max: usize,
    pub connection_bytes_in_flight_max: usize,
    pub requests_max: usize,
    pub connection_requests_max: usize,
    pub startup_timeout: Duration,
    pub stall_timeout: Duration,
    pub prepared_statements_bytes: usize,
    pub fetch_threads: usize,
    pub auto_snapshot: bool,
    pub backup_url: String,
    pub backup_interval: Duration,
    pub backup_keep: usize,
    pub backup_throughput: u64,
    pub slow_query_threshold: Duration,
    pub trace_probability: f64,
    pub otlp_endpoint: String,
    pub cluster_secret: ClusterSecretConfig,
    pub auth: AuthConfig,
    pub tls: TlsConfig,
    pub audit: AuditConfig,
    pub guardrails: Guardrails,
}

impl Default for Config {
    fn default() -> Self {
        let loopback = IpAddr::from([127, 0, 0, 1]);
        Self {
            cluster_name: "Helenus".into(),
            data_dir: PathBuf::from("./helenus-data"),
            init_dir: None,
            listen_address: loopback,
            cql_port: 9042,
            internode_address: None,
            internode_port: 7000,
            seeds: Vec::new(),
            seed_timeout: Duration::ZERO,
            advertise_address: None,
            broadcast_rpc_address: None,
            internal_client_networks: Vec::new(),
            replace_address: None,
            replace_delay: Duration::from_secs(10),
            stream_throughput: 64 << 20,
            bootstrap_timeout: Duration::from_secs(600),
            internode_compression: false,
            num_tokens: 16,
            allocate_tokens_for_local_replication_factor: 3,
            send_queue_bytes: 256 << 20,
            max_hint_window: Duration::from_secs(3 * 3600),
            data_center: "datacenter1".into(),
            rack: "rack1".into(),
            worker_threads: 0,
            shutdown_timeout: SHUTDOWN_TIMEOUT_DEFAULT,
            disk_failure_policy: DiskFailurePolicy::Ignore,
            commit_failure_policy: CommitFailurePolicy::StopCommit,
            timeouts: Timeouts::default(),
            http_address: None,
            http_port: 9180,
            http_console: true,
            http_allowed_hosts: Vec::new(),
            durability: DurabilityMode::Group,
            sync_period: Duration::from_secs(1),
            segment_bytes: 32 << 20,
            log_bytes_max: 1 << 30,
            skip_corrupt_log: false,
            memtable_flush_bytes: 64 << 20,
            memtable_total_bytes: 256 << 20,
            compaction_threads: 0,
            compaction_bytes_per_second: 0,
            repair_enabled: true,
            repair_interval: Duration::from_secs(24 * 3600),
            repair_throughput: 16 << 20,
            repair_allow_stale_directory: false,
            block_cache_bytes: 128 << 20,
            auto_sizes: AutoSizes::default(),
            frame_bytes_max: 16 << 20,
            statement_bytes_max: 16 << 20,
            page_bytes_max: 1 << 20,
            connections_max: 16_384,
            connections_per_address_max: 0,
            bytes_in_flight_max: 512 << 20,
            connection_bytes_in_flight_max: 32 << 20,
            requests_max: 16_384,
            connection_requests_max: 1024,
            startup_timeout: Duration::from_secs(30),
            stall_timeout: Duration::from_secs(30),
            prepared_statements_bytes: 16 << 20,
            fetch_threads: 4,
            auto_snapshot: true,
            backup_url: String::new(),
            backup_interval: Duration::from_secs(24 * 3600),
            backup_keep: 7,
            backup_throughput: 64 << 20,
            slow_query_threshold: Duration::from_millis(500),
            trace_probability: 0.0,
            otlp_endpoint: String::new(),
            cluster_secret: ClusterSecretConfig::default(),
            auth: AuthConfig::default(),
            tls: TlsConfig::default(),
            audit: AuditConfig::default(),
            guardrails: Guardrails::default(),
        }
    }
}

/// An invalid setting and its source.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error("{location}: {message}")]
pub struct ConfigError {
    /// The file and line, command-line option or environment variable.
    pub location: String,
    /// A description of the error and the expected value.
    pub message: String,
}

impl Config {
    /// Parses `value` and assigns it to `key`.
    ///
    /// # Errors
    ///
    /// Fails on an unknown key, suggesting the closest name, or an invalid value, stating the valid
    /// range.
    pub fn set(&mut self, key: &str, value: &str) -> Result<(), String> {
        Key::by_name(key)?.set(self, value)
    }

    /// Validates constraints that span several keys.
    ///
    /// # Errors
    ///
    /// Returns a message that names the conflicting keys.
    pub fn validate(&self) -> Result<(), String> {
        let describe = |name: &str| {
            let key = keys().find(|key| key.name == name);
            format!("{name} ({})", key.map(|key| key.format_value(self)).unwrap_or_default())
        };
        if self.memtable_flush_bytes > self.memtable_total_bytes {
            let [flush, total] = ["memtable.flush_size", "memtable.heap_space"].map(describe);
            return Err(format!("{flush} exceeds {total}"));
        }
        let reserved = self.connections_max.saturating_mul(CONNECTION_BYTES);
        let required = reserved.saturating_add(self.connection_pool_bytes_min());
        if self.bytes_in_flight_max < required {
            let [in_flight, connections, frame, connection] = [
                "limits.bytes_in_flight",
                "limits.max_concurrent_connections",
                "limits.max_frame_size",
                "limits.bytes_in_flight_per_connection",
            ]
            .map(describe);
            let required = units::format_size(required as u64);
            return Err(format!(
                "{in_flight} must be at least {required}: 16KiB for each of {connections}, plus \
                 the larger of {frame} and {connection}"
            ));
        }
        seed::validate(self)?;
        security::validate(self)?;
        guardrail_key::validate(&self.guardrails)
    }

    /// Returns the shared memory that client connections need for one frame or one connection's
    /// responses.
    fn connection_pool_bytes_min(&self) -> usize {
        let frame = self.frame_bytes_max.saturating_add(FRAME_MARGIN_BYTES);
        frame.max(self.connection_bytes_in_flight_max)
    }

    /// Applies a `--set key=value` option.
    ///
    /// # Errors
    ///
    /// See [`Self::set`].
    pub fn set_option(&mut self, option: &str) -> Result<(), ConfigError> {
        let location = "--set".to_string();
        let Some((key, value)) = option.split_once('=') else {
            return Err(ConfigError { location, message: "expected key=value".into() });
        };
        self.set(key.trim(), value.trim()).map_err(|message| ConfigError { location, message })
    }

    /// Applies environment variables: `HELENUS_SECTION_NAME` sets `section.name`.
    ///
    /// Returns a warning for each `HELENUS_` variable that is not a setting. Kubernetes defines
    /// such variables for every service whose name starts with `helenus`.
    ///
    /// # Errors
    ///
    /// Fails on an invalid value, stating the valid range.
    pub fn set_environment(
        &mut self,
        variables: impl Iterator<Item = (String, String)>,
    ) -> Result<Vec<String>, ConfigError> {
        let mut warnings = Vec::new();
        for (variable, value) in variables {
            let Some(suffix) = variable.strip_prefix("HELENUS_") else { continue };
            let variable_suffix = |key: &Key| key.name.replace('.', "_").to_uppercase();
            let location = format!("environment variable {variable}");
            let Some(key) = keys().find(|key| variable_suffix(key) == suffix) else {
                let nearest =
                    keys().map(variable_suffix).min_by_key(|name| edit_distance(name, suffix));
                let nearest = nearest.unwrap_or_default();
                warnings.push(format!(
                    "ignoring unknown {location}; the closest match is HELENUS_{nearest}"
                ));
                continue;
            };
            // A service named `helenus-http` defines HELENUS_HTTP_PORT=tcp://10.0.0.1:9180.
            if suffix.ends_with("_PORT") && value.starts_with("tcp://") {
                warnings.push(format!("ignoring {location}, which is a service link"));
                continue;
            }
            self.set(key.name, &value).map_err(|message| ConfigError { location, message })?;
        }
        Ok(warnings)
    }

    /// Returns every key with its formatted value.
    pub fn settings(&self) -> impl Iterator<Item = (&'static str, String)> + '_ {
        keys().map(|key| (key.name, key.format_value(self)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_and_environment_set_same_keys() {
        let mut config = Config::default();
        config.set_option("memtable.flush_size=1_000_000").unwrap();
        assert_eq!(config.memtable_flush_bytes, 1_000_000);
        config.set_option("memtable.flush_size = 32 MiB").unwrap();
        assert_eq!(config.memtable_flush_bytes, 32 << 20);
        assert!(config.set_option("memtable.flush_size").is_err());
        let error = config.set_option("memtable.flush_siz=1MiB").unwrap_err().to_string();
        assert!(error.contains("--set: unknown key 'memtable.flush_siz'"), "{error}");
        assert!(error.ends_with("the closest match is 'memtable.flush_size'"), "{error}");
        config.set_option("memtable.heap_space=1MiB").unwrap();
        assert!(config.validate().unwrap_err().contains("(32MiB) exceeds"));
        config.set_option("memtable.flush_size=1MiB").unwrap();
        config.validate().unwrap();
        config.set_option("limits.max_frame_size=200MiB").unwrap();
        config.validate().unwrap();
        config.set_option("limits.max_frame_size=256MiB").unwrap();
        assert_eq!(
            config.validate().unwrap_err(),
            "limits.bytes_in_flight (512MiB) must be at least 513MiB: 16KiB for each of \
             limits.max_concurrent_connections (16384), plus the larger of \
             limits.max_frame_size (256MiB) \
             and limits.bytes_in_flight_per_connection (32MiB)"
        );
        config.set_option("limits.max_frame_size=16MiB").unwrap();
        config.set_option("limits.max_concurrent_connections=100_000").unwrap();
        assert!(
            config.validate().unwrap_err().contains("limits.max_concurrent_connections (100000)")
        );
        let variables = [("HELENUS_CACHE_FILE_CACHE_SIZE", "77"), ("PATH", "x")];
        let variables = variables.map(|(k, v)| (k.to_string(), v.to_string()));
        config.set_environment(variables.into_iter()).unwrap();
        assert_eq!(config.block_cache_bytes, 77);
        let misspelled = [("HELENUS_CACHE_FILE_CACH_SIZE".to_string(), "77".to_string())];
        let warnings = config.set_environment(misspelled.into_iter()).unwrap();
        assert!(warnings[0].ends_with("match is HELENUS_CACHE_FILE_CACHE_SIZE"), "{warnings:?}");
        let http_port = |value: &str| [("HELENUS_HTTP_PORT".into(), value.into())].into_iter();
        assert_eq!(config.set_environment(http_port("tcp://10.0.0.1:80")).unwrap().len(), 1);
        assert!(config.set_environment(http_port("eighty")).is_err());
    }

    #[test]
    fn keys_are_unique_and_documented() {
        let names: std::collections::BTreeSet<_> = keys().map(|key| key.name).collect();
        assert_eq!(names.len(), keys().count());
        assert!(keys().all(|key| !key.help.is_empty()));
        assert_eq!(Config::default().settings().count(), keys().count());
    }
}
