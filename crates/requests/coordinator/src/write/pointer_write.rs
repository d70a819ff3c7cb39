//! Writes the pointers of materialized views before the base rows that need them.
//!
//! Every attempt to write base rows names the epoch at which their pointers were planned
//! ([`WriteOptions::pointer_epoch`]). If a view has been [fenced](helenus_cluster::views) since, the
//! coordinator or a replica rejects the attempt, and the pointers are written again.

use std::sync::Arc;

use bytes::Bytes;
use cql_lite::wire::{Consistency, ErrorKind, ResponseCounts, WriteType, failure_reason};
use helenus_cluster::state::ClusterState;
#[cfg(feature = "fault-injection")]
use helenus_platform::fault_injection::InjectedFault;
use helenus_platform::meter::{Meter, WorkClass};
use helenus_platform::runtime::BoxFuture;
use helenus_replica::tables_of;
use helenus_request::context::RequestContext;
use helenus_request::error::{Error, Result};
use helenus_storage::model::{LogPosition, RequestStamp, TableId};
use smallvec::SmallVec;

use super::response_handler::{MUTATIONS_MAX, PerMutation};
use super::{
    CATCH_UP_TIMEOUT, StartError, StartResult, WriteAttempt, WriteMode, WriteOptions, WriteStart,
};
use crate::locks::PartitionGuard;
use crate::requests::Coordinator;
use crate::views::pointers::{PointerSource, Pointers, WriteStage};

impl Coordinator {
    /// Writes the view pointers of `records`, which are to be written later with `options`.
    ///
    /// # Errors
    ///
    /// Fails like a write of the pointers, unless their view has been dropped.
    pub async fn write_pointers(
        self: &Arc<Self>,
        context: &RequestContext,
        records: &[&[u8]],
        options: WriteOptions,
    ) -> Result<()> {
        let write_epoch = self.metadata.epoch();
        let attempt = WriteAttempt { coordinator: self, context, records, write_epoch, options };
        attempt.write_pointers(WriteStage::New).await.map(drop)
    }
}

