//! Admin commands. Each sends a request to a running node, over its admin socket or its native
//! protocol port, and prints the response in nodetool's format or as JSON.
//!
//! A topic module holds the arguments, help and output of its commands. The arguments follow those
//! of Cassandra 5.0's nodetool.

mod args;
mod client;
mod encryption;
mod import;
mod layout;
mod nodetool;
mod tasks;

pub(crate) mod backup;
pub(crate) mod clients;
pub(crate) mod cluster;
pub(crate) mod hints;
pub(crate) mod info;
pub(crate) mod operations;
pub(crate) mod repair;
pub(crate) mod ring;
pub(crate) mod security;
pub(crate) mod server;
pub(crate) mod settings;
pub(crate) mod snapshots;
pub(crate) mod statements;
pub(crate) mod storage;
pub(crate) mod tables;
pub(crate) mod traffic;
pub(crate) mod views;

use clap::Subcommand;

pub(super) use nodetool::translate_arguments;

/// Related commands, which `helenus --help` lists together in the order of their declaration.
pub(crate) struct Topic {
    pub(crate) has_command: fn(&str) -> bool,
    /// The commands that accept nodetool's syntax, each with the flags that Helenus cannot honor.
    nodetool_commands: &'static [nodetool::SharedCommand],
}

const TOPICS: &[Topic] = &[
    server::TOPIC,
    settings::TOPIC,
    clients::TOPIC,
    cluster::TOPIC,
    ring::TOPIC,
    repair::TOPIC,
    operations::TOPIC,
    storage::TOPIC,
    views::TOPIC,
    security::TOPIC,
    backup::TOPIC,
    snapshots::TOPIC,
    hints::TOPIC,
    info::TOPIC,
    tables::TOPIC,
    statements::TOPIC,
    traffic::TOPIC,
];

/// Commands that operate on a running node.
#[derive(Debug, Subcommand)]
pub(crate) enum AdminCommand {
    #[command(flatten)]
    Server(server::ServerCommand),
    #[command(flatten)]
    Settings(settings::SettingsCommand),
    #[command(flatten)]
    Clients(clients::ClientsCommand),
    #[command(flatten)]
    Cluster(cluster::ClusterCommand),
    #[command(flatten)]
    Ring(ring::RingCommand),
    #[command(flatten)]
    Repair(repair::RepairCommand),
    #[command(flatten)]
    Operations(operations::OperationsCommand),
    #[command(flatten)]
    Storage(storage::StorageCommand),
    #[command(flatten)]
    Views(views::ViewsCommand),
    #[command(flatten)]
    Security(security::SecurityCommand),
    #[command(flatten)]
    Backup(backup::BackupCommand),
    #[command(flatten)]
    Snapshots(snapshots::SnapshotsCommand),
    #[command(flatten)]
    Hints(hints::HintsCommand),
    #[command(flatten)]
    Info(info::InfoCommand),
    #[command(flatten)]
    Tables(tables::TablesCommand),
    #[command(flatten)]
    Statements(statements::StatementsCommand),
    #[command(flatten)]
    Traffic(traffic::TrafficCommand),
}

/// Sends the command to the node and prints the result.
///
/// # Errors
///
/// Fails if the node is unreachable or returns an error.
pub(super) fn run(command: AdminCommand) -> Result<(), String> {
    match command {
        AdminCommand::Server(command) => command.run(),
        AdminCommand::Settings(command) => command.run(),
        AdminCommand::Clients(command) => command.run(),
        AdminCommand::Cluster(command) => command.run(),
        AdminCommand::Ring(command) => command.run(),
        AdminCommand::Repair(command) => command.run(),
        AdminCommand::Operations(command) => command.run(),
        AdminCommand::Storage(command) => command.run(),
        AdminCommand::Views(command) => command.run(),
        AdminCommand::Security(command) => command.run(),
        AdminCommand::Backup(command) => command.run(),
        AdminCommand::Snapshots(command) => command.run(),
        AdminCommand::Hints(command) => command.run(),
        AdminCommand::Info(command) => command.run(),
        AdminCommand::Tables(command) => command.run(),
        AdminCommand::Statements(command) => command.run(),
        AdminCommand::Traffic(command) => command.run(),
    }
}
