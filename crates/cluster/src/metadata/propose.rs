//! Metadata changes: plan against a state, propose to the leader, replan on conflict, and wait
//! until every live member has applied the result.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use helenus_common::HostId;
use helenus_platform::runtime::BoxFuture;

use super::apply::ApplyTask;
use super::raft_driver::Input;
use super::{Inner, Metadata, MetadataContext};
use crate::change::{Change, ProposalId, decode_payload, encode_payload};
use crate::raft::{Config, ENTRY_BYTES_MAX};
use crate::state::{ClusterState, schema_changes};
use crate::transport::{RequestBody, Response};
use crate::wait::{join_all, with_timeout};
use helenus_common::error::{Error, Result};

/// Time allowed for a change to commit.
pub(super) const COMMIT_TIMEOUT: Duration = Duration::from_secs(10);
/// Time allowed for members to apply a committed change.
pub(super) const AGREEMENT_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for forwarding a proposal to the leader.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum wait for a new state before proposing again.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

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

enum ProposalOutcome {
    /// Appended to the leader's log, but may still be overwritten.
    Accepted,
    /// Another entry took the index.
    Conflict,
    Rejected(String),
    /// There is no known leader, or delivery is uncertain.
    Unknown,
}

impl Metadata {
    /// Plans changes against the latest state, commits them on a majority, and waits until this
    /// node and every live member have applied them. An empty plan commits nothing. `plan` is
    /// called again after every conflict.
    ///
    /// # Errors
    ///
    /// Returns errors from `plan`. Also fails if the change is not committed in time, in which case
    /// it may still take effect.
    pub async fn change(
        &self,
        plan: impl FnMut(&ClusterState) -> Result<Vec<Change>> + Send,
    ) -> Result<ChangeOutcome> {
        self.inner.change(plan, COMMIT_TIMEOUT, AGREEMENT_TIMEOUT).await
    }

    /// Like [`Metadata::change`] with a custom timeout, for changes that are slow to apply.
    ///
    /// # Errors
    ///
    /// See [`Metadata::change`].
    pub async fn change_with_timeout(
        &self,
        timeout: Duration,
        plan: impl FnMut(&ClusterState) -> Result<Vec<Change>> + Send,
    ) -> Result<ChangeOutcome> {
        self.inner.change(plan, timeout, timeout).await
    }

    /// Returns the members that confirm having applied `epoch`. This is recorded in their
    /// `IDENTITY` file, so it survives a restart. Takes a few seconds if a member is unresponsive.
    ///
    /// # Errors
    ///
    /// Fails if the metadata service is not running.
    pub async fn applied_by(&self, epoch: u64) -> Result<BTreeSet<HostId>> {
        let (inner, state) = (&self.inner, self.state());
        let (context, _) = inner.context()?;
        let query = |host: HostId| async move {
            if host == inner.host_id {
                return (inner.state.load().epoch >= epoch).then_some(host);
            }
            let body = RequestBody::AwaitEpoch { epoch };
            let reply = inner.call(context, host, body, FORWARD_TIMEOUT).await;
            matches!(reply, Some(Response::Applied(applied)) if applied >= epoch).then_some(host)
        };
        let queries = state
            .members
            .active()
            .map(|member| Box::pin(query(member.host_id)) as BoxFuture<'_, Option<HostId>>);
        Ok(join_all(queries.collect()).await.into_iter().flatten().collect())
    }
}

/// Encodes `changes` and verifies that they decode. An undecodable entry would stop every member
/// and prevent it from restarting.
fn checked_payload(
    id: &ProposalId,
    changes: &[Change],
    schema_delta: &[helenus_schema::Change],
) -> Result<Vec<u8>> {
    if !schema_delta.iter().all(helenus_schema::Change::has_encodable_types) {
        return Err(Error::invalid("the column types contain too many nested types"));
    }
    let payload = encode_payload(id, changes);
    if payload.len() > ENTRY_BYTES_MAX {
        return Err(Error::invalid(format!(
            "a change of {} bytes exceeds the limit of {ENTRY_BYTES_MAX} bytes",
            payload.len()
        )));
    }
    decode_payload(&payload).map_err(|error| {
        Error::invalid(format!("a name, option or type exceeds its size limit: {}", error.message))
    })?;
    Ok(payload)
}

/// Limits the encoded state, which a joining or lagging node receives in a single message.
const STATE_BYTES_MAX: usize = 16 << 20;

/// Rejects changes that grow the state beyond [`STATE_BYTES_MAX`]. Shrinking it is always allowed.
fn check_size(before: &ClusterState, after: &ClusterState) -> Result<()> {
    let bytes = after.encode().len();
    if bytes <= STATE_BYTES_MAX || bytes <= before.encode().len() {
        return Ok(());
    }
    Err(Error::invalid(format!(
        "the schema and membership would take {bytes} bytes, exceeding the limit of \
         {STATE_BYTES_MAX}: drop unused schema objects"
    )))
}

impl Inner {
    pub(super) async fn change(
        &self,
        plan: impl FnMut(&ClusterState) -> Result<Vec<Change>> + Send,
        commit_timeout: Duration,
        agreement_timeout: Duration,
    ) -> Result<ChangeOutcome> {
        let (context, _) = self.context()?;
        let members = match self.commit_serialized(context, commit_timeout, plan).await? {
            Some(epoch) => self.await_members(context, epoch, agreement_timeout).await,
            None => Vec::new(),
        };
        let hosts_with = |expected| {
            let matching = members.iter().filter(|(_, status)| *status == expected);
            matching.map(|(host, _)| *host).collect()
        };
        let (lagging, down) = (hosts_with(AckStatus::Lagging), hosts_with(AckStatus::Down));
        Ok(ChangeOutcome { state: self.state.load_full(), lagging, down })
    }

