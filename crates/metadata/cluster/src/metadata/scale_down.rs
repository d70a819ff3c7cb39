//! Both ends of a [`ScaleDown`] request.
//!
//! Its sender is not a member. Like a joining node, it is trusted because it has the cluster's
//! secret or certificate.

use std::net::SocketAddr;
use std::sync::Arc;

use helenus_auth::audit::{AuditEvent, Category, Outcome};
use helenus_gossip::HostId;
use helenus_platform::runtime::Runtime;

use super::join::call_seed;
use super::propose::{COMMIT_TIMEOUT, Proposer};
use super::shared::{Inner, Result};
use super::survey::Survey;
use crate::error::{MembershipError, MetadataError};
use crate::health::Condition;
use crate::members::Member;
use crate::scale_down::ScaleDown;
use crate::state::ClusterState;
use crate::transport::{Liveness, MetadataTransport, RequestBody, Response, ScaleDownStatus};

/// Asks the member at `seed` to decommission the surplus members. The request is idempotent.
/// With `has_started`, it does not start an aborted decommission again.
///
/// # Errors
///
/// Fails if that member is unreachable, or cannot decide. A retry may succeed.
pub async fn request_scale_down(
    runtime: &Arc<dyn Runtime>,
    transport: &dyn MetadataTransport,
    sender: (HostId, SocketAddr),
    seed: SocketAddr,
    target: &ScaleDown,
    has_started: bool,
) -> Result<ScaleDownStatus> {
    let body = RequestBody::ScaleDown { target: target.clone(), has_started };
    let reason = match call_seed(runtime, transport, sender, seed, body).await {
        Ok(Response::ScaleDown(status)) => return Ok(status),
        Ok(Response::Rejected(reason)) => reason,
        Ok(_) => "unexpected response".to_owned(),
        Err(error) => error.to_string(),
    };
    Err(MetadataError::Rejected(format!("{seed}: {reason}")))
}

pub(super) async fn handle(
    inner: &Inner,
    sender: SocketAddr,
    target: &ScaleDown,
    has_started: bool,
) -> Result<Response> {
    let proposer = Proposer::new(inner)?;
    // The sender stops the nodes once none is listed, so the list must not be outdated.
    let survey = Survey::run(&proposer, &[]).await;
    let live = survey.responders();
    if survey.check_majority(inner).is_err() {
        // This is no rejection: the member may be cut off or have left, so the sender asks another.
        target.plan(&inner.state.load(), &live)?;
        return Err(MetadataError::Rejected("it reaches too few other members".to_owned()));
    }
    let latest = survey.most_up_to_date().map_or(0, |(_, report)| report.last_entry.1);
    if inner.wait_for_epoch(latest, COMMIT_TIMEOUT).await < latest {
        return Err(MetadataError::Rejected("its metadata is out of date".to_owned()));
    }
    let is_aborted = |state: &ClusterState| has_started && target.is_aborted(state);
    let liveness = &*proposer.context.liveness;
    let plan = |state: &ClusterState| -> Result<Vec<_>> {
        if is_aborted(state) {
            return Ok(Vec::new());
        }
        let changes = target.plan(state, &live)?;
        // Once the decommissions have started, the sender reports a rejection and keeps waiting.
        if has_started || !changes.is_empty() {
            check_receivers(state, target, &survey, liveness)?;
        }
        Ok(changes)
    };
    let audit = |outcome, error| {
        let Some(log) = proposer.context.audit.enabled() else { return };
        let ScaleDown { prefix, replicas, .. } = target;
        let command = format!("scaledown --prefix {prefix} --replicas {replicas}");
        let event = AuditEvent::new(Category::Admin, command, outcome);
        log.record(AuditEvent { address: Some(sender), error, ..event });
    };
    match proposer.commit(COMMIT_TIMEOUT, plan).await {
        Ok(None) => {}
        Ok(Some(_)) => {
            tracing::warn!("scaling {}* down to {}", target.prefix, target.replicas);
            audit(Outcome::Changed, None);
        }
        Err(MetadataError::Membership(reason)) => {
            if !has_started {
                audit(Outcome::Failed, Some(reason.to_string()));
            }
            return Ok(Response::ScaleDown(ScaleDownStatus::Rejected(reason.to_string())));
        }
        Err(error) => {
            if !has_started {
                audit(Outcome::Unknown, Some(error.to_string()));
            }
            return Err(error);
        }
    }
    let state = inner.state.load_full();
    if is_aborted(&state) {
        return Ok(Response::ScaleDown(ScaleDownStatus::Aborted));
    }
    let mut names = Vec::from_iter(target.surplus(&state).into_iter().map(Member::label));
    names.sort();
    if names.is_empty() {
        return Ok(Response::ScaleDown(ScaleDownStatus::Complete));
    }
    Ok(Response::ScaleDown(ScaleDownStatus::Leaving(names.join(", "))))
}

/// Checks that the members that remain can store the data of those that have yet to leave.
fn check_receivers(
    state: &ClusterState,
    target: &ScaleDown,
    survey: &Survey,
    liveness: &dyn Liveness,
) -> Result<(), MembershipError> {
    if target.surplus(state).is_empty() {
        return Ok(());
    }
    for member in state.members.active().filter(|member| !target.is_surplus(member)) {
        if survey.is_drained(&member.host_id) {
            return Err(MembershipError::MemberIsDrained(member.label()));
        }
        let conditions = liveness.conditions(&member.host_id);
        if conditions.contains(Condition::DiskFull) || conditions.contains(Condition::DiskFailed) {
            return Err(MembershipError::MemberCannotWrite(member.label()));
        }
    }
    Ok(())
}
