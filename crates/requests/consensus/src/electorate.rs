//! The voters of a Paxos round, and the collection of a quorum of their responses.
//!
//! A quorum is what a QUORUM or LOCAL_QUORUM write requires, so a pending replica adds a vote and
//! never replaces one. During an ownership transition, it must also intersect every quorum of the
//! previous replicas. The transition ends only after a Paxos repair, and the new replicas form
//! quorums of their own only from then on.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use cql_lite::wire::{Consistency, ErrorKind, ResponseCounts};
use futures_util::FutureExt;
use futures_util::future::{Either, OptionFuture};
use helenus_cluster::consistency_level::BlockFor;
use helenus_cluster::placement::{NodeIndex, NodeIndexes, Placement, Replicas};
use helenus_cluster::quorums::quorum;
use helenus_cluster::speculative_retry::SpeculativeRetry;
use helenus_cluster::state::ClusterState;
use helenus_coordinator::{Partition, response_counts};
use helenus_internode::{Call, Encoded, Failure, RequestError};
#[cfg(feature = "fault-injection")]
use helenus_platform::fault_injection::InjectedFault;
use helenus_platform::invariant;
use helenus_platform::stripe::LocalArc;
use helenus_replica::failure::{self, ReplicaFailure};
use helenus_replica::paxos_table::Ballot;
use helenus_replica::{ReplicaError, WriteSpace};
use helenus_request::context::RequestContext;
use helenus_request::error::{Error, Result};
use helenus_storage::model::TableId;

use crate::Paxos;
use crate::message::{Phase, Report, Request, Response, Vote};

/// A round contacts the spare voters once it has taken this many times the average.
const SPECULATION_ROUNDS: u32 = 4;
const SPECULATION_DELAY_MIN: Duration = Duration::from_millis(5);
/// Ballots that are at most this far apart were taken from clocks that show the same time.
pub(super) const RECENT_BALLOT_MICROS: i64 = 10_000_000;

/// Returns whether `present` replicas intersect every quorum of `factor` replicas, or are all of the
/// `remaining` ones that have not left and are not being removed.
pub fn intersects_quorums(factor: usize, remaining: usize, present: usize) -> bool {
    debug_assert!(present <= remaining, "only remaining replicas are counted");
    present == remaining || present + quorum(factor) > factor
}

/// Returns the groups of replicas that formed quorums before an ownership transition.
fn previous_groups(
    placement: &Placement,
    token: i64,
    consistency: Consistency,
    ends_transition: bool,
) -> Vec<(usize, Vec<NodeIndex>)> {
    let Some(previous) = &placement.replicas(token).previous else { return Vec::new() };
    #[cfg(feature = "fault-injection")]
    if InjectedFault::SkipPaxosRepairOnRangeMovement.is_active() {
        return Vec::new();
    }
    let factors = placement.factors_before_transition();
    let global = (factors.total(), previous.clone());
    let Some(local_factor) = placement.local_factor(factors) else { return vec![global] };
    let mut local = (local_factor, previous.clone());
    local.1.retain(|index| placement.node(*index).is_some_and(|node| node.is_local_dc));
    match consistency {
        Consistency::LocalSerial => vec![local],
        // A data center that loses its replicas resolves its own transactions at SERIAL.
        _ if ends_transition && placement.local_factor(&placement.factors) == Some(0) => {
            vec![global, local]
        }
        _ => vec![global],
    }
}

/// The reports of a quorum.
pub(super) struct Reports {
    pub(super) reports: Vec<(NodeIndex, Report)>,
    /// The acceptors that may have lost state.
    pub(super) incomplete: Vec<NodeIndex>,
}

/// The reason that a round did not reach a quorum.
pub(super) enum RoundError {
    /// An acceptor requires a ballot above this one.
    Preempted(Ballot),
    /// An acceptor has newer metadata than this epoch.
    StaleMetadata(u64),
    /// Too many acceptors failed or timed out.
    NoQuorum(ResponseCounts, Vec<ReplicaFailure>),
}

