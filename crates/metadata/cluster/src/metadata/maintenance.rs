//! Background maintenance of the membership. Each member keeps its own records current. The leader
//! [places the voters](crate::voters), and demotes dead ones.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{Either, pending, select};
use helenus_gossip::HostId;
use helenus_platform::backoff::{Backoff, Retry};

use super::propose::{AckStatus, COMMIT_TIMEOUT, Proposer};
use super::shared::{Inner, MetadataContext, Result};
use crate::change::Change;
use crate::members::{Member, MemberState, VOTERS_MAX};
use crate::raft::Role;
use crate::state::ClusterState;
use crate::state::authentication;
use crate::transport::Liveness;
use crate::voters::{VoterChange, VoterPlacement};

/// Starts low, because a joining node waits for its promotion.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_secs(1));
/// Time allowed for a learner to prove that it is caught up before promotion.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// Downtime after which a voter is demoted. Longer than a machine takes to reboot.
const VOTER_DEMOTION_TIMEOUT: Duration = Duration::from_secs(5 * 60);

pub(super) async fn run(inner: Arc<Inner>) {
    let Ok(proposer) = Proposer::new(&inner) else { return };
    let context = proposer.context;
    let mut down_voters = DownVoters::default();
    let mut backoff = BACKOFF;
    loop {
        let seen_version = inner.changed.version();
        let liveness_changed =
            context.liveness.changed().map(|signal| signal.changed_since(signal.version()));
        if inner.failure.get().is_some() {
            return;
        }
        let is_leader = inner.raft_status.load().role == Role::Leader;
        let state = inner.state.load_full();
        let now = inner.clock.monotonic();
        let track_liveness = is_leader && can_demote_voter(&state);
        down_voters.update(&state, track_liveness.then_some(&*context.liveness), now);
        let timeout = VOTER_DEMOTION_TIMEOUT;
        #[cfg(feature = "fault-injection")]
        let timeout =
            helenus_platform::fault_injection::VOTER_DEMOTION_TIMEOUT.get().unwrap_or(timeout);
        let dead_voter = down_voters.down_longer_than(timeout, now);
        let mut changes = authentication::plan(&state, inner.host_id, &context.auth);
        let (update, should_retry) = match local_member_update(&state, context, inner.host_id) {
            None if changes.is_empty() && is_leader && !inner.has_left() => {
                next_voter_change(&proposer, &state, dead_voter).await
            }
            local_update => (local_update, false),
        };
        changes.extend(update.map(Change::PutMember));
        if changes.is_empty() {
            let liveness_changed = match liveness_changed {
                // A voter may have gone down, or a learner come up.
                Some(changed) if is_leader => Either::Left(changed),
                _ => Either::Right(pending()),
            };
            let changed = select(inner.changed.changed_since(seen_version), liveness_changed);
            // Retry updates that are needed but not yet possible.
            let delay = if should_retry {
                Some(backoff.next_delay())
            } else {
                backoff.reset();
                down_voters.next_expiry(timeout, now)
            };
            match delay {
                Some(delay) => drop(context.runtime.timeout(delay, changed).await),
                None => drop(changed.await),
            }
            continue;
        }
        let plan = |latest_state: &ClusterState| -> Result<_> {
            // If the state has changed, the update may be obsolete.
            let unchanged = latest_state.epoch == state.epoch;
            Ok(if unchanged { changes.clone() } else { Vec::new() })
        };
        if let Err(error) = proposer.commit(COMMIT_TIMEOUT, plan).await {
            let Retry { delay, is_log_due } = backoff.record_failure();
            if is_log_due {
                tracing::warn!(retry_in = ?delay, %error, "membership maintenance failed, retrying");
            }
            context.runtime.sleep(delay).await;
        }
    }
}

/// The time since which each voter has been down, as observed during this node's leadership.
#[derive(Default)]
struct DownVoters(BTreeMap<HostId, Duration>);

impl DownVoters {
    /// Refreshes the set of down voters. Clears it if `liveness` is `None`.
    fn update(&mut self, state: &ClusterState, liveness: Option<&dyn Liveness>, now: Duration) {
        let previous = std::mem::take(&mut self.0);
        let Some(liveness) = liveness else { return };
        let voters = state.members.active().filter(|member| member.voter);
        let down_hosts = voters.map(|member| member.host_id).filter(|host| !liveness.is_up(host));
        self.0 =
            down_hosts.map(|host| (host, previous.get(&host).copied().unwrap_or(now))).collect();
    }

