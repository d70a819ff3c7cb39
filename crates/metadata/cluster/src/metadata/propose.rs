//! Metadata changes: plan against a state, propose to the leader, replan on conflict, and wait
//! until every live member has applied the result.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use async_lock::SemaphoreGuard;
use bytes::Bytes;
use futures_util::future::{Either, join_all, select};
use helenus_gossip::HostId;
use helenus_platform::backoff::Backoff;
use helenus_platform::runtime::{BoxFuture, block_in_place};

use super::shared::{ApplyTask, Inner, Input, Lane, MetadataContext, Result};
use super::turns::{Priority, Ticket};
use crate::change::{Change, ProposalId, decode_payload, encode_payload};
use crate::error::{CommitObstacle, MetadataError};
use crate::raft::ENTRY_BYTES_MAX;
use crate::state::suspension::suspend_new_receivers;
use crate::state::{ClusterState, schema_changes};
use crate::transport::{Proposal, RequestBody, Response};

/// Time allowed for a change to commit.
pub(super) const COMMIT_TIMEOUT: Duration = Duration::from_secs(10);
/// Time allowed for members to apply a committed change.
pub(super) const AGREEMENT_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for forwarding a proposal to the leader.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(2);
/// Bounds the wait for a new state before a request is repeated.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(25), Duration::from_millis(200));
/// Interval at which a member that has not applied a change is asked whether it can.
const PROBE_INTERVAL: Duration = Duration::from_millis(100);
/// Leaves time for a relay.
const PROBE_TIMEOUT: Duration = Duration::from_millis(600);
/// More than one, because a pause of this process also lets a probe time out.
const MISSED_PROBES_MAX: u32 = 2;

/// Returns the changes to make to a state. None end the proposal.
type Plan<'a> = dyn FnMut(&ClusterState) -> Vec<Change> + Send + 'a;

/// The members that a committed change waits for.
#[derive(Clone, Copy)]
pub(super) enum Agreement {
    /// Live members, for as long as they respond and are not impaired.
    Responsive,
    /// All live members, up to this timeout.
    Live(Duration),
}

/// The permit of a [`Lane`]. Withdraws its unconfirmed proposal when dropped.
struct LaneGuard<'a> {
    lane: &'a Lane,
    priority: Priority,
    _permit: SemaphoreGuard<'a>,
}

impl Drop for LaneGuard<'_> {
    fn drop(&mut self) {
        *self.lane.unconfirmed.lock() = None;
    }
}

/// The outcome of a committed change.
#[derive(Clone, Debug)]
pub struct ChangeOutcome {
    /// The state after the change, or the latest state if there was nothing to change.
    pub state: Arc<ClusterState>,
    /// Live members that have not acknowledged applying the change.
    pub lagging: Vec<HostId>,
    /// Members that were down and not waited for.
    pub down: Vec<HostId>,
}

/// A member's progress in applying an epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AckStatus {
    Applied,
    Down,
    /// The member is up but did not apply the epoch in time.
    Lagging,
}

/// Encodes `changes` and verifies that they decode. An undecodable entry would stop every member
/// and prevent it from restarting.
fn encode_and_validate_payload(
    id: &ProposalId,
    changes: &[Change],
    schema_delta: &[helenus_schema::Change],
) -> Result<Vec<u8>> {
    if !schema_delta.iter().all(helenus_schema::Change::has_encodable_types) {
        return Err(MetadataError::TypeTooComplex);
    }
    let payload = encode_payload(id, changes);
    if payload.len() > ENTRY_BYTES_MAX {
        return Err(MetadataError::ChangeTooLarge(payload.len()));
    }
    decode_payload(&payload).map_err(MetadataError::FieldTooLarge)?;
    Ok(payload)
}

/// Keeps huge comments or types from exhausting the memory of every member. Ordinary tables reach
/// [`COLUMNS_MAX`] first.
const SCHEMA_BYTES_MAX: usize = 256 << 20;

/// Limits the columns and fields of all definitions, since every driver reads them when it connects.
const COLUMNS_MAX: usize = 400_000;

/// Rejects changes that grow the schema beyond its limits. Shrinking it is always allowed.
fn check_size(old_state: &ClusterState, new_state: &ClusterState) -> Result<()> {
    let columns = new_state.schema.column_count();
    if columns > COLUMNS_MAX && columns > old_state.schema.column_count() {
        return Err(MetadataError::TooManyColumns { columns, max: COLUMNS_MAX });
    }
    let bytes = new_state.schema.encoded_bytes();
    if bytes <= SCHEMA_BYTES_MAX || bytes <= old_state.schema.encoded_bytes() {
        return Ok(());
    }
    Err(MetadataError::SchemaTooLarge { bytes, max: SCHEMA_BYTES_MAX })
}

