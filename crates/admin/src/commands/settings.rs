//! Commands that reload the configuration, and change log levels, timeouts and the audit log.

use std::collections::BTreeMap;
use std::sync::Arc;

use helenus_config::ReloadReport;
use helenus_node::config::{Config, LogLevels};
use helenus_node::managed::ManagedServices;
use serde::{Deserialize, Serialize};

use crate::access::Access;
use crate::command::{Command, Registration, Reply, change_setting, register, run_blocking};
use crate::error::{AdminError, Result};

pub(super) static COMMANDS: &[Registration] = &[
    register::<ReloadConfig>(),
    register::<GetLoggingLevels>(),
    register::<SetLoggingLevel>(),
    register::<GetTimeout>(),
    register::<SetTimeout>(),
    register::<EnableAuditLog>(),
    register::<DisableAuditLog>(),
];

/// The name of the logger from which all modules inherit their level.
const ROOT_LOGGER: &str = "ROOT";

/// nodetool's components, and the modules that correspond to them.
const COMPONENTS: &[(&str, &[&str])] = &[
    (
        "bootstrap",
        &[
            "helenus_cluster",
            "helenus_membership",
            "helenus_repair",
            "helenus_streaming",
            "helenus_topology",
        ],
    ),
    ("compaction", &["helenus_storage", "helenus_data_dir::maintenance"]),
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
    ("ring", &["helenus_cluster", "helenus_gossip", "helenus_membership"]),
    ("streaming", &["helenus_repair", "helenus_streaming", "helenus_topology"]),
];

/// Reads the configuration again and applies its mutable keys.
#[derive(Debug, Serialize, Deserialize)]
pub struct ReloadConfig;

impl Command for ReloadConfig {
    const NAME: &str = "reloadconfig";
    // A reload undoes `enableauditlog`.
    const ACCESS: Access = Access::Superuser;
    const IS_ALLOWED_WHILE_STARTING: bool = true;
    type Output = ReloadReport;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let services = node.clone();
        let report =
            run_blocking(node, move |_| services.reload_config().map_err(AdminError::Reload));
        Ok(Reply::Done(report.await?))
    }
}

/// Returns the level of the root logger and of each module that has its own, in upper case.
#[derive(Debug, Serialize, Deserialize)]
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
}

/// Changes `log.level` until the next reload or restart.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SetLoggingLevel {
    /// `ROOT`, one of nodetool's components or a module. `None` restores all configured levels.
    pub logger: Option<String>,
    /// The level. `None` restores the logger's configured level.
    pub level: Option<String>,
}

impl SetLoggingLevel {
    fn new_levels(&self, current: &LogLevels, configured: &LogLevels) -> Result<LogLevels, String> {
        let Some(logger) = self.logger.as_deref() else { return Ok(configured.clone()) };
        let level = self.level.as_deref().map(parse_level).transpose()?;
        let mut levels = current.clone();
        if logger.eq_ignore_ascii_case(ROOT_LOGGER) || logger == "org.apache.cassandra" {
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
    let components: Vec<&str> = COMPONENTS.iter().map(|(name, _)| *name).collect();
    Err(format!(
        "'{logger}' is not a logger of Helenus; use {ROOT_LOGGER}, a component ({}) or a module \
         such as helenus_storage, followed by the level",
        components.join(", ")
    ))
}

impl Command for SetLoggingLevel {
    const NAME: &str = "setlogginglevel";
    const ACCESS: Access = Access::Execute;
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
}

/// A request timeout, by nodetool's name.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TimeoutType {
    /// `timeouts.read_request_timeout`.
    Read,
    /// `timeouts.range_request_timeout`.
    Range,
    /// `timeouts.write_request_timeout`.
    Write,
    /// `timeouts.counter_write_request_timeout`.
    CounterWrite,
    /// `timeouts.truncate_request_timeout`.
    Truncate,
}

/// Returns a request timeout in milliseconds.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetTimeout {
    /// The timeout.
    pub timeout: TimeoutType,
}

impl Command for GetTimeout {
    const NAME: &str = "gettimeout";
    const ACCESS: Access = Access::Read;
    type Output = u64;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let timeouts = node.settings.current().timeouts;
        let timeout = match self.timeout {
            TimeoutType::Read => timeouts.read,
            TimeoutType::Range => timeouts.range,
            TimeoutType::Write => timeouts.write,
            TimeoutType::CounterWrite => timeouts.counter_write,
            TimeoutType::Truncate => timeouts.truncate,
        };
        Ok(Reply::Done(u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX)))
    }
}

/// Sets a request timeout until the next reload or restart.
#[derive(Debug, Serialize, Deserialize)]
pub struct SetTimeout {
    /// The timeout.
    pub timeout: TimeoutType,
    /// Its value, from 10 ms to an hour.
    pub millis: u64,
}

impl Command for SetTimeout {
    const NAME: &str = "settimeout";
    const ACCESS: Access = Access::Execute;
    const IS_ALLOWED_WHILE_STARTING: bool = true;
    type Output = ();

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let key = match self.timeout {
            TimeoutType::Read => "timeouts.read_request_timeout",
            TimeoutType::Range => "timeouts.range_request_timeout",
            TimeoutType::Write => "timeouts.write_request_timeout",
            TimeoutType::CounterWrite => "timeouts.counter_write_request_timeout",
            TimeoutType::Truncate => "timeouts.truncate_request_timeout",
        };
        change_setting(node, key, &format!("{}ms", self.millis)).await?;
        tracing::info!(key, millis = self.millis, "timeout changed");
        Ok(Reply::Done(()))
    }
}

/// Turns the audit log on until the next reload or restart.
#[derive(Debug, Serialize, Deserialize)]
pub struct EnableAuditLog;

impl Command for EnableAuditLog {
    const NAME: &str = "enableauditlog";
    const ACCESS: Access = Access::Execute;
    const IS_ALLOWED_WHILE_STARTING: bool = true;
    type Output = ();

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        change_setting(node, "audit.enabled", "true").await?;
        tracing::info!("audit log enabled");
        Ok(Reply::Done(()))
    }
}

/// Turns the audit log off until the next reload or restart.
#[derive(Debug, Serialize, Deserialize)]
pub struct DisableAuditLog;

impl Command for DisableAuditLog {
    const NAME: &str = "disableauditlog";
    // An operator must not be able to hide later commands.
    const ACCESS: Access = Access::Superuser;
    type Output = ();

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        change_setting(node, "audit.enabled", "false").await?;
        tracing::warn!("audit log disabled");
        Ok(Reply::Done(()))
    }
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
}
