//! Updates of counters. What a client adds to a counter is counted by one replica of the partition,
//! its *leader*, which adds it to a shard of its own; shards are then written to all replicas as any
//! other cells. A coordinator that has a replica leads itself (`query/modify`), any other passes the
//! differences on to one that has (`message.rs`), which leads (`leader.rs`) and answers at the level.
//!
//! As in Cassandra, an update that timed out may have been counted or not, and is not idempotent: it
//! is tried again here only where nobody can have counted it.

mod leader;
mod message;
mod own;

use std::sync::Arc;

use bytes::Bytes;
use cql_lite::wire::{Consistency, ErrorKind, Progress, WriteType};
use futures_util::future::join_all;
use helenus_storage::model::{KeyspaceId, LogPosition, MutationRef, Token};

pub use leader::CounterLeader;
pub use message::{Count, decode_answer, of_nobody};
pub use own::OwnCounterId;

use super::failure;
use super::placement::{Placement, ReplicaNode};
use super::requests::{Coordinator, Peers};
use super::write::{CATCH_UP_TIMEOUT, ReplicatedWrite, TRIES, may_have_begun};
use helenus_common::error::{Error, Result};
use helenus_internode::{Request, RequestError, Verb};

impl Coordinator {
    /// Whether this node has a replica of the partition, so that it leads updates of its counters. If
    /// its disk is full, which whoever leads needs, another replica does, if any is up.
    ///
    /// # Errors
    /// There is no such keyspace any more.
    pub fn leads(&self, keyspace: KeyspaceId, token: Token) -> Result<bool> {
        let state = self.metadata.state();
        let placement = self.placement(&state, keyspace)?;
        let natural = &placement.replicas(token.0).natural;
        let has_it = placement.own_number().is_some_and(|own| natural.contains(&own));
        let is_full = || self.engine.disk_full().is_some();
        Ok(has_it && !(is_full() && self.alive(&placement, natural).len() > 1))
    }

    /// Has mutations with shards of nobody, each of one partition, counted by their leaders.
    ///
    /// # Errors
    /// Too few replicas are up: nothing was counted.
    pub fn count(
        self: &Arc<Self>,
        records: Vec<Vec<u8>>,
        consistency: Consistency,
    ) -> Result<ReplicatedWrite> {
        self.check_open()?;
        let slices: Vec<&[u8]> = records.iter().map(Vec::as_slice).collect();
        let progress = self.check_replicas(&self.metadata.state(), &slices, consistency)?;
        let coordinator = self.clone();
        Ok(ReplicatedWrite::elsewhere(async move {
            let counted = records.iter().map(|record| coordinator.count_one(record, consistency));
            all_or_uncertain(join_all(counted).await, progress)
        }))
    }

    async fn count_one(
        &self,
        record: &[u8],
        consistency: Consistency,
    ) -> Result<Option<LogPosition>> {
        let no_network = || Error::server("this node has no network");
        let peers = self.peers().ok_or_else(no_network)?;
        let mutation = MutationRef::parse(record)?;
        for _ in 0..TRIES {
            let state = self.metadata.state();
            let placement = self.placement(&state, mutation.keyspace())?;
            let count = Count { placed_at: state.needed_version(), consistency, mutation: record };
            if self.leads(mutation.keyspace(), mutation.key().token)? {
                return peers.counters.lead(&count).await;
            }
            let leaders = self.leaders(&placement, mutation.key().token);
            let block_for = || self.progress_of_none(&[record], consistency).block_for;
            if leaders.is_empty() {
                let required = block_for();
                let kind = ErrorKind::Unavailable { consistency, required, alive: 0 };
                let what = format!("Cannot achieve consistency level {consistency}: nobody leads");
                return Err(Error::new(kind, what));
            }
            let payload = count.encode();
            for leader in leaders {
                match self.ask_leader(peers, &leader, payload.clone()).await {
                    Ok(answer) => return decode_answer(&answer).map(|()| None),
                    Err(error) if was_not_counted(&error) => {}
                    Err(error) => {
                        return Err(failed(&leader, &error, consistency, block_for()));
                    }
                }
            }
            // None of them took it: perhaps the ring has changed.
            self.metadata.reached(state.version + 1, CATCH_UP_TIMEOUT).await;
        }
        Err(Error::overloaded("no replica takes the update of a counter now; try again"))
    }