/// Changes that are valid on the state that they were planned against.
struct ValidatedChanges {
    schema_delta: Vec<helenus_schema::Change>,
    payload: Bytes,
    new_state: ClusterState,
    priority: Priority,
}

/// Encodes `changes`, with the suspensions that they imply, and applies them to a copy of `state`.
/// Returns `None` if there are none.
fn validate(
    state: &ClusterState,
    id: ProposalId,
    mut changes: Vec<Change>,
) -> Result<Option<ValidatedChanges>> {
    if changes.is_empty() {
        return Ok(None);
    }
    let schema_delta = schema_changes(&changes);
    let mut payload = Bytes::from(encode_and_validate_payload(&id, &changes, &schema_delta)?);
    let mut new_state = state.with_changes(state.epoch + 1, id, &changes)?;
    let suspensions = suspend_new_receivers(state, &new_state);
    if !suspensions.is_empty() {
        changes.extend(suspensions);
        payload = Bytes::from(encode_and_validate_payload(&id, &changes, &schema_delta)?);
        new_state = state.with_changes(state.epoch + 1, id, &changes)?;
    }
    check_size(state, &new_state)?;
    new_state.check_keyspaces_survive_first_join(&schema_delta)?;
    let priority = Priority::of(&changes);
    Ok(Some(ValidatedChanges { schema_delta, payload, new_state, priority }))
}

/// Commits changes through the leader and tracks which members have applied them.
pub(super) struct Proposer<'a> {
    pub(super) inner: &'a Inner,
    pub(super) context: &'a MetadataContext,
}

impl<'a> Proposer<'a> {
    /// Fails unless the metadata service is running.
    pub(super) fn new(inner: &'a Inner) -> Result<Proposer<'a>> {
        Ok(Proposer { inner, context: &inner.context()?.0 })
    }

    pub(super) async fn change<E: From<MetadataError> + Send>(
        &self,
        plan: impl FnMut(&ClusterState) -> Result<Vec<Change>, E> + Send,
        commit_timeout: Duration,
        agreement: Agreement,
    ) -> Result<ChangeOutcome, E> {
        let commit_epoch = self.commit(commit_timeout, plan).await?;
        Ok(self.await_agreement(commit_epoch, agreement).await)
    }

    /// Waits until every live member has applied `commit_epoch`, if anything was committed.
    pub(super) fn await_agreement(
        &self,
        commit_epoch: Option<u64>,
        agreement: Agreement,
    ) -> BoxFuture<'_, ChangeOutcome> {
        Box::pin(async move {
            let members = match commit_epoch {
                Some(epoch) => self.await_members(epoch, agreement).await,
                None => Vec::new(),
            };
            let hosts_with = |expected| {
                let matching = members.iter().filter(|(_, status)| *status == expected);
                matching.map(|(host, _)| *host).collect()
            };
            let lagging = hosts_with(AckStatus::Lagging);
            let down = hosts_with(AckStatus::Down);
            ChangeOutcome { state: self.inner.state.load_full(), lagging, down }
        })
    }

    /// Returns the epoch at which the change committed, once this node has applied it, or `None` if
    /// the plan is empty.
    pub(super) async fn commit<E: From<MetadataError> + Send>(
        &self,
        timeout: Duration,
        mut plan: impl FnMut(&ClusterState) -> Result<Vec<Change>, E> + Send,
    ) -> Result<Option<u64>, E> {
        let mut plan_error = None;
        let mut plan_or_stop = |state: &ClusterState| match plan(state) {
            Ok(changes) => changes,
            Err(error) => {
                plan_error = Some(error);
                Vec::new()
            }
        };
        let epoch = self.commit_plan(timeout, &mut plan_or_stop).await?;
        plan_error.map_or(Ok(epoch), Err)
    }

