//! The batchlog, which makes a logged batch atomic across nodes.
//!
//! Before sending a logged batch's mutations, the coordinator stores them on two other nodes (or
//! locally, if too few of them are healthy). The copies are removed once a quorum has each
//! mutation. If the coordinator dies or gives up in between, the batchlog replicas replay the
//! mutations later. As in Cassandra, batches are not isolated: reads may observe part of one.
//!
//! A decommissioning node transfers its stored batches to peers before it leaves.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use std::time::Duration;

use cql_lite::wire::{Consistency, WriteType};
use helenus_cluster::members::MemberState;
use helenus_cluster::placement::{self, ReplicaNode};
use helenus_cluster::speculative_retry::SpeculativeRetry;
use helenus_cluster::state::ClusterState;
use helenus_cluster::transport::Liveness;
use helenus_internode::{Encoded, Failure, Internode, RequestError};
use helenus_platform::clock::Clock;
use helenus_platform::random::Random;
use helenus_replica::batchlog::{BatchRemove, BatchStore};
use helenus_replica::{LocalReplica, ReplicaError, WriteWaitQueue, batchlog};
use helenus_request::context::RequestContext;
use helenus_request::error::Error;

use crate::error::{CoordinatorError, response_counts, write_timeout};
use crate::read::ReadServices;

/// The number of nodes that store a batch, if the data center has that many live peers.
const COPIES: usize = 2;
/// Another node is asked to store a batch after this fraction of the timeout without a response.
const SPECULATION_DIVISOR: u32 = 8;

/// Stores, removes and transfers batchlog entries across the cluster.
pub struct Batchlog<'a> {
    pub(crate) replica: &'a LocalReplica,
    pub(crate) write_queue: &'a WriteWaitQueue,
    pub(crate) internode: &'a Internode,
    pub(crate) liveness: &'a dyn Liveness,
    /// The health of peers.
    pub(crate) reads: &'a ReadServices,
    pub(crate) clock: &'a dyn Clock,
    pub(crate) random: &'a dyn Random,
    /// Time allowed for storing an entry.
    pub(crate) timeout: Duration,
}

/// A stored batch and the nodes that may hold it.
pub(crate) struct LoggedBatch {
    id: [u8; 16],
    replicas: Vec<ReplicaNode>,
}

