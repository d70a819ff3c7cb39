//! Commands that reload the configuration, and change log levels, timeouts and the audit log.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use helenus_client::terminal::errln;
use helenus_config::{ChangedKey, ReloadReport};
use helenus_node::config::{Config, LogLevels};
use helenus_node::managed::ManagedServices;
use serde::{Deserialize, Serialize};

use crate::access::Access;
use crate::cli::args::NodeArgs;
use crate::cli::error::{CliError, CliResult};
use crate::cli::layout::Out;
use crate::command::{Command, Reply, Scope, change_setting, run_blocking};
use crate::error::{AdminError, Result};

/// The name of the logger from which all modules inherit their level.
const ROOT_LOGGER: &str = "ROOT";

/// nodetool's components, and the modules that correspond to them.
const COMPONENTS: &[(&str, &[&str])] = &[
    (
        "bootstrap",
        &["helenus_cluster", "helenus_node::membership", "helenus_repair", "helenus_topology"],
    ),
    ("compaction", &["helenus_storage", "helenus_node::data_dir::maintenance"]),
    (
        "cql",
        &[
            "helenus_consensus",
            "helenus_coordinator",
            "helenus_frontend::handler",
            "helenus_query",
            "helenus_transport",
        ],
    ),
    ("repair", &["helenus_repair"]),
    ("ring", &["helenus_cluster", "helenus_gossip", "helenus_node::membership"]),
    ("streaming", &["helenus_repair", "helenus_topology"]),
];

/// Read the configuration again, apply it, and list the keys that need a restart
#[derive(Debug, Args, Serialize, Deserialize)]
#[command(
    after_help = "Like SIGHUP. The node's environment and command line still override the file. \
    Values that admin commands have set are replaced, and TLS certificates are reloaded. An \
    invalid configuration changes nothing, and exits with 1.\n\nExamples:\n  \
    helenus reloadconfig\n  helenus reloadconfig --all-nodes"
)]
pub struct ReloadConfig;

impl Command for ReloadConfig {
    const NAME: &str = "reloadconfig";
    // A reload undoes `enableauditlog`.
    const ACCESS: Access = Access::Superuser;
    const SCOPE: Scope<Self> = Scope::Setting;
    const IS_ALLOWED_WHILE_STARTING: bool = true;
    type Output = ReloadReport;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let services = node.clone();
        let report =
            run_blocking(node, move |_| services.reload_config().map_err(AdminError::Reload));
        Ok(Reply::Done(report.await?))
    }

    fn print(&self, out: Out<'_>, report: Self::Output) -> io::Result<()> {
        if report.changed.is_empty() {
            writeln!(out, "No setting has changed")?;
        }
        for ChangedKey { key, old, new } in report.changed {
            writeln!(out, "Changed {key} from '{old}' to '{new}'")?;
        }
        for key in report.needs_restart {
            writeln!(out, "Needs a restart: {key}")?;
        }
        Ok(())
    }
}

/// Show the log levels
#[derive(Debug, Args, Serialize, Deserialize)]
pub struct GetLoggingLevels;

impl Command for GetLoggingLevels {
    const NAME: &str = "getlogginglevels";
    const ACCESS: Access = Access::Read;
    type Output = BTreeMap<String, String>;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let LogLevels { root, mut modules } = node.settings.current().log.level;
        modules.insert(ROOT_LOGGER.to_owned(), root);
        for level in modules.values_mut() {
            level.make_ascii_uppercase();
        }
        Ok(Reply::Done(modules))
    }

    fn print(&self, out: Out<'_>, levels: Self::Output) -> io::Result<()> {
        writeln!(out, "\n{:<50}{:>10}", "Logger Name", "Log Level")?;
        for (logger, level) in levels {
            writeln!(out, "{logger:<50}{level:>10}")?;
        }
        Ok(())
    }
}

/// Set a log level until the next reload or restart
#[derive(Clone, Debug, Args, Serialize, Deserialize)]
#[command(after_help = "To persist levels, configure log.level.\n\nExamples:\n  \
    helenus setlogginglevel ROOT DEBUG\n  helenus setlogginglevel compaction DEBUG\n  \
    helenus setlogginglevel helenus_internode TRACE\n  helenus setlogginglevel")]
pub struct SetLoggingLevel {
    /// ROOT, a module, or one of bootstrap, compaction, cql, repair, ring and streaming
    /// [default: restore all configured levels]
    pub logger: Option<String>,
    /// OFF, ERROR, WARN, INFO, DEBUG or TRACE [default: the configured level]
    pub level: Option<String>,
}

