//! Command-line options of `helenus serve` and configuration loading.

use std::path::{Path, PathBuf};

use clap::Args;
use helenus_client::terminal::{ReadTextError, read_text};
use helenus_platform::memory_limit::memory_limit;
use helenus_storage::BlockLayout;

use helenus_config::format::{PATH, REDACTED};
use helenus_config::{ConfigError, Keys, Section};
use helenus_node::config::Config;

use crate::cassandra_settings::{self, CassandraSettingsError};
use crate::ephemeral;

/// Lets upgrade tests run this binary as an older release.
const SUPPORTED_LEVEL_VARIABLE: &str = "TEST_HELENUS_FEATURE_LEVEL";
/// If set, even flushes and tiny tables write column blocks, so that tests reach them.
const COLUMN_BLOCKS_VARIABLE: &str = "TEST_HELENUS_COLUMN_BLOCKS";
/// The memory of a machine that does not report it.
const ASSUMED_MEMORY_BYTES: u64 = 2 << 30;

/// The words that mark a variable whose misspelling would leave the node unprotected.
const PROTECTION_WORDS: [&str; 7] =
    ["AUDIT", "AUTH", "ENCRYPT", "PASSWORD", "SECRET", "SSL", "TLS"];

/// A configuration that cannot be loaded.
#[derive(Debug, thiserror::Error)]
pub(super) enum OptionsError {
    #[error("{0}: {1}")]
    Read(PathBuf, ReadTextError),
    #[error(transparent)]
    Key(#[from] ConfigError),
    #[error("{option}: {reason}")]
    Flag { option: &'static str, reason: String },
    #[error("{reason}")]
    Inconsistent { reason: String },
    #[error(
        "the environment variable {0} is not a setting, so it would protect nothing: correct or \
         remove it. `helenus config` lists the settings"
    )]
    UnknownProtection(String),
    #[error(transparent)]
    Cassandra(#[from] CassandraSettingsError),
}

/// Node configuration options. Flags override the environment, which overrides the file.
#[derive(Debug, Args)]
pub(super) struct ServeOptions {
    /// TOML configuration file; `helenus config` prints a complete template
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Data directory, used exclusively by this node [default: ./helenus-data]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// IP address to listen on for clients [default: 127.0.0.1]
    #[arg(long, value_name = "ADDR")]
    listen: Option<String>,
    /// Native protocol port [default: 9042]
    #[arg(long, value_name = "N")]
    cql_port: Option<String>,
    /// The CQL that clients may send: helenus, cassandra-5 or scylladb [default: helenus]
    #[arg(long, value_name = "NAME")]
    dialect: Option<String>,
    /// Override a configuration key, for example commit_log.sync_period=10s
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<String>,
    /// Run a node for tests: keep the data in memory, listen on free ports, print them as JSON, and
    /// exit with the parent process. Ignores configuration variables other than HELENUS_CQL_DIALECT
    #[arg(long)]
    pub(super) ephemeral: bool,
    /// Set by the image: refuse to start without the protection that Cassandra's settings ask for
    #[arg(long, hide = true)]
    as_cassandra: bool,
}

impl ServeOptions {
    /// Builds and validates the effective configuration. Sizes that are `auto` stay unresolved.
    /// Also returns warnings about ignored environment variables.
    pub(super) fn config(&self) -> Result<(Config, Vec<String>), OptionsError> {
        let mut config =
            if self.ephemeral { ephemeral::default_config() } else { Config::for_server() };
        let mut keys = config.keys();
        if let Some(file) = &self.config {
            check_path("--config", file)?;
            let name = file.display().to_string();
            let text = read_text(file).map_err(|error| OptionsError::Read(file.clone(), error))?;
            keys.set_file(&name, &text)?;
        }
        let text = |text: std::ffi::OsString| text.to_string_lossy().into_owned();
        let variables = std::env::vars_os().map(|(name, value)| (text(name), text(value)));
        let mut warnings = Vec::new();
        if let Ok(levels) = std::env::var("RUST_LOG")
            && !levels.is_empty()
            && let Err(error) = keys.set("log.level", &levels)
        {
            warnings.push(format!("ignoring environment variable RUST_LOG: {error}"));
        }
        // The environment of a test describes other nodes, such as those of the application. But
        // without its dialect, a test could pass wrongly.
        let applies =
            |(name, _): &(String, String)| !self.ephemeral || name == "HELENUS_CQL_DIALECT";
        let variables: Vec<(String, String)> = variables.filter(applies).collect();
        check_protection_variables(&variables, &keys)?;
        warnings.extend(keys.set_environment(variables.iter().cloned())?);
        for option in &self.set {
            keys.set_option(option)?;
        }
        for (option, key, value) in [
            ("--listen", "listen.address", &self.listen),
            ("--cql-port", "listen.native_transport_port", &self.cql_port),
            ("--dialect", "cql.dialect", &self.dialect),
        ] {
            if let Some(value) = value {
                keys.set_from(option.to_owned(), key, value)?;
            }
        }
        let sources = keys.into_sources();
        let inconsistent =
            |reason: String| OptionsError::Inconsistent { reason: sources.annotate(&reason) };
        if let Ok(level) = std::env::var(SUPPORTED_LEVEL_VARIABLE) {
            config.supported_level = level.parse().map_err(|_| OptionsError::Flag {
                option: SUPPORTED_LEVEL_VARIABLE,
                reason: "expected a number".to_owned(),
            })?;
        }
        if std::env::var_os(COLUMN_BLOCKS_VARIABLE).is_some() {
            config.block_layout = BlockLayout::Columns;
        }
        if let Some(dir) = &self.data_dir {
            check_path("--data-dir", dir)?;
            config.data_dir.clone_from(dir);
        }
        if self.ephemeral {
            ephemeral::check_config(&config).map_err(inconsistent)?;
        }
        let sized = config.clone().sized_for(memory_bytes());
        sized.validate().map_err(inconsistent)?;
        sized.check_memory().map_err(inconsistent)?;
        if config.audit.directory.is_some() && !sources.contains("audit.enabled") {
            let reason = "audit.directory requires audit.enabled: set it to true, or to false if \
                          `helenus enableauditlog` will start the log";
            return Err(inconsistent(reason.to_owned()));
        }
        if self.as_cassandra {
            warnings.extend(cassandra_settings::check(&config, &variables)?);
        }
        Ok((config, warnings))
    }
}

/// Rejects an unknown variable in a section that protects the node. Other unknown variables only
/// cause a warning.
fn check_protection_variables(
    variables: &[(String, String)],
    keys: &Keys<'_>,
) -> Result<(), OptionsError> {
    let variable_name = |key: &str| format!("HELENUS_{}", key.replace('.', "_").to_uppercase());
    let known: Vec<String> = keys.values().iter().map(|(key, _)| variable_name(key)).collect();
    for (name, _) in variables {
        let is_protection =
            name.starts_with("HELENUS_") && PROTECTION_WORDS.iter().any(|word| name.contains(word));
        // Kubernetes defines these for a service with a name such as `helenus-tls`.
        let is_service_link = name.contains("_SERVICE_") || name.contains("_PORT");
        if is_protection && !is_service_link && !known.contains(name) {
            return Err(OptionsError::UnknownProtection(name.clone()));
        }
    }
    Ok(())
}

/// Rejects what a configuration key would not accept as a [`PATH`], such as a URL, because later
/// errors would show its credentials.
fn check_path(option: &'static str, path: &Path) -> Result<(), OptionsError> {
    if (PATH.parse)(&path.to_string_lossy()).is_none() {
        return Err(OptionsError::Flag { option, reason: format!("{REDACTED} is not a path") });
    }
    Ok(())
}

/// Returns the memory from which `auto` sizes are derived.
pub(super) fn memory_bytes() -> u64 {
    memory_limit().unwrap_or(ASSUMED_MEMORY_BYTES)
}
