//! The command that imports Cassandra's SSTables.

use std::path::Path;
use std::sync::Arc;

use helenus_import::{ImportError, ImportOptions, ImportSummary};
use helenus_node::managed::ManagedServices;
use serde::{Deserialize, Serialize};

use crate::access::Access;
use crate::command::{Command, Registration, Reply, register};
use crate::commands::tasks::spawn_task;
use crate::error::Result;

pub(super) static COMMANDS: &[Registration] = &[register::<Import>()];

/// Starts a task that loads Cassandra's SSTables from directories on this node.
#[derive(Debug, Serialize, Deserialize)]
pub struct Import(pub ImportOptions);

impl Command for Import {
    const NAME: &str = "import";
    const ACCESS: Access = Access::Superuser;
    type Output = ImportSummary;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let options = self.0.clone();
        let directories = &options.directories;
        if directories.is_empty() || !directories.iter().all(|dir| Path::new(dir).is_absolute()) {
            let message = "an import needs the absolute paths of directories on the node";
            return Err(ImportError::Rejected(message.to_owned()).into());
        }
        spawn_task(node, Self::NAME, directories.join(" "), |node, task| async move {
            // Imports share a snapshot directory, so only the oldest may run.
            let mut tasks = node.task_registry.list();
            tasks.retain(|other| other.kind == Self::NAME && !other.state.is_finished());
            if let Some(older) = tasks.iter().find(|other| other.id < task.id()) {
                let message = format!(
                    "task {0} is already importing on this node: wait for it, or cancel it with \
                     `helenus tasks cancel {0}`",
                    older.id
                );
                return Err(ImportError::Rejected(message).into());
            }
            Ok(helenus_import::run(&node.backups, &options, &task).await?)
        })
    }
}