/// The acceptors of one partition under one cluster state.
pub(super) struct Electorate {
    pub(super) state: Arc<ClusterState>,
    pub(super) placement: LocalArc<Placement>,
    /// The replicas that count toward `block_for`.
    pub(super) replicas: Arc<Replicas>,
    /// SERIAL or LOCAL_SERIAL.
    consistency: Consistency,
    block_for: BlockFor,
    /// Groups of previous replicas whose quorums must be intersected, with their replication factor.
    previous: Vec<(usize, Vec<NodeIndex>)>,
    /// The live replicas whose votes count: this node, then the others in order of preference.
    voters: NodeIndexes,
    /// The number of voters that a round contacts at first.
    contact_count: AtomicUsize,
}

/// The votes that a transaction needs.
#[derive(Debug, Clone, Copy)]
pub struct PaxosQuorum {
    /// The level of the rounds, which may be stronger than the requested one.
    pub consistency: Consistency,
    /// The number of votes that complete a round.
    pub votes: usize,
    /// The number of live replicas that may vote.
    pub voters: usize,
    /// Whether this node is the only voter, which lets it skip Paxos.
    pub is_only_voter: bool,
}

impl Paxos {
    /// Returns the quorum of a transaction on `partition` at the serial `consistency`. Sends no
    /// request.
    ///
    /// # Errors
    ///
    /// Returns Unavailable if too few voters are up.
    pub fn explain(&self, partition: &Partition, consistency: Consistency) -> Result<PaxosQuorum> {
        let consistency = self.effective_consistency(partition, consistency);
        let electorate = Electorate::new(self, partition, consistency, false)?;
        Ok(PaxosQuorum {
            consistency,
            votes: electorate.contact_count.load(Ordering::Relaxed),
            voters: electorate.voters.len(),
            is_only_voter: self.is_only_voter(partition),
        })
    }

    /// Returns the level at which a client's rounds on `partition` run.
    ///
    /// Local quorums do not intersect those of a transaction. Once `transactional_mode` is off, they
    /// could still miss the updates that were made with global quorums.
    pub(crate) fn effective_consistency(
        &self,
        partition: &Partition,
        requested: Consistency,
    ) -> Consistency {
        if requested == Consistency::LocalSerial
            && self.metadata.borrow_state().transaction_state(partition.table).is_some()
        {
            return Consistency::Serial;
        }
        requested
    }
}

impl Electorate {
    /// Selects the voters under the current cluster state.
    ///
    /// The repair that ends a transition runs only once no read can use the previous replicas. Its
    /// rounds therefore need no more of them than it takes to intersect their quorums.
    ///
    /// # Errors
    ///
    /// Returns Unavailable if too few are up, and fails if the table has been dropped.
    pub(super) fn new(
        paxos: &Paxos,
        partition: &Partition,
        consistency: Consistency,
        ends_transition: bool,
    ) -> Result<Electorate> {
        let state = paxos.metadata.state();
        let locator = &paxos.locator;
        if state.schema.table_by_id(partition.table).is_none() {
            return Err(Error::invalid("the table no longer exists"));
        }
        let mut placement = locator.placement(&state, partition.keyspace)?;
        let token = partition.key.token.0;
        let previous = previous_groups(&placement, token, consistency, ends_transition);
        if ends_transition {
            placement = placement.after_transition().clone().into();
        }
        let replicas = placement.replicas(token).clone();
        let (mut voters, block_for) =
            locator.write_targets(&placement, &replicas, write_quorum(consistency));
        placement.ensure_available(consistency, &block_for, &voters)?;
        voters.retain(|index| placement.count_toward(&block_for, &[*index]) > 0);
        for index in previous.iter().flat_map(|(_, group)| locator.alive(&placement, group)) {
            if !voters.contains(&index) {
                voters.push(index);
            }
        }
        paxos.coordinator.read_planner().sort_voters(&placement, &mut voters, token);
        let contact_count = AtomicUsize::new(0);
        let electorate = Electorate {
            state,
            placement,
            replicas,
            consistency,
            block_for,
            previous,
            voters,
            contact_count,
        };
        let voters = &electorate.voters;
        let Some(count) = (1..=voters.len()).find(|count| electorate.is_quorum(&voters[..*count]))
        else {
            let alive = electorate.counts(&electorate.voters).received;
            let message = format!(
                "Cannot achieve consistency level {consistency}: the partition has just moved, and \
                 too few of its previous replicas are up"
            );
            let kind = ErrorKind::Unavailable { consistency, required: alive + 1, alive };
            return Err(Error::new(kind, message));
        };
        debug_assert!(
            consistency != Consistency::Serial
                || 2 * count > electorate.placement.replication_factor(),
            "any two quorums intersect"
        );
        debug_assert!(
            (1..voters.len()).all(|index| !voters[..index].contains(&voters[index])),
            "no replica votes twice"
        );
        debug_assert!(
            electorate.placement.resolve_nodes(&voters[1..]).iter().all(|node| !node.is_self),
            "this node is the first voter, or none"
        );
        electorate.contact_count.store(count, Ordering::Relaxed);
        Ok(electorate)
    }