    fn down_longer_than(&self, timeout: Duration, now: Duration) -> Option<HostId> {
        let is_dead = |since: Duration| now.saturating_sub(since) >= timeout;
        self.0.iter().find(|(_, since)| is_dead(**since)).map(|(host, _)| *host)
    }

    /// Returns the time until the next voter will have been down for `timeout`.
    fn next_expiry(&self, timeout: Duration, now: Duration) -> Option<Duration> {
        let remaining = self.0.values().map(|since| (*since + timeout).saturating_sub(now));
        remaining.filter(|remaining| !remaining.is_zero()).min()
    }
}

/// Returns whether demoting a dead voter could help. With three voters, as with two, the quorum is
/// two.
fn can_demote_voter(state: &ClusterState) -> bool {
    state.members.active().count() > 3
}

/// Returns an update if this node's member record is out of date.
fn local_member_update(
    state: &ClusterState,
    context: &MetadataContext,
    host: HostId,
) -> Option<Member> {
    let recorded =
        state.members.get(&host).filter(|recorded| recorded.state != MemberState::Left)?;
    let local = &context.local_member;
    let mut desired = desired_record(recorded, local, state.members.active().count() == 1);
    if let Some(name) = &local.name
        && state.members.named(name).is_none()
    {
        desired.name = Some(name.clone());
    }
    (desired != **recorded).then_some(desired)
}

/// Returns the record of the member to promote or demote next, and whether to retry later for a
/// promotion that is not yet possible. `dead_voter` has exceeded the demotion timeout.
async fn next_voter_change(
    proposer: &Proposer<'_>,
    state: &ClusterState,
    dead_voter: Option<HostId>,
) -> (Option<Member>, bool) {
    let dead_voter = dead_voter.and_then(|host| state.members.get(&host));
    let with_vote = |member: &Member, voter| Some(Member { voter, ..member.clone() });
    let is_up = |host: &HostId| proposer.context.liveness.is_up(host);
    let placement =
        VoterPlacement::new(&state.members, |host| is_up(host) && !state.is_fenced(host));
    let voter_count = placement.voter_count();
    let candidates = match dead_voter {
        Some(dead_voter) => placement.successors(dead_voter),
        None => match placement.next_change(proposer.inner.host_id, is_up) {
            Some(VoterChange::Promote(candidates)) => candidates,
            Some(VoterChange::Demote(voter)) => {
                let mut others = state.members.raft_config().voters;
                others.remove(&voter.host_id);
                // The failure detector lags, and the remaining voters must keep their majority.
                for host in others {
                    if !is_caught_up(proposer, state, host).await {
                        return (None, true);
                    }
                }
                return (with_vote(voter, false), false);
            }
            None => Vec::new(),
        },
    };
    let mut should_retry = false;
    for candidate in candidates {
        // A lagging voter would be no more useful than a dead one.
        match (is_caught_up(proposer, state, candidate.host_id).await, &dead_voter) {
            (false, _) => should_retry = true,
            (true, Some(dead_voter)) if voter_count >= VOTERS_MAX => {
                return (with_vote(dead_voter, false), false);
            }
            (true, _) => return (with_vote(candidate, true), false),
        }
    }
    // Demoting one of an even number of voters shrinks the quorum without reducing fault tolerance.
    // With an odd number, a dead voter is demoted only if it can be replaced, since it may return
    // while another voter is down.
    if let Some(dead_voter) = dead_voter.filter(|_| voter_count.is_multiple_of(2)) {
        return (with_vote(dead_voter, false), false);
    }
    (None, should_retry)
}

async fn is_caught_up(proposer: &Proposer<'_>, state: &ClusterState, host: HostId) -> bool {
    let deadline = proposer.inner.clock.monotonic() + CATCH_UP_TIMEOUT;
    host == proposer.inner.host_id
        || proposer.await_member(host, state.epoch, deadline).await == AckStatus::Applied
}

/// Returns `recorded` updated with the local configuration. Data center and rack affect replica
/// placement, so they change only in a single-node cluster. A node with a name always keeps its rack.
fn desired_record(recorded: &Member, local: &Member, is_only_member: bool) -> Member {
    let location = if is_only_member { local } else { recorded };
    let rack = if local.name.is_some() { &recorded.rack } else { &location.rack };
    Member {
        internode_address: local.internode_address,
        cql_address: local.cql_address,
        feature_level: local.feature_level,
        data_center: location.data_center.clone(),
        rack: rack.clone(),
        ..recorded.clone()
    }
}
