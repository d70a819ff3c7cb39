//! Records that a scan omits replicas, and starts the refill when they are back.

use std::collections::BTreeMap;

use helenus_cluster::change::Change;
use helenus_cluster::state::ClusterState;
use helenus_cluster::view_build::{BuildChange, ScanKind};
use helenus_storage::model::{TableId, TokenRanges};

use crate::error::Result;
use crate::service::ViewService;
use crate::step::ViewScanStep;

impl ViewScanStep<'_> {
    /// Records all ranges that are now read without some replica, unless the metadata log has them.
    /// It must precede the step's writes, because a crash may follow those.
    ///
    /// One entry also serves the running fills of the keyspace's other views.
    pub(crate) async fn record_omission(&self) -> Result<()> {
        let view = &self.mapping.view;
        let omitted = self.replicas.omitted();
        let is_recorded = |state: &ClusterState, view: TableId| {
            omitted.difference(&state.view_build(view).omitted()).is_empty()
        };
        if is_recorded(&self.state, view.id) {
            return Ok(());
        }
        let plan = |state: &ClusterState| -> Result<Vec<Change>> {
            if is_recorded(state, view.id) {
                return Ok(Vec::new());
            }
            let mut views = vec![view.id];
            for other in state.schema.views() {
                if other.id != view.id
                    && other.keyspace == view.keyspace
                    && state.view_build(other.id).running(ScanKind::Fill).is_some()
                {
                    views.push(other.id);
                }
            }
            Ok(vec![BuildChange::OmitReplicas { views, tokens: omitted.to_vec() }.into()])
        };
        self.service.context.metadata.commit(plan).await
    }
}

impl ViewService {
    /// Returns the changes that start the refill of the omitted ranges whose replicas are all back.
    /// A view that is not built finishes its build first.
    pub(crate) fn plan_refills(&self, state: &ClusterState) -> Vec<Change> {
        #[cfg(feature = "fault-injection")]
        if helenus_fault_injection::InjectedFault::SkipViewRefill.is_active() {
            return Vec::new();
        }
        let mut by_keyspace = BTreeMap::<&str, Vec<TableId>>::new();
        for view in state.schema.views() {
            let build = state.view_build(view.id);
            if build.is_built() && !build.omitted().is_empty() {
                by_keyspace.entry(&view.keyspace).or_default().push(view.id);
            }
        }
        let latest = self.context.metadata.state();
        let mut changes = Vec::new();
        for candidates in by_keyspace.into_values() {
            let replicas = candidates.iter().find_map(|view| self.replicas(&latest, *view).ok());
            let Some(replicas) = replicas else { continue };
            let unavailable = replicas.unavailable(ScanKind::Refill);
            let mut views = Vec::new();
            let mut tokens = TokenRanges::default();
            for view in candidates {
                let ready = state.view_build(view).omitted().difference(unavailable);
                if !ready.is_empty() {
                    views.push(view);
                    tokens = tokens.union(&ready);
                }
            }
            if !views.is_empty() {
                changes.push(BuildChange::StartRefill { views, tokens: tokens.to_vec() }.into());
            }
        }
        changes
    }
}
