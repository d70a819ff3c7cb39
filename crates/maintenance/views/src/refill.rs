//! Records that a scan omits replicas, and starts the refill when they are back.

use std::collections::BTreeMap;
use std::time::Duration;

use helenus_cluster::change::Change;
use helenus_cluster::state::ClusterState;
use helenus_cluster::view_build::{BuildChange, ScanKind};
use helenus_storage::model::{TableId, TokenRanges};

use crate::error::Result;
use crate::service::ViewService;
use crate::step::ViewScanStep;

/// Bounds the time between the last progress of a refill and the start of the next.
const REFILL_DELAY_MAX: Duration = Duration::from_secs(10);

impl ViewScanStep<'_> {
    /// Records that `omitted` is read without some replica, unless the metadata log says so already.
    /// It must precede the step's writes, because a crash may follow those.
    ///
    /// One entry also serves the running fills of the keyspace's other views.
    pub(crate) async fn record_omission(&self, omitted: &TokenRanges) -> Result<()> {
        let view = &self.mapping.view;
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
        if helenus_platform::fault_injection::InjectedFault::SkipViewRefill.is_active() {
            return Vec::new();
        }
        let mut by_keyspace = BTreeMap::<&str, Vec<TableId>>::new();
        for view in state.schema.views() {
            let build = state.view_build(view.id);
            // Behind a cut link, one node keeps omitting a replica that the others can reach. That
            // must not restart a refill that is making progress.
            let is_too_soon = build.scan(ScanKind::Refill).is_some_and(|refill| {
                let age = self.context.clock.wall_micros().abs_diff(refill.updated_at_micros);
                Duration::from_micros(age) < self.context.config.sweep_delay.min(REFILL_DELAY_MAX)
            });
            if build.is_built() && !build.omitted().is_empty() && !is_too_soon {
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
