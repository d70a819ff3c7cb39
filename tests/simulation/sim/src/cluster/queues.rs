//! Sizes and limits of the node's internal queues, for checking that they stay bounded.

use helenus_internode::{Direction, FORWARD_TARGETS_MAX};
use helenus_node::Node;
use helenus_node::data_dir::store::POOL_QUEUE_CAPACITY;

/// Size of a keepalive ping. Pings bypass the queue limit, with at most one per connection.
const PING_BYTES: usize = 64;

/// The size and limit of one internal queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct QueueUsage {
    /// A description of the queued items.
    pub(super) name: &'static str,
    /// The current size.
    pub(super) size: usize,
    /// The maximum size.
    pub(super) limit: usize,
}

/// Returns the usage of the memory, worker and internode queues.
pub(super) fn queue_usage(node: &Node) -> Vec<QueueUsage> {
    let write_queue = &node.managed().requests.write_queue;
    let mut queues = vec![QueueUsage {
        name: "client write bytes waiting for memory",
        size: write_queue.bytes(),
        limit: write_queue.bytes_max(),
    }];
    let pools = node.managed().store.workers.stats();
    queues.extend(pools.map(|(pool_name, pool)| QueueUsage {
        name: match pool_name {
            "disk" => "requests queued for the disk pool",
            "scan" => "requests queued for the scan pool",
            "expensive" => "requests queued for the expensive pool",
            _ => "requests queued for the compute pool",
        },
        size: pool.pending,
        limit: POOL_QUEUE_CAPACITY,
    }));
    let Some(internode) = node.internode() else { return queues };
    let mut outbound = internode.connections();
    let limits = internode.limits();
    outbound.retain(|connection| connection.direction == Direction::Outbound);
    queues.push(QueueUsage {
        name: "outbound internode bytes queued",
        size: internode.queued_bytes(),
        limit: limits.node_queue_bytes + outbound.len() * PING_BYTES,
    });
    queues.push(QueueUsage {
        name: "in-flight requests on one connection",
        size: outbound.iter().map(|connection| connection.pending).max().unwrap_or(0),
        // A forwarded request awaits several responses.
        limit: limits.requests_max + FORWARD_TARGETS_MAX + 1,
    });
    queues
}
