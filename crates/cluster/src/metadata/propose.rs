//! How a change is made: planned against a state, proposed to the leader, planned again if
//! something was faster, and waited for until every member that is up has applied it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use helenus_platform::runtime::BoxFuture;

use super::apply::Apply;
use super::group::Input;
use super::{Inner, Metadata, Running};
use crate::change::{Change, ProposalId, decode_payload, encode_payload};
use crate::raft::{Config, ENTRY_BYTES_MAX, NodeId};
use crate::state::{ClusterState, schema_changes};
use crate::transport::{Reply, RequestBody};
use crate::wait::{all, within};
use helenus_common::error::{Error, Result};

/// How long a change may take to be decided.
pub(super) const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a change that is decided waits for members to apply it.
pub(super) const AGREEMENT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a proposal may be on its way to the leader.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait for news before proposing again.
const RETRY: Duration = Duration::from_millis(200);

/// A change that has been made.
#[derive(Clone, Debug)]
pub struct Changed {
    /// The state after it, or the newest one if there was nothing to change.
    pub state: Arc<ClusterState>,
    /// Members that are taken for up and have not confirmed that they have applied it.
    pub behind: Vec<NodeId>,
    /// Members that are taken for down, and were not waited for.
    pub away: Vec<NodeId>,
}

/// What is known of a member and a version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Heard {
    /// It has applied it.
    Applied,
    /// It is taken for down.
    Away,
    /// It is up, and has not applied it in time.
    Behind,
}

/// What became of a proposal.
enum Proposed {
    /// It is the entry of this index, unless that is replaced.
    Taken,
    /// Something else is next.
    Conflict,
    /// It cannot be.
    Refused(String),
    /// There is nobody to propose to, or it is not known whether it arrived.
    Unknown,
}

impl Metadata {
    /// Plans changes against the newest state, has them committed durably by a majority, and waits
    /// until this node, and every member that is up, has applied them. Nothing planned means that
    /// nothing is committed. `plan` is called again whenever something else was faster.
    ///
    /// # Errors
    /// Those of `plan`; and if the cluster could not decide in time, in which case the change may
    /// still come.
    pub async fn change(
        &self,
        plan: impl FnMut(&ClusterState) -> Result<Vec<Change>> + Send,
    ) -> Result<Changed> {
        self.inner.change(plan, CHANGE_TIMEOUT, AGREEMENT_TIMEOUT).await
    }

    /// As [`Metadata::change`], in another time: for what takes long to apply.
    ///
    /// # Errors
    /// As there.
    pub async fn change_within(
        &self,
        timeout: Duration,
        plan: impl FnMut(&ClusterState) -> Result<Vec<Change>> + Send,
    ) -> Result<Changed> {
        self.inner.change(plan, timeout, timeout).await
    }

    /// The members that say now that they have applied `version`, which is as safe as their
    /// `IDENTITY`: they will have it after a restart too. Takes some seconds if one is silent.
    ///
    /// # Errors
    /// The metadata is not running.
    pub async fn applied_by(&self, version: u64) -> Result<BTreeSet<NodeId>> {
        let (inner, state) = (&self.inner, self.state());
        let (running, _) = inner.running()?;
        let ask = |host: NodeId| async move {
            if host == inner.host_id {
                return (inner.state.load().version >= version).then_some(host);
            }
            let body = RequestBody::Await { version };
            let reply = inner.call(running, host, body, FORWARD_TIMEOUT).await;
            matches!(reply, Some(Reply::Applied(applied)) if applied >= version).then_some(host)
        };
        let asked = state
            .members
            .present()
            .map(|member| Box::pin(ask(member.host_id)) as BoxFuture<'_, Option<NodeId>>);
        Ok(all(asked.collect()).await.into_iter().flatten().collect())
    }
}

/// The entry that these changes are. What no node could read back must not become one: it would
/// stop every member, and none could start again.
fn payload(
    id: &ProposalId,
    changes: &[Change],
    of_schema: &[helenus_schema::Change],
) -> Result<Vec<u8>> {
    if !of_schema.iter().all(helenus_schema::Change::has_small_types) {
        return Err(Error::invalid("the columns have too many types in their types"));
    }
    let payload = encode_payload(id, changes);
    if payload.len() > ENTRY_BYTES_MAX {
        return Err(Error::invalid(format!(
            "a change of {} bytes is larger than the {ENTRY_BYTES_MAX} that one may have",
            payload.len()
        )));
    }
    decode_payload(&payload).map_err(|error| {
        Error::invalid(format!("a name, an option or a type is over its limit: {}", error.message))
    })?;
    Ok(payload)
}

/// A node that joins, or was away for long, is sent all of the metadata in one message.
const STATE_BYTES_MAX: usize = 16 << 20;

/// Refuses to make the metadata larger than that. What makes them smaller is never refused.
fn check_size(before: &ClusterState, after: &ClusterState) -> Result<()> {
    let bytes = after.encode().len();
    if bytes <= STATE_BYTES_MAX || bytes <= before.encode().len() {
        return Ok(());
    }
    Err(Error::invalid(format!(
        "the schema and the members of the cluster would take {bytes} bytes, and may take \
         {STATE_BYTES_MAX}: drop what is not needed"
    )))
}

impl Inner {
    pub(super) async fn change(
        &self,
        plan: impl FnMut(&ClusterState) -> Result<Vec<Change>> + Send,
        to_decide: Duration,
        to_agree: Duration,
    ) -> Result<Changed> {
        let (running, _) = self.running()?;
        let members = match self.in_turn(running, to_decide, plan).await? {
            Some(version) => self.await_members(running, version, to_agree).await,
            None => Vec::new(),
        };
        let those = |wanted| {
            let found = members.iter().filter(|(_, heard)| *heard == wanted);
            found.map(|(host, _)| *host).collect()
        };
        let (behind, away) = (those(Heard::Behind), those(Heard::Away));
        Ok(Changed { state: self.state.load_full(), behind, away })
    }