    /// Returns whether a write on `nodes` is on a quorum.
    pub(super) fn is_write_quorum(&self, nodes: &[NodeIndex]) -> bool {
        if self.previous.is_empty() {
            return self.placement.is_satisfied(&self.block_for, nodes);
        }
        let Replicas { natural, pending, .. } = &*self.replicas;
        let mut nodes = nodes.to_vec();
        nodes.retain(|index| natural.contains(index) || pending.contains(index));
        self.placement.is_satisfied(&self.block_for, &nodes)
    }

    pub(super) fn is_quorum(&self, nodes: &[NodeIndex]) -> bool {
        let is_intersected = |(factor, group): &(usize, Vec<NodeIndex>)| {
            intersects_quorums(
                *factor,
                group.len(),
                group.iter().filter(|index| nodes.contains(index)).count(),
            )
        };
        self.is_write_quorum(nodes) && self.previous.iter().all(is_intersected)
    }

    /// Returns whether the votes of `nodes` decide a round. Acceptors that may have lost state,
    /// `incomplete`, count only if every remaining replica votes.
    fn is_decisive(&self, nodes: &[NodeIndex], incomplete: &[NodeIndex]) -> bool {
        if incomplete.is_empty() {
            return self.is_quorum(nodes);
        }
        let mut complete = nodes.to_vec();
        complete.retain(|index| !incomplete.contains(index));
        let is_required = |index: &&NodeIndex| {
            let node = self.placement.node(**index);
            node.is_some_and(|node| !self.state.members.is_being_removed(&node.host_id))
        };
        let natural = self.replicas.natural.iter().filter(|index| self.serves_reads(**index));
        let replicas = natural.chain(self.previous.iter().flat_map(|(_, group)| group));
        self.is_quorum(&complete)
            || self.is_quorum(nodes)
                && replicas.filter(is_required).all(|index| nodes.contains(index))
    }

    /// Returns whether every write of `table` has been a Paxos value, so that nothing can shadow
    /// the next one. A sole replica writes without ballots, and its clock may be set back.
    pub(super) fn has_only_paxos_values(&self, table: TableId) -> bool {
        let transactions = self.state.transaction_state(table);
        transactions.is_some_and(|transactions| transactions.fence_epoch == 0)
            && !self.placement.has_or_had_one_replica()
    }

    /// Returns whether a voter's data counts toward a read at this consistency level.
    pub(super) fn serves_reads(&self, index: NodeIndex) -> bool {
        self.replicas.natural.contains(&index)
            && self.placement.count_toward(&self.placement.block_for(self.consistency), &[index])
                > 0
    }

    pub(super) fn counts(&self, nodes: &[NodeIndex]) -> ResponseCounts {
        let received = self.placement.count_toward(&self.block_for, nodes);
        response_counts(self.consistency, received, self.block_for.total())
    }

    pub(super) fn request(
        &self,
        partition: &Partition,
        phase: Phase,
        space: WriteSpace,
    ) -> Request {
        let placement_epoch = self.state.required_epoch();
        let is_local = matches!(self.placement.block_for(self.consistency), BlockFor::LocalDc(_));
        let partition = partition.clone();
        Request { placement_epoch, is_local, priority: None, space, partition, phase }
    }

