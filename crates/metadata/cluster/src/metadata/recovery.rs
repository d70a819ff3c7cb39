//! Recovery from the permanent loss of a majority of the voters.
//!
//! The survivor with the most up-to-date log appends, without a quorum, an entry that makes it the
//! only voter. The other survivors follow it as learners and are promoted as usual.
//!
//! Every member must either take part or be declared lost. An absent member, even a learner, may
//! have applied a different entry at the same epoch, so lost members are fenced permanently.

use std::collections::BTreeSet;
use std::time::Duration;

use helenus_gossip::HostId;

use super::Metadata;
use super::propose::{AGREEMENT_TIMEOUT, Agreement, ChangeOutcome, Proposer};
use super::shared::{Inner, Input, Result};
use super::survey::Survey;
use crate::change::Change;
use crate::error::{MembershipError, MetadataError};
use crate::members::Member;
use crate::state::ClusterState;
use crate::transport::{RequestBody, Response};

/// Added to the highest known term, so that the old group cannot outrank the new leader before all
/// survivors have fenced it.
const TERM_GAP: u64 = 1 << 20;
const FORWARD_TIMEOUT: Duration = Duration::from_secs(10);

impl Metadata {
    /// Restores a Raft group that has permanently lost its majority. The survivor with the most
    /// up-to-date log becomes the only voter, and the members in `lost` are fenced. Waits for the
    /// other survivors to follow.
    ///
    /// # Errors
    ///
    /// Fails, without any change, if a majority or a member in `lost` is reachable, or if any other
    /// member is not.
    pub async fn recover(&self, lost: &[HostId]) -> Result<ChangeOutcome> {
        let inner = &*self.inner;
        let proposer = Proposer::new(inner)?;
        let survey = survey_survivors(&proposer, lost).await?;
        let (leader, _) = survey.most_up_to_date().ok_or(MetadataError::NotRunning)?;
        let response = if leader == inner.host_id {
            Some(force_leadership(inner, &survey).await?)
        } else {
            let body = RequestBody::Recover { lost: lost.to_vec() };
            proposer.call(leader, body, FORWARD_TIMEOUT).await
        };
        let unconfirmed = || MembershipError::RecoveryUnconfirmed(inner.describe_peer(&leader));
        let epoch = match response {
            Some(Response::Accepted(epoch)) => epoch,
            Some(Response::Rejected(reason)) => return Err(MetadataError::Rejected(reason)),
            _ => return Err(unconfirmed().into()),
        };
        if inner.wait_for_epoch(epoch, AGREEMENT_TIMEOUT).await < epoch {
            return Err(unconfirmed().into());
        }
        Ok(proposer.await_agreement(Some(epoch), Agreement::Live(AGREEMENT_TIMEOUT)).await)
    }
}

/// Handles a recovery that another survivor forwarded, repeating its checks.
pub(super) async fn handle_forwarded(inner: &Inner, lost: &[HostId]) -> Result<Response> {
    let survey = survey_survivors(&Proposer::new(inner)?, lost).await?;
    force_leadership(inner, &survey).await
}

/// Checks that the majority is gone, that no member in `lost` is reachable, and that all others are.
async fn survey_survivors(proposer: &Proposer<'_>, lost: &[HostId]) -> Result<Survey> {
    let inner = proposer.inner;
    let survey = Survey::run(proposer, lost).await;
    if survey.check_majority(inner).is_ok() {
        return Err(MembershipError::MajorityIsAlive.into());
    }
    if let Some(host) = lost.iter().find(|host| survey.has_reached(host)) {
        return Err(MembershipError::LostMemberIsAlive(inner.describe_peer(host)).into());
    }
    let state = inner.state.load_full();
    let responders = survey.responders();
    let missing: Vec<String> = (state.members.hosts())
        .filter(|host| !responders.contains(host) && !lost.contains(host) && !state.is_fenced(host))
        .map(|host| inner.describe_peer(&host))
        .collect();
    if missing.is_empty() {
        return Ok(survey);
    }
    Err(MembershipError::UnaccountedMembers(missing.join(" ")).into())
}

async fn force_leadership(inner: &Inner, survey: &Survey) -> Result<Response> {
    let local_report = survey.most_up_to_date().filter(|(host, _)| *host == inner.host_id);
    let last_entry = local_report.ok_or(MembershipError::RecoveryRaced)?.1.last_entry;
    let term = survey.highest_term().saturating_add(TERM_GAP);
    let survivors = survey.responders();
    let input = |reply| Input::Recover { last_entry, term, survivors, reply };
    inner.call_driver(input).await.ok_or(MetadataError::Stopping)
}

/// Returns the changes that make `leader` the only voter and fence all but the `survivors`.
pub(super) fn plan(
    state: &ClusterState,
    leader: HostId,
    survivors: &BTreeSet<HostId>,
) -> Vec<Change> {
    let mut changes = Vec::new();
    for member in state.members.active() {
        let host = member.host_id;
        let voter = member.host_id == leader;
        if member.voter != voter {
            changes.push(Change::PutMember(Member { voter, ..Member::clone(member) }));
        }
        if !survivors.contains(&host) {
            changes.push(Change::MemberLost { host });
        }
    }
    changes
}