    /// As `change`, but waits for this node only.
    pub(super) async fn decided(
        &self,
        plan: impl FnMut(&ClusterState) -> Result<Vec<Change>> + Send,
    ) -> Result<Arc<ClusterState>> {
        let (running, _) = self.running()?;
        self.in_turn(running, CHANGE_TIMEOUT, plan).await?;
        Ok(self.state.load_full())
    }

    async fn in_turn(
        &self,
        running: &Running,
        timeout: Duration,
        plan: impl FnMut(&ClusterState) -> Result<Vec<Change>> + Send,
    ) -> Result<Option<u64>> {
        let deadline = self.clock.monotonic() + timeout;
        let turn = within(&running.runtime, Some(timeout), self.turnstile.enter()).await;
        let Some(_turn) = turn else { return Err(self.undecided(false, timeout)) };
        self.decide(running, deadline, timeout, plan).await
    }

    /// The version that the change was committed as, once this node has applied it.
    async fn decide(
        &self,
        running: &Running,
        deadline: Duration,
        timeout: Duration,
        mut plan: impl FnMut(&ClusterState) -> Result<Vec<Change>> + Send,
    ) -> Result<Option<u64>> {
        let id: ProposalId = running.random.uuid_v4();
        let mut prepared: Option<Vec<helenus_schema::Change>> = None;
        let mut proposed = false;
        loop {
            self.check_failure()?;
            let before = self.state.load_full();
            if let Some(version) = before.version_of(&id) {
                return Ok(Some(version));
            }
            if self.has_left() {
                return Err(Error::server("this node has left the cluster"));
            }
            let left = deadline.saturating_sub(self.clock.monotonic());
            if left.is_zero() || self.is_stopping() {
                return Err(self.undecided(proposed, timeout));
            }
            let changes = plan(&before)?;
            if changes.is_empty() {
                return Ok(None);
            }
            let of_schema = schema_changes(&changes);
            let payload = Bytes::from(payload(&id, &changes, &of_schema)?);
            let after = before.with(before.version + 1, id, &changes)?;
            if !of_schema.is_empty() {
                check_size(&before, &after)?;
            }
            if prepared.as_ref() != Some(&of_schema) && !of_schema.is_empty() {
                let prepare = self.prepare(before.clone(), of_schema.clone(), id);
                match within(&running.runtime, Some(left), prepare).await {
                    Some(done) => done?,
                    None => return Err(self.undecided(proposed, timeout)),
                }
                prepared = Some(of_schema);
            }
            let config = after.members.config();
            let config = (config != before.members.config()).then_some(config);
            let base = before.version;
            let outcome = self.propose(running, base, config, payload).await;
            proposed |= matches!(outcome, Proposed::Taken | Proposed::Unknown);
            let wait = match outcome {
                // Nobody sends this node the entry that takes it out; who is asked again says so.
                Proposed::Taken if after.members.has_left(&self.host_id) => left.min(RETRY),
                Proposed::Taken => left,
                Proposed::Conflict | Proposed::Unknown => left.min(RETRY),
                Proposed::Refused(sentence) => return Err(Error::server(sentence)),
            };
            self.reached(base + 1, wait).await;
        }
    }

