//! What follows from the state by itself: every member keeps its own entry right, and the leader
//! sees to it that there are enough voters, that none of them is one that is gone, and that the
//! feature level is as high as all allow.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::propose::Heard;
use super::{Inner, Running};
use crate::change::Change;
use crate::members::{Member, MemberState, VOTERS_MAX};
use crate::raft::Role;
use crate::state::ClusterState;
use crate::transport::Liveness;
use crate::wait::within;

/// How long to wait after something that could not be done.
const RETRY: Duration = Duration::from_secs(1);
/// How long a member may take to show that it keeps up, before it is made a voter.
const PROOF_TIMEOUT: Duration = Duration::from_secs(2);
/// How often the leader looks who is up where a voter can be spared.
const WATCH: Duration = Duration::from_secs(5);
/// How long a voter of a node's cluster may be away before it votes no more: longer than a machine takes to
/// start again.
pub const VOTER_PATIENCE: Duration = Duration::from_secs(5 * 60);

pub(super) async fn run(inner: Arc<Inner>, running: Running) {
    let mut away = Away::default();
    loop {
        let epoch = inner.moved.epoch();
        if inner.is_stopping() || inner.failure.get().is_some() {
            return;
        }
        let leads = inner.standing.load().role == Role::Leader;
        let state = inner.state.load_full();
        let now = inner.clock.monotonic();
        let is_watched = leads && can_spare_a_voter(&state);
        away.look(&state, is_watched.then_some(&*running.liveness), now);
        let lost = away.longer_than(running.voter_patience, now);
        let (due, wanted) = match own_entry(&state, &running, inner.host_id) {
            None if leads && !inner.has_left() => due(&inner, &running, &state, lost).await,
            own => (own, false),
        };
        let Some(due) = due else {
            let moved = inner.moved.wait_past(epoch);
            // What is wanted and was not possible is tried again.
            let timeout = wanted.then_some(RETRY).or(is_watched.then_some(WATCH));
            within(&running.runtime, timeout, moved).await;
            continue;
        };
        let plan = |now: &ClusterState| {
            // Planned anew: what was due may have been done.
            let still = now.version == state.version;
            Ok(if still { vec![due.change()] } else { Vec::new() })
        };
        if let Err(error) = inner.decided(plan).await {
            tracing::warn!(%error, "upkeep of the members has to wait");
            running.runtime.sleep(RETRY).await;
        }
    }
}

/// Something that should be changed.
enum Due {
    /// This node is known otherwise than it is.
    Own(Member),
    /// A member should vote.
    Promote(Member),
    /// A member should vote no more.
    Demote(Member),
    /// Everybody supports more.
    Level(u32),
}

impl Due {
    fn change(&self) -> Change {
        match self {
            Due::Own(member) => Change::PutMember(member.clone()),
            Due::Promote(member) => Change::PutMember(Member { voter: true, ..member.clone() }),
            Due::Demote(member) => Change::PutMember(Member { voter: false, ..member.clone() }),
            Due::Level(level) => Change::FeatureLevel(*level),
        }
    }
}

/// Voters that are away, and since when, as this member has seen while it led.
#[derive(Default)]
struct Away(BTreeMap<[u8; 16], Duration>);

impl Away {
    /// Looks who is up; without `liveness` all is forgotten.
    fn look(&mut self, state: &ClusterState, liveness: Option<&dyn Liveness>, now: Duration) {
        let before = std::mem::take(&mut self.0);
        let Some(liveness) = liveness else { return };
        let voters = state.members.present().filter(|member| member.voter);
        let away = voters.map(|member| member.host_id).filter(|host| !liveness.is_up(host));
        self.0 = away.map(|host| (host, before.get(&host).copied().unwrap_or(now))).collect();
    }

    fn longer_than(&self, patience: Duration, now: Duration) -> Option<[u8; 16]> {
        let is_lost = |since: Duration| now.saturating_sub(since) >= patience;
        self.0.iter().find(|(_, since)| is_lost(**since)).map(|(host, _)| *host)
    }
}

/// Whether a voter that is gone may be one too many: of three, as of two, two are a majority.
fn can_spare_a_voter(state: &ClusterState) -> bool {
    state.members.present().count() > 3
}

/// This node, if it is known otherwise than it is.
fn own_entry(state: &ClusterState, running: &Running, host: [u8; 16]) -> Option<Due> {
    let known = state.members.get(&host).filter(|known| known.state != MemberState::Left)?;
    let right = as_it_is(known, &running.own, state.members.present().count() == 1);
    (right != **known).then_some(Due::Own(right))
}

/// What the leader should change first, and whether more is wanted that is not possible now. `lost` is a
/// voter that is taken for gone.
async fn due(
    inner: &Inner,
    running: &Running,
    state: &ClusterState,
    lost: Option<[u8; 16]>,
) -> (Option<Due>, bool) {
    let members = &state.members;
    let lost = lost.and_then(|host| members.get(&host)).map(|lost| Member::clone(lost));
    let voters = members.present().filter(|member| member.voter).count();
    let is_ready = |member: &&Arc<Member>| {
        let waits = member.state == MemberState::Normal && !member.voter;
        waits && running.liveness.is_up(&member.host_id)
    };
    let mut is_wanted = false;
    if voters < VOTERS_MAX || lost.is_some() {
        for next in members.present().filter(is_ready) {
            // Who does not keep up would be no more use than who is gone.
            let until = inner.clock.monotonic() + PROOF_TIMEOUT;
            let heard = inner.await_member(running, next.host_id, state.version, until).await;
            match (heard == Heard::Applied, &lost) {
                (false, _) => is_wanted = true,
                (true, Some(lost)) if voters >= VOTERS_MAX => {
                    return (Some(Due::Demote(lost.clone())), false);
                }
                (true, _) => return (Some(Due::Promote(Member::clone(next))), false),
            }
        }
    }
    // One fewer than an even number is as safe, and needs fewer for a majority. Of an odd number a lost
    // one goes only if another takes its place: it may come back when one more is away.
    if let Some(lost) = lost.filter(|_| voters % 2 == 0) {
        return (Some(Due::Demote(lost)), false);
    }
    let supported = members.present().map(|member| member.feature_level).min();
    let level = supported.filter(|supported| *supported > state.feature_level);
    (level.map(Due::Level), is_wanted)
}

/// A member as it says it is. Where its data lies is changed only while there is nobody who relies
/// on it.
fn as_it_is(known: &Member, own: &Member, alone: bool) -> Member {
    let place = if alone { own } else { known };
    Member {
        internode_address: own.internode_address,
        cql_address: own.cql_address,
        feature_level: own.feature_level,
        data_center: place.data_center.clone(),
        rack: place.rack.clone(),
        ..known.clone()
    }
}
