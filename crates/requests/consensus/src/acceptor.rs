//! A replica's votes. A response is sent only once everything that it reports is durable, in every
//! commit log mode.

use std::sync::Arc;

use futures_util::FutureExt;
use helenus_coordinator::Partition;
use helenus_coordinator::read::SMALL_BUDGET_UNITS;
use helenus_gossip::HostId;
use helenus_internode::{Caller, Encoded, Failure, Responder, Served, VerbRegistry};
#[cfg(feature = "fault-injection")]
use helenus_platform::fault_injection::InjectedFault;
use helenus_platform::invariant;
use helenus_replica::paxos_table::Ballot;
use helenus_replica::{Outdated, ReplicaError, check_placement, failure, request_context};
use helenus_request::context::RequestContext;
use helenus_storage::model::{LogPosition, Slice};
use helenus_storage::replica::{ReplicaCommand, ReplicaRead};
use helenus_storage::{Budget, ReadStatus, RequestTime};

use crate::Paxos;
use crate::message::{AcceptorState, Phase, Report, Request, Response, Vote};
use crate::store::{self, Bounds, Scope};

type Result<T> = std::result::Result<T, ReplicaError>;

impl Paxos {
    /// Serves Paxos [`Request`]s and leases.
    pub fn register_verbs(self: &Arc<Self>, verbs: &VerbRegistry) {
        // Weak because the coordinator owns internode messaging, which owns the handlers.
        let paxos = Arc::downgrade(self);
        crate::leases::register_verbs(&paxos, verbs);
        verbs.serve(move |request: Encoded<Request>, caller, responder| {
            let paxos =
                paxos.upgrade().ok_or_else(|| Failure::new(failure::STOPPING, "stopping"))?;
            paxos.receive(&request, caller, responder)
        });
    }

    fn receive(
        self: Arc<Self>,
        request: &Encoded<Request>,
        caller: &Caller<'_>,
        responder: Responder<'_, '_, Encoded<Response>>,
    ) -> Served {
        let context = request_context(caller);
        let request = Request::decode(request)
            .map_err(|error| ReplicaError::malformed("Paxos request", error))?;
        let proposer = caller.peer.host_id;
        let mut vote = Box::pin(async move {
            let (response, position) = self.vote(&context, &request, proposer).await?;
            if !self.replica.engine().commit_log().acknowledges_after_sync() {
                self.replica.wait_until_durable(position).await?;
            }
            Ok::<_, ReplicaError>((response, position, self))
        });
        // Nearly every vote completes without waiting, and then needs no task.
        if let Some(result) = (&mut vote).now_or_never() {
            let (response, position, _) = result?;
            return responder.respond_held(|out| {
                response.encode(out);
                Ok(position.0)
            });
        }
        responder.defer_held(async move {
            let (response, position, paxos) = vote.await?;
            paxos.replica.submit(position);
            let mut payload = Vec::new();
            response.encode(&mut payload);
            Ok((Encoded::from_bytes(payload), Some(position.0)))
        })
    }

