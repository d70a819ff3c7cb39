//! Operator requests for topology operations, and the progress of an operation as any node sees it.

use std::collections::BTreeSet;
use std::sync::Arc;

use helenus_cluster::change::Change;
use helenus_cluster::checkpoint::CheckpointKey;
use helenus_cluster::error::{MembershipError, MetadataError};
use helenus_cluster::locator::ReplicaLocator;
use helenus_cluster::members::{Member, MemberState};
use helenus_cluster::operation::{OperationKind, OperationPhase, TopologyOperation};
use helenus_cluster::operation_plan::transition_member;
use helenus_cluster::placement::Placement;
use helenus_cluster::state::ClusterState;
use helenus_gossip::HostId;
use helenus_request::error::{Error, Result};
use helenus_storage::model::Token;

use crate::completion::empty_target_data_center;
use crate::sources::RangeReplicas;

/// Returns the changes that remove the dead member `host`. They are empty if its removal is in
/// progress and `force` changes nothing.
///
/// # Errors
///
/// Fails if the member is being replaced or is the last one. Unless `force` is set, fails if the live
/// replicas of one of its ranges may lack acknowledged writes.
pub fn plan_removal(
    state: &ClusterState,
    host: HostId,
    force: bool,
    is_up: &impl Fn(&HostId) -> bool,
) -> Result<Vec<Change>> {
    let member = state.members.get(&host).ok_or(MembershipError::UnknownMember);
    let member = member.map_err(MetadataError::from)?;
    let transition = |next| transition_member(state, member, next).map_err(MetadataError::from);
    let kind = OperationKind::RemoveNode { host };
    if let Some(replacement) = state.members.replacement_of(&host)
        && matches!(
            member.state,
            MemberState::Normal | MemberState::Leaving | MemberState::Removing
        )
    {
        return Err(Error::invalid(format!(
            "{} is being replaced by host {}: let that finish, or abort it with `helenus \
             operations abort`",
            member.internode_address, replacement.host_id
        )));
    }
    match member.state {
        MemberState::Left => Ok(Vec::new()),
        // It owns no ranges.
        MemberState::Registered | MemberState::Joining | MemberState::LeftRing => {
            Ok(vec![Change::PutMember(transition(MemberState::Left)?)])
        }
        MemberState::Removing => {
            let unforced = state.operations.active().filter(|op| op.kind == kind && !op.is_forced);
            let forced = unforced.map(|op| TopologyOperation { is_forced: true, ..op.clone() });
            Ok(forced.filter(|_| force).map(Change::PutOperation).collect())
        }
        MemberState::Normal | MemberState::Leaving => {
            // Demote it now: removals may complete together, and an entry may change only one voter.
            let removing = Member { voter: false, ..transition(MemberState::Removing)? };
            let operation =
                TopologyOperation { is_forced: force, ..state.operations.new_record(kind) };
            let changes = vec![Change::PutMember(removing), Change::PutOperation(operation)];
            if !force {
                check_removal(&state.preview(&changes)?, member, is_up)?;
            }
            Ok(changes)
        }
    }
}

fn check_removal(
    state: &ClusterState,
    member: &Member,
    is_up: &impl Fn(&HostId) -> bool,
) -> Result<()> {
    let mut lost = BTreeSet::new();
    let mut without_quorum = BTreeSet::new();
    for keyspace in state.user_keyspaces() {
        let placement = &Placement::new(state, keyspace, &member.host_id);
        for replicas in placement.end_tokens().map(|token| placement.replicas(token)) {
            let range = RangeReplicas { state, keyspace, placement, replicas };
            if placement.local_index().is_some_and(|index| replicas.natural.contains(&index))
                && range.check_coverage(&member.data_center, is_up).is_err()
            {
                let names =
                    if replicas.natural.len() == 1 { &mut lost } else { &mut without_quorum };
                names.insert(keyspace.name.as_str());
            }
        }
    }
    let problems = [
        ("it holds the only replica of some ranges", lost),
        (
            "too few other replicas of its ranges are up to hold every acknowledged write",
            without_quorum,
        ),
    ];
    let problems = problems.into_iter().filter(|(_, names)| !names.is_empty());
    let problems: Vec<String> = problems
        .map(|(text, names)| format!("{text} (keyspaces: {})", Vec::from_iter(names).join(", ")))
        .collect();
    if problems.is_empty() {
        return Ok(());
    }
    Err(Error::invalid(format!(
        "removing {} would lose data: {}; start the nodes that are down, or accept the loss with \
         --force",
        member.internode_address,
        problems.join(", and ")
    )))
}

