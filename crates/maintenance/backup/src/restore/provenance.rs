//! Uses the origins of the source and of its targets to tell whether deleted rows could return.

use std::sync::Arc;

use cql_lite::types::text::hex;
use helenus_cluster::change::{Change, TableCopy};
use helenus_cluster::members::Member;
use helenus_cluster::state::ClusterState;
use helenus_schema::Table;

use super::Restore;
use crate::context::participants;
use crate::purge_check::{MergedCopy, PurgeCheck};
use crate::restore_access::Origin;
use crate::restore_plan::RestorePlan;

impl Restore<'_> {
    fn is_import(&self) -> bool {
        self.source.id.members.is_some() && self.source.manifest.removal.is_none()
    }

    pub(super) fn origin(&self) -> Origin {
        let cluster_id = hex(&self.runner.context.metadata.cluster_id().0);
        // The snapshot of an import is written by this cluster, but its ids are made up.
        if self.source.manifest.cluster_id == cluster_id && !self.is_import() {
            Origin::ThisCluster
        } else {
            Origin::Elsewhere
        }
    }

    fn copy_of(&self, table: &Table) -> TableCopy {
        TableCopy { origin: table.uuid, taken_at_micros: self.source.taken_at_micros }
    }

    /// Returns the changes that add this restore to the provenance of its tables.
    pub(super) fn loaded_copies(&self, plan: &RestorePlan) -> Vec<Change> {
        let load = |(source, target): (&Arc<Table>, &Arc<Table>)| Change::LoadCopy {
            table: target.id,
            copy: self.copy_of(source),
        };
        plan.sources.iter().zip(&plan.targets).map(load).collect()
    }

    pub(super) fn plan_purge_checks(
        &self,
        state: &ClusterState,
        plan: &RestorePlan,
    ) -> Vec<PurgeCheck> {
        let mut checks = Vec::new();
        #[cfg(feature = "fault-injection")]
        if helenus_platform::fault_injection::InjectedFault::MergeOverPurgedTombstones.is_active() {
            return checks;
        }
        if self.options.replace || self.options.allow_resurrection {
            return checks;
        }
        for (table, target) in plan.sources.iter().zip(&plan.targets) {
            if state.schema.table_by_id(target.id).is_some() {
                let is_complete = !self.options.partial;
                let source = MergedCopy { table, copy: self.copy_of(table), is_complete };
                checks.push(PurgeCheck::new(state, &source, target, !self.is_import()));
            }
        }
        checks
    }

    /// Returns the checks that `members` must pass.
    pub(super) fn purge_checks_for_nodes(
        &self,
        state: &ClusterState,
        members: &[Arc<Member>],
    ) -> Option<Vec<PurgeCheck>> {
        if self.purge_checks.is_empty() {
            return None;
        }
        let mut checks = self.purge_checks.clone();
        if members.len() < participants(state).len() {
            for check in &mut checks {
                check.cover_absent_members(state);
            }
        }
        Some(checks)
    }

    /// Describes what a finished load did to the tables that existed in `state`, if any.
    pub(super) fn merge_warning(&self, state: &ClusterState, plan: &RestorePlan) -> Option<String> {
        let existing = plan.targets.iter().filter(|t| state.schema.table_by_id(t.id).is_some());
        let names: Vec<_> = existing.map(|t| t.qualified_name()).collect();
        if names.is_empty() || self.options.replace {
            return None;
        }
        let names = names.join(", ");
        if self.options.allow_resurrection {
            return Some(format!(
                "merged into the existing data of {names}. Newer writes remain, but deleted rows \
                 have returned if their tombstones had been purged"
            ));
        }
        // The commands that read from members explain the merge in their own terms.
        (self.options.force && self.source.id.members.is_none()).then(|| {
            format!(
                "--force merged the backup into the existing data of {names}. Newer writes and \
                 deletes remain. To get exactly the backup, restore again with --replace, or under \
                 another name with --only and --as"
            )
        })
    }
}
