//! A step of a sweep: checks a page of pointers against their base rows, and deletes the stale ones.

use std::collections::BTreeSet;

use helenus_cluster::change::Change;
use helenus_cluster::state::ClusterState;
use helenus_cluster::view_build::{ScanKind, ViewScan};
use helenus_coordinator::views::{SweepReader, ViewPosition, pointer_deletion};
#[cfg(feature = "fault-injection")]
use helenus_platform::fault_injection::InjectedFault;
use helenus_schema::RowKey;
use helenus_storage::Partitions;
use helenus_storage::model::{TableId, Token};

use crate::error::{Result, ViewError};
use crate::schedule::KeptPointers;
use crate::step::{StepOutcome, ViewScanStep};

/// A pointer that is further ahead of the clock is not left to wait for its time.
const POINTER_LEAD_MAX_MICROS: i64 = 60_000_000;

impl ViewScanStep<'_> {
    /// Deletes the stale ones among the next pointers in `partitions`.
    ///
    /// The write of a pointer that is older than the fence is either visible to the read of its base
    /// row, or will be rejected by a quorum. The pointer is deleted at its own timestamp, which is
    /// lower than that of any later pointer, including one that a refill writes.
    pub(crate) async fn sweep(
        &self,
        partitions: Partitions,
        from: Option<&ViewPosition>,
    ) -> Result<StepOutcome> {
        let coordinator = &self.service.context.coordinator;
        let ViewScanStep { request, mapping, replicas, .. } = self;
        let view = mapping.view.id;
        let reader = SweepReader { coordinator, context: request, mapping, replicas };
        let is_scan = matches!(partitions, Partitions::Range { .. });
        let page = reader.read_pointers(partitions, from).await?;
        let pointer_count = page.pointers.len() as u64;
        let fence_micros = self.fence_micros()?;
        if let Some(newest) = page.pointers.iter().map(|pointer| pointer.timestamp).max() {
            self.fence_if_in_future(newest).await?;
        }
        let mut candidates = page.pointers;
        candidates.retain(|pointer| pointer.timestamp < fence_micros);
        let unavailable = replicas.unavailable(ScanKind::Sweep);
        candidates.retain(|pointer| !unavailable.contains(pointer.base_token()));
        let unchecked_pointers = pointer_count - candidates.len() as u64;

        let now = self.ttl_now();
        let stale = reader.find_stale_pointers(candidates, now).await?;
        self.check_ring()?;
        // Only the ranges that lose a pointer need a refill.
        let base_tokens: BTreeSet<Token> =
            stale.pointers.iter().map(|pointer| pointer.base_token()).collect();
        let loses_pointer =
            |&(first, last): &(Token, Token)| base_tokens.range(first..=last).next().is_some();
        let omitted = replicas.omitted().iter().copied().filter(loses_pointer).collect();
        self.record_omission(&omitted).await?;
        let mut deletions = Vec::with_capacity(stale.pointers.len());
        for pointer in &stale.pointers {
            let partition = pointer.partition.key.to_vec();
            let key = RowKey { partition, clustering: pointer.position.to_vec() };
            deletions.push(pointer_deletion(replicas.keyspace, view, &key, pointer.timestamp));
        }
        self.write(&deletions).await?;

        let discarded = deletions.len() as u64;
        self.service.metrics.swept.add(discarded);
        if is_scan {
            let kept = KeptPointers {
                count: pointer_count - discarded,
                unchecked: unchecked_pointers,
                expiries: &stale.expiries,
                margin_seconds: self.ttl_margin(),
            };
            self.service.schedule.lock().record_kept(&self.state, view, &kept, now);
        }
        let counts = ViewScan {
            live_pointers: pointer_count - discarded,
            discarded,
            needs_another: unchecked_pointers > 0 || !stale.expiries.is_empty(),
            ..ViewScan::new(0)
        };
        Ok(StepOutcome { counts, next: page.next })
    }

    /// Lets the next sweep reach a pointer that was written while the clocks were ahead. A fence at
    /// the present time would not pass it.
    async fn fence_if_in_future(&self, timestamp: i64) -> Result<()> {
        let context = &self.service.context;
        if timestamp.saturating_sub(context.clock.wall_micros()) <= POINTER_LEAD_MAX_MICROS {
            return Ok(());
        }
        let view = self.mapping.view.id;
        let plan = |state: &ClusterState| -> Result<Vec<Change>> {
            if state.view_state(view).is_none_or(|fence| fence.fence_micros >= timestamp) {
                return Ok(Vec::new());
            }
            Ok(Vec::from_iter(fence(state, vec![view], timestamp)))
        };
        context.metadata.commit(plan).await
    }

    fn fence_micros(&self) -> Result<i64> {
        #[cfg(feature = "fault-injection")]
        if InjectedFault::SweepBeforeFence.is_active() {
            return Ok(i64::MAX);
        }
        let fence = self.state.view_state(self.mapping.view.id).ok_or(ViewError::Dropped)?;
        Ok(fence.fence_micros)
    }
}

/// Returns the change that fences `views`, so that their existing pointers can be swept.
pub(crate) fn fence(state: &ClusterState, views: Vec<TableId>, now_micros: i64) -> Option<Change> {
    let fences = views.iter().filter_map(|view| state.view_state(*view));
    // A coordinator whose clock is behind gives its pointers the time of the last fence.
    let last_micros = fences.map(|fence| fence.fence_micros).max()?;
    Some(Change::FenceViews { views, micros: now_micros.max(last_micros).saturating_add(1) })
}
