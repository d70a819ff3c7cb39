//! What a backup is taken for, and the keyspaces that it selects.

use std::collections::BTreeSet;

use helenus_cluster::state::ClusterState;
use helenus_cluster::table_set::TableSet;
use helenus_storage::model::KeyspaceId;
use serde::{Deserialize, Serialize};

use crate::error::{BackupError, Result};
use crate::manifest::Manifest;
use crate::repository::BackupKind;

/// The keyspaces that a backup saves.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum KeyspaceSelection {
    /// These keyspaces.
    Only(Vec<String>),
    /// All others.
    Omit(Vec<String>),
}

/// What a backup is taken for.
pub(crate) enum Purpose {
    Regular,
    Selective(KeyspaceSelection),
    /// These tables lack a backup or a window. The backup fails unless it helps one of them.
    Extra(TableSet),
}

impl Purpose {
    pub(super) fn kind(&self) -> BackupKind {
        match self {
            Purpose::Regular => BackupKind::Regular,
            Purpose::Selective(_) => BackupKind::Selective,
            Purpose::Extra(_) => BackupKind::Extra,
        }
    }

    pub(super) fn selects(&self, keyspace: &String) -> bool {
        match self {
            Purpose::Selective(KeyspaceSelection::Only(names)) => names.contains(keyspace),
            Purpose::Selective(KeyspaceSelection::Omit(names)) => !names.contains(keyspace),
            Purpose::Regular | Purpose::Extra(_) => true,
        }
    }

    pub(super) fn check_selection(&self, state: &ClusterState) -> Result<()> {
        let Purpose::Selective(selection) = self else { return Ok(()) };
        let (KeyspaceSelection::Only(names) | KeyspaceSelection::Omit(names)) = selection;
        let is_unknown = |name: &&String| !state.user_keyspaces().any(|k| k.name == **name);
        let problem = if let Some(name) = names.iter().find(is_unknown) {
            format!(
                "{name} is not the name of a keyspace that can be backed up; --only and --omit \
                 select whole keyspaces, which `DESCRIBE KEYSPACES` lists"
            )
        } else if !state.user_keyspaces().any(|keyspace| self.selects(&keyspace.name)) {
            "no keyspace is left to back up".to_owned()
        } else {
            return Ok(());
        };
        Err(BackupError::Rejected(problem))
    }

    /// Fails if an extra backup would leave all its tables absent, or in `unfinished` keyspaces.
    pub(super) fn check_useful(
        &self,
        state: &ClusterState,
        manifest: &Manifest,
        unfinished: &BTreeSet<KeyspaceId>,
    ) -> Result<()> {
        let Purpose::Extra(needed) = self else { return Ok(()) };
        let mut reason = String::new();
        for id in needed.iter() {
            let Some(table) = state.schema.table_by_id(id) else { return Ok(()) };
            let keyspace = state.schema.keyspace(&table.keyspace);
            if let Some(absent) = manifest.absent.iter().find(|absent| absent.id == id.0) {
                reason = absent.gap.clone().unwrap_or_default();
            } else if keyspace.is_some_and(|keyspace| unfinished.contains(&keyspace.id)) {
                reason = format!("transactions in keyspace {} are unfinished", table.keyspace);
            } else {
                return Ok(());
            }
        }
        Err(BackupError::Rejected(format!(
            "an extra backup would not help yet, because {reason}; see `helenus status`"
        )))
    }
}
