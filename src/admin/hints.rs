//! Commands for hinted handoff.

use std::io;

use clap::Subcommand;
use helenus_admin::{
    DisableHandoff, EnableHandoff, GetMaxHintWindow, ListPendingHints, PendingHints,
    SetMaxHintWindow, StatusHandoff, TruncateHints,
};
use jiff::Timestamp;

use super::Topic;
use super::args::NodeArgs;
use super::layout::{Out, format_size, header_row, write_columns};

pub(crate) const TOPIC: Topic = Topic {
    has_command: HintsCommand::has_subcommand,
    nodetool_commands: &[
        ("statushandoff", &[]),
        ("enablehandoff", &[]),
        ("disablehandoff", &[]),
        ("getmaxhintwindow", &[]),
        ("setmaxhintwindow", &[]),
        ("listpendinghints", &[]),
        ("truncatehints", &[]),
    ],
};

#[derive(Debug, Subcommand)]
pub(crate) enum HintsCommand {
    /// Show whether hinted handoff is enabled
    Statushandoff(NodeArgs),
    /// Resume storing hints for unavailable nodes
    Enablehandoff(NodeArgs),
    /// Stop storing new hints until restart; existing hints are still delivered
    Disablehandoff(NodeArgs),
    /// Show how long a node may be down before no more hints are stored for it
    Getmaxhintwindow(NodeArgs),
    /// Set the hint window until the next reload or restart
    #[command(after_help = "To persist the window, configure cluster.max_hint_window.\n\n\
                            Examples:\n  helenus setmaxhintwindow 21600000")]
    Setmaxhintwindow {
        #[command(flatten)]
        node: NodeArgs,
        /// Window in milliseconds; 0 disables hints
        millis: u64,
    },
    /// List the pending hints stored on this node
    Listpendinghints(NodeArgs),
    /// Delete all hints on this node, or those for the given nodes
    #[command(
        after_help = "The hinted writes remain on the other replicas; a QUORUM read propagates them to the \
        replica that missed them through read repair.\n\nExamples:\n  helenus \
        truncatehints\n  helenus truncatehints 10.0.0.3"
    )]
    Truncatehints {
        #[command(flatten)]
        node: NodeArgs,
        /// Addresses or host ids of the target nodes [default: all]
        endpoints: Vec<String>,
    },
}

impl HintsCommand {
    pub(super) fn run(self) -> Result<(), String> {
        match self {
            Self::Statushandoff(node) => node.execute_and_print(StatusHandoff, write_statushandoff),
            Self::Enablehandoff(node) => node.execute(EnableHandoff),
            Self::Disablehandoff(node) => node.execute(DisableHandoff),
            Self::Getmaxhintwindow(node) => {
                node.execute_and_print(GetMaxHintWindow, write_getmaxhintwindow)
            }
            Self::Setmaxhintwindow { node, millis } => node.execute(SetMaxHintWindow { millis }),
            Self::Listpendinghints(node) => {
                node.execute_and_print(ListPendingHints, write_listpendinghints)
            }
            Self::Truncatehints { node, endpoints } if endpoints.is_empty() => {
                node.execute(TruncateHints { target: None })
            }
            Self::Truncatehints { node, endpoints } => endpoints
                .into_iter()
                .try_for_each(|target| node.execute(TruncateHints { target: Some(target) })),
        }
    }
}

fn write_statushandoff(out: Out<'_>, running: bool) -> io::Result<()> {
    let negation = if running { "" } else { "not " };
    writeln!(out, "Hinted handoff is {negation}running")
}

fn write_getmaxhintwindow(out: Out<'_>, millis: u64) -> io::Result<()> {
    writeln!(out, "Current max hint window: {millis} ms")
}

fn write_listpendinghints(out: Out<'_>, targets: Vec<PendingHints>) -> io::Result<()> {
    if targets.is_empty() {
        return writeln!(out, "This node does not have any pending hints");
    }
    let time = |micros: Option<i64>| {
        let time = micros.and_then(|micros| Timestamp::from_microsecond(micros).ok());
        time.map_or_else(|| "-".to_owned(), |time| time.strftime("%F %T,%3f").to_string())
    };
    let mut rows = vec![header_row([
        "Host ID",
        "Address",
        "Rack",
        "DC",
        "Status",
        "Total files",
        "Newest",
        "Oldest",
        "Size",
        "Unflushed",
    ])];
    for target in &targets {
        rows.push(vec![
            target.host_id.clone(),
            target.address.clone(),
            target.rack.clone(),
            target.datacenter.clone(),
            target.status.clone(),
            target.total_files.to_string(),
            time(target.newest_micros),
            time(target.oldest_micros),
            format_size(target.bytes),
            target.pending.to_string(),
        ]);
    }
    write_columns(out, &rows)
}
