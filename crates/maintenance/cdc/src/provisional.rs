//! Resolves the provisional entries for data that read repair or streaming copied from a peer.
//!
//! The changes behind such data are in the log or in the peer's outbox. Once the peer confirms that
//! it has published them, the entries are discarded, so the copy creates no events. If the peer is
//! lost first, or may have lost them in a crash, the entries are published in their place.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use helenus_cluster::members::MemberState;
use helenus_coordinator::{LocalServices, Peers};
use helenus_gossip::HostId;
use helenus_replica::outbox::{OutboxEntry, QueueId, Sequence};
use helenus_storage::Flow;

use crate::error::{CdcError, Result};
use crate::message::{Drain, Drained, Recovery};
use crate::service::{BACKOFF, CdcService};

const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// The minimum time between two requests to a peer.
const DRAIN_INTERVAL: Duration = Duration::from_millis(100);
const PROMOTED_ENTRIES_MAX: usize = 256;

/// Processes the queue until it is empty.
///
/// `origin_max` is the largest difference between wall and monotonic time, in microseconds, that any
/// attempt has seen. Entries keep their dates if the clock is set back, so it dates the source's restart.
pub(crate) async fn run(
    service: &Arc<CdcService>,
    queue: QueueId,
    source: HostId,
    origin_max: &mut i64,
) -> Result<()> {
    let CdcService { metadata, outbox, .. } = &**service;
    let LocalServices { locator, clock, runtime, .. } = &service.local;
    let mut backoff = BACKOFF;
    let clock_origin = || clock.wall_micros() - clock.monotonic().as_micros() as i64;
    loop {
        *origin_max = clock_origin().max(*origin_max);
        let pending = outbox.pending(queue);
        let state = metadata.state();
        if pending.is_empty() {
            return Ok(());
        }
        let is_up = locator.is_member_up(&source);
        let local = state.members.get(&metadata.host_id());
        let is_leaving = local.is_some_and(|member| member.state == MemberState::LeftRing);
        let member = (state.members.get(&source))
            .filter(|_| !state.members.has_left(&source) && !state.lost_members.contains(&source));
        let has_log = state.schema.table_by_id(queue.table).is_some_and(|t| t.has_change_log());
        match member.zip(service.coordinator.peers()) {
            _ if !has_log => outbox.trim(queue, pending.end),
            Some((member, Peers { internode, .. })) if is_up => {
                let target = member.target();
                let deadline = internode.deadline(DRAIN_TIMEOUT);
                let response =
                    internode.call(&target, Drain { table: queue.table }, deadline, None);
                let failed = |reason| CdcError::Drain { peer: target.address, reason };
                match response.await.map_err(|error| failed(error.to_string()))? {
                    Drained { recovery: Recovery::Clean, .. } => outbox.trim(queue, pending.end),
                    Drained { recovery, uptime_micros } => {
                        let now =
                            clock_origin().max(*origin_max) + clock.monotonic().as_micros() as i64;
                        let restarted_at = now.saturating_sub_unsigned(uptime_micros);
                        // Nothing is known about the clock that dated the entries of earlier runs.
                        let first_sequence = outbox.first_sequence();
                        // A streamed file has only acknowledged writes, but a coordinator's read
                        // repair can have its own unsynced ones.
                        let may_be_lost = move |sequence, entry: &OutboxEntry<'_>| {
                            let is_read_repair = entry.is_oversized || !entry.mutation.is_empty();
                            (sequence < first_sequence || entry.captured_micros < restarted_at)
                                && (recovery == Recovery::LostWrites || is_read_repair)
                        };
                        promote(service, queue, pending, may_be_lost).await?;
                    }
                }
                service.stalls.clear(queue);
                runtime.sleep(DRAIN_INTERVAL).await;
            }
            Some((member, _)) if !is_leaving => {
                let reason = format!(
                    "{} is down, and may hold unpublished changes: start, replace or remove it",
                    member.internode_address
                );
                service.report_stall(queue, reason);
                runtime.sleep(backoff.next_delay()).await;
            }
            _ => promote(service, queue, pending, |_, _| true).await?,
        }
    }
}

/// Copies the entries that `is_unconfirmed` selects from the start of `range` to the table's changes,
/// and deletes all that it has read.
async fn promote(
    service: &Arc<CdcService>,
    queue: QueueId,
    range: Range<Sequence>,
    is_unconfirmed: impl Fn(Sequence, &OutboxEntry<'_>) -> bool + Send + 'static,
) -> Result<()> {
    let promote = move |service: &CdcService| {
        let mut count = 0;
        let mut has_resync = false;
        let mut result = Ok(());
        let (end, _) = service.outbox.read(queue, range, |sequence, entry| {
            if is_unconfirmed(sequence, &entry)
                && (!entry.mutation.is_empty() || !std::mem::replace(&mut has_resync, true))
            {
                result = service.outbox.append(QueueId::changes(queue.table), &entry).map(drop);
                count += 1;
            }
            if result.is_err() || count >= PROMOTED_ENTRIES_MAX {
                Flow::Stop
            } else {
                Flow::Continue
            }
        })?;
        result?;
        service.outbox.trim(queue, end);
        Ok(())
    };
    service.on_worker(promote).await
}
