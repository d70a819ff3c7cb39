//! The commands, by topic. Each module lists its own in `COMMANDS`.

pub(crate) mod all_nodes;
pub(crate) mod backups;
pub(crate) mod clients;
pub(crate) mod compactions;
pub(crate) mod encryption;
pub(crate) mod endpoints;
pub(crate) mod handoff;
pub(crate) mod histograms;
pub(crate) mod import;
pub(crate) mod indexes;
pub(crate) mod lifecycle;
pub(crate) mod members;
pub(crate) mod operations;
pub(crate) mod partitions;
pub(crate) mod repair;
pub(crate) mod scrub;
pub(crate) mod security;
pub(crate) mod settings;
pub(crate) mod snapshots;
pub(crate) mod statements;
pub(crate) mod stats;
pub(crate) mod tasks;
pub(crate) mod traffic;
pub(crate) mod views;

pub use all_nodes::*;
pub use backups::*;
pub use clients::*;
pub use compactions::*;
pub use encryption::*;
pub use endpoints::*;
pub use handoff::*;
pub use histograms::*;
pub use import::*;
pub use indexes::*;
pub use lifecycle::*;
pub use members::*;
pub use operations::*;
pub use partitions::*;
pub use repair::*;
pub use scrub::*;
pub use security::*;
pub use settings::*;
pub use snapshots::*;
pub use statements::*;
pub use stats::*;
pub use tasks::*;
pub use traffic::*;
pub use views::*;

use crate::command::Registration;

pub(crate) fn all_commands() -> impl Iterator<Item = &'static Registration> {
    let topics = [
        all_nodes::COMMANDS,
        backups::COMMANDS,
        clients::COMMANDS,
        compactions::COMMANDS,
        encryption::COMMANDS,
        endpoints::COMMANDS,
        handoff::COMMANDS,
        histograms::COMMANDS,
        import::COMMANDS,
        indexes::COMMANDS,
        lifecycle::COMMANDS,
        members::COMMANDS,
        operations::COMMANDS,
        partitions::COMMANDS,
        repair::COMMANDS,
        scrub::COMMANDS,
        security::COMMANDS,
        settings::COMMANDS,
        snapshots::COMMANDS,
        statements::COMMANDS,
        stats::COMMANDS,
        tasks::COMMANDS,
        traffic::COMMANDS,
        views::COMMANDS,
    ];
    topics.into_iter().flatten()
}
