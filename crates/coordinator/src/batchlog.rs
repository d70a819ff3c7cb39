//! The batchlog, which makes a logged batch atomic across nodes.
//!
//! Before sending a logged batch's mutations, the coordinator stores them on two other nodes (or
//! locally, if it is alone in its data center). The copies are removed once enough replicas have
//! acknowledged. If the coordinator dies or gives up in between, the batchlog replicas replay the
//! mutations later. As in Cassandra, batches are not isolated: reads may observe part of one.
//!
//! A decommissioning node transfers its stored batches to peers before it leaves.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use std::time::Duration;

use cql_lite::wire::{Consistency, ErrorKind, ResponseCounts, WriteType};
use helenus_cluster::members::MemberState;
use helenus_cluster::state::ClusterState;
use helenus_cluster::transport::Liveness;
use helenus_common::context::RequestContext;
use helenus_common::error::Error;
use helenus_internode::{Encoded, Failure, Internode, RequestError};
use helenus_platform::clock::Clock;
use helenus_platform::random::Random;
use helenus_replica::batchlog::{BatchRemove, BatchStore};
use helenus_replica::{LocalReplica, ReplicaError, WriteWaitQueue, batchlog};

use crate::error::CoordinatorError;
use helenus_cluster::placement::{self, ReplicaNode};

/// Stores, removes and transfers batchlog entries across the cluster.
pub struct Batchlog<'a> {
    pub(crate) replica: &'a LocalReplica,
    pub(crate) write_queue: &'a WriteWaitQueue,
    pub(crate) internode: &'a Internode,
    pub(crate) liveness: &'a dyn Liveness,
    pub(crate) clock: &'a dyn Clock,
    pub(crate) random: &'a dyn Random,
    /// Time allowed for storing an entry.
    pub(crate) timeout: Duration,
}

/// A stored batch and the nodes that hold it.
pub(crate) struct LoggedBatch {
    id: [u8; 16],
    replicas: Vec<ReplicaNode>,
}

impl Batchlog<'_> {
    /// Stores a batch on two peers in the local data center, or on one if no second is available.
    ///
    /// As in Cassandra, the batch is stored locally if this node is alone in its data center, or if
    /// no peer is up and the consistency level is ANY.
    pub(crate) async fn store(
        &self,
        context: &RequestContext,
        state: &ClusterState,
        records: &[&[u8]],
        write_epoch: u64,
        consistency: Consistency,
    ) -> Result<LoggedBatch, Error> {
        let id = self.random.uuid_v4();
        let entry = batchlog::encode(self.clock.wall_micros(), write_epoch, records);
        let payload = BatchStore::encode(&id, &entry);
        let mut candidates = self.ranked_peers(state);
        candidates.retain(|node| node.is_local_dc);
        if !candidates.is_empty() {
            let replicas = self.store_on_peers(context, candidates, payload).await?;
            return Ok(LoggedBatch { id, replicas });
        }
        let nodes = placement::nodes(state, &self.replica.metadata().host_id());
        let is_alone = !nodes.iter().any(|node| node.is_local_dc && !node.is_self);
        if !is_alone && consistency != Consistency::Any {
            let consistency = Consistency::One;
            let kind = ErrorKind::Unavailable { consistency, required: 1, alive: 0 };
            return Err(Error::new(kind, "Cannot achieve consistency level ONE"));
        }
        let write = || batchlog::store(self.replica, &payload);
        let deadline = self.clock.monotonic() + self.timeout;
        let store_future =
            self.write_queue.retry(payload.len(), deadline, ReplicaError::is_memtable_full, write);
        self.replica.wait_until_logged(store_future.await?).await?;
        Ok(LoggedBatch { id, replicas: nodes.iter().filter(|n| n.is_self).cloned().collect() })
    }

    async fn store_on_peers(
        &self,
        context: &RequestContext,
        candidates: Vec<ReplicaNode>,
        payload: Encoded<BatchStore>,
    ) -> Result<Vec<ReplicaNode>, Error> {
        let deadline = context.deadline.min(self.internode.deadline(self.timeout));
        let send = |node: &ReplicaNode| {
            let address = node.target.address.ip();
            context.trace_event(|| format!("Sending BATCH_STORE message to {address}"));
            self.internode.call(&node.target, payload.clone(), deadline, context.trace.as_ref())
        };
        let mut candidates = candidates.into_iter();
        let requests: Vec<_> =
            candidates.by_ref().take(2).map(|node| (send(&node), node)).collect();
        let mut block_for = requests.len();
        let mut stored = Vec::with_capacity(block_for);
        let mut rejections = 0;
        for (response, node) in requests {
            match response.await {
                Ok(_) => stored.push(node),
                Err(RequestError::Failed(failure)) if failure.code >= Failure::FIRST_VERB_CODE => {
                    rejections += 1
                }
                Err(_) => {}
            }
        }
        // Treat a peer that rejects the batch (full disk, for example) as down and try the next.
        while rejections > 0 {
            match candidates.next() {
                Some(node) if send(&node).await.is_ok() => {
                    stored.push(node);
                    rejections -= 1;
                }
                Some(_) => {}
                None => {
                    block_for = (block_for - rejections).max(1);
                    break;
                }
            }
        }
        if stored.len() >= block_for {
            return Ok(stored);
        }
        // Any node that stored the batch will replay it, so it may still be applied.
        let to_i32 = |count: usize| i32::try_from(count).unwrap_or(i32::MAX);
        let consistency = if block_for == 1 { Consistency::One } else { Consistency::Two };
        let received = to_i32(stored.len());
        let block_for = to_i32(block_for);
        let counts = ResponseCounts { consistency, received, block_for };
        let write_type = WriteType::BatchLog;
        let kind = ErrorKind::WriteTimeout { counts, write_type, contentions: None };
        Err(Error::new(kind, format!("Operation timed out - received only {received} responses.")))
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
            let batches = batchlog::stored_batches(self.replica, now, before_micros)?;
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
    /// then not leaving, then in another rack.
    fn ranked_peers(&self, state: &ClusterState) -> Vec<ReplicaNode> {
        let local_host = self.replica.metadata().host_id();
        let nodes = placement::nodes(state, &local_host);
        let rack = state.members.get(&local_host).map(|local| &local.rack);
        let live_peers = nodes.iter().filter(|n| !n.is_self && self.liveness.is_up(&n.host_id));
        let ranked = live_peers.filter_map(|node| {
            let member = state.members.get(&node.host_id)?;
            let is_leaving = matches!(member.state, MemberState::Leaving | MemberState::LeftRing);
            let is_same_rack = Some(&member.rack) == rack;
            Some(((!node.is_local_dc, is_leaving, is_same_rack, self.random.next_u64()), node))
        });
        let mut ranked: Vec<_> = ranked.collect();
        ranked.sort_by_key(|(rank, _)| *rank);
        ranked.into_iter().map(|(_, node)| node.clone()).collect()
    }
}