    /// Returns a function that sends `request` to a voter, unless that is this node.
    fn sender(
        &self,
        paxos: &Paxos,
        context: &RequestContext,
        request: &Request,
    ) -> impl FnMut(NodeIndex) -> Option<Call<Encoded<Response>>> {
        let mut payload = None;
        move |index| {
            let node = self.placement.node(index).filter(|node| !node.is_self)?;
            let internode = &paxos.coordinator.peers()?.internode;
            let payload = payload.get_or_insert_with(|| request.encode()).clone();
            Some(internode.call(&node.target, payload, context.deadline, context.trace.as_ref()))
        }
    }

    /// Returns this node's index if it is a voter.
    fn local_voter(&self) -> Option<NodeIndex> {
        let first = self.voters.first().copied();
        first.filter(|index| self.placement.node(*index).is_some_and(|node| node.is_self))
    }

    /// Sends `request` to all voters without waiting for any. It may be lost.
    pub(super) fn notify(&self, paxos: &Paxos, context: &RequestContext, request: &Request) {
        let mut send = self.sender(paxos, context, request);
        for index in &self.voters {
            send(*index);
        }
        if self.local_voter().is_some()
            && let Some(Ok((_, position))) =
                paxos.vote(context, request, paxos.metadata.host_id()).now_or_never()
        {
            paxos.replica.submit(position);
        }
    }