    async fn prepare(
        &self,
        before: Arc<ClusterState>,
        changes: Vec<helenus_schema::Change>,
        id: ProposalId,
    ) -> Result<()> {
        let (reply, mut receiver) = helenus_platform::channel::bounded(1);
        self.to_apply(Apply::Prepare { before, changes, id, reply });
        match receiver.recv().await {
            Some(done) => done,
            None => self.check_failure().and(Err(Error::server(super::STOPPED))),
        }
    }

    /// Proposes here if this node leads, and to the leader otherwise.
    async fn propose(
        &self,
        running: &Running,
        base: u64,
        config: Option<Config>,
        payload: Bytes,
    ) -> Proposed {
        let (to_all, of_all) = (config.clone(), payload.clone());
        let input = |reply| Input::Propose { base, config: to_all, payload: of_all, reply };
        // A group that waits for room on the disk answers when there is some.
        let here = within(&running.runtime, Some(FORWARD_TIMEOUT), self.ask(input)).await;
        let Some(here) = here else { return Proposed::Unknown };
        let here = here.unwrap_or(Reply::Elsewhere(None));
        let Reply::Elsewhere(Some(leader)) = here else { return outcome(here) };
        let body = RequestBody::Propose { base, config, payload };
        match self.call(running, leader, body, FORWARD_TIMEOUT).await {
            Some(reply) => outcome(reply),
            None => Proposed::Unknown,
        }
    }

    /// Asks another member.
    pub(super) async fn call(
        &self,
        running: &Running,
        to: NodeId,
        body: RequestBody,
        timeout: Duration,
    ) -> Option<Reply> {
        let address = self.address_of(&to)?;
        let call = running.transport.call(address, self.request(running, to, body));
        let reply = within(&running.runtime, Some(timeout), call).await?.ok()?;
        let reply = Reply::decode(&reply).ok()?;
        self.heed(&reply);
        Some(reply)
    }

    /// Waits until every member that is up has applied `version`; answers how each stands to it.
    async fn await_members(
        &self,
        running: &Running,
        version: u64,
        timeout: Duration,
    ) -> Vec<(NodeId, Heard)> {
        let until = self.clock.monotonic() + timeout;
        let state = self.state.load_full();
        let others = state.members.present().map(|member| member.host_id);
        let others: Vec<NodeId> = others.filter(|host| *host != self.host_id).collect();
        let waits = others.iter().map(|host| {
            let wait = self.await_member(running, *host, version, until);
            Box::pin(wait) as BoxFuture<'_, Heard>
        });
        let reached = all(waits.collect()).await;
        let members: Vec<(NodeId, Heard)> = others.into_iter().zip(reached).collect();
        for (host, _) in members.iter().filter(|(_, heard)| *heard == Heard::Behind) {
            let host_id = uuid::Uuid::from_bytes(*host);
            tracing::warn!(%host_id, version, "a member that is up has not applied the change");
            self.counts.unconfirmed.fetch_add(1, Ordering::Relaxed);
        }
        members
    }

    /// Waits until a member has applied `version`, as long as it is up.
    pub(super) async fn await_member(
        &self,
        running: &Running,
        host: NodeId,
        version: u64,
        until: Duration,
    ) -> Heard {
        loop {
            let left = until.saturating_sub(self.clock.monotonic());
            if !running.liveness.is_up(&host) {
                return Heard::Away;
            }
            if left.is_zero() || self.is_stopping() {
                return Heard::Behind;
            }
            let body = RequestBody::Await { version };
            let reply = self.call(running, host, body, left.min(FORWARD_TIMEOUT)).await;
            if matches!(reply, Some(Reply::Applied(applied)) if applied >= version) {
                return Heard::Applied;
            }
            running.runtime.sleep(left.min(RETRY)).await;
        }
    }

    fn undecided(&self, proposed: bool, timeout: Duration) -> Error {
        self.counts.undecided.fetch_add(1, Ordering::Relaxed);
        let config = self.state.load().members.config();
        let (voters, majority) = (config.voters.len(), config.majority());
        let may = if proposed { "; it may still take effect" } else { "" };
        Error::server(format!(
            "the change was not decided within {timeout:?}: it needs a majority of the members that vote \
             on the metadata, {majority} of {voters}{may}"
        ))
    }
}

fn outcome(reply: Reply) -> Proposed {
    match reply {
        Reply::Taken(_) => Proposed::Taken,
        Reply::Conflict(_) => Proposed::Conflict,
        Reply::Refused(sentence) => Proposed::Refused(sentence),
        _ => Proposed::Unknown,
    }
}
