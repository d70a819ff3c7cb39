//! Reads a token range from the local replica alone, and has the others confirm that they agree.
//!
//! If enough replicas have the same digest of a scan, reconciling them would yield the local rows,
//! and repair nothing. The local read comes first, because it decides where the scan ends.

use std::time::Duration;

use futures_util::future::join_all;
use helenus_replica::read_message::{ReadKind, ReadRequest, ReadResponse};
use helenus_request::context::RequestContext;
use helenus_storage::model::KeyspaceId;
use helenus_storage::replica::{PagingPosition, ReplicaCommand};
use helenus_storage::{ReadCommand, RowSelection};

use super::{Read, ReadParams, ReadReplica};
use crate::requests::Coordinator;

/// A replica may do this much more work than twice that of the local read, in units of a `Budget`.
const EXTRA_WORK_UNITS: u64 = 10_000;
/// A replica may take this much longer than twice the time of the local read.
const EXTRA_TIME: Duration = Duration::from_millis(500);

/// The replicas that must confirm a local read, before its rows count as read at its level.
pub struct DigestCheck {
    peers: Vec<ReadReplica>,
    placement_epoch: u64,
    command: ReadCommand,
    resume_from: Option<PagingPosition>,
    started_at: Duration,
}

impl Coordinator {
    /// Plans a local read of a token range, with the check that must follow it.
    ///
    /// Returns `None` unless this node and the same few others can serve the whole range. The
    /// read's sink must not skip rows, and must filter them itself.
    pub fn read_with_digest(
        &self,
        context: &RequestContext,
        keyspace: KeyspaceId,
        command: &ReadCommand,
        params: ReadParams<'_>,
    ) -> Option<(Read, DigestCheck)> {
        debug_assert!(matches!(command.selection, RowSelection::All), "a digest covers all rows");
        let (peers, placement_epoch) =
            self.read_planner.plan_digests(keyspace, params.consistency, command)?;
        let check = DigestCheck {
            peers,
            placement_epoch,
            command: command.clone(),
            resume_from: params.paging_position(command),
            started_at: self.clock.monotonic(),
        };
        let span = self.replica.trace_read(context, command);
        Some((Read::with_digest(keyspace, command.clone(), &params, span), check))
    }
}

impl DigestCheck {
    /// Returns a future for whether the other replicas have the same digest as `read`, which has
    /// ended after spending `work` units. A replica that fails or is slow counts as differing.
    pub fn confirm<'a>(
        self,
        coordinator: &'a Coordinator,
        context: &'a RequestContext,
        read: &Read,
        is_complete: bool,
        work: u64,
    ) -> impl Future<Output = bool> + Send + use<'a> {
        let (digest, end) = read.digest();
        let DigestCheck { peers, placement_epoch, command, resume_from, started_at } = self;
        let command = ReadCommand { tombstones_max: u64::MAX, ..command };
        let command = ReplicaCommand {
            work_max: work.saturating_mul(2).saturating_add(EXTRA_WORK_UNITS),
            ..ReplicaCommand::for_digest(command, resume_from, end.filter(|_| !is_complete))
        };
        let elapsed = coordinator.clock.monotonic().saturating_sub(started_at);
        // The rest of the timeout is for reading the rows after all.
        let timeout = context.timeout_or(coordinator.timeouts.range) / 4;
        let timeout = timeout.min(2 * elapsed + EXTRA_TIME);
        async move {
            let Some(services) = coordinator.peers().map(|peers| &peers.reads) else {
                return false;
            };
            let internode = &services.internode;
            let ask = |peer: &ReadReplica| {
                let request = ReadRequest::encode(
                    placement_epoch,
                    true,
                    ReadKind::Page,
                    context.client,
                    &command,
                );
                let target = peer.target;
                let deadline = internode.deadline(timeout);
                let trace = context.trace.as_ref();
                async move { internode.call(&target, request, deadline, trace).await }
            };
            let responses = join_all(peers.iter().map(ask)).await;
            let mut is_confirmed = true;
            for (peer, response) in peers.iter().zip(responses) {
                let Ok(payload) = response else {
                    coordinator.read_planner.record_slow_replica(peer, timeout);
                    is_confirmed = false;
                    continue;
                };
                is_confirmed &= matches!(
                    ReadResponse::decode(&payload),
                    Ok(ReadResponse::Page(page, _)) if *page == digest.to_be_bytes()
                );
            }
            let metrics = &services.metrics;
            let (counter, outcome) = if is_confirmed {
                (&metrics.scan_digest_matches, "match")
            } else {
                (&metrics.scan_digest_mismatches, "differ or are late, reconciling the rows")
            };
            counter.increment();
            context
                .trace_event(|| format!("The digests of {} replicas {outcome}", peers.len() + 1));
            is_confirmed
        }
    }
}
