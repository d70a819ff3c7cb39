//! What waits in a node, each with its bound: for whoever watches that nothing grows without end.

use super::Node;
use super::open::POOL_QUEUE;
use helenus_internode::{Direction, RELAYS_MAX};

/// What the question takes whether a peer is still there, which is never refused. There is one at
/// a time for each connection.
const PING_BYTES: usize = 64;

/// Something of which much may wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Queue {
    /// What waits.
    pub name: &'static str,
    /// How much of it.
    pub size: usize,
    /// The most that it may be.
    pub limit: usize,
}

impl Node {
    /// What waits for other nodes, and for memory.
    #[must_use]
    pub fn queues(&self) -> Vec<Queue> {
        let coordinator = &self.services().coordinator;
        let mut queues = vec![Queue {
            name: "bytes of clients' writes that wait for memory",
            size: coordinator.waiting_bytes(),
            limit: coordinator.waiting_bytes_max(),
        }];
        let pools = self.workers().figures();
        queues.extend(pools.map(|(pool_name, pool)| Queue {
            name: match pool_name {
                "disk" => "requests that wait for the disk",
                _ => "requests that wait for a thread that computes",
            },
            size: pool.waiting,
            limit: POOL_QUEUE,
        }));
        let Some(internode) = self.internode() else { return queues };
        let (mut sent, limits) = (internode.connections(), internode.limits());
        sent.retain(|view| view.direction == Direction::Outbound);
        queues.push(Queue {
            name: "bytes that wait to be sent to other nodes",
            size: internode.queued_bytes(),
            limit: limits.node_queue_bytes + sent.len() * PING_BYTES,
        });
        queues.push(Queue {
            name: "requests on one connection that wait for their answers",
            size: sent.iter().map(|view| view.pending).max().unwrap_or(0),
            // One that is passed on waits for several answers.
            limit: limits.requests_max + RELAYS_MAX + 1,
        });
        queues
    }
}