    /// Like `change`, but waits only until this node has applied it.
    pub(super) async fn commit(
        &self,
        plan: impl FnMut(&ClusterState) -> Result<Vec<Change>> + Send,
    ) -> Result<Arc<ClusterState>> {
        let (context, _) = self.context()?;
        self.commit_serialized(context, COMMIT_TIMEOUT, plan).await?;
        Ok(self.state.load_full())
    }

    async fn commit_serialized(
        &self,
        context: &MetadataContext,
        timeout: Duration,
        plan: impl FnMut(&ClusterState) -> Result<Vec<Change>> + Send,
    ) -> Result<Option<u64>> {
        let deadline = self.clock.monotonic() + timeout;
        let guard = with_timeout(&context.runtime, Some(timeout), self.proposal_lock.lock()).await;
        let Some(_guard) = guard else { return Err(self.commit_timeout_error(false, timeout)) };
        self.propose_until_committed(context, deadline, timeout, plan).await
    }

    /// Returns the epoch at which the change committed, once this node has applied it.
    async fn propose_until_committed(
        &self,
        context: &MetadataContext,
        deadline: Duration,
        timeout: Duration,
        mut plan: impl FnMut(&ClusterState) -> Result<Vec<Change>> + Send,
    ) -> Result<Option<u64>> {
        let id = ProposalId(context.random.uuid_v4());
        let mut prepared: Option<Vec<helenus_schema::Change>> = None;
        let mut proposed = false;
        loop {
            self.check_failure()?;
            let before = self.state.load_full();
            if let Some(epoch) = before.commit_epoch_of(&id) {
                return Ok(Some(epoch));
            }
            if self.has_left() {
                return Err(Error::server("this node has left the cluster"));
            }
            let remaining = deadline.saturating_sub(self.clock.monotonic());
            if remaining.is_zero() || self.is_stopping() {
                return Err(self.commit_timeout_error(proposed, timeout));
            }
            let changes = plan(&before)?;
            if changes.is_empty() {
                return Ok(None);
            }
            let schema_delta = schema_changes(&changes);
            let payload = Bytes::from(checked_payload(&id, &changes, &schema_delta)?);
            let after = before.with_changes(before.epoch + 1, id, &changes)?;
            if !schema_delta.is_empty() {
                check_size(&before, &after)?;
            }
            if prepared.as_ref() != Some(&schema_delta) && !schema_delta.is_empty() {
                let prepare = self.prepare(before.clone(), schema_delta.clone(), id);
                match with_timeout(&context.runtime, Some(remaining), prepare).await {
                    Some(result) => result?,
                    None => return Err(self.commit_timeout_error(proposed, timeout)),
                }
                prepared = Some(schema_delta);
            }
            let config = after.members.raft_config();
            let config = (config != before.members.raft_config()).then_some(config);
            let base = before.epoch;
            let outcome = self.propose(context, base, config, payload).await;
            proposed |= matches!(outcome, ProposalOutcome::Accepted | ProposalOutcome::Unknown);
            let wait = match outcome {
                // This node never receives the entry that removes it; it learns of it from the
                // reply to a retry.
                ProposalOutcome::Accepted if after.members.has_left(&self.host_id) => {
                    remaining.min(RETRY_INTERVAL)
                }
                ProposalOutcome::Accepted => remaining,
                ProposalOutcome::Conflict | ProposalOutcome::Unknown => {
                    remaining.min(RETRY_INTERVAL)
                }
                ProposalOutcome::Rejected(reason) => return Err(Error::server(reason)),
            };
            self.wait_for_epoch(base + 1, wait).await;
        }
    }

