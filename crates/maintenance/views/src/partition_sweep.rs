//! Sweeps the slices of single partitions in which reads have met many stale pointers.
//!
//! That keeps a view fast that serves as a queue. Only the pointers that precede a fence can be swept,
//! and a fence costs a metadata entry. The more stale pointers a read meets, the sooner one follows.

use std::collections::BTreeSet;
use std::time::Duration;

use helenus_cluster::change::Change;
use helenus_cluster::state::ClusterState;
use helenus_cluster::view_build::ScanKind;
use helenus_coordinator::views::{STALE_POINTERS_TO_REPORT, StaleSlice};
use helenus_platform::backoff::Backoff;
use helenus_platform::io_budget::Work;
use helenus_storage::Partitions;
use helenus_storage::model::TableId;

use crate::error::Result;
use crate::partition_compaction::PointersSwept;
use crate::schedule::is_fruitful;
use crate::service::ViewService;
use crate::sweep::fence;

/// The most fences of a view per `views.sweep_delay`. Each makes the writes in flight repeat.
const FENCES_PER_DELAY_MAX: u64 = 20;
/// How often per `views.sweep_delay` the waiting slices are checked.
const POLLS_PER_DELAY: u32 = 100;

impl ViewService {
    /// Sweeps the slices that reads report. One that fails is reported again. Never completes.
    pub(crate) async fn sweep_partitions(&self) {
        let context = &self.context;
        let reports = context.coordinator.stale_partitions();
        let poll_interval = context.config.sweep_delay / POLLS_PER_DELAY;
        let mut backoff = Backoff::new(poll_interval, context.config.sweep_delay);
        loop {
            reports.wait_for_report().await;
            let state = context.metadata.state();
            let now = context.clock.monotonic();
            let slices = reports.take(|slice| {
                self.is_fence_due(&state, slice) || now >= slice.reported_at + self.delay(slice)
            });
            if slices.is_empty() {
                context.tasks.runtime().sleep(poll_interval).await;
            } else if self.sweep_slices(slices).await >= STALE_POINTERS_TO_REPORT {
                backoff.reset();
            } else {
                // Another node was faster, or the pointers cannot be swept yet.
                context.tasks.runtime().sleep(backoff.next_delay()).await;
            }
        }
    }

    /// Returns the time between fences that `slice` justifies.
    fn delay(&self, slice: &StaleSlice) -> Duration {
        let fences = (slice.pointers / STALE_POINTERS_TO_REPORT).clamp(1, FENCES_PER_DELAY_MAX);
        self.context.config.sweep_delay / fences as u32
    }

    fn is_fence_due(&self, state: &ClusterState, slice: &StaleSlice) -> bool {
        let Some(last) = state.view_state(slice.view) else { return false };
        // A fence that is dated in the future must not postpone the next one.
        let age = self.context.clock.wall_micros().abs_diff(last.fence_micros);
        Duration::from_micros(age) >= self.delay(slice)
    }

    /// Commits the fences that are due, sweeps `slices`, and returns the number of deleted pointers.
    async fn sweep_slices(&self, mut slices: Vec<StaleSlice>) -> u64 {
        slices.retain(|slice| {
            let partitions = Partitions::Single(slice.partition.clone());
            self.plan_step(slice.view, ScanKind::Sweep, &partitions).is_ok()
        });
        let plan = |state: &ClusterState| -> Result<Vec<Change>> {
            let due = slices.iter().filter(|slice| self.is_fence_due(state, slice));
            let views: BTreeSet<TableId> = due.map(|slice| slice.view).collect();
            let now = self.context.clock.wall_micros();
            Ok(Vec::from_iter(fence(state, Vec::from_iter(views), now)))
        };
        if let Err(error) = self.context.metadata.commit(plan).await {
            self.report_failure(None, &error);
            return 0;
        }
        let mut discarded = 0;
        for slice in &slices {
            match self.sweep_slice(slice).await {
                Ok(pointers) => discarded += pointers,
                Err(error) => self.report_failure(Some(slice.view), &error),
            }
        }
        discarded
    }

    /// Sweeps `slice`, and beyond it for as long as many pointers are stale.
    async fn sweep_slice(&self, slice: &StaleSlice) -> Result<u64> {
        let context = &self.context;
        let mut from = slice.start();
        let mut discarded = 0;
        loop {
            let started_at = context.clock.monotonic();
            let partitions = Partitions::Single(slice.partition.clone());
            let step = self.plan_step(slice.view, ScanKind::Sweep, &partitions)?;
            let outcome = step.sweep(partitions, Some(&from)).await?;
            let pointers = outcome.counts.discarded;
            if pointers > 0 {
                let token = slice.partition.token;
                self.notify_replicas(PointersSwept { view: slice.view, token, pointers });
            }
            discarded += pointers;
            let Some(next) = outcome.next else { return Ok(discarded) };
            from = next;
            // Such a step saves every read its own cost, so a pause would only slow the clients.
            if is_fruitful(&outcome.counts) {
                continue;
            }
            if from.position.as_ref().is_none_or(|position| *position >= slice.last) {
                return Ok(discarded);
            }
            let pause = context.replica.engine().io_budget().charge(Work::Views, started_at, 0);
            context.tasks.runtime().sleep(pause).await;
        }
    }
}
