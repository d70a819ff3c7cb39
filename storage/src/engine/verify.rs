//! Background verification of a table's SSTables and their index files. Corruption is recorded as
//! if a read had detected it.

use std::sync::Arc;
use std::time::Duration;

use super::{EngineInner, JobStep, Table};
use crate::error::{Error, ErrorKind, Result};
use crate::index::IndexFile;
use crate::sstable::{SsTable, Verification};

/// The wait for a free descriptor, after which the current file is verified from its start.
const SHORTAGE_DELAY: Duration = Duration::from_secs(1);

/// Verification state of a table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum VerificationState {
    #[default]
    Idle,
    /// Requested, but no job has started.
    Requested,
    Running,
}

/// Verifies the SSTables that a table had when the job started.
pub(super) struct VerifyJob {
    table: Arc<Table>,
    remaining: Vec<Arc<SsTable>>,
    /// The index file of the last of `remaining`, once that SSTable is verified.
    index_file: Option<Arc<IndexFile>>,
    progress: Verification,
    index_errors: Vec<String>,
}

impl VerifyJob {
    /// Claims the next requested verification.
    pub(super) fn claim_next(inner: &EngineInner) -> Option<VerifyJob> {
        inner.tables.listed(&inner.worklists.verification).find_map(|(table, entry)| {
            entry.remove();
            let state = &mut table.compactions().verification;
            if *state != VerificationState::Requested {
                return None;
            }
            *state = VerificationState::Running;
            let remaining = table.view.load().sstables().to_vec();
            Some(VerifyJob {
                table: table.clone(),
                remaining,
                index_file: None,
                progress: Verification::default(),
                index_errors: Vec::new(),
            })
        })
    }

    /// Verifies the next chunk of the current file.
    pub(super) fn step(&mut self, inner: &EngineInner) -> Result<JobStep> {
        let Some(base) = self.remaining.last().filter(|_| !self.table.is_dropped()).cloned() else {
            return Ok(JobStep::Done);
        };
        let file = self.index_file.as_ref().map_or(&base, |file| &file.sstable);
        match file.verify_step_on(inner.disk(), &mut self.progress) {
            Ok(true) => return Ok(JobStep::Again),
            Ok(false) => {}
            // To end the job would report the remaining files as intact.
            Err(error) if error.kind().is_shortage() => {
                self.progress = Verification::default();
                return Ok(JobStep::WaitUntil(inner.clock.monotonic() + SHORTAGE_DELAY));
            }
            // Record the corruption and continue with the remaining files.
            Err(error) if matches!(error.kind(), ErrorKind::Corrupt | ErrorKind::Io) => {
                self.record(&base, error);
            }
            Err(error) => return Err(error.in_table(self.table.name())),
        }
        self.progress = Verification::default();
        self.index_file = if self.index_file.is_none() { base.index_file() } else { None };
        if self.index_file.is_none() {
            self.remaining.pop();
        }
        Ok(JobStep::Again)
    }

    /// Records an error in the current file, unless that file is no longer in use.
    fn record(&mut self, base: &SsTable, error: Error) {
        let view = self.table.view.load();
        let Some(file) = &self.index_file else {
            self.table.record_corruption(&error, view.sstables());
            return;
        };
        let is_attached = base.index_file().is_some_and(|current| Arc::ptr_eq(&current, file));
        if is_attached && view.contains(base.id()) {
            self.index_errors.push(error.to_string());
            file.fail(error);
        }
    }
}

impl Drop for VerifyJob {
    fn drop(&mut self) {
        let mut state = self.table.compactions();
        state.index_errors = std::mem::take(&mut self.index_errors);
        state.verification = VerificationState::Idle;
    }
}