    /// Not generic, so that it is compiled once rather than for each plan.
    fn commit_plan<'f>(
        &'f self,
        timeout: Duration,
        plan: &'f mut Plan<'f>,
    ) -> BoxFuture<'f, Result<Option<u64>>> {
        Box::pin(async move {
            let inner = self.inner;
            let runtime = &self.context.runtime;
            let deadline = inner.clock.monotonic() + timeout;
            // The priority is unknown until the plan has run. Background work then leaves this lane.
            let Some(mut lane) = self.enter_lane(Priority::Ddl, timeout).await else {
                return Err(self.commit_timeout_error(false, timeout));
            };
            let id = ProposalId(self.context.random.uuid_v4());
            let mut prepared_changes: Option<Vec<helenus_schema::Change>> = None;
            let mut proposed = false;
            let mut backoff = BACKOFF;
            loop {
                inner.check_failure()?;
                let old_state = inner.state.load_full();
                if let Some(epoch) = old_state.commit_epoch_of(&id) {
                    return Ok(Some(epoch));
                }
                if inner.has_left() {
                    return Err(MetadataError::Left);
                }
                let remaining = deadline.saturating_sub(inner.clock.monotonic());
                if remaining.is_zero() || inner.is_stopping() {
                    return Err(self.commit_timeout_error(proposed, timeout));
                }
                // A large change takes long to plan. Each lane admits one at a time.
                let validated = block_in_place(|| validate(&old_state, id, plan(&old_state)))?;
                let Some(ValidatedChanges { schema_delta, payload, new_state, priority }) =
                    validated
                else {
                    return Ok(None);
                };
                let base = old_state.epoch;
                if priority != lane.priority {
                    drop(lane);
                    let Some(next_lane) = self.enter_lane(priority, remaining).await else {
                        return Err(self.commit_timeout_error(proposed, timeout));
                    };
                    lane = next_lane;
                    if inner.state.load().epoch != base {
                        continue;
                    }
                }
                let remaining = deadline.saturating_sub(inner.clock.monotonic());
                if prepared_changes.as_ref() != Some(&schema_delta) && !schema_delta.is_empty() {
                    let prepare = self.prepare(old_state.clone(), schema_delta.clone());
                    match runtime.timeout(remaining, prepare).await {
                        Some(result) => result?,
                        None => return Err(self.commit_timeout_error(proposed, timeout)),
                    }
                    prepared_changes = Some(schema_delta);
                }
                let config = new_state.members.raft_config();
                let config = (config != old_state.members.raft_config()).then_some(config);
                let proposal = Proposal { base, config, payload };
                let response = self.propose(proposal, Ticket { id, priority }).await;
                proposed |= !matches!(response, Some(Response::Conflict(_)));
                // This node never receives the entry that removes it; it learns of it from the
                // reply to a retry.
                let is_leaving = new_state.members.has_left(&inner.host_id);
                let wait_timeout = match response {
                    // Appended to the leader's log, but may still be overwritten.
                    Some(Response::Accepted(_)) if !is_leaving => remaining,
                    Some(Response::Rejected(reason)) => {
                        return Err(MetadataError::Rejected(reason));
                    }
                    // Another entry took the index, it is the turn of another proposal, there is no
                    // known leader, or delivery is uncertain.
                    _ => remaining.min(backoff.next_delay()),
                };
                inner.wait_for_epoch(base + 1, wait_timeout).await;
            }
        })
    }

    async fn enter_lane(&self, priority: Priority, timeout: Duration) -> Option<LaneGuard<'a>> {
        let lane = self.inner.lane(priority);
        let permit = self.context.runtime.timeout(timeout, lane.acquire()).await?;
        Some(LaneGuard { lane, priority, _permit: permit })
    }

    async fn prepare(
        &self,
        old_state: Arc<ClusterState>,
        changes: Vec<helenus_schema::Change>,
    ) -> Result<()> {
        let (reply, mut receiver) = helenus_platform::channel::bounded(1);
        self.inner.enqueue_apply(ApplyTask::Prepare { old_state, changes, reply });
        match receiver.recv().await {
            Some(result) => result,
            None => self.inner.check_failure().and(Err(MetadataError::Stopping)),
        }
    }

    /// Proposes locally if this node is the leader, and forwards to the leader otherwise.
    /// Returns `None` if delivery is uncertain.
    async fn propose(&self, proposal: Proposal, ticket: Ticket) -> Option<Response> {
        let inner = self.inner;
        let input = |reply| Input::Propose { proposal: proposal.clone(), ticket, reply };
        // The driver does not respond while its disk is full.
        let reply = self.context.runtime.timeout(FORWARD_TIMEOUT, inner.call_driver(input)).await?;
        let Some(Response::NotLeader(Some(leader))) = reply else { return reply };

        let Proposal { base, config, payload } = proposal.clone();
        let body = RequestBody::Propose { base, config, payload };
        let lane = inner.lane(ticket.priority);
        *lane.unconfirmed.lock() = Some(proposal);
        let response = pin!(self.call(leader, body, FORWARD_TIMEOUT));
        // A stalled leader never responds, but its successor appends an entry.
        let next_entry = pin!(inner.wait_for_epoch(base + 1, FORWARD_TIMEOUT));
        let Either::Left((Some(response), _)) = select(response, next_entry).await else {
            return None;
        };
        *lane.unconfirmed.lock() = None;
        match response {
            // The conflicting entry may be a copy of this proposal that took another route.
            Response::Conflict(last) if last > base => None,
            response => Some(response),
        }
    }

    /// Returns whether a peer confirms within `timeout` that it has applied `epoch`.
    async fn has_applied(&self, host: HostId, epoch: u64, timeout: Duration) -> bool {
        let reply = self.call(host, RequestBody::AwaitEpoch { epoch }, timeout).await;
        matches!(reply, Some(Response::Applied(applied)) if applied >= epoch)
    }

    pub(super) fn applied_by<'f>(
        &'f self,
        epoch: u64,
        hosts: &'f BTreeSet<HostId>,
    ) -> BoxFuture<'f, BTreeSet<HostId>> {
        Box::pin(async move {
            let query = |host: HostId| async move {
                let has_applied = if host == self.inner.host_id {
                    self.inner.state.load().epoch >= epoch
                } else {
                    self.has_applied(host, epoch, FORWARD_TIMEOUT).await
                };
                has_applied.then_some(host)
            };
            join_all(hosts.iter().copied().map(query)).await.into_iter().flatten().collect()
        })
    }

    /// Waits until every live member has applied `epoch`, and returns each member's status.
    async fn await_members(&self, epoch: u64, agreement: Agreement) -> Vec<(HostId, AckStatus)> {
        let timeout = match agreement {
            Agreement::Responsive => AGREEMENT_TIMEOUT,
            Agreement::Live(timeout) => timeout,
        };
        let inner = self.inner;
        let deadline = inner.clock.monotonic() + timeout;
        let state = inner.state.load_full();
        let wait = |host| async move {
            let status = pin!(self.await_member(host, epoch, deadline));
            if matches!(agreement, Agreement::Live(_)) {
                return (host, status.await);
            }
            match select(status, pin!(self.await_unresponsive(host))).await {
                Either::Left((status, _)) => (host, status),
                Either::Right(_) => (host, AckStatus::Lagging),
            }
        };
        let peers = state.members.hosts().filter(|host| *host != inner.host_id);
        let members = join_all(peers.map(wait)).await;
        for (host, _) in members.iter().filter(|(_, status)| *status == AckStatus::Lagging) {
            let peer = inner.describe_peer(host);
            tracing::warn!(%peer, epoch, "live member did not apply metadata change in time");
            inner.ack_timeouts.fetch_add(1, Ordering::Relaxed);
        }
        members
    }

    /// Completes once a member reports that it is impaired, or stops responding.
    async fn await_unresponsive(&self, host: HostId) {
        let mut missed_probes = 0;
        while missed_probes < MISSED_PROBES_MAX {
            self.context.runtime.sleep(PROBE_INTERVAL).await;
            let timeout = self.context.runtime.sleep(PROBE_TIMEOUT);
            match self.call(host, RequestBody::Probe, PROBE_TIMEOUT).await {
                Some(Response::Impaired) => return,
                Some(_) => missed_probes = 0,
                None => {
                    // A request fails at once while its connection is being restored.
                    timeout.await;
                    missed_probes += 1;
                }
            }
        }
    }

    /// Waits until a member has applied `epoch`, goes down or misses the deadline.
    pub(super) async fn await_member(
        &self,
        host: HostId,
        epoch: u64,
        deadline: Duration,
    ) -> AckStatus {
        let mut backoff = BACKOFF;
        loop {
            let remaining = deadline.saturating_sub(self.inner.clock.monotonic());
            if !self.context.liveness.is_up(&host) {
                return AckStatus::Down;
            }
            if remaining.is_zero() || self.inner.is_stopping() {
                return AckStatus::Lagging;
            }
            if self.has_applied(host, epoch, remaining.min(FORWARD_TIMEOUT)).await {
                return AckStatus::Applied;
            }
            // The peer delays its response until it has applied the epoch, so a negative result
            // means that the request failed or timed out. Back off before retrying.
            self.context.runtime.sleep(remaining.min(backoff.next_delay())).await;
        }
    }

    fn commit_timeout_error(&self, may_commit: bool, timeout: Duration) -> MetadataError {
        self.inner.commit_timeouts.fetch_add(1, Ordering::Relaxed);
        MetadataError::CommitTimeout { timeout, obstacle: self.obstacle(), may_commit }
    }

    /// Returns the most likely reason that a change has not committed.
    fn obstacle(&self) -> CommitObstacle {
        let inner = self.inner;
        if inner.is_stopping() {
            return CommitObstacle::Stopping;
        }
        let config = inner.state.load().members.raft_config();
        let is_down =
            |host: &&HostId| **host != inner.host_id && !self.context.liveness.is_up(host);
        let down = config.voters.iter().filter(is_down);
        let down: Vec<String> = down.map(|host| inner.describe_peer(host)).collect();
        let voters = config.voters.len();
        let majority = config.majority();
        if voters - down.len() < majority {
            return CommitObstacle::NoMajority { majority, voters, down: down.join(", ") };
        }
        if inner.is_impaired() {
            return CommitObstacle::LocalDisk;
        }
        match inner.raft_status.load().leader {
            Some(leader) => CommitObstacle::SlowLeader(inner.describe_peer(&leader)),
            None => CommitObstacle::NoLeader,
        }
    }
}