    /// Executes a request as an acceptor. The response may be used once the returned position is
    /// durable.
    pub(super) async fn vote(
        &self,
        context: &RequestContext,
        request: &Request,
        proposer: HostId,
    ) -> Result<(Response, LogPosition)> {
        let Request { placement_epoch, is_local, priority, space, partition, phase } = request;
        let epoch = self.metadata.epoch();
        if epoch < *placement_epoch {
            let timeout = context.deadline.saturating_sub(self.clock.monotonic());
            Box::pin(self.replica.catch_up(*placement_epoch, timeout)).await?;
        }
        let key = (partition.table, partition.key.token);
        let reservations = &self.reservations;
        let lock = self.coordinator.locks().lock(&[key]).await;
        match phase {
            Phase::Prepare(..)
                if !reservations.admit(key, proposer, *priority, || self.clock.monotonic()) =>
            {
                let response =
                    Response { is_incomplete: false, vote: Vote::Rejected(Ballot::NONE) };
                return Ok((response, LogPosition::START));
            }
            Phase::Propose(..) => reservations.release(key, proposer),
            Phase::Prepare(..) | Phase::Probe(_) => {}
        }
        let (stored, mut position) = self.load_paxos_state(partition).await?;
        // Load the bounds afterwards, so that they cover whatever a purge has hidden.
        let (bounds, is_sole_replica) = self.check_voter(request)?;
        let floor = bounds.floor;
        let repaired = bounds.repaired;
        let is_incomplete = bounds.is_incomplete();
        let scope = if *is_local { self.local_scope(proposer) } else { Scope::Global };
        let store = &self.store;
        let highest = stored.highest();
        let reject_below = |ballot: Ballot| {
            let vote = Vote::Rejected(ballot.max(floor));
            Ok((Response { is_incomplete, vote }, LogPosition::START))
        };
        let check_vote = |ballot: Ballot| {
            invariant!(ballot >= highest, "no vote breaks a promise");
            invariant!(ballot > repaired, "no vote is cast in a purged round");
        };
        let (ballot, command) = match phase {
            Phase::Probe(command) => (None, command),
            Phase::Prepare(ballot, _) if *ballot <= floor.max(highest) => {
                return reject_below(highest);
            }
            Phase::Propose(ballot, _) if *ballot <= floor || *ballot < highest => {
                return reject_below(highest);
            }
            #[cfg(feature = "fault-injection")]
            Phase::Prepare(ballot, command) if InjectedFault::PromiseNotPersisted.is_active() => {
                store.promise(partition, *ballot, scope, *space)?;
                let (page, _) = self.read_page(context, command.as_ref()).await?;
                let report = Report { state: stored, repaired, page };
                return Ok((
                    Response { is_incomplete, vote: Vote::Report(report) },
                    LogPosition::START,
                ));
            }
            Phase::Prepare(ballot, command) => {
                check_vote(*ballot);
                let write = || store.promise(partition, *ballot, scope, *space);
                position = self.write_vote(context, 0, write).await?;
                (Some(*ballot), command)
            }
            Phase::Propose(ballot, proposal) => {
                let now = self.clock.wall_micros();
                if !proposal.mutation.is_empty() && self.is_delayed(partition, *ballot, now) {
                    // The next ballot of a repair would be just as old, unless it is told the time.
                    return reject_below(highest.max(Ballot(now)));
                }
                check_vote(*ballot);
                let write = || store.accept(partition, *ballot, proposal, scope, *space, now);
                position = self.write_vote(context, proposal.mutation_bytes(), write).await?;
                (Some(*ballot), &None)
            }
        };
        drop(lock);
        let (page, page_position) = self.read_page(context, command.as_ref()).await?;
        // Check again: a Paxos repair that has since raised the floor or changed the ring may have
        // missed this vote.
        let floor = {
            let state = self.metadata.borrow_state();
            if state.epoch == epoch && !is_sole_replica {
                // Only the bounds can have changed since the first check.
                store.bounds_at(&state, partition.keyspace, partition.key.token).floor
            } else {
                self.check_voter(request)?.0.floor
            }
        };
        debug_assert!(floor >= repaired, "the floor covers every purged round");
        let vote = match phase {
            _ if ballot.is_some_and(|ballot| ballot <= floor) => Vote::Rejected(floor),
            Phase::Propose(..) => Vote::Accepted,
            _ => Vote::Report(Report { state: stored, repaired, page }),
        };
        Ok((Response { is_incomplete, vote }, position.max(page_position)))
    }

    /// Returns whether a proposal with `ballot` is too old to accept. It may repeat a value that has
    /// been committed, deleted and purged since the prepare, which only a new prepare can tell.
    fn is_delayed(&self, partition: &Partition, ballot: Ballot, now_micros: i64) -> bool {
        // Once a clock has been ahead, even new ballots are in the future.
        let read_micros = ballot.0.min(now_micros);
        self.replica.engine().is_delayed(partition.table, RequestTime::Read(read_micros))
    }

    fn local_scope(&self, proposer: HostId) -> Scope {
        let state = self.metadata.borrow_state();
        let data_center = |host| state.members.get(&host).map(|member| &member.data_center);
        let is_local = data_center(proposer) == data_center(self.metadata.host_id());
        if is_local { Scope::Local } else { Scope::Remote }
    }

    /// Checks that this node may vote on `request`, and returns the bounds for its partition,
    /// and whether they include the writes of a sole replica.
    fn check_voter(&self, request: &Request) -> Result<(Bounds, bool)> {
        let Request { placement_epoch, partition, .. } = request;
        let state = self.metadata.borrow_state();
        let placement_epoch = *placement_epoch;
        check_placement(placement_epoch, state.ring_epoch)?;
        check_placement(placement_epoch, state.transaction_fence(partition.table))?;
        let placement = self.locator.placement(&state, partition.keyspace).ok();
        let placement = placement.filter(|_| state.schema.table_by_id(partition.table).is_some());
        // A dropped table is reported like a truncated one: the coordinator must catch up.
        let Some(placement) =
            placement.filter(|_| placement_epoch >= state.truncated_at(partition.table))
        else {
            return Err(Outdated::Truncated(placement_epoch).into());
        };
        let mut bounds = self.store.bounds_at(&state, partition.keyspace, partition.key.token);
        let is_sole_replica = placement.has_or_had_one_replica();
        if is_sole_replica {
            bounds.floor = self.store.sole_replica_floor(&bounds, partition.key.token);
        }
        Ok((bounds, is_sole_replica))
    }