impl SetLoggingLevel {
    fn new_levels(&self, current: &LogLevels, configured: &LogLevels) -> Result<LogLevels, String> {
        let Some(logger) = self.logger.as_deref() else { return Ok(configured.clone()) };
        let level = self.level.as_deref().map(parse_level).transpose()?;
        let mut levels = current.clone();
        if is_root(logger) {
            levels.root = level.unwrap_or_else(|| configured.root.clone());
            return Ok(levels);
        }
        for module in modules_of(logger)? {
            match level.as_ref().or(configured.modules.get(module)) {
                Some(level) => levels.modules.insert(module.to_owned(), level.clone()),
                None => levels.modules.remove(module),
            };
        }
        Ok(levels)
    }
}

fn is_root(logger: &str) -> bool {
    logger.eq_ignore_ascii_case(ROOT_LOGGER) || logger == "org.apache.cassandra"
}

fn component_names() -> Vec<&'static str> {
    COMPONENTS.iter().map(|(name, _)| *name).collect()
}

fn parse_level(text: &str) -> Result<String, String> {
    let name = if text.eq_ignore_ascii_case("all") { "trace" } else { text };
    LogLevels::parse_level(name).ok_or_else(|| {
        format!("'{text}' is not a level; use OFF, ERROR, WARN, INFO, DEBUG or TRACE")
    })
}

fn modules_of(logger: &str) -> Result<Vec<&str>, String> {
    if let Some((_, modules)) = COMPONENTS.iter().find(|(name, _)| *name == logger) {
        return Ok(modules.to_vec());
    }
    // `setlogginglevel DEBUG` lacks its logger.
    if LogLevels::is_module(logger) && parse_level(logger).is_err() {
        return Ok(vec![logger]);
    }
    let components = component_names();
    Err(format!(
        "'{logger}' is not a logger of Helenus; use {ROOT_LOGGER}, a component ({}) or a module \
         such as helenus_storage, followed by the level",
        components.join(", ")
    ))
}

impl Command for SetLoggingLevel {
    const NAME: &str = "setlogginglevel";
    const ACCESS: Access = Access::Execute;
    const SCOPE: Scope<Self> = Scope::Setting;
    const IS_ALLOWED_WHILE_STARTING: bool = true;
    type Output = ();

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let command = self.clone();
        let value = move |current: &Config, configured: &Config| -> Result<String, String> {
            Ok(command.new_levels(&current.log.level, &configured.log.level)?.to_string())
        };
        let settings = node.settings.clone();
        run_blocking(node, move |_| {
            settings.set_with("log.level", value).map_err(AdminError::Invalid)
        })
        .await?;
        tracing::info!(levels = %node.settings.current().log.level, "log levels changed");
        Ok(Reply::Done(()))
    }

    fn invoke(self, node: &NodeArgs) -> CliResult {
        let warning = self.logger.as_deref().and_then(unknown_logger_warning);
        node.execute(self)?;
        if let Some(warning) = warning {
            errln!("{warning}");
        }
        Ok(())
    }
}

/// A request timeout's name in nodetool, its configuration key and its value.
type Timeout = (&'static str, &'static str, fn(&Config) -> Duration);

const TIMEOUTS: [Timeout; 5] = [
    ("read", "timeouts.read_request_timeout", |config| config.timeouts.read),
    ("range", "timeouts.range_request_timeout", |config| config.timeouts.range),
    ("write", "timeouts.write_request_timeout", |config| config.timeouts.write),
    ("counterwrite", "timeouts.counter_write_request_timeout", |config| {
        config.timeouts.counter_write
    }),
    ("truncate", "timeouts.truncate_request_timeout", |config| config.timeouts.truncate),
];

fn find_timeout(name: &str) -> Result<Timeout> {
    let timeout = TIMEOUTS.into_iter().find(|timeout| timeout.0 == name);
    timeout.ok_or_else(|| AdminError::Invalid(format!("unknown timeout type '{name}'")))
}

/// Rejects an unknown timeout before anything is sent.
fn check_timeout(name: &str) -> CliResult {
    if find_timeout(name).is_ok() {
        return Ok(());
    }
    let feature = format!("the timeout type '{name}'");
    Err(CliError::Replaced(feature, "read, range, write, counterwrite or truncate"))
}

/// Show a request timeout
#[derive(Debug, Args, Serialize, Deserialize)]
#[command(after_help = "Examples:\n  helenus gettimeout read")]
pub struct GetTimeout {
    /// read, range, write, counterwrite or truncate
    #[arg(id = "name", value_name = "TYPE")]
    pub timeout: String,
}