/// Returns the record of a new rebuild of `host`.
///
/// # Errors
///
/// Fails if the member is not normal, the keyspace does not exist, or the source data center
/// replicates none of the selected keyspaces.
pub fn plan_rebuild(
    state: &ClusterState,
    host: HostId,
    source_data_center: Option<&str>,
    keyspace_name: Option<&str>,
) -> Result<TopologyOperation> {
    if state.members.get(&host).is_none_or(|member| member.state != MemberState::Normal) {
        return Err(Error::invalid("only a normal member can be rebuilt"));
    }
    let is_selected = |name: &str| keyspace_name.is_none_or(|selected| selected == name);
    let keyspaces: Vec<_> = state.user_keyspaces().filter(|k| is_selected(&k.name)).collect();
    if let Some(name) = keyspace_name.filter(|_| keyspaces.is_empty()) {
        return Err(Error::invalid(format!("keyspace {name} does not exist or is not replicated")));
    }
    if let Some(name) = source_data_center {
        let has_source = keyspaces.iter().any(|keyspace| {
            let placement = Placement::new(state, keyspace, &host);
            let replicas = placement.end_tokens().flat_map(|t| &placement.replicas(t).natural);
            let mut nodes = replicas.filter_map(|index| placement.node(*index));
            nodes.any(|node| node.data_center == name && !node.is_self)
        });
        if !has_source {
            return Err(Error::invalid(format!(
                "no other node in data center {name} replicates {}; `helenus status` lists the \
                 data centers",
                keyspace_name.unwrap_or("any keyspace")
            )));
        }
    }
    let keyspace = keyspace_name.and(keyspaces.first()).map(|keyspace| keyspace.id);
    let source_data_center = source_data_center.map(str::to_owned);
    Ok(state.operations.new_record(OperationKind::Rebuild { host, source_data_center, keyspace }))
}

/// Describes the node or keyspace that an operation applies to.
pub fn subject(state: &ClusterState, operation: &TopologyOperation) -> String {
    let keyspace_name = |id| {
        let keyspace = state.schema.keyspaces().values().find(|keyspace| keyspace.id == id);
        keyspace.map_or("a dropped keyspace", |keyspace| keyspace.name.as_str())
    };
    match &operation.kind {
        OperationKind::Bootstrap { host }
        | OperationKind::Decommission { host }
        | OperationKind::RemoveNode { host }
        | OperationKind::SetWeight { host }
        | OperationKind::Rebuild { host, keyspace: None, .. } => state.label_of(host),
        OperationKind::Rebuild { host, keyspace: Some(keyspace), .. } => {
            format!("{} on {}", keyspace_name(*keyspace), state.label_of(host))
        }
        OperationKind::Replace { host, replaced } => {
            format!("{} by {}", state.label_of(replaced), state.label_of(host))
        }
        OperationKind::ReplicationChange { keyspace } => keyspace_name(*keyspace).to_owned(),
    }
}

/// The progress of an operation according to the metadata log and peer liveness.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OperationProgress {
    /// Token ranges to stream, counted once per keyspace and receiver. Zero outside the streaming
    /// phase.
    pub ranges_total: u64,
    /// Those that have been streamed.
    pub ranges_completed: u64,
    /// The members that have ranges left to stream.
    pub receivers: BTreeSet<HostId>,
    /// What the operation is waiting for, and what an operator can do about it.
    pub waiting: Option<String>,
}

