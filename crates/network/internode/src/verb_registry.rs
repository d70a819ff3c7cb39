//! Dispatch of inbound messages to the handlers that services register by verb.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use helenus_platform::encoding::DecodeError;
use helenus_telemetry::Tracer;

use super::error::Failure;
use super::handler::{CommitLog, HandlerOutcome, IncomingMessage, Peer, ResponseWriter};
use super::responder::{Caller, Responder, Served};
use super::rpc::{Payload, Rpc};
use super::verb::Verb;

/// One for each possible verb code.
const HANDLER_SLOTS: usize = 256;

type VerbHandler =
    Box<dyn Fn(&Peer, IncomingMessage, &mut ResponseWriter<'_>) -> Served + Send + Sync>;

type BackgroundFilter = Box<dyn Fn(Verb, &[u8]) -> bool + Send + Sync>;

/// Dispatches each message to the handler registered for its verb.
///
/// A node listens before most of its services exist, so each service registers its verbs when it
/// starts. A verb without a handler fails with [`Failure::STARTING`] until
/// [`VerbRegistry::finish_registration`], and with [`Failure::UNKNOWN_VERB`] afterwards. Dispatch
/// takes no lock.
pub struct VerbRegistry {
    /// Indexed by verb code.
    handlers: [OnceLock<VerbHandler>; HANDLER_SLOTS],
    is_complete: AtomicBool,
    /// Continues the traces of peers.
    pub(super) tracer: OnceLock<Arc<Tracer>>,
    background_filter: OnceLock<BackgroundFilter>,
    commit_log: OnceLock<Box<dyn CommitLog>>,
}

impl Default for VerbRegistry {
    fn default() -> Self {
        VerbRegistry {
            handlers: [const { OnceLock::new() }; HANDLER_SLOTS],
            is_complete: AtomicBool::new(false),
            tracer: OnceLock::new(),
            background_filter: OnceLock::new(),
            commit_log: OnceLock::new(),
        }
    }
}

impl VerbRegistry {
    /// Registers the handler for requests of type `R`.
    ///
    /// The handler runs on the connection's task and must not block. A request that cannot be
    /// decoded fails with [`Failure::MALFORMED`] without reaching it.
    ///
    /// A handler that holds responses must be registered after [`VerbRegistry::set_commit_log`].
    ///
    /// # Panics
    ///
    /// Panics if the verb already has a handler.
    pub fn serve<R: Rpc + Payload>(
        &self,
        handler: impl Fn(R, &Caller<'_>, Responder<'_, '_, R::Response>) -> Served
        + Send
        + Sync
        + 'static,
    ) {
        let decode_and_handle: VerbHandler = Box::new(move |peer, message, writer| {
            let IncomingMessage { verb, payload, deadline, trace, .. } = message;
            let request = R::from_payload(payload).map_err(|error| malformed(verb, &error))?;
            handler(request, &Caller { peer, verb, deadline, trace }, Responder::new(writer))
        });
        self.register(R::VERB, decode_and_handle);
    }

    /// Like [`VerbRegistry::serve`], for a handler that decodes and encodes the payloads itself.
    ///
    /// For a request, it either writes the response and returns [`HandlerOutcome::Responded`], or
    /// returns a future, which discards anything written. A panic fails only this request.
    pub fn register(&self, verb: Verb, handler: VerbHandler) {
        let is_new = self.handlers[verb as usize].set(handler).is_ok();
        assert!(is_new, "{verb:?} already has a handler");
    }

    /// Sets the commit log that held responses wait for.
    ///
    /// # Panics
    ///
    /// Panics if it is already set.
    pub fn set_commit_log(&self, log: impl CommitLog + 'static) {
        assert!(self.commit_log.set(Box::new(log)).is_ok(), "the commit log is already set");
    }

    /// Sets the tracer, unless it is set. Until then, requests are served without spans.
    pub fn set_tracer(&self, tracer: Arc<Tracer>) {
        self.tracer.get_or_init(|| tracer);
    }

    /// Sets the filter for reads and writes that serve no client, so that their latency is not
    /// measured, unless it is set.
    pub fn set_background_filter(
        &self,
        filter: impl Fn(Verb, &[u8]) -> bool + Send + Sync + 'static,
    ) {
        self.background_filter.get_or_init(|| Box::new(filter));
    }

    /// Declares that every service has registered its verbs.
    pub fn finish_registration(&self) {
        self.is_complete.store(true, Ordering::Release);
    }

    pub(super) fn receive(
        &self,
        from: &Peer,
        message: IncomingMessage,
        reply: &mut ResponseWriter<'_>,
    ) -> HandlerOutcome {
        #[cfg(feature = "fault-injection")]
        if let Some(outcome) = crate::fault_injection::intercept(&message, reply) {
            return outcome;
        }
        // Load the flag before looking up the handler, so that a verb registered in between is not
        // reported as unknown.
        let is_complete = self.is_complete.load(Ordering::Acquire);
        let verb = message.verb;
        let failure = match self.handlers[verb as usize].get() {
            Some(handler) => match handler(from, message, reply) {
                Ok(outcome) => return outcome,
                Err(failure) => failure,
            },
            None if is_complete => {
                Failure::new(Failure::UNKNOWN_VERB, format!("this node does not serve {verb:?}"))
            }
            None => Failure::new(Failure::STARTING, "the node is starting"),
        };
        reply.fail(&failure);
        HandlerOutcome::RESPONDED
    }

    /// Returns the commit log that held responses wait for. Without one, none may be held.
    pub(super) fn commit_log(&self) -> Option<&dyn CommitLog> {
        self.commit_log.get().map(|log| &**log)
    }

    pub(super) fn is_background(&self, verb: Verb, payload: &[u8]) -> bool {
        self.background_filter.get().is_some_and(|filter| filter(verb, payload))
    }
}

#[cold]
fn malformed(verb: Verb, error: &DecodeError) -> Failure {
    Failure::new(Failure::MALFORMED, format!("malformed {} request: {error}", verb.name()))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytes::{Bytes, BytesMut};
    use helenus_platform::codec::Put;

    use super::*;
    use crate::Channel;

    /// Returns the encoded response to a request.
    fn response(verbs: &VerbRegistry, verb: Verb) -> String {
        let address = ([10, 0, 0, 1], 7000).into();
        let from = Peer {
            host_id: helenus_gossip::HostId::NIL,
            address,
            remote: address,
            cluster_id: None,
            feature_level: 1,
            channel: Channel::Normal,
        };
        let payload = Bytes::new();
        let deadline = Duration::ZERO;
        let message = IncomingMessage { verb, payload, deadline, trace: None, is_request: true };
        let mut out = BytesMut::new();
        verbs.receive(&from, message, &mut ResponseWriter::new(&mut out, Some(1)));
        String::from_utf8_lossy(&out).into_owned()
    }

    #[test]
    fn unregistered_verb_fails_as_starting_then_as_unknown() {
        let verbs = VerbRegistry::default();
        assert!(response(&verbs, Verb::Read).contains("the node is starting"));
        for verb in Verb::ALL.into_iter().filter(|verb| *verb != Verb::Repair) {
            verbs.register(
                verb,
                Box::new(move |_, _, reply| {
                    reply.put_bytes(verb.name().as_bytes());
                    Ok(HandlerOutcome::RESPONDED)
                }),
            );
            assert!(response(&verbs, verb).ends_with(verb.name()));
        }
        assert!(response(&verbs, Verb::Repair).contains("the node is starting"));
        verbs.finish_registration();
        assert!(response(&verbs, Verb::Repair).contains("does not serve Repair"));
    }
}
