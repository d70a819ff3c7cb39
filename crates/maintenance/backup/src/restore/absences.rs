//! Checks and describes the tables that a backup lacks.

use super::Restore;
use crate::choice;
use crate::error::{BackupError, Result};
use crate::manifest::absent::{AbsentTable, is_selected, list_names};

impl Restore<'_> {
    /// Iterates over the selected tables that the source does not have in full.
    fn absent_tables(&self) -> impl Iterator<Item = &AbsentTable> {
        let only = self.options.only.as_deref();
        self.source.manifest.absent.iter().filter(move |t| is_selected(only, &t.keyspace, &t.table))
    }

    /// Fails if the source has all selected tables only in part, unless the operator accepts that.
    pub(super) fn check_any_complete(&self) -> Result<()> {
        let only = self.options.only.as_deref();
        let mut tables = self.schema.tables().values();
        if tables.any(|table| is_selected(only, &table.keyspace, &table.name)) {
            return Ok(());
        }
        let Some(table) = self.absent_tables().find(|table| table.is_partly_saved) else {
            return Ok(());
        };
        Err(BackupError::Rejected(format!(
            "backup {} is incomplete: {}. Nothing was changed. Restore another backup, or accept \
             missing rows with --partial",
            self.source.manifest.name,
            table.gap.as_deref().unwrap_or_default()
        )))
    }

    /// Returns warnings about what the source lacks.
    ///
    /// # Errors
    ///
    /// Fails if it should have had a table that is not among the `restored` ones, unless the operator
    /// accepts that.
    pub(super) fn describe_absences(&self, restored: &[String]) -> Result<Vec<String>> {
        let manifest = &self.source.manifest;
        let mut warnings = Vec::new();
        let mut skipped = Vec::new();
        let mut missing = Vec::new();
        for table in self.absent_tables() {
            match &table.gap {
                Some(_) if !self.options.partial => missing.push(table.qualified_name()),
                Some(gap) if table.is_partly_saved => {
                    warnings
                        .push(format!("{gap}. Rows may be missing, and deleted rows may return"));
                }
                _ => skipped.push(table.qualified_name()),
            }
        }
        if !missing.is_empty() {
            let mut remedy = "Restore those with --only from an older backup".to_owned();
            if self.absent_tables().any(|table| table.is_partly_saved) {
                remedy += ", or add --partial to get the rows that this one has";
            }
            let restored =
                if restored.is_empty() { "no table".into() } else { list_names(restored) };
            let name = manifest.name.clone();
            let missing = list_names(&missing);
            return Err(BackupError::PartialRestore { name, restored, missing, remedy });
        }
        if !skipped.is_empty() {
            let names = list_names(&skipped);
            warnings.push(format!("did not restore {names}, which the backup does not contain"));
        }
        if self.source.log.is_none() {
            for defect in &manifest.defects {
                warnings.push(format!("the backup is incomplete: {defect}"));
            }
        }
        Ok(warnings)
    }

    /// Says how to complete a restore that has failed while it was loading.
    pub(super) fn remedy(&self) -> String {
        let mut flags = String::new();
        if self.id.resumption.is_none() {
            flags += if self.options.replace { " --replace" } else { " --force" };
        }
        // The latest backup may by then be one of the incomplete tables, and a relative time would
        // select a later moment.
        if let Some(name) = &self.id.name {
            flags += &format!(" {}", choice::flags(name, self.options.at_micros));
        }
        format!("repeat the command with{flags}")
    }
}
