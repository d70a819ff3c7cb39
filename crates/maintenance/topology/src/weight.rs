//! Starts the operations in which this node gains or gives up tokens: its join, and weight changes.
//! Each is divided into [steps](token_steps).

use std::collections::BTreeMap;

use helenus_cluster::change::Change;
use helenus_cluster::config::TokenConfig;
use helenus_cluster::error::{MembershipError, MetadataError, StateError};
use helenus_cluster::members::{Member, MemberState};
use helenus_cluster::operation::OperationId;
use helenus_cluster::operation_plan::transition_member;
use helenus_cluster::ring::{TokenRequest, allocate_tokens};
use helenus_cluster::state::ClusterState;
use helenus_cluster::token_steps;
use helenus_config::units::format_rounded_size;
use helenus_gossip::HostId;
use helenus_request::error::Error;

use crate::disk_usage::ClusterUsage;
use crate::range_movement::RangeMovementDriver;

/// The most tokens that a weight may give to a node.
const TOKENS_MAX: usize = 1024;

impl RangeMovementDriver {
    /// Makes this node a pending replica for its first step, if it is only registered.
    ///
    /// # Errors
    ///
    /// Fails if the metadata log cannot commit the change.
    pub async fn start_join(&self) -> Result<(), MetadataError> {
        let metadata = self.context.metadata();
        let host = metadata.host_id();
        let usage = self.disk_usage().await;
        let mut bytes = 0;
        let plan = |state: &ClusterState| -> Result<_, MetadataError> {
            let member = state.members.get(&host).ok_or(MembershipError::UnknownMember)?;
            if member.state != MemberState::Registered {
                return Ok(Vec::new());
            }
            let mut member = transition_member(state, member, MemberState::Joining)?;
            bytes = added_bytes(state, &member, &usage)?.get(&host).copied().unwrap_or(0);
            // A replacement restores the dead member's replicas, which takes all of its tokens.
            if member.replaces.is_none() {
                member.token_steps =
                    token_steps::plan(&[], &member.tokens, bytes, self.config.step_size);
                member = token_steps::advance(&member).unwrap_or(member);
            }
            Ok(vec![Change::PutMember(member)])
        };
        metadata.change(plan).await?;
        if let Some(shortage) = space_shortage(&usage, &host, bytes) {
            tracing::warn!("JOINING: this node {shortage}; grow its volume, or abort the join");
        }
        Ok(())
    }

    /// Starts to change this node's number of tokens to `weight` times that in `config`, rounded.
    ///
    /// Returns the operation that does so, which may have been running already, or `None` if the
    /// node has that weight. `seed` selects among equally good tokens.
    ///
    /// # Errors
    ///
    /// Fails if the result is not between 1 and 1,024 tokens, if the node is in another operation,
    /// or if a member that would gain data lacks the disk space or does not respond.
    pub async fn set_weight(
        &self,
        weight: f64,
        config: &TokenConfig,
        seed: u64,
    ) -> Result<Option<OperationId>, Error> {
        let num_tokens = (weight * config.num_tokens as f64).round() as usize;
        if !(1..=TOKENS_MAX).contains(&num_tokens) {
            let weight_min = 1.0 / config.num_tokens as f64;
            let weight_max = TOKENS_MAX as f64 / config.num_tokens as f64;
            let mut message = format!(
                "weight {weight} is out of range: use {weight_min:.3} to {weight_max:.0}, which \
                 gives 1 to {TOKENS_MAX} tokens"
            );
            if num_tokens == 0 {
                message += "; to give up all data, run `helenus decommission`";
            }
            return Err(Error::invalid(message));
        }
        let request = TokenRequest { num_tokens, ..config.into() };
        let metadata = self.context.metadata();
        let host = metadata.host_id();
        let usage = self.disk_usage().await;
        let mut has_weight = false;
        let plan = |state: &ClusterState| {
            let member = state.members.get(&host).ok_or(MembershipError::UnknownMember);
            let member = member.map_err(MetadataError::from)?;
            if member.state != MemberState::Normal || state.is_fenced(&host) {
                return Err(Error::invalid("only a normal member can change its weight"));
            }
            if member.target_tokens().len() == num_tokens {
                has_weight = !member.is_moving();
                return Ok(Vec::new());
            }
            let member = self.plan_steps(state, member, request, seed, &usage)?;
            Ok(vec![Change::PutMember(member)])
        };
        let outcome = metadata.change(plan).await?;
        if has_weight {
            return Ok(None);
        }
        Ok(latest_operation(&outcome.state, host))
    }

    fn plan_steps(
        &self,
        state: &ClusterState,
        member: &Member,
        request: TokenRequest,
        seed: u64,
        usage: &ClusterUsage,
    ) -> Result<Member, Error> {
        if member.is_moving()
            && let Some(id) = latest_operation(state, member.host_id)
        {
            return Err(Error::invalid(format!(
                "operation {id} is taking this node to {} tokens: let it finish, or run `helenus \
                 operations abort {id}`",
                member.target_tokens().len()
            )));
        }
        let ring = state.members.full_ring().map_err(StateError::from)?;
        let target = allocate_tokens(&ring, &member.to_ring_member(), request, seed);
        let mut member = Member { token_steps: vec![target.clone()], ..member.clone() };
        let mut total_bytes = 0_u64;
        for (host, bytes) in added_bytes(state, &member, usage)? {
            let problem = match usage.available_bytes(&host) {
                Some(_) => space_shortage(usage, &host, bytes).map(|shortage| {
                    format!("{shortage}; choose a smaller change, grow its volume or add a node")
                }),
                None => Some("would gain data, but does not respond; start or remove it".into()),
            };
            if let Some(problem) = problem {
                return Err(Error::invalid(format!(
                    "cannot go from {} to {} tokens: {} {problem}",
                    member.tokens.len(),
                    target.len(),
                    state.label_of(&host)
                )));
            }
            total_bytes = total_bytes.saturating_add(bytes);
        }
        member.token_steps =
            token_steps::plan(&member.tokens, &target, total_bytes, self.config.step_size);
        Ok(member)
    }
}

fn latest_operation(state: &ClusterState, host: HostId) -> Option<OperationId> {
    let operation = state.operations.all().rfind(|op| op.kind.stepping_host() == Some(host));
    operation.map(|operation| operation.id)
}

/// Returns the members that receive more data if `member` is recorded, with the bytes that they
/// then have to receive in all operations.
fn added_bytes(
    state: &ClusterState,
    member: &Member,
    usage: &ClusterUsage,
) -> Result<BTreeMap<HostId, u64>, MetadataError> {
    let next_state = state.preview(&[Change::PutMember(member.clone())])?;
    let before = usage.incoming_bytes(state)?;
    let mut after = usage.incoming_bytes(&next_state)?;
    after.retain(|host, bytes| *bytes > before.get(host).copied().unwrap_or(0));
    Ok(after)
}

/// Describes the shortage if `host` has reported less free space than `bytes`.
fn space_shortage(usage: &ClusterUsage, host: &HostId, bytes: u64) -> Option<String> {
    let available = usage.available_bytes(host)?;
    if bytes <= available {
        return None;
    }
    Some(format!(
        "would receive about {}, but its disk has space for only {}",
        format_rounded_size(bytes),
        format_rounded_size(available)
    ))
}