    async fn prepare(
        &self,
        before: Arc<ClusterState>,
        changes: Vec<helenus_schema::Change>,
        id: ProposalId,
    ) -> Result<()> {
        let (reply, mut receiver) = helenus_platform::channel::bounded(1);
        self.enqueue_apply(ApplyTask::Prepare { before, changes, id, reply });
        match receiver.recv().await {
            Some(result) => result,
            None => self.check_failure().and(Err(Error::server(super::STOPPING_MESSAGE))),
        }
    }

    /// Proposes locally if this node is the leader, and forwards to the leader otherwise.
    async fn propose(
        &self,
        context: &MetadataContext,
        base: u64,
        config: Option<Config>,
        payload: Bytes,
    ) -> ProposalOutcome {
        let (local_config, local_payload) = (config.clone(), payload.clone());
        let input =
            |reply| Input::Propose { base, config: local_config, payload: local_payload, reply };
        // The driver does not respond while its disk is full.
        let local_reply =
            with_timeout(&context.runtime, Some(FORWARD_TIMEOUT), self.call_driver(input)).await;
        let Some(local_reply) = local_reply else { return ProposalOutcome::Unknown };
        let local_reply = local_reply.unwrap_or(Response::NotLeader(None));
        let Response::NotLeader(Some(leader)) = local_reply else {
            return proposal_outcome(local_reply);
        };
        let body = RequestBody::Propose { base, config, payload };
        match self.call(context, leader, body, FORWARD_TIMEOUT).await {
            Some(reply) => proposal_outcome(reply),
            None => ProposalOutcome::Unknown,
        }
    }

    /// Sends a request to another member. Returns `None` on failure or timeout.
    pub(super) async fn call(
        &self,
        context: &MetadataContext,
        to: HostId,
        body: RequestBody,
        timeout: Duration,
    ) -> Option<Response> {
        let address = self.address_of(&to)?;
        let call = context.transport.call(address, self.encode_request(context, to, body));
        let reply = with_timeout(&context.runtime, Some(timeout), call).await?.ok()?;
        let reply = Response::decode(&reply).ok()?;
        self.check_for_removal(&reply);
        Some(reply)
    }

    /// Waits until every live member has applied `epoch`, and returns each member's status.
    async fn await_members(
        &self,
        context: &MetadataContext,
        epoch: u64,
        timeout: Duration,
    ) -> Vec<(HostId, AckStatus)> {
        let deadline = self.clock.monotonic() + timeout;
        let state = self.state.load_full();
        let peers = state.members.active().map(|member| member.host_id);
        let peers: Vec<HostId> = peers.filter(|host| *host != self.host_id).collect();
        let waits = peers.iter().map(|host| {
            let wait = self.await_member(context, *host, epoch, deadline);
            Box::pin(wait) as BoxFuture<'_, AckStatus>
        });
        let statuses = join_all(waits.collect()).await;
        let members: Vec<(HostId, AckStatus)> = peers.into_iter().zip(statuses).collect();
        for (host, _) in members.iter().filter(|(_, status)| *status == AckStatus::Lagging) {
            let host_id = *host;
            tracing::warn!(%host_id, epoch, "live member did not apply metadata change in time");
            self.counters.ack_timeouts.fetch_add(1, Ordering::Relaxed);
        }
        members
    }

    /// Waits until a member has applied `epoch`, goes down or misses the deadline.
    pub(super) async fn await_member(
        &self,
        context: &MetadataContext,
        host: HostId,
        epoch: u64,
        deadline: Duration,
    ) -> AckStatus {
        loop {
            let remaining = deadline.saturating_sub(self.clock.monotonic());
            if !context.liveness.is_up(&host) {
                return AckStatus::Down;
            }
            if remaining.is_zero() || self.is_stopping() {
                return AckStatus::Lagging;
            }
            let body = RequestBody::AwaitEpoch { epoch };
            let reply = self.call(context, host, body, remaining.min(FORWARD_TIMEOUT)).await;
            if matches!(reply, Some(Response::Applied(applied)) if applied >= epoch) {
                return AckStatus::Applied;
            }
            context.runtime.sleep(remaining.min(RETRY_INTERVAL)).await;
        }
    }

    fn commit_timeout_error(&self, proposed: bool, timeout: Duration) -> Error {
        self.counters.commit_timeouts.fetch_add(1, Ordering::Relaxed);
        let config = self.state.load().members.raft_config();
        let (voters, majority) = (config.voters.len(), config.majority());
        let suffix = if proposed { "; it may still take effect" } else { "" };
        Error::server(format!(
            "the change was not committed within {timeout:?}: it needs a majority of the \
             metadata voters, {majority} of {voters}{suffix}"
        ))
    }
}

fn proposal_outcome(reply: Response) -> ProposalOutcome {
    match reply {
        Response::Accepted(_) => ProposalOutcome::Accepted,
        Response::Conflict(_) => ProposalOutcome::Conflict,
        Response::Rejected(reason) => ProposalOutcome::Rejected(reason),
        _ => ProposalOutcome::Unknown,
    }
}
