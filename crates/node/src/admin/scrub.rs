//! The `scrub` and `quarantine` commands.

use std::sync::Arc;

use helenus_common::task::Task;
use helenus_schema::Table;
use helenus_storage::SalvageMode;
use helenus_storage::model::Token;
use serde::{Deserialize, Serialize};

use super::AdminService;
use super::error::Result;
use super::service::begin_table;
use crate::corruption::RecoveryError;
use crate::store::LocalStore;

/// The result of `scrub`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ScrubReport {
    /// The number of SSTables that were verified.
    pub sstables_verified: usize,
    /// The corrupt SSTables that were rewritten.
    pub rewritten: Vec<ScrubbedSsTable>,
    /// For each `keyspace.table`, the ranges that were waiting for a repair but have no other
    /// replica, and are now served as they are.
    pub accepted_ranges: Vec<(String, Vec<(i64, i64)>)>,
}

/// A corrupt SSTable that was replaced by its readable part. Token ranges are inclusive.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ScrubbedSsTable {
    /// The table, as `keyspace.table`.
    pub table: String,
    /// The new path of the original file.
    pub original: String,
    /// Rows that were kept.
    pub rows_salvaged: u64,
    /// Rows that were unreadable, if known.
    pub rows_lost: Option<u64>,
    /// The ranges in which data was unreadable.
    pub lost_ranges: Vec<(i64, i64)>,
    /// The part of `lost_ranges` that is being repaired from other replicas.
    pub repairing_ranges: Vec<(i64, i64)>,
}

pub(super) fn token_pairs(ranges: &[(Token, Token)]) -> Vec<(i64, i64)> {
    ranges.iter().map(|(first, last)| (first.0, last.0)).collect()
}

impl AdminService {
    /// Verifies the tables and rewrites their corrupt SSTables. Blocks on disk I/O.
    pub(super) async fn scrub(&self, tables: &[Arc<Table>], task: &Task) -> Result<ScrubReport> {
        let store = &self.store;
        let mut report = ScrubReport::default();
        task.set_total(tables.len() as u64, "tables");
        for table in tables {
            begin_table(task, table)?;
            let name = format!("{}.{}", table.keyspace, table.name);
            let files = || store.engine.table_files(table.id);
            report.sstables_verified += files().len();
            let verification = task.unless_cancelled(self.maintenance.verify(table.id)).await;
            verification.ok_or(RecoveryError::Cancelled)??;
            let corrupt_files = store.engine.corrupt_sstables().into_iter();
            for file in corrupt_files.filter(|file| file.table == table.id) {
                let path = file.path.display().to_string();
                let prepared = store.prepare_quarantine(&path, SalvageMode::SkipUnreadable, task);
                let outcome = match prepared {
                    Ok(quarantine) if quarantine.is_intact() => continue,
                    prepared => prepared.and_then(|quarantine| store.commit_quarantine(quarantine)),
                };
                let outcome = match outcome {
                    // Automatic recovery or a truncation has removed the file.
                    Err(_) if !files().iter().any(|(name, _)| file.path.ends_with(name)) => {
                        continue;
                    }
                    outcome => outcome?,
                };
                report.rewritten.push(ScrubbedSsTable {
                    table: name.clone(),
                    original: outcome.path.display().to_string(),
                    rows_salvaged: outcome.rows_salvaged,
                    rows_lost: outcome.rows_lost,
                    lost_ranges: token_pairs(&outcome.lost),
                    repairing_ranges: token_pairs(&outcome.incomplete),
                });
            }
            let accepted = token_pairs(&store.accept_data_loss(table.id)?);
            if !accepted.is_empty() {
                tracing::warn!(table = name, ranges = accepted.len(), "data loss accepted");
                report.accepted_ranges.push((name, accepted));
            }
            task.advance(1);
        }
        Ok(report)
    }
}

/// Quarantines the given SSTables and returns their new paths. Blocks on disk I/O.
pub(super) fn quarantine(store: &LocalStore, files: &[String]) -> Result<Vec<String>> {
    let quarantine = |file: &String| {
        let quarantine = store.prepare_quarantine(file, SalvageMode::Discard, &Task::detached())?;
        Ok(store.commit_quarantine(quarantine)?.path.display().to_string())
    };
    files.iter().map(quarantine).collect()
}