    async fn write_vote(
        &self,
        context: &RequestContext,
        bytes: usize,
        write: impl Fn() -> Result<LogPosition>,
    ) -> Result<LogPosition> {
        match write() {
            Err(ReplicaError::MemtablesFull) => {
                let is_full = ReplicaError::is_memtable_full;
                Box::pin(self.write_queue.retry(bytes, context.deadline, is_full, write)).await
            }
            result => result,
        }
    }

    async fn load_paxos_state(
        &self,
        partition: &Partition,
    ) -> Result<(AcceptorState, LogPosition)> {
        if let Some(loaded) = store::load(&self.replica, partition, false)? {
            return Ok(loaded);
        }
        let replica = self.replica.clone();
        let partition = partition.clone();
        let load = self.workers.disk().run(move || store::load(&replica, &partition, true));
        let loaded = load.await.map_err(ReplicaError::Pool)??;
        loaded.ok_or_else(|| ReplicaError::malformed("Paxos state", "the read did not complete"))
    }

    async fn read_page(
        &self,
        context: &RequestContext,
        command: Option<&ReplicaCommand>,
    ) -> Result<(Slice, LogPosition)> {
        let Some(command) = command else { return Ok(Default::default()) };
        let mut read = Box::new(ReplicaRead::new(command.clone()));
        let mut status = self.replica.read_page(&mut read, &mut Budget::new(SMALL_BUDGET_UNITS))?;
        if status.is_suspended() {
            let finish = self.workers.finish_page(&self.replica, context, *read, status);
            (*read, status) = Box::pin(finish).await?;
        }
        if matches!(status, ReadStatus::TombstoneLimit) {
            let scanned = read.tombstones();
            let limit = command.read.tombstones_max;
            return Err(ReplicaError::TooManyTombstones { scanned, limit });
        }
        Ok((Slice::copy(read.page().unwrap_or_default()), read.newest_log_position()))
    }

    /// Returns whether this node is the only replica of `partition`, which is not moving.
    ///
    /// A cluster's only member is the only replica at any replication factor. A node that joins
    /// later streams from it, so every later quorum has what it has decided alone.
    pub(crate) fn is_only_voter(&self, partition: &Partition) -> bool {
        let state = self.metadata.borrow_state();
        let token = partition.key.token;
        self.locator.placement(&state, partition.keyspace).is_ok_and(|placement| {
            (placement.replication_factor() == 1 || state.members.active().nth(1).is_none())
                && placement.is_sole_replica(token)
                && placement.replicas(token.0).previous.is_none()
        })
    }

    /// Returns whether this node can execute a transaction on `partition` without Paxos: it is the
    /// only voter, and no other coordinator has run one recently.
    ///
    /// For a write, the caller must hold the partition's lock, which excludes votes.
    pub(crate) fn can_skip_paxos(&self, partition: &Partition) -> bool {
        if !self.is_only_voter(partition) {
            return false;
        }
        let state = self.metadata.borrow_state();
        // The fast path is only as durable as a plain write. In a cluster, a transaction's
        // durability must not depend on its coordinator.
        if !self.replica.engine().commit_log().acknowledges_after_sync()
            && state.members.active().count() > 1
        {
            return false;
        }
        let key = (partition.table, partition.key.token);
        let host = self.metadata.host_id();
        if !self.reservations.admit(key, host, None, || self.clock.monotonic()) {
            return false;
        }
        self.store
            .bounds_at(&state, partition.keyspace, partition.key.token)
            .oldest_unrepaired()
            .is_none()
            || matches!(
                store::load(&self.replica, partition, false),
                Ok(Some((stored, _))) if stored.highest() == Ballot::NONE
            )
    }

    /// Returns the timestamp for a conditional write that skips Paxos. It is at least `earliest`,
    /// and exceeds those of all earlier transactions on the partitions.
    pub(crate) fn sole_replica_timestamp(
        &self,
        partitions: &[Partition],
        earliest: i64,
    ) -> Result<i64> {
        debug_assert!(
            partitions
                .iter()
                .all(|partition| self.coordinator.locks().is_locked(partition.lock_key())),
            "a timestamp is assigned under the locks that exclude votes"
        );
        let store = &self.store;
        let state = self.metadata.borrow_state();
        let mut floor = Ballot::NONE;
        for partition in partitions {
            let bounds = store.bounds_at(&state, partition.keyspace, partition.key.token);
            floor = floor.max(store.sole_replica_floor(&bounds, partition.key.token));
        }
        let timestamp = floor.next().max(Ballot(self.timestamps.next_from(earliest)));
        // A standalone node has no other coordinators.
        if self.coordinator.peers().is_some() || timestamp == floor.next() {
            for partition in partitions {
                store.record_local_write(partition, timestamp)?;
            }
        }
        Ok(timestamp.0)
    }
}