    /// Those who may lead, in the order in which they are to be asked: near ones first, otherwise by
    /// chance.
    fn leaders(&self, placement: &Placement, token: Token) -> Vec<ReplicaNode> {
        let alive = self.alive(placement, &placement.replicas(token.0).natural);
        let nodes = alive.into_iter().filter_map(|number| placement.node(number));
        let nodes = nodes.filter(|node| !node.is_self);
        let mut nodes: Vec<(bool, u64, &ReplicaNode)> =
            nodes.map(|node| (!node.is_near, self.random.next_u64(), node)).collect();
        nodes.sort_by_key(|(is_far, draw, _)| (*is_far, *draw));
        nodes.into_iter().map(|(.., node)| node.clone()).collect()
    }

    async fn ask_leader(
        &self,
        peers: &Peers,
        leader: &ReplicaNode,
        payload: Bytes,
    ) -> std::result::Result<Bytes, RequestError> {
        let deadline = peers.internode.deadline(self.timeouts.counter_write);
        let request = Request { verb: Verb::Count, payload, deadline, trace: None };
        peers.internode.request(&leader.target, request).await
    }
}

/// What became of several updates together. Clients try again what was certainly not done: that may be said
/// only if it is so of all of them.
fn all_or_uncertain(
    counted: Vec<Result<Option<LogPosition>>>,
    progress: Progress,
) -> Result<Option<LogPosition>> {
    let is_undone = |error: &Error| {
        use ErrorKind::{Bootstrapping, Overloaded, Unavailable};
        matches!(*error.kind, Unavailable { .. } | Overloaded | Bootstrapping)
    };
    let is_one_done = counted.iter().any(|one| one.as_ref().err().is_none_or(|e| !is_undone(e)));
    let mut last = None;
    for one in counted {
        match one {
            Ok(position) => last = last.max(position),
            Err(error) if is_one_done && is_undone(&error) => {
                let why = format!("a part of the batch was not counted: {}", error.message);
                return Err(may_have_begun(&why, WriteType::Counter, progress));
            }
            Err(error) => return Err(error),
        }
    }
    Ok(last)
}

/// Whether the leader has certainly not counted it, and another may.
fn was_not_counted(error: &RequestError) -> bool {
    match error {
        RequestError::Unreachable { sent, .. } => !sent,
        RequestError::QueueFull => true,
        RequestError::Failed(failed) => matches!(
            failed.code,
            failure::OLD_RING | failure::BEHIND | failure::STARTING | failure::STOPPING
        ),
        _ => false,
    }
}

fn failed(
    leader: &ReplicaNode,
    error: &RequestError,
    consistency: Consistency,
    block_for: i32,
) -> Error {
    let progress = Progress { consistency, received: 0, block_for };
    let write_type = WriteType::Counter;
    if let RequestError::Failed(refusal) = error {
        let failed = [(leader.target.address, failure::reason(refusal))];
        let (failures, sentence) = failure::told(0, &failed);
        let kind = ErrorKind::WriteFailure { progress, failures, write_type };
        return Error::new(kind, format!("{sentence} ({})", refusal.text));
    }
    let kind = ErrorKind::WriteTimeout { progress, write_type, contentions: None };
    Error::new(kind, "Operation timed out - received only 0 responses.")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_of_which_something_was_counted_is_not_to_be_tried_again() {
        let progress = Progress { consistency: Consistency::One, received: 0, block_for: 1 };
        let undone = || Err(Error::new(ErrorKind::Bootstrapping, "it leaves"));
        let kind = |counted| all_or_uncertain(counted, progress).map_err(|error| *error.kind);
        assert_eq!(kind(vec![undone(), undone()]), Err(ErrorKind::Bootstrapping));
        let write_type = WriteType::Counter;
        let timeout = ErrorKind::WriteTimeout { progress, write_type, contentions: None };
        assert_eq!(kind(vec![Ok(None), undone()]), Err(timeout.clone()));
        let late = || Err(Error::new(timeout.clone(), "late"));
        assert_eq!(kind(vec![undone(), late()]), Err(timeout.clone()));
        assert_eq!(kind(vec![Ok(Some(LogPosition(3))), Ok(None)]), Ok(Some(LogPosition(3))));
    }
}
