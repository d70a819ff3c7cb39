//! Dispatch of inbound internode messages.
//!
//! Gossip and metadata messages are handled as soon as the node listens, all others once it is
//! open.

use std::sync::{Arc, OnceLock};

use helenus_platform::signal::Signal;
use helenus_storage::Engine;
use helenus_storage::model::LogPosition;

use helenus_cluster::gossip_service::GossipInbox;
use helenus_cluster::metadata::Metadata;
use helenus_cluster::transport::is_join;
use helenus_coordinator::failure;
use helenus_internode::{
    Failure, HandlerOutcome, IncomingMessage, MessageHandler, Peer, Position, Response,
    ResponseWriter, Verb,
};

/// Handles the replica verbs, such as mutations and reads. A response may be held until the commit
/// log reaches a given position.
pub trait ReplicaHandler: Send + Sync {
    /// See [`MessageHandler::receive`].
    fn receive(
        &self,
        from: &Peer,
        message: IncomingMessage,
        reply: &mut ResponseWriter<'_>,
    ) -> HandlerOutcome;
}

/// The handler for all messages on the internode port.
pub(crate) struct MessageDispatcher {
    // Each set once.
    gossip: OnceLock<GossipInbox>,
    metadata: OnceLock<Arc<Metadata>>,
    engine: OnceLock<Engine>,
    replica: OnceLock<Arc<dyn ReplicaHandler>>,
    /// Used until the engine is set. No responses are held before then.
    placeholder_signal: Signal,
}

impl MessageDispatcher {
    pub(super) fn new() -> Arc<MessageDispatcher> {
        Arc::new(MessageDispatcher {
            gossip: OnceLock::new(),
            metadata: OnceLock::new(),
            engine: OnceLock::new(),
            replica: OnceLock::new(),
            placeholder_signal: Signal::new(),
        })
    }

    pub(super) fn set_gossip(&self, inbox: GossipInbox) {
        drop(self.gossip.set(inbox));
    }

    /// Enables metadata messages.
    pub(super) fn set_metadata(&self, metadata: Arc<Metadata>) {
        drop(self.metadata.set(metadata));
    }

    pub(super) fn set_engine(&self, engine: Engine) {
        drop(self.engine.set(engine));
    }

    /// Enables the replica verbs. Must be called after `set_engine`.
    pub(crate) fn set_replica(&self, replica: Arc<dyn ReplicaHandler>) {
        drop(self.replica.set(replica));
    }

    fn dispatch_metadata(
        &self,
        from: &Peer,
        message: IncomingMessage,
        reply: &mut ResponseWriter<'_>,
    ) -> HandlerOutcome {
        let is_join_payload = is_join(&message.payload);
        if is_join_payload != (message.verb == Verb::Join) {
            let text = "the payload does not match the verb";
            reply.fail(&Failure::new(Failure::NOT_A_MEMBER, text));
            return HandlerOutcome::RESPONDED;
        }
        let Some(metadata) = self.metadata.get() else { return reply_starting(reply) };
        let response = metadata.handle(Some(from.host_id), message.payload);
        HandlerOutcome::Pending(Box::pin(async move {
            Response { result: Ok(response.await), hold_until: None }
        }))
    }
}

fn reply_starting(reply: &mut ResponseWriter<'_>) -> HandlerOutcome {
    reply.fail(&Failure::new(failure::STARTING, "the node is starting"));
    HandlerOutcome::RESPONDED
}

impl MessageHandler for MessageDispatcher {
    fn receive(
        &self,
        from: &Peer,
        message: IncomingMessage,
        reply: &mut ResponseWriter<'_>,
    ) -> HandlerOutcome {
        match message.verb {
            Verb::Gossip => {
                if let Some(gossip) = self.gossip.get() {
                    gossip.receive(from.address, message.payload);
                }
                // Gossip replies with separate one-way messages.
                if message.is_request {
                    HandlerOutcome::RESPONDED
                } else {
                    HandlerOutcome::NoResponse
                }
            }
            Verb::Join | Verb::Metadata => self.dispatch_metadata(from, message, reply),
            _ => match self.replica.get() {
                Some(replica) => replica.receive(from, message, reply),
                None => reply_starting(reply),
            },
        }
    }

    fn watermark(&self) -> Position {
        self.engine.get().map_or(0, |engine| engine.acknowledged_position().0)
    }

    fn write_out(&self, position: Position) {
        if let Some(engine) = self.engine.get() {
            engine.submit_deferred_writes(LogPosition(position));
        }
    }

    fn watermark_signal(&self) -> &Signal {
        // A connection only waits on this while it holds a replica response, and the replica
        // handler is set after the engine. So no waiter ever switches from the placeholder to the
        // engine's signal.
        self.engine.get().map_or(&self.placeholder_signal, Engine::watermark_signal)
    }

    fn failure(&self) -> Option<Failure> {
        let error = self.engine.get()?.failure()?;
        let text = format!("the node rejects writes until it is restarted: {error}");
        Some(Failure::new(failure::ENGINE, text))
    }
}
