//! The commands on materialized views.

use std::io;
use std::sync::Arc;

use clap::{ArgAction, Args};
use helenus_cluster::view_build::ScanKind;
use helenus_node::managed::ManagedServices;
use helenus_schema::{Schema, Table};
pub use helenus_views::{ScanStatus, ViewStatus};
use serde::{Deserialize, Serialize};

use crate::access::Access;
use crate::cli::args::NodeArgs;
use crate::cli::error::{CliError, CliResult};
use crate::cli::layout::Out;
use crate::command::{Command, Reply};
use crate::commands::tasks::spawn_task;
use crate::error::{AdminError, Result};
use crate::selection::{TableSelection, resolve_keyspace, resolve_selection};

/// A materialized view, by name.
#[derive(Clone, Debug, Args, Serialize, Deserialize)]
pub struct ViewName {
    /// Keyspace, or KEYSPACE.VIEW
    pub keyspace: String,
    /// View in the keyspace
    #[arg(default_value = "", hide_default_value = true)]
    pub view: String,
}

impl ViewName {
    /// Accepts both of nodetool's forms: `KEYSPACE VIEW` and `KEYSPACE.VIEW`.
    fn complete(self) -> CliResult<ViewName> {
        if !self.view.is_empty() {
            return Ok(self);
        }
        let Some((keyspace, view)) = self.keyspace.split_once('.') else {
            return Err(CliError::usage("name the view as KEYSPACE.VIEW or KEYSPACE VIEW"));
        };
        Ok(ViewName { keyspace: keyspace.to_owned(), view: view.to_owned() })
    }
}

fn resolve_view(schema: &Schema, keyspace: &str, name: &str) -> Result<Arc<Table>> {
    resolve_keyspace(schema, keyspace)?;
    let view = schema.table(keyspace, name).filter(|table| table.is_view());
    view.cloned().ok_or_else(|| AdminError::UnknownView(format!("{keyspace}.{name}")))
}

/// Show whether materialized views are built, and the progress of their builds and sweeps
#[derive(Debug, Args, Serialize, Deserialize)]
#[command(
    after_help = "The exit code is 1 if a selected view is not built.\n\nExamples:\n  helenus \
    viewbuildstatus\n  helenus viewbuildstatus shop.orders_by_status"
)]
pub struct ViewBuildStatus {
    /// Keyspace, or KEYSPACE.VIEW [default: all]
    pub keyspace: Option<String>,
    /// View in the keyspace [default: all]
    #[arg(id = "view", value_name = "VIEW", action = ArgAction::Set, num_args = 1)]
    pub tables: Vec<String>,
}

impl Command for ViewBuildStatus {
    const NAME: &str = "viewbuildstatus";
    const ACCESS: Access = Access::Read;
    type Output = Vec<ViewStatus>;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let schema = node.store.metadata.schema();
        for name in &self.tables {
            resolve_view(&schema, self.keyspace.as_deref().unwrap_or_default(), name)?;
        }
        let selection =
            TableSelection { keyspace: self.keyspace.clone(), tables: self.tables.clone() };
        let tables = resolve_selection(&schema, &selection)?;
        let views = tables.iter().filter(|table| table.is_view());
        Ok(Reply::Done(views.map(|view| node.views.status(view)).collect()))
    }

    fn invoke(mut self, node: &NodeArgs) -> CliResult {
        // nodetool accepts both `KEYSPACE VIEW` and `KEYSPACE.VIEW`.
        if self.tables.is_empty()
            && let Some((keyspace, view)) =
                self.keyspace.as_deref().and_then(|name| name.split_once('.'))
        {
            self.tables = vec![view.to_owned()];
            self.keyspace = Some(keyspace.to_owned());
        }
        let views = node.request(self)?;
        let is_built = views.iter().all(|view| view.is_built);
        node.print(views, |out, views| {
            if views.is_empty() {
                writeln!(out, "There are no materialized views")?;
            }
            views.iter().try_for_each(|view| write_status(out, view))
        })?;
        if !is_built {
            return Err(CliError::ViewNotBuilt);
        }
        Ok(())
    }
}

fn start_scan(
    node: &Arc<ManagedServices>,
    task_kind: &'static str,
    name: &ViewName,
    kind: ScanKind,
) -> Result<Reply<ScanStatus>> {
    let view = resolve_view(&node.store.metadata.schema(), &name.keyspace, &name.view)?.id;
    let description = format!("{}.{}", name.keyspace, name.view);
    spawn_task(node, task_kind, description, move |node, task| async move {
        Ok(node.views.scan(view, kind, &task).await?)
    })
}

/// Build a materialized view again, on all nodes, and wait for completion
#[derive(Debug, Args, Serialize, Deserialize)]
#[command(
    after_help = "Rarely needed: a view is rebuilt automatically after the loss of a replica. \
    It stays readable meanwhile. Each range needs a quorum in every data center.\n\nExample:\n  \
    helenus rebuildview shop.orders_by_status"
)]
pub struct RebuildView {
    /// The view.
    #[command(flatten)]
    #[serde(flatten)]
    pub name: ViewName,
}

impl Command for RebuildView {
    const NAME: &str = "rebuildview";
    const ACCESS: Access = Access::Execute;
    type Output = ScanStatus;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        start_scan(node, Self::NAME, &self.name, ScanKind::Fill)
    }

    fn print(&self, out: Out<'_>, scan: Self::Output) -> io::Result<()> {
        writeln!(out, "Wrote {} pointers", scan.live_pointers)?;
        write_skipped_rows(out, &scan)
    }

    fn invoke(self, node: &NodeArgs) -> CliResult {
        node.execute(RebuildView { name: self.name.complete()? })
    }
}

/// Delete the stale pointers of a materialized view, on all nodes, and wait for completion
#[derive(Debug, Args, Serialize, Deserialize)]
#[command(
    after_help = "Rarely needed: views are swept automatically. Stale pointers cost space and \
    time, but never change a result. Each range needs a quorum in every data center.\n\n\
    Example:\n  helenus sweepview shop.orders_by_status"
)]
pub struct SweepView {
    /// The view.
    #[command(flatten)]
    #[serde(flatten)]
    pub name: ViewName,
}

impl Command for SweepView {
    const NAME: &str = "sweepview";
    const ACCESS: Access = Access::Execute;
    type Output = ScanStatus;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        start_scan(node, Self::NAME, &self.name, ScanKind::Sweep)
    }

    fn print(&self, out: Out<'_>, scan: Self::Output) -> io::Result<()> {
        let ScanStatus { discarded, live_pointers, .. } = scan;
        writeln!(out, "Deleted {discarded} stale pointers and kept {live_pointers}")
    }

    fn invoke(self, node: &NodeArgs) -> CliResult {
        node.execute(SweepView { name: self.name.complete()? })
    }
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
    if status.awaits_refill {
        writeln!(out, "  some ranges were scanned without a replica, and will be filled again")?;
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
