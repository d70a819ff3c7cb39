//! Cross-data-center writes. A mutation is sent once to one replica in the remote data center,
//! which forwards it to the others (`Internode::request_forwarded`).
//!
//! Each replica's acknowledgement returns separately and counts as if it had been contacted
//! directly. If the forwarder fails, rejects or is slow, the others are contacted directly within
//! the remaining time, and that result is final. A replica may therefore receive a write twice,
//! which is idempotent.

use std::sync::Arc;
use std::time::Duration;

use helenus_cluster::placement::{NodeIndex, NodeIndexes, Placement};
use helenus_internode::{
    Callback, Encoded, FORWARD_TARGETS_MAX, Failure, ForwardingInfo, Internode, RequestError,
    ResponseCallback,
};
use helenus_platform::random::Random;
use helenus_replica::mutation_message::Mutation;

use super::response_handler::{WriteResponseHandler, decode_tag, encode_tag};
use crate::read::RemoteResult;

/// Replicas that have not responded within this fraction of the remaining timeout are contacted
/// directly.
const FORWARD_TIMEOUT_DIVISOR: u32 = 4;

/// Removes the remote replicas from `numbers` and groups them by data center.
pub(super) fn take_remote_groups(
    placement: &Placement,
    node_indexes: &mut NodeIndexes,
) -> Vec<Vec<NodeIndex>> {
    let mut groups: Vec<Vec<NodeIndex>> = Vec::new();
    let data_center =
        |node_index: NodeIndex| placement.node(node_index).map(|node| &node.data_center);
    node_indexes.retain(|node_index| {
        if placement.node(*node_index).is_none_or(|node| node.is_local_dc) {
            return true;
        }
        let accepts_node = |group: &&mut Vec<NodeIndex>| {
            let first = group.first().and_then(|first| data_center(*first));
            first == data_center(*node_index) && group.len() <= FORWARD_TARGETS_MAX
        };
        match groups.iter_mut().find(accepts_node) {
            Some(group) => group.push(*node_index),
            None => groups.push(vec![*node_index]),
        }
        false
    });
    groups
}

/// Sends a write to remote data centers.
pub(super) struct CrossDcSender<'a> {
    pub(super) internode: &'a Arc<Internode>,
    pub(super) random: &'a dyn Random,
    pub(super) handler: &'a Arc<WriteResponseHandler>,
    pub(super) now: Duration,
    pub(super) deadline: Duration,
}

impl CrossDcSender<'_> {
    /// Sends mutation `index` to one data center's `group` through a forwarder. The caller must
    /// flush the request (`Internode::flush`).
    ///
    /// Returns `false` if nothing was sent.
    pub(super) fn send(
        &self,
        index: usize,
        placement: &Placement,
        group: &[NodeIndex],
        request: &Encoded<Mutation>,
    ) -> bool {
        let nodes = group.iter().filter_map(|index| Some((*index, placement.node(*index)?)));
        let chosen = nodes.min_by_key(|(_, node)| {
            let rank = self.handler.reads.rank(&node.host_id, self.now);
            (rank.sickness, rank.is_stale, self.random.next_u64())
        });
        let Some((forwarder, node)) = chosen else { return false };
        let forwarded_replicas = group.iter().filter(|node_index| **node_index != forwarder);
        let to_forward_target = |node_index: &NodeIndex| {
            Some((placement.node(*node_index)?.target, encode_tag(index, *node_index)))
        };
        let nodes: Vec<_> = forwarded_replicas.filter_map(to_forward_target).collect();
        if nodes.len() + 1 != group.len() {
            return false;
        }
        let forwarder_tag = encode_tag(index, forwarder);
        let forward_timeout = self.deadline.saturating_sub(self.now) / FORWARD_TIMEOUT_DIVISOR;
        let callback = Arc::new(ForwardedWriteHandler {
            handler: self.handler.clone(),
            internode: self.internode.clone(),
            forwarder,
            deadline: self.deadline,
        });
        let forwarding = ForwardingInfo { callback, nodes, deadline: self.now + forward_timeout };
        let callback = Callback {
            handler: self.handler.clone(),
            tag: forwarder_tag,
            defer_flush: true,
            forwarding: Some(forwarding),
        };
        let trace = self.handler.context.trace.as_ref();
        self.internode
            .call_with(&node.target, request.clone(), self.deadline, trace, callback)
            .is_ok()
    }
}

/// Handles the responses of replicas reached through a forwarder.
struct ForwardedWriteHandler {
    handler: Arc<WriteResponseHandler>,
    internode: Arc<Internode>,
    forwarder: NodeIndex,
    deadline: Duration,
}

impl ForwardedWriteHandler {
    /// Contacts a replica that did not respond through the forwarder.
    fn send_directly(&self, tag: u32, is_slow: bool) {
        let (index, node_index) = decode_tag(tag);
        let (target, payload) = {
            let state = self.handler.lock();
            let Some(mutation) = state.mutations.get(index) else {
                debug_assert!(false, "a tag names a mutation of this write");
                return;
            };
            let Some(node) = mutation.placement.node(node_index) else {
                debug_assert!(false, "a replica is in its placement");
                return;
            };
            if is_slow
                && mutation.waiting.contains(&self.forwarder)
                && let Some(forwarder) = mutation.placement.node(self.forwarder)
            {
                let reads = &self.handler.reads;
                reads.latencies.mark_stale(&forwarder.host_id, reads.clock.monotonic());
            }
            (node.target, mutation.payload.clone())
        };
        let trace = self.handler.context.trace.as_ref();
        let callback = Callback::new(self.handler.clone(), tag);
        let result = self.internode.call_with(&target, payload, self.deadline, trace, callback);
        if let Err(error) = result {
            self.handler.respond(tag, Err(error));
        }
    }
}

impl ResponseCallback for ForwardedWriteHandler {
    fn respond(&self, tag: u32, response: RemoteResult) {
        match &response {
            // Lower codes come from the transport, not from the replica.
            Err(RequestError::Failed(failure)) if failure.code < Failure::FIRST_VERB_CODE => {
                self.send_directly(tag, false);
            }
            Ok(_) | Err(RequestError::Failed(_)) => self.handler.respond(tag, response),
            Err(error) => self.send_directly(tag, *error == RequestError::Timeout),
        }
    }
}
