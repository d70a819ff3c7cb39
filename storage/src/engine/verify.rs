//! Background verification of a table's SSTables. Corruption is recorded as if a read had detected
//! it.

use std::sync::Arc;

use super::registry::TableRegistry;
use super::{JobStep, Table};
use crate::error::{ErrorKind, Result};
use crate::sstable::{SsTable, Verification};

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
    progress: Verification,
}

impl VerifyJob {
    /// Claims the next requested verification.
    pub(super) fn claim_next(tables: &TableRegistry) -> Option<VerifyJob> {
        tables.load().values().find_map(|table| {
            let state = &mut table.compactions().verification;
            if *state != VerificationState::Requested {
                return None;
            }
            *state = VerificationState::Running;
            let remaining = table.view.load().sstables().to_vec();
            Some(VerifyJob { table: table.clone(), remaining, progress: Verification::default() })
        })
    }

    /// Verifies the next chunk of the current SSTable.
    pub(super) fn step(&mut self) -> Result<JobStep> {
        let Some(file) = self.remaining.last().filter(|_| !self.table.is_dropped()) else {
            return Ok(JobStep::Done);
        };
        match file.verify_step(&mut self.progress) {
            Ok(true) => return Ok(JobStep::Again),
            Ok(false) => {}
            // Record the corruption and continue with the remaining files.
            Err(error) if matches!(error.kind(), ErrorKind::Corrupt | ErrorKind::Io) => {
                self.table.corruption.record(&error, self.table.view.load().sstables());
            }
            Err(error) => return Err(error.in_table(self.table.name())),
        }
        self.remaining.pop();
        self.progress = Verification::default();
        Ok(JobStep::Again)
    }
}

impl Drop for VerifyJob {
    fn drop(&mut self) {
        self.table.compactions().verification = VerificationState::Idle;
    }
}
