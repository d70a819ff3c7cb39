//! The admin API of a node: the commands behind `helenus status`, `helenus repair` and the console.
//!
//! Each command is a type that implements [`Command`]. A request reaches it in one of four ways:
//!
//! | From | Entry point | Authorized and filtered | Audited |
//! | --- | --- | --- | --- |
//! | The user that runs the node | [`AdminSocket`] | no | yes |
//! | A native protocol client | [`serve_remote`] | yes | yes |
//! | A peer, for a cluster-wide command | [`serve_remote`] | by that peer | if it changes a setting |
//! | The same process | [`execute`] | no | no |
//!
//! The same type holds the command's side of the command line, which [`AdminCommand`] parses and runs.

mod access;
mod audit;
mod cli;
mod command;
mod commands;
pub mod console;
mod error;
mod in_process;
mod nodetool;
mod peers;
mod percentiles;
pub mod protocol;
mod redaction;
mod registration;
mod registry;
mod remote;
mod selection;
mod socket;
mod subcommand;

pub use access::{Access, RemoteClient};
pub use audit::reload_config;
pub use cli::args::NodeArgs;
pub use cli::error::CliError;
pub use command::{Command, Filter, Reply, Scope};
pub use commands::*;
pub use error::AdminError;
pub use helenus_backup::{KeyspaceSelection, RestoreOptions, UndropOptions};
pub use helenus_frontend::request_history::RequestSample;
pub use helenus_node::data_dir::snapshots::ListedSnapshot;
pub use helenus_node::reports::{ResourceUsage, StatementSummary};
pub use helenus_repair::RepairSummary;
pub use in_process::execute;
pub use nodetool::translate_arguments;
pub use percentiles::Percentiles;
pub use protocol::{NodeResult, WaitTask};
pub use registry::AllNodes;
pub use remote::serve_remote;
pub use selection::TableSelection;
pub use socket::AdminSocket;
pub use subcommand::{AdminCommand, subcommand_names};

/// For `tests/requests.rs`.
#[doc(hidden)]
pub mod internals {
    pub use crate::command::{AnyCommand, Properties};
    pub use crate::registry::{all_requests, decode_command, parse_request};
    pub use crate::socket::COMMANDS_MAX;
}

/// The codecs of this crate's private messages and records, for their pinned examples.
pub const CODECS: &[helenus_platform::encoding::Codec] = helenus_platform::encoding::codecs![
    AdminRequest: peers::PeerRequest,
    AdminResponse: peers::PeerResponse,
];