impl Command for GetTimeout {
    const NAME: &str = "gettimeout";
    const ACCESS: Access = Access::Read;
    /// The timeout in milliseconds.
    type Output = u64;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let (_, _, value) = find_timeout(&self.timeout)?;
        let timeout = value(&node.settings.current());
        Ok(Reply::Done(u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX)))
    }

    fn print(&self, out: Out<'_>, millis: Self::Output) -> io::Result<()> {
        writeln!(out, "Current timeout for type {}: {millis} ms", self.timeout)
    }

    fn invoke(self, node: &NodeArgs) -> CliResult {
        check_timeout(&self.timeout)?;
        node.execute(self)
    }
}

/// Set a request timeout until the next reload or restart
#[derive(Debug, Args, Serialize, Deserialize)]
#[command(after_help = "To persist it, configure the [timeouts] section.\n\nExamples:\n  \
    helenus settimeout write 5000")]
pub struct SetTimeout {
    /// read, range, write, counterwrite or truncate
    #[arg(id = "name", value_name = "TYPE")]
    pub timeout: String,
    /// Timeout in milliseconds, from 10 to 3600000
    #[arg(value_parser = parse_millis)]
    pub millis: u64,
}

impl Command for SetTimeout {
    const NAME: &str = "settimeout";
    const ACCESS: Access = Access::Execute;
    const SCOPE: Scope<Self> = Scope::Setting;
    const IS_ALLOWED_WHILE_STARTING: bool = true;
    type Output = ();

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let (_, key, _) = find_timeout(&self.timeout)?;
        change_setting(node, key, &format!("{}ms", self.millis)).await?;
        tracing::info!(key, millis = self.millis, "timeout changed");
        Ok(Reply::Done(()))
    }

    fn invoke(self, node: &NodeArgs) -> CliResult {
        check_timeout(&self.timeout)?;
        node.execute(self)
    }
}

/// Turn the audit log on until the next reload or restart
#[derive(Debug, Args, Serialize, Deserialize)]
pub struct EnableAuditLog;

impl Command for EnableAuditLog {
    const NAME: &str = "enableauditlog";
    const ACCESS: Access = Access::Execute;
    const SCOPE: Scope<Self> = Scope::Setting;
    const IS_ALLOWED_WHILE_STARTING: bool = true;
    type Output = ();

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        change_setting(node, "audit.enabled", "true").await?;
        tracing::info!("audit log enabled");
        Ok(Reply::Done(()))
    }
}

/// Turn the audit log off until the next reload or restart
#[derive(Debug, Args, Serialize, Deserialize)]
pub struct DisableAuditLog;

impl Command for DisableAuditLog {
    const NAME: &str = "disableauditlog";
    // An operator must not be able to hide later commands.
    const ACCESS: Access = Access::Superuser;
    const SCOPE: Scope<Self> = Scope::Setting;
    type Output = ();

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        change_setting(node, "audit.enabled", "false").await?;
        tracing::warn!("audit log disabled");
        Ok(Reply::Done(()))
    }
}

/// Returns a warning if `logger` is probably misspelled. The node accepts any module name, because
/// its dependencies log too.
fn unknown_logger_warning(logger: &str) -> Option<String> {
    let components = component_names();
    let is_module = logger.starts_with("helenus") || logger.starts_with("cql_lite");
    if is_root(logger) || is_module || components.contains(&logger) {
        return None;
    }
    Some(format!(
        "Warning: '{logger}' is not ROOT, a module of Helenus or a component ({}), so its level \
         may have no effect",
        components.join(", ")
    ))
}

fn parse_millis(text: &str) -> Result<u64, &'static str> {
    text.parse().map_err(|_| "expected milliseconds without a unit, such as 9000 for 9 seconds")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_superuser_can_end_the_audit_log() {
        for access in [DisableAuditLog::ACCESS, ReloadConfig::ACCESS] {
            assert!(matches!(access, Access::Superuser));
        }
    }

    #[test]
    fn only_unknown_loggers_get_a_warning() {
        for logger in ["root", "org.apache.cassandra", "compaction", "helenus_node", "cql_lite"] {
            assert_eq!(unknown_logger_warning(logger), None, "{logger}");
        }
        let warning = unknown_logger_warning("compacton");
        assert!(warning.is_some_and(|warning| warning.contains("bootstrap, compaction")));
    }

    #[test]
    fn a_timeout_with_a_unit_is_rejected_with_the_expected_unit() {
        assert_eq!(parse_millis("9000"), Ok(9000));
        assert!(parse_millis("9s").is_err_and(|error| error.contains("milliseconds")));
    }
}
