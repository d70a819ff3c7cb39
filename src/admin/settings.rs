//! Commands that change the settings of a running node.

use std::collections::BTreeMap;
use std::io;

use clap::Subcommand;
use helenus_admin::{
    DisableAuditLog, EnableAuditLog, GetLoggingLevels, GetTimeout, ReloadConfig, SetLoggingLevel,
    SetTimeout, TimeoutType,
};
use helenus_common::config::{ChangedKey, ReloadReport};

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
                node.execute(SetLoggingLevel { logger, level })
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
