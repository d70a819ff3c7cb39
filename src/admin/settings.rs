//! Commands that change the settings of a running node.

use std::collections::BTreeMap;
use std::io;

use clap::Subcommand;
use helenus_admin::{
    DisableAuditLog, EnableAuditLog, GetLoggingLevels, GetTimeout, ReloadConfig, SetLoggingLevel,
    SetTimeout, TimeoutType,
};
use helenus_config::{ChangedKey, ReloadReport};

use super::Topic;
use super::args::NodeArgs;
use super::layout::Out;
use super::nodetool::unsupported;

pub(crate) const TOPIC: Topic = Topic {
    has_command: SettingsCommand::has_subcommand,
    nodetool_commands: &[
        ("reloadconfig", &[]),
        ("getlogginglevels", &[]),
        ("setlogginglevel", &[]),
        ("gettimeout", &[]),
        ("settimeout", &[]),
        (
            "enableauditlog",
            &[
                "--archive-command",
                "--blocking",
                "--excluded-categories",
                "--excluded-keyspaces",
                "--excluded-users",
                "--included-categories",
                "--included-keyspaces",
                "--included-users",
                "--logger",
                "--max-archive-retries",
                "--max-log-size",
                "--max-queue-weight",
                "--roll-cycle",
            ],
        ),
        ("disableauditlog", &[]),
    ],
};

/// The components that `setlogginglevel` accepts in place of a module.
const LOG_COMPONENTS: [&str; 6] = ["bootstrap", "compaction", "cql", "repair", "ring", "streaming"];

#[derive(Debug, Subcommand)]
pub(crate) enum SettingsCommand {
    /// Read the configuration again, apply it, and list the keys that need a restart
    #[command(
        after_help = "Like SIGHUP. The node's environment and command line still override the file. \
        Values that admin commands have set are replaced, and TLS certificates are reloaded. An \
        invalid configuration changes nothing, and exits with 1.\n\nExamples:\n  helenus reloadconfig"
    )]
    Reloadconfig(NodeArgs),
    /// Show the log levels
    Getlogginglevels(NodeArgs),
    /// Set a log level until the next reload or restart
    #[command(after_help = "To persist levels, configure log.level.\n\nExamples:\n  \
        helenus setlogginglevel ROOT DEBUG\n  helenus setlogginglevel compaction DEBUG\n  \
        helenus setlogginglevel helenus_internode TRACE\n  helenus setlogginglevel")]
    Setlogginglevel {
        #[command(flatten)]
        node: NodeArgs,
        /// ROOT, a module, or one of bootstrap, compaction, cql, repair, ring and streaming
        /// [default: restore all configured levels]
        logger: Option<String>,
        /// OFF, ERROR, WARN, INFO, DEBUG or TRACE [default: the configured level]
        level: Option<String>,
    },
    /// Show a request timeout
    #[command(after_help = "Examples:\n  helenus gettimeout read")]
    Gettimeout {
        #[command(flatten)]
        node: NodeArgs,
        /// read, range, write, counterwrite or truncate
        #[arg(value_name = "TYPE")]
        name: String,
    },
    /// Set a request timeout until the next reload or restart
    #[command(after_help = "To persist it, configure the [timeouts] section.\n\nExamples:\n  \
        helenus settimeout write 5000")]
    Settimeout {
        #[command(flatten)]
        node: NodeArgs,
        /// read, range, write, counterwrite or truncate
        #[arg(value_name = "TYPE")]
        name: String,
        /// Timeout in milliseconds, from 10 to 3600000
        #[arg(value_parser = parse_millis)]
        millis: u64,
    },
    /// Turn the audit log on until the next reload or restart
    Enableauditlog(NodeArgs),
    /// Turn the audit log off until the next reload or restart
    Disableauditlog(NodeArgs),
}

impl SettingsCommand {
    pub(super) fn run(self) -> Result<(), String> {
        match self {
            Self::Reloadconfig(node) => node.execute_and_print(ReloadConfig, write_reloadconfig),
            Self::Getlogginglevels(node) => {
                node.execute_and_print(GetLoggingLevels, write_getlogginglevels)
            }
            Self::Setlogginglevel { node, logger, level } => {
                let warning = logger.as_deref().and_then(unknown_logger_warning);
                node.execute(SetLoggingLevel { logger, level })?;
                if let Some(warning) = warning {
                    eprintln!("{warning}");
                }
                Ok(())
            }
            Self::Gettimeout { node, name } => {
                let command = GetTimeout { timeout: parse_timeout_type(&name)? };
                node.execute_and_print(command, |out, millis| {
                    writeln!(out, "Current timeout for type {name}: {millis} ms")
                })
            }
            Self::Settimeout { node, name, millis } => {
                node.execute(SetTimeout { timeout: parse_timeout_type(&name)?, millis })
            }
            Self::Enableauditlog(node) => node.execute(EnableAuditLog),
            Self::Disableauditlog(node) => node.execute(DisableAuditLog),
        }
    }
}

/// Returns a warning if `logger` is probably misspelled. The node accepts any module name, because
/// its dependencies log too.
fn unknown_logger_warning(logger: &str) -> Option<String> {
    let is_root = logger.eq_ignore_ascii_case("ROOT") || logger == "org.apache.cassandra";
    let is_module = logger.starts_with("helenus") || logger.starts_with("cql_lite");
    if is_root || is_module || LOG_COMPONENTS.contains(&logger) {
        return None;
    }
    Some(format!(
        "Warning: '{logger}' is not ROOT, a module of Helenus or a component ({}), so its level \
         may have no effect",
        LOG_COMPONENTS.join(", ")
    ))
}

fn parse_millis(text: &str) -> Result<u64, &'static str> {
    text.parse().map_err(|_| "expected milliseconds without a unit, such as 9000 for 9 seconds")
}

fn parse_timeout_type(name: &str) -> Result<TimeoutType, String> {
    serde_json::from_value(name.into()).map_err(|_| {
        let problem = unsupported(&format!("the timeout type '{name}'"));
        format!("{problem}; use read, range, write, counterwrite or truncate")
    })
}

fn write_reloadconfig(out: Out<'_>, report: ReloadReport) -> io::Result<()> {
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

fn write_getlogginglevels(out: Out<'_>, levels: BTreeMap<String, String>) -> io::Result<()> {
    writeln!(out, "\n{:<50}{:>10}", "Logger Name", "Log Level")?;
    for (logger, level) in levels {
        writeln!(out, "{logger:<50}{level:>10}")?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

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
