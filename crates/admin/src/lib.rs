//! The admin API of a node: the commands behind `helenus status`, `helenus repair` and the console.
//!
//! Each command is a type that implements [`Command`]. A request reaches it in one of four ways:
//!
//! | From | Entry point | Authorized and filtered | Audited |
//! | --- | --- | --- | --- |
//! | The user that runs the node | [`AdminSocket`] | no | yes |
//! | A native protocol client | [`serve_remote`] | yes | yes |
//! | A peer, for a cluster-wide command | [`serve_remote`] | by that peer | by that peer |
//! | The same process | [`execute`] | no | no |

mod access;
mod audit;
mod command;
mod commands;
mod error;
pub mod protocol;
mod remote;
mod selection;
mod socket;
#[cfg(test)]
mod tests;

pub use access::{Access, RemoteClient};
pub use audit::reload_config;
pub use command::{Command, Filter, Reply, Scope, execute};
pub use commands::*;
pub use error::{AdminError, OperationError};
pub use helenus_backup::{RestoreOptions, UndropOptions};
pub use helenus_data_dir::snapshots::ListedSnapshot;
pub use helenus_frontend::reports::StatementSummary;
pub use helenus_frontend::request_history::RequestSample;
pub use helenus_node::ResourceUsage;
pub use helenus_repair::RepairSummary;
pub use remote::serve_remote;
pub use selection::TableSelection;
pub use socket::AdminSocket;

/// The codecs of this crate's private messages and records, for their pinned examples.
pub const CODECS: &[helenus_encoding::Codec] = helenus_encoding::codecs![
    AdminRequest: commands::all_nodes::PeerRequest,
    AdminResponse: commands::all_nodes::PeerResponse,
];
