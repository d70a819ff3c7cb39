//! Dispatches messages from remote coordinators.

use std::sync::Arc;

use helenus_internode::{Failure, HandlerOutcome, IncomingMessage, ResponseWriter, Verb};
use helenus_replica::{ReplicaReader, ReplicaWrites};

use crate::counters::CounterLeader;
use crate::hints::Hints;

/// Handles all requests that remote coordinators send to this replica.
#[derive(Debug)]
pub struct Replica {
    /// Applies mutations.
    pub writes: ReplicaWrites,
    /// Serves reads.
    pub reads: ReplicaReader,
    /// Leads counter updates.
    pub counters: Arc<CounterLeader>,
    /// Stores hints transferred by decommissioning nodes and by nodes with a full disk.
    pub hints: Arc<Hints>,
}

impl Replica {
    /// Handles one message, on its connection's task.
    pub fn receive(
        &self,
        message: &IncomingMessage,
        reply: &mut ResponseWriter<'_>,
    ) -> HandlerOutcome {
        match message.verb {
            Verb::Mutation | Verb::HintedMutation => self.writes.receive(message, reply),
            Verb::Read | Verb::StreamRange => self.reads.receive(message, reply),
            Verb::CounterMutation => self.counters.receive(message),
            Verb::BatchStore => self.writes.store_batch(message, reply),
            Verb::BatchRemove => self.writes.remove_batch(message),
            Verb::HintStore => self.hints.receive(&message.payload, reply),
            verb => {
                let reason = format!("this node does not serve {verb:?}");
                reply.fail(&Failure::new(Failure::UNKNOWN_VERB, reason));
                HandlerOutcome::RESPONDED
            }
        }
    }
}