impl WriteAttempt<'_> {
    /// Starts a write for which [`WriteOptions::pointer_epoch`] precedes a fence in `state`.
    #[inline(never)]
    pub(super) fn write_with_pointers(
        &mut self,
        state: &Arc<ClusterState>,
        locks: &mut Option<PartitionGuard>,
    ) -> StartResult {
        if self.options.pointer_epoch > 0 {
            return Err(StartError::NeedsPointers(state.epoch));
        }
        self.options.pointer_epoch = state.epoch;
        let WriteAttempt { coordinator, context, records, write_epoch, mut options } = *self;
        let pointers = self.pointers(state, WriteStage::New, 0)?;
        if pointers.mutations.is_empty() {
            return self.route(state, locks);
        }
        let unless_dropping = |error| match error {
            StartError::Other(_) if self.is_dropping_view(state) => {
                StartError::NeedsPointers(state.epoch + 1)
            }
            error => error,
        };
        if let Some(position) = self.append_together(state, &pointers).map_err(unless_dropping)? {
            return Ok(WriteStart::Local(position));
        }
        coordinator.check_replicas(state, records, options.consistency)?;
        #[cfg(feature = "fault-injection")]
        if InjectedFault::BaseRowBeforePointer.is_active() {
            let base = self.route(state, locks)?;
            return Ok(self.write_pointers_last(base));
        }
        let (consistency, _) = pointer_levels(state, options);
        let pointer_write = self.start_pointers(state, &pointers, consistency);
        let pointer_write = pointer_write.map_err(unless_dropping)?;

        // The base rows get a new stamp when they are sent.
        let unstamped = records.iter().map(|record| RequestStamp::split(record).1);
        let records: PerMutation<Bytes> = unstamped.map(Bytes::copy_from_slice).collect();
        let coordinator = coordinator.clone();
        let context = context.clone();
        let state = state.clone();
        let locks = locks.take();
        Ok(WriteStart::from_future(async move {
            let coordinator = &coordinator;
            let context = &context;
            let records: &PerMutation<&[u8]> = &records.iter().map(|record| &**record).collect();
            let attempt = WriteAttempt { coordinator, context, records, write_epoch, options };
            if let Err(error) = attempt.await_pointers(pointer_write, consistency).await {
                if !Box::pin(attempt.has_dropped_view(&state, &error)).await {
                    // A timeout of type BATCH would tell the client that the batch will be replayed.
                    let is_logged = options.write_type == WriteType::Batch;
                    let kind = if is_logged { WriteType::BatchLog } else { options.write_type };
                    return Err(pointer_error(error, kind));
                }
                options.pointer_epoch = 0;
            }
            let write = coordinator.write_locked(context, records, write_epoch, options, locks)?;
            write.outcome().await
        }))
    }

    /// Appends pointers and base rows as one commit log record, if this node is the only replica of
    /// all of them. Otherwise writes nothing and returns `None`.
    fn append_together(
        &self,
        state: &Arc<ClusterState>,
        pointers: &Pointers,
    ) -> std::result::Result<Option<LogPosition>, StartError> {
        let WriteAttempt { coordinator, records, .. } = *self;
        let stamped: PerMutation<Vec<u8>>;
        let mut combined: SmallVec<&[u8], 4> = SmallVec::new();
        combined.extend(pointers.mutations.iter().map(Vec::as_slice));
        combined.extend_from_slice_copy(records);
        if coordinator.find_replicated(state, &combined, self.options.consistency)?.is_some() {
            return Ok(None);
        }
        // The rest of a commit log record is left for stamps and captured changes.
        let bytes: usize = combined.iter().map(|record| record.len()).sum();
        let is_small = bytes <= coordinator.write_bytes_max() / 4;
        // After a truncation of the view, `write_epoch` would discard the pointers.
        if !is_small || state.has_view_fence_after(self.write_epoch, records) {
            return Ok(None);
        }
        if let Some(stamp) = records.first().and_then(|record| RequestStamp::split(record).0) {
            stamped = pointers.mutations.iter().map(|pointer| stamp.add_to(pointer)).collect();
            for (record, stamped) in combined.iter_mut().zip(&stamped) {
                *record = stamped;
            }
        }
        // The permit delays a change of the ring, so that a new replica's stream has the pointers.
        let permit = coordinator.metadata.write_permit();
        if permit.ring_epoch > state.epoch {
            return Ok(None);
        }
        self.context.trace_event(|| format!("Appending {} view pointers", pointers.count));
        let position = self.append(&combined)?;
        drop(permit);
        coordinator.view_metrics.pointer_writes.add(pointers.count as u64);
        Ok(Some(position))
    }

    #[cfg(feature = "fault-injection")]
    fn write_pointers_last(&self, base: WriteStart) -> WriteStart {
        let records: Vec<Vec<u8>> = self.records.iter().map(|record| record.to_vec()).collect();
        let coordinator = self.coordinator.clone();
        let context = self.context.clone();
        let options = self.options;
        WriteStart::from_future(async move {
            let position = base.outcome().await?;
            let records: Vec<&[u8]> = records.iter().map(Vec::as_slice).collect();
            coordinator.write_pointers(&context, &records, options).await?;
            Ok(position)
        })
    }

    /// Waits for `epoch`, and writes the pointers of a started write again. Returns its new
    /// [`WriteOptions::pointer_epoch`].
    pub(crate) fn renew_pointers(&self, epoch: u64) -> BoxFuture<'_, Result<u64>> {
        Box::pin(async move {
            let WriteAttempt { coordinator, context, .. } = *self;
            context.trace_event(|| "A materialized view was fenced during the write".to_owned());
            coordinator.view_metrics.renewals.increment();
            coordinator.metadata.wait_for_epoch(epoch, CATCH_UP_TIMEOUT).await;
            self.write_pointers(WriteStage::Started).await
        })
    }

    /// Writes the pointers, and returns the epoch at which they were planned.
    async fn write_pointers(&self, stage: WriteStage) -> Result<u64> {
        loop {
            let state = self.coordinator.metadata.state();
            let Err(error) = self.write_pointers_in(&state, stage).await else {
                return Ok(state.epoch);
            };
            if !self.has_dropped_view(&state, &error).await {
                return Err(pointer_error(error, self.options.write_type));
            }
        }
    }

    async fn write_pointers_in(&self, state: &ClusterState, stage: WriteStage) -> Result<()> {
        let (first_level, second_level) = pointer_levels(state, self.options);
        let mut next = Some(0);
        while let Some(start) = next {
            let pointers = self.pointers(state, stage, start)?;
            if pointers.mutations.is_empty() {
                break;
            }
            let bytes = pointers.mutations.iter().map(Vec::len).sum();
            for consistency in [Some(first_level), second_level].into_iter().flatten() {
                let deadline = self.deadline(WriteType::Simple);
                let write = || self.start_pointers(state, &pointers, consistency);
                let is_full = StartError::is_memtable_full;
                let write =
                    self.coordinator.write_queue.retry(bytes, deadline, is_full, write).await?;
                self.await_pointers(write, consistency).await?;
            }
            next = pointers.next;
        }
        Ok(())
    }

    /// Returns as many pointers from `start` on as one write can hold.
    fn pointers(&self, state: &ClusterState, stage: WriteStage, start: usize) -> Result<Pointers> {
        let WriteAttempt { coordinator, context, records, .. } = *self;
        let count_max = MUTATIONS_MAX;
        let bytes_max = coordinator.write_bytes_max();
        let derive = |meter: &Meter| {
            let source = PointerSource { state, records, stage, count_max, bytes_max, meter };
            source.pointers(start, coordinator.clock.wall_micros())
        };
        match stage {
            // A caller that can still restart the request has entered its meter.
            WriteStage::New => {
                let fallback = || match &context.account {
                    Some(account) => Meter::new(WorkClass::Exempt, Some(account.clone())),
                    None => Meter::unlimited(),
                };
                Meter::with_entered(fallback, derive)
            }
            WriteStage::Started => derive(&Meter::unlimited()),
        }
    }

    /// Sends `pointers`. A node that is leaving still does, because its hints may need them.
    fn start_pointers(
        &self,
        state: &ClusterState,
        pointers: &Pointers,
        consistency: Consistency,
    ) -> StartResult {
        self.context
            .trace_event(|| format!("Writing {} view pointers at {consistency}", pointers.count));
        let records: PerMutation<&[u8]> = pointers.mutations.iter().map(Vec::as_slice).collect();
        let WriteOptions { mode, space, skips_previous_replicas, .. } = self.options;
        let options = WriteOptions {
            mode: if mode.is_deferred() { mode } else { WriteMode::Blind },
            space,
            skips_previous_replicas,
            // Hints and batches of writes at a lower level need a quorum, which may not exist.
            is_capped_to_replicas: consistency == Consistency::Quorum,
            // A view has no views.
            pointer_epoch: u64::MAX,
            ..WriteOptions::new(consistency, WriteType::UnloggedBatch, records.len())
        };
        let attempt =
            WriteAttempt { records: &records, write_epoch: state.epoch, options, ..*self };
        let write = attempt.try_start(&mut None)?;
        self.coordinator.view_metrics.pointer_writes.add(pointers.count as u64);
        Ok(write)
    }

    /// Waits until pointers have reached `consistency`. This node counts as one of their replicas,
    /// so its commit log must have them before any other node can have the base rows.
    async fn await_pointers(&self, write: WriteStart, consistency: Consistency) -> Result<()> {
        let Some(position) = write.outcome().await? else { return Ok(()) };
        if self.coordinator.replica.engine().commit_log().acknowledged_position() >= position {
            return Ok(());
        }
        let logged = self.coordinator.replica.wait_until_logged(position);
        let timeout = self.context.timeout_or(self.coordinator.timeouts.write);
        let Some(result) = self.coordinator.runtime.timeout(timeout, logged).await else {
            let counts = ResponseCounts { consistency, received: 0, block_for: 1 };
            let write_type = WriteType::Simple;
            let kind = ErrorKind::WriteTimeout { counts, write_type, contentions: None };
            return Err(Error::new(kind, "Operation timed out - the local commit log is stalled."));
        };
        Ok(result?)
    }

    /// Returns whether the engine has dropped a view of the records that `state` still has.
    #[cold]
    fn is_dropping_view(&self, state: &ClusterState) -> bool {
        let engine = self.coordinator.replica.engine();
        views_of(state, self.records).into_iter().any(|view| !engine.has_table(view))
    }

    /// Returns whether a view of the records has been dropped since `state`. Catches up first if
    /// `error` shows that a replica is ahead.
    async fn has_dropped_view(&self, state: &ClusterState, error: &Error) -> bool {
        let views = views_of(state, self.records);
        let is_dropped =
            |state: &ClusterState| views.iter().any(|view| state.view_state(*view).is_none());
        let is_unknown_to_replica = match &*error.kind {
            ErrorKind::WriteFailure { failures, .. } => {
                let mut reasons = failures.reasons.iter();
                reasons.any(|(_, reason)| *reason == failure_reason::INCOMPATIBLE_SCHEMA)
            }
            _ => false,
        };
        if is_unknown_to_replica || self.is_dropping_view(state) {
            self.coordinator.catch_up_until(&is_dropped).await;
        }
        is_dropped(&self.coordinator.metadata.state())
    }
}

