//! Records in a manifest what a backup lacks.

use std::collections::BTreeMap;
use std::sync::Arc;

use helenus_cluster::members::BACKUP_LEVEL;
use helenus_cluster::state::ClusterState;
use helenus_consensus::BallotCut;
use helenus_schema::Table;

use crate::archive::window::BATCHLOG_COPIES;
use crate::context::{BackupContext, participants};
use crate::error::{BackupError, Result};
use crate::manifest::Manifest;
use crate::steps::{self, NodeFailure};

/// What has gone wrong in a backup. Each text starts with the node's address.
#[derive(Default)]
pub(super) struct Omissions {
    pub(super) skipped_nodes: Vec<String>,
    pub(super) corrupt_files: Vec<String>,
    /// The addresses of the skipped nodes that are up and healthy. Their failures will recur.
    refusing_nodes: Vec<String>,
}

impl Omissions {
    pub(super) fn skip(&mut self, context: &BackupContext, failure: &NodeFailure) {
        self.skipped_nodes.push(failure.to_string());
        let is_sick = context.locator.conditions(&failure.member.host_id).impairs_writes();
        if failure.is_reported && !is_sick {
            self.refusing_nodes.push(steps::address(&failure.member));
        }
    }

    /// Marks the tables whose nodes do not intersect every write quorum. From [`BACKUP_LEVEL`] they
    /// keep their files, and below it they are left out.
    ///
    /// # Errors
    ///
    /// Fails if that would leave out every table.
    pub(super) fn record_gaps(&self, manifest: &mut Manifest, state: &ClusterState) -> Result<()> {
        let tables = manifest.saved_tables(state);
        let gaps: Vec<(&Arc<Table>, String)> = tables
            .iter()
            .filter_map(|table| Some((table, manifest.coverage_gap(table)?)))
            .collect();
        if gaps.is_empty() {
            return Ok(());
        }
        let keeps_files = state.feature_level >= BACKUP_LEVEL;
        if !keeps_files && gaps.len() == tables.len() {
            let remedy = remedy(&self.skipped_nodes, &self.corrupt_files);
            let result =
                manifest.check_coverage(&tables, &format!("No backup was created. {remedy}"));
            // The error starts with the failures that caused the gap.
            let mut lines = [&self.skipped_nodes[..], &self.corrupt_files].concat();
            lines.extend(result.err().map(|error| error.to_string()));
            return Err(BackupError::NodesFailed(lines.join("\n")));
        }
        for (table, gap) in gaps {
            manifest.mark_absent(table, Some(gap), keeps_files);
        }
        manifest.define_tables(state);
        Ok(())
    }

    /// Marks the tables in which the backup may split a transaction, and records the defects that
    /// belong to no table.
    pub(super) fn record_defects(
        &self,
        manifest: &mut Manifest,
        state: &ClusterState,
        cut: &BallotCut,
    ) {
        let absent = manifest.absent_ids();
        let cause = cut.failure.as_deref().unwrap_or_default();
        for table in manifest.saved_tables(state) {
            let keyspace = state.schema.keyspace(&table.keyspace);
            if keyspace.is_some_and(|keyspace| cut.unfinished.contains(&keyspace.id))
                && !absent.contains(table.id)
            {
                let name = table.qualified_name();
                let gap = format!("{name} may have only a part of a transaction, because {cause}");
                manifest.mark_absent(&table, Some(gap), true);
            }
        }
        for node in &self.refusing_nodes {
            manifest.defects.push(format!("{node} was up, but did not save its data"));
        }
        // The total of each data center's nodes, and the number that the backup lacks.
        let mut data_centers = BTreeMap::<String, (usize, usize)>::new();
        for member in participants(state) {
            let host = member.host_id.to_string();
            let (total, missing) = data_centers.entry(member.data_center.clone()).or_default();
            *total += 1;
            *missing += usize::from(!manifest.nodes.iter().any(|node| node.host_id == host));
        }
        for (name, (total, missing)) in data_centers {
            if missing >= total.min(BATCHLOG_COPIES) {
                manifest.defects.push(format!(
                    "it lacks {missing} of the {total} nodes of {name}, which may hold the only \
                     copies of an unfinished logged batch"
                ));
            }
        }
    }
}

/// Says what makes the next backup complete.
pub(super) fn remedy(skipped_nodes: &[String], corrupt_files: &[String]) -> &'static str {
    if !corrupt_files.is_empty() {
        "Wait for the corrupt files to be recovered or, if they have no other replica, run `helenus \
         scrub` on their nodes. Then repeat the backup"
    } else if !skipped_nodes.is_empty() {
        "Start, repair or replace the skipped nodes, and repeat the backup"
    } else {
        "Repeat the backup once `helenus status` shows no rebuild, corruption or topology change"
    }
}
