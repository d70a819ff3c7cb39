//! Commands on materialized views.

use std::io;

use clap::{Args, Subcommand};
use helenus_admin::{
    RebuildView, ScanStatus, SweepView, TableSelection, ViewBuildStatus, ViewName, ViewStatus,
};

use super::Topic;
use super::args::NodeArgs;
use super::layout::Out;

pub(crate) const TOPIC: Topic = Topic {
    has_command: ViewsCommand::has_subcommand,
    nodetool_commands: &[("viewbuildstatus", &[])],
};

#[derive(Debug, Subcommand)]
pub(crate) enum ViewsCommand {
    /// Show whether materialized views are built, and the progress of their builds and sweeps
    #[command(
        name = "viewbuildstatus",
        after_help = "The exit code is 1 if a selected view is not built.\n\nExamples:\n  helenus \
        viewbuildstatus\n  helenus viewbuildstatus shop.orders_by_status"
    )]
    BuildStatus {
        #[command(flatten)]
        node: NodeArgs,
        /// Keyspace, or KEYSPACE.VIEW [default: all]
        keyspace: Option<String>,
        /// View in the keyspace [default: all]
        view: Option<String>,
    },
    /// Build a materialized view again, on all nodes, and wait for completion
    #[command(
        name = "rebuildview",
        after_help = "Rarely needed: a view is rebuilt automatically after the loss of a replica. \
        It stays readable meanwhile. Every replica must be up.\n\nExample:\n  helenus rebuildview \
        shop.orders_by_status"
    )]
    Rebuild(ViewArgs),
    /// Delete the stale pointers of a materialized view, on all nodes, and wait for completion
    #[command(
        name = "sweepview",
        after_help = "Rarely needed: views are swept automatically. Stale pointers cost space and \
        time, but never change a result. Every replica must be up.\n\nExample:\n  helenus \
        sweepview shop.orders_by_status"
    )]
    Sweep(ViewArgs),
}

#[derive(Debug, Args)]
pub(crate) struct ViewArgs {
    #[command(flatten)]
    node: NodeArgs,
    /// Keyspace, or KEYSPACE.VIEW
    keyspace: String,
    /// View in the keyspace
    view: Option<String>,
}

impl ViewArgs {
    fn name(&self) -> Result<ViewName, String> {
        let (keyspace, view) = split_name(&self.keyspace, self.view.as_deref());
        let view = view.ok_or("name the view as KEYSPACE.VIEW or KEYSPACE VIEW")?;
        Ok(ViewName { keyspace, view })
    }
}

/// Accepts both of nodetool's forms: `KEYSPACE VIEW` and `KEYSPACE.VIEW`.
fn split_name(first: &str, second: Option<&str>) -> (String, Option<String>) {
    match (first.split_once('.'), second) {
        (Some((keyspace, view)), None) => (keyspace.to_owned(), Some(view.to_owned())),
        _ => (first.to_owned(), second.map(str::to_owned)),
    }
}

impl ViewsCommand {
    pub(super) fn run(self) -> Result<(), String> {
        match self {
            Self::BuildStatus { node, keyspace, view } => {
                let name = keyspace.map(|keyspace| split_name(&keyspace, view.as_deref()));
                let (keyspace, view) = name.unzip();
                let tables = Vec::from_iter(view.flatten());
                build_status(&node, TableSelection { keyspace, tables })
            }
            Self::Rebuild(args) => {
                args.node.execute_and_print(RebuildView(args.name()?), |out, scan| {
                    writeln!(out, "Wrote {} pointers", scan.live_pointers)?;
                    write_skipped_rows(out, &scan)
                })
            }
            Self::Sweep(args) => {
                args.node.execute_and_print(SweepView(args.name()?), |out, scan| {
                    let ScanStatus { discarded, live_pointers, .. } = scan;
                    writeln!(out, "Deleted {discarded} stale pointers and kept {live_pointers}")
                })
            }
        }
    }
}

fn build_status(node: &NodeArgs, selection: TableSelection) -> Result<(), String> {
    let views = node.request(ViewBuildStatus(selection))?;
    let is_built = views.iter().all(|view| view.is_built);
    node.print(views, |out, views| {
        if views.is_empty() {
            writeln!(out, "There are no materialized views")?;
        }
        views.iter().try_for_each(|view| write_status(out, view))
    })?;
    if !is_built {
        return Err("a view cannot be read until it is built; see `helenus tasks`".to_owned());
    }
    Ok(())
}

fn write_status(out: Out<'_>, status: &ViewStatus) -> io::Result<()> {
    let ViewStatus { keyspace, view, build, .. } = status;
    let percent = |scan: &ScanStatus| (scan.progress * 100.0).floor();
    if status.is_built {
        writeln!(out, "{keyspace}.{view} has finished building")?;
    } else {
        writeln!(out, "{keyspace}.{view} has not finished building: {}% done", percent(build))?;
    }
    if status.is_built && !build.is_complete {
        writeln!(out, "  rebuilding: {}% done", percent(build))?;
    }
    if let Some(sweep) = status.sweep.as_ref().filter(|sweep| !sweep.is_complete) {
        writeln!(out, "  sweeping: {}% done", percent(sweep))?;
    }
    if let Some(reason) = &status.waiting {
        writeln!(out, "  waiting for {reason}")?;
    }
    write_skipped_rows(out, build)
}

fn write_skipped_rows(out: Out<'_>, build: &ScanStatus) -> io::Result<()> {
    if build.discarded > 0 {
        writeln!(out, "  left out {} rows whose key in the view is too long", build.discarded)?;
    }
    Ok(())
}