/// Returns the views of the tables that `records` update.
fn views_of(state: &ClusterState, records: &[&[u8]]) -> Vec<TableId> {
    let mut tables: Vec<TableId> = tables_of(records).collect();
    tables.sort();
    tables.dedup();
    let mappings = tables.into_iter().flat_map(|table| state.schema.views_of(table));
    mappings.map(|mapping| mapping.view.id).collect()
}

/// Returns the consistency level of a write's pointers, and a second one if the write's level and
/// its [`WriteOptions::pointer_quorum`] do not imply each other.
fn pointer_levels(
    state: &ClusterState,
    options: WriteOptions,
) -> (Consistency, Option<Consistency>) {
    use Consistency::{All, Any, EachQuorum, LocalOne, LocalQuorum, One};
    let consistency = options.consistency;
    let Some(quorum) = options.pointer_quorum else {
        // A transaction on a partition's only replica is applied there, whatever its level.
        let is_transaction = options.write_type == WriteType::Cas;
        return (if is_transaction && consistency == Any { One } else { consistency }, None);
    };
    let has_one_data_center = || {
        let mut data_centers = state.members.active().map(|member| &member.data_center);
        let first = data_centers.next();
        data_centers.all(|data_center| Some(data_center) == first)
    };
    match consistency {
        _ if consistency == quorum => (quorum, None),
        Any | One => (quorum, None),
        All => (All, None),
        LocalOne if quorum == LocalQuorum => (quorum, None),
        LocalOne | LocalQuorum | Consistency::Quorum | EachQuorum if has_one_data_center() => {
            (quorum, None)
        }
        _ => (quorum, Some(consistency)),
    }
}

/// Reports a timeout or failure of pointers as one of their write, which has the type `kind`.
#[cold]
fn pointer_error(mut error: Error, kind: WriteType) -> Error {
    if let ErrorKind::WriteTimeout { write_type, .. } | ErrorKind::WriteFailure { write_type, .. } =
        &mut *error.kind
    {
        *write_type = kind;
        error.message.push_str(" (while updating a materialized view)");
    }
    error
}