impl Batchlog<'_> {
    /// Stores a batch on two nodes of the local data center, or on one if fewer than two peers are
    /// up there. This node stands in for a peer that is down, sick or does not respond.
    pub(crate) async fn store(
        &self,
        context: &RequestContext,
        state: &ClusterState,
        records: &[&[u8]],
        write_epoch: u64,
    ) -> Result<LoggedBatch, Error> {
        let id = self.random.uuid_v4();
        let entry = batchlog::encode(self.clock.wall_micros(), write_epoch, records);
        let payload = BatchStore::encode(&id, &entry);
        let mut candidates = self.ranked_peers(state);
        candidates.retain(|node| node.is_local_dc);
        let nodes = placement::nodes(state, &self.replica.metadata().host_id());
        let local = nodes.iter().find(|node| node.is_self).cloned();
        if candidates.is_empty() {
            self.store_locally(&payload).await?;
            return Ok(LoggedBatch { id, replicas: local.into_iter().collect() });
        }
        let block_for = candidates.len().min(COPIES);
        if let Some(local) = local {
            let now = self.clock.monotonic();
            let is_healthy = |node: &&ReplicaNode| !self.reads.rank(&node.host_id, now).is_sick();
            let healthy_count = candidates.iter().take_while(is_healthy).count();
            candidates.insert(healthy_count, local);
        }
        let replicas = self.store_copies(context, &candidates, block_for, &payload).await?;
        Ok(LoggedBatch { id, replicas })
    }

    async fn store_locally(&self, payload: &Encoded<BatchStore>) -> Result<(), ReplicaError> {
        let write = || batchlog::store(self.replica, payload);
        let deadline = self.clock.monotonic() + self.timeout;
        let store_future =
            self.write_queue.retry(payload.len(), deadline, ReplicaError::is_memtable_full, write);
        self.replica.wait_until_logged(store_future.await?).await
    }

    async fn store_on(
        &self,
        context: &RequestContext,
        node: &ReplicaNode,
        payload: &Encoded<BatchStore>,
        deadline: Duration,
    ) -> Result<(), RequestError> {
        if node.is_self {
            let result = self.store_locally(payload).await;
            return result.map_err(|error| RequestError::Failed(error.into()));
        }
        let address = node.target.address.ip();
        context.trace_event(|| format!("Sending BATCH_STORE message to {address}"));
        let response =
            self.internode.call(&node.target, payload.clone(), deadline, context.trace.as_ref());
        response.await.map(drop)
    }

    /// Stores a batch on `block_for` of `candidates`, asking the next one after each failure or
    /// silence. Returns the nodes that may hold it.
    async fn store_copies(
        &self,
        context: &RequestContext,
        candidates: &[ReplicaNode],
        mut block_for: usize,
        payload: &Encoded<BatchStore>,
    ) -> Result<Vec<ReplicaNode>, Error> {
        let deadline =
            context.deadline.min(self.internode.deadline(context.timeout_or(self.timeout)));
        let store = |node| Box::pin(self.store_on(context, node, payload, deadline));
        let mut retry = SpeculativeRetry::new(&*self.reads.runtime, candidates, store);
        let mut holders = retry.contact(block_for).to_vec();
        let mut stored = Vec::with_capacity(block_for);
        while retry.has_pending() {
            let response = retry.next_response(|_| Some(self.timeout / SPECULATION_DIVISOR)).await;
            let now = self.clock.monotonic();
            let mut spare_count = 1;
            match response {
                Some((node, Ok(()))) => {
                    stored.push(node.host_id);
                    spare_count = 0;
                }
                Some((node, Err(error))) => {
                    self.reads.latencies.record_failure(&node.host_id, Duration::ZERO, now);
                    // A node that rejects the batch (full disk, for example) is treated as down.
                    if let RequestError::Failed(failure) = error
                        && failure.code >= Failure::FIRST_VERB_CODE
                    {
                        holders.retain(|holder| holder.host_id != node.host_id);
                        block_for = block_for.min(holders.len() + retry.spares().len()).max(1);
                    }
                }
                None => {
                    for node in holders.iter().filter(|node| !stored.contains(&node.host_id)) {
                        self.reads.latencies.record_failure(&node.host_id, Duration::ZERO, now);
                    }
                }
            }
            if stored.len() >= block_for {
                return Ok(holders);
            }
            if now >= deadline {
                break;
            }
            holders.extend_from_slice(retry.contact(spare_count));
        }
        // Any node that stored the batch will replay it, so it may still be applied.
        let consistency = if block_for == 1 { Consistency::One } else { Consistency::Two };
        let counts = response_counts(consistency, stored.len(), block_for);
        Err(write_timeout(counts, WriteType::BatchLog))
    }

    /// Removes a completed batch without waiting. A lost removal only causes an idempotent replay.
    pub(crate) fn remove(&self, batch: LoggedBatch) {
        let id = BatchRemove::encode(&batch.id);
        for node in &batch.replicas {
            if node.is_self {
                drop(batchlog::remove(self.replica, &id, self.clock.wall_micros()))
            } else {
                drop(self.internode.send(&node.target, id.clone()))
            }
        }
    }

    /// Transfers local batches created before `before_micros` to peers for replay, and returns
    /// their count. Used during decommission. Blocks on disk I/O.
    ///
    /// # Errors
    ///
    /// Fails on engine errors or if no peer accepts a batch. That batch and all later ones stay on
    /// this node.
    pub async fn transfer(&self, before_micros: i64) -> Result<usize, CoordinatorError> {
        let mut count = 0;
        loop {
            let now = self.clock.wall_micros();
            let is_due = |batch: &batchlog::Batch<'_>| batch.created_micros < before_micros;
            let batches = batchlog::select_batches(self.replica, now, None, is_due)?;
            if batches.is_empty() {
                return Ok(count);
            }
            for (id, entry) in batches {
                if let Err(error) = batchlog::decode(&entry) {
                    tracing::error!(%error, "dropping malformed batchlog entry during transfer");
                } else {
                    self.transfer_entry(BatchStore::encode(&id, &entry)).await?;
                    count += 1;
                }
                batchlog::remove(self.replica, &id, self.clock.wall_micros())?;
            }
        }
    }

    /// Stores a batch on the first peer that accepts it.
    async fn transfer_entry(&self, payload: Encoded<BatchStore>) -> Result<(), CoordinatorError> {
        let mut error = CoordinatorError::NoBatchlogPeer;
        for node in self.ranked_peers(&self.replica.metadata().state()) {
            let payload = payload.clone();
            let deadline = self.internode.deadline(self.timeout);
            let Err(source) = self.internode.call(&node.target, payload, deadline, None).await
            else {
                return Ok(());
            };
            error = CoordinatorError::BatchTransfer { peer: node.target.address, source };
        }
        Err(error)
    }

    /// Returns live peers in order of preference as batchlog replicas: local data center first,
    /// then healthy, then not leaving, then in another rack.
    fn ranked_peers(&self, state: &ClusterState) -> Vec<ReplicaNode> {
        let local_host = self.replica.metadata().host_id();
        let nodes = placement::nodes(state, &local_host);
        let rack = state.members.get(&local_host).map(|local| &local.rack);
        let live_peers = nodes.iter().filter(|n| !n.is_self && self.liveness.is_up(&n.host_id));
        let now = self.clock.monotonic();
        let ranked = live_peers.filter_map(|node| {
            let member = state.members.get(&node.host_id)?;
            let is_leaving = matches!(member.state, MemberState::Leaving | MemberState::LeftRing);
            let is_same_rack = Some(&member.rack) == rack;
            let sickness = self.reads.rank(&node.host_id, now).sickness;
            Some((
                (!node.is_local_dc, sickness, is_leaving, is_same_rack, self.random.next_u64()),
                node,
            ))
        });
        let mut ranked: Vec<_> = ranked.collect();
        ranked.sort_by_key(|(rank, _)| *rank);
        ranked.into_iter().map(|(_, node)| node.clone()).collect()
    }
}
