//! The commands on materialized views.

use std::sync::Arc;

use helenus_cluster::view_build::ScanKind;
use helenus_node::managed::ManagedServices;
use helenus_schema::{Schema, Table};
pub use helenus_views::{ScanStatus, ViewStatus};
use serde::{Deserialize, Serialize};

use crate::access::Access;
use crate::command::{Command, Registration, Reply, register};
use crate::commands::tasks::spawn_task;
use crate::error::{AdminError, Result};
use crate::selection::{TableSelection, resolve_selection};

pub(super) static COMMANDS: &[Registration] =
    &[register::<ViewBuildStatus>(), register::<RebuildView>(), register::<SweepView>()];

/// A materialized view, by name.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ViewName {
    /// The keyspace.
    pub keyspace: String,
    /// The view.
    pub view: String,
}

fn resolve_view(schema: &Schema, keyspace: &str, name: &str) -> Result<Arc<Table>> {
    schema.keyspace(keyspace).ok_or_else(|| AdminError::UnknownKeyspace(keyspace.to_owned()))?;
    let view = schema.table(keyspace, name).filter(|table| table.is_view());
    view.cloned().ok_or_else(|| AdminError::UnknownView(format!("{keyspace}.{name}")))
}

/// Returns the [`ViewStatus`] of the selected views.
#[derive(Debug, Serialize, Deserialize)]
pub struct ViewBuildStatus(pub TableSelection);

impl Command for ViewBuildStatus {
    const NAME: &str = "viewbuildstatus";
    const ACCESS: Access = Access::Read;
    type Output = Vec<ViewStatus>;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let schema = node.store.metadata.schema();
        for name in &self.0.tables {
            resolve_view(&schema, self.0.keyspace.as_deref().unwrap_or_default(), name)?;
        }
        let tables = resolve_selection(&schema, &self.0)?;
        let views = tables.iter().filter(|table| table.is_view());
        Ok(Reply::Done(views.map(|view| node.views.status(view)).collect()))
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

/// Writes the pointers of all rows of a view again, on all nodes, as a task.
#[derive(Debug, Serialize, Deserialize)]
pub struct RebuildView(pub ViewName);

impl Command for RebuildView {
    const NAME: &str = "rebuildview";
    const ACCESS: Access = Access::Execute;
    type Output = ScanStatus;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        start_scan(node, Self::NAME, &self.0, ScanKind::Fill)
    }
}

/// Deletes the stale pointers of a view, on all nodes, as a task.
#[derive(Debug, Serialize, Deserialize)]
pub struct SweepView(pub ViewName);

impl Command for SweepView {
    const NAME: &str = "sweepview";
    const ACCESS: Access = Access::Execute;
    type Output = ScanStatus;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        start_scan(node, Self::NAME, &self.0, ScanKind::Sweep)
    }
}