    /// Runs a round and returns the reports of a quorum. Those of a proposal are empty.
    ///
    /// Contacts only a quorum, and the other voters if one of those fails or is slow. Gives up at the
    /// first rejection, because the remaining voters may be down. The exception is a voter that
    /// rejects a repair's proposal for a much later time. It may have taken a jump of the clocks for
    /// its downtime, and ballots never decrease, so the others are tried first.
    pub(super) async fn run_round(
        &self,
        paxos: &Paxos,
        context: &RequestContext,
        request: &Request,
        is_repair: bool,
    ) -> std::result::Result<Reports, RoundError> {
        let local = self.local_voter();
        let local_vote = pin!(async {
            let failed = |error: ReplicaError| RequestError::Failed(error.into());
            let (response, position) =
                paxos.vote(context, request, paxos.metadata.host_id()).await.map_err(failed)?;
            paxos.replica.wait_until_durable(position).await.map_err(failed)?;
            Ok(response)
        });
        let mut local_vote = Some(local_vote);
        let mut send = self.sender(paxos, context, request);
        let mut retry = SpeculativeRetry::new(&*paxos.runtime, &self.voters, |index| {
            match local_vote.take_if(|_| local == Some(*index)) {
                Some(vote) => Either::Left(vote),
                None => Either::Right(OptionFuture::from(send(*index)).map(decode)),
            }
        });
        let started_at = paxos.clock.monotonic();
        let first_contacts = retry.contact(self.contact_count.load(Ordering::Relaxed));
        let mut spares_contacted_at = started_at;
        let mut reports = Vec::new();
        let mut agreed = NodeIndexes::new();
        let mut failures = Vec::new();
        let mut incomplete = Vec::new();
        let mut later_ballot = None;
        let time_remaining = || context.deadline.saturating_sub(paxos.clock.monotonic());
        let usual_delay = usual_speculation_delay(paxos);
        let speculation_delay = usual_delay.min(context.deadline.saturating_sub(started_at) / 4);
        // A short `USING TIMEOUT` says nothing about the voters, which other requests need too.
        let is_hurried = context.timeout.is_some() && speculation_delay < usual_delay;
        let delay = |has_spare| Some(if has_spare { speculation_delay } else { time_remaining() });
        'votes: loop {
            let Some((&index, result)) = retry.next_response(delay).await else {
                if !is_hurried {
                    for index in retry.pending().filter(|index| local != Some(**index)) {
                        self.deprioritize(paxos, *index);
                    }
                }
                if retry.contact(self.widen_contacts()).is_empty() {
                    break;
                }
                spares_contacted_at = paxos.clock.monotonic();
                continue;
            };
            debug_assert!(!agreed.contains(&index), "a voter responds once per round");
            let now = paxos.clock.monotonic();
            let is_spare = !first_contacts.contains(&index);
            let latency =
                now.saturating_sub(if is_spare { spares_contacted_at } else { started_at });
            if result.is_ok() && local != Some(index) {
                self.record_success(paxos, index, latency, now);
            }
            if result.is_err() && !is_hurried {
                self.deprioritize(paxos, index);
            }
            let is_proposal = matches!(request.phase, Phase::Propose(..));
            incomplete.extend(
                result.as_ref().is_ok_and(|response| response.is_incomplete).then_some(index),
            );
            match result.map(|response| response.vote) {
                Ok(Vote::Rejected(ballot)) if is_repair && is_much_later(ballot, request) => {
                    later_ballot = later_ballot.max(Some(ballot));
                }
                Ok(Vote::Rejected(ballot)) => return Err(RoundError::Preempted(ballot)),
                Ok(Vote::Accepted) if is_proposal => agreed.push(index),
                Ok(Vote::Report(report)) if !is_proposal => {
                    agreed.push(index);
                    reports.push((index, report));
                }
                Err(RequestError::Failed(error)) if failure::requires_replan(&error) => {
                    return Err(RoundError::StaleMetadata(self.state.epoch));
                }
                Err(RequestError::Failed(error)) => {
                    let address = self.placement.node(index).map(|node| node.target.address);
                    failures.extend(address.map(|address| (address, failure::reason(error.code))));
                }
                Ok(_) | Err(_) => {}
            }
            if self.is_decisive(&agreed, &incomplete) {
                invariant!(agreed.len() >= self.block_for.total(), "a round needs a quorum");
                // The wait for a silent voter must not count. It is a multiple of the average, so
                // each wait would lengthen the next.
                if !matches!(request.phase, Phase::Probe(_)) {
                    paxos.record_round(latency);
                }
                return Ok(Reports { reports, incomplete });
            }
            loop {
                let pending = retry.pending().copied();
                let possible: NodeIndexes = agreed.iter().copied().chain(pending).collect();
                if self.is_decisive(&possible, &incomplete) {
                    break;
                }
                if retry.contact(self.widen_contacts()).is_empty() {
                    break 'votes;
                }
                spares_contacted_at = now;
            }
        }
        let no_quorum = || RoundError::NoQuorum(self.counts(&agreed), failures);
        Err(later_ballot.map_or_else(no_quorum, RoundError::Preempted))
    }

    /// Makes later rounds contact all voters at once, and returns their number.
    fn widen_contacts(&self) -> usize {
        self.contact_count.store(self.voters.len(), Ordering::Relaxed);
        self.voters.len()
    }

    /// Makes later requests prefer other replicas to one that failed or was slow.
    fn deprioritize(&self, paxos: &Paxos, index: NodeIndex) {
        if let Some((peers, node)) = paxos.coordinator.peers().zip(self.placement.node(index)) {
            let now = paxos.clock.monotonic();
            peers.reads.latencies.record_failure(&node.host_id, Duration::ZERO, now);
        }
    }

    /// Undoes a part of [`Self::deprioritize`].
    fn record_success(&self, paxos: &Paxos, index: NodeIndex, latency: Duration, now: Duration) {
        if let Some((peers, node)) = paxos.coordinator.peers().zip(self.placement.node(index)) {
            peers.reads.latencies.record_success(&node.host_id, latency, now);
        }
    }
}

/// Returns whether `request` is a proposal, and `ballot` was taken from a much later time.
fn is_much_later(ballot: Ballot, request: &Request) -> bool {
    let Phase::Propose(proposed, _) = request.phase else { return false };
    ballot.0.saturating_sub(proposed.0) > RECENT_BALLOT_MICROS
}

/// Decodes a remote vote. `None` stands for a voter that this node has no means to contact.
fn decode(
    response: Option<std::result::Result<Encoded<Response>, RequestError>>,
) -> std::result::Result<Response, RequestError> {
    Response::decode(&response.ok_or(RequestError::Stopped)??)
        .map_err(|error| RequestError::Failed(Failure::new(failure::MALFORMED, error.to_string())))
}

/// Returns the write consistency level that has the same quorums as a serial one.
pub(super) fn write_quorum(serial: Consistency) -> Consistency {
    match serial {
        Consistency::LocalSerial => Consistency::LocalQuorum,
        _ => Consistency::Quorum,
    }
}

pub(super) fn usual_speculation_delay(paxos: &Paxos) -> Duration {
    (paxos.round_time() * SPECULATION_ROUNDS).max(SPECULATION_DELAY_MIN)
}