impl OperationProgress {
    /// Computes the progress of `operation` in `state`.
    pub fn new(
        state: &Arc<ClusterState>,
        operation: &TopologyOperation,
        locator: &ReplicaLocator,
    ) -> Self {
        let is_up = |host: &HostId| locator.is_member_up(host);
        let mut progress = OperationProgress::default();
        if operation.phase == OperationPhase::Streaming {
            progress.count_ranges(state, operation, locator);
        }
        let mut needed =
            operation.kind.host().into_iter().chain(progress.receivers.iter().copied());
        let down = needed.find(|host| {
            !is_up(host) && !state.members.has_left(host) && !state.members.is_being_removed(host)
        });
        let suspended = progress.receivers.intersection(&state.suspended).next().map(|host| {
            format!(
                "{} to confirm that it accepts writes; if this lasts, see `helenus status`",
                state.label_of(host)
            )
        });
        let has_streamed = progress.receivers.is_empty();
        let empty_target = empty_target_data_center(state, operation).map(|name| {
            format!(
                "data center {name} has no nodes: add one, alter the keyspace again, or accept \
                 the missing replicas with `helenus operations resume {} --force`",
                operation.id
            )
        });
        let reason = match (operation.phase, down, &operation.kind) {
            (OperationPhase::Completed | OperationPhase::Aborted, ..) => None,
            (OperationPhase::Transition, ..) if state.transition.is_some() => {
                Some(transition_reason(state, operation, &is_up))
            }
            (OperationPhase::Streaming, ..) if empty_target.is_some() => empty_target,
            (_, Some(host), _) => Some(down_reason(state, &host)),
            (OperationPhase::Registered, _, kind) => kind.host().map(|host| {
                let node = state.label_of(&host);
                format!("{node} to start streaming; if this lasts, see its log")
            }),
            (phase, _, OperationKind::Decommission { host })
                if phase == OperationPhase::Transition
                    || has_streamed && !state.has_finished_streaming(host) =>
            {
                let node = state.label_of(host);
                Some(format!("{node} to hand over its hints, batchlog and captured changes"))
            }
            _ if !has_streamed => progress.waiting.take().or(suspended),
            (.., OperationKind::Rebuild { .. }) => None,
            _ if state.transition.is_some() => Some(transition_reason(state, operation, &is_up)),
            _ if !state.skipped_ranges.is_empty() => {
                let hosts = state.skipped_ranges.iter().map(|ranges| state.label_of(&ranges.host));
                let nodes = Vec::from_iter(BTreeSet::from_iter(hosts)).join(", ");
                Some(format!("{nodes} to repair the ranges that a forced operation has skipped"))
            }
            _ => {
                let others = state.operations.active().filter(|other| other.id != operation.id);
                let ids: Vec<String> = others.map(|other| other.id.to_string()).collect();
                let config = state.members.raft_config();
                let down = config.voters.iter().filter(|host| !is_up(host));
                let down: Vec<String> = down.map(|host| state.label_of(host)).collect();
                if !ids.is_empty() {
                    Some(format!("concurrent operations: {}", ids.join(", ")))
                } else if config.voters.len() - down.len() < config.majority() {
                    Some(format!(
                        "a majority of the metadata voters: start {} or, if they are lost \
                         permanently, run `helenus recovermetadata`",
                        down.join(", ")
                    ))
                } else {
                    Some("the metadata leader to change ownership".to_owned())
                }
            }
        };
        OperationProgress { waiting: reason, ..progress }
    }

    fn count_ranges(
        &mut self,
        state: &Arc<ClusterState>,
        operation: &TopologyOperation,
        locator: &ReplicaLocator,
    ) {
        let rebuild = Some(operation).filter(|op| op.kind.is_rebuild());
        let rebuild_id = rebuild.map(|op| op.id);
        let is_up = |host: &HostId| locator.is_member_up(host);
        for keyspace in state.user_keyspaces() {
            let Ok(placement) = &locator.placement(state, keyspace.id) else { continue };
            for token in placement.end_tokens() {
                let replicas = placement.replicas(token);
                let range = RangeReplicas { state, keyspace, placement, replicas };
                for receiver in range.receivers(operation) {
                    let host = receiver.host_id;
                    let key = CheckpointKey { keyspace: keyspace.id, host, rebuild: rebuild_id };
                    self.ranges_total += 1;
                    if state.checkpoints.contains(&key, Token(token))
                        || rebuild.is_none() && state.has_finished_streaming(&host)
                    {
                        self.ranges_completed += 1;
                        continue;
                    }
                    self.receivers.insert(host);
                    if self.waiting.is_none() && !keyspace.tables.is_empty() {
                        let sources =
                            range.select_sources(receiver, rebuild, &is_up, &BTreeSet::new());
                        self.waiting = sources.err().map(|error| error.to_string());
                    }
                }
            }
        }
    }
}

fn down_reason(state: &ClusterState, host: &HostId) -> String {
    let address = state.label_of(host);
    match state.members.get(host).map(|member| member.state) {
        Some(MemberState::Registered | MemberState::Joining) => format!(
            "{address} is down: start it, or its join is aborted after cluster.bootstrap_timeout"
        ),
        _ => format!("{address} is down: start it, replace it, or run `helenus removenode {host}`"),
    }
}

fn transition_reason(
    state: &ClusterState,
    operation: &TopologyOperation,
    is_up: &impl Fn(&HostId) -> bool,
) -> String {
    let reason =
        "the previous replicas to observe the last ownership change and complete a Paxos repair";
    let owners = state.transition.iter().flat_map(|transition| transition.ring.members());
    let hosts = owners.map(|owner| owner.host_id).filter(|host| !state.members.has_left(host));
    let down: Vec<String> = hosts.filter(|h| !is_up(h)).map(|h| state.label_of(&h)).collect();
    if down.is_empty() {
        return format!("{reason}; if this lasts, see `helenus tasks` on the metadata leader");
    }
    format!(
        "{reason}; start or remove {}, or run `helenus operations resume {} --force`",
        down.join(", "),
        operation.id
    )
}
