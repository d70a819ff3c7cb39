//! Accepts inbound connections and performs the handshake.

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::BytesMut;
use helenus_platform::net::{ConnectionSlot, Listener, Stream, accept_until};

use super::authentication::Initiator;
use super::compression::Compression;
use super::error::{RejectReason, Rejection};
use super::handler::Peer;
use super::handshake::{Handshake, Hello, Welcome, validate_hello};
use super::inbound::InboundConnection;
use super::link::Link;
use super::registry::{Registration, register};
use super::shared::Shared;
use super::verb::Channel;
use super::verb_registry::VerbRegistry;

/// Accepts connections until shutdown.
pub(super) async fn accept(
    listener: Box<dyn Listener>,
    shared: Arc<Shared>,
    handler: Arc<VerbRegistry>,
) {
    let on_accept = |stream, remote: SocketAddr| {
        let slot =
            shared.registry.pending_handshakes.admit(remote.ip(), shared.limits.handshakes_max);
        let task = serve(stream, remote, shared.clone(), handler.clone(), slot);
        shared.tasks.spawn_urgent_isolated("internode handshake", Box::pin(task));
    };
    accept_until(listener, "internode", shared.tasks.stop_flag(), &*shared.runtime, on_accept)
        .await;
}

async fn serve(
    mut stream: Box<dyn Stream>,
    remote: SocketAddr,
    shared: Arc<Shared>,
    handler: Arc<VerbRegistry>,
    slot: ConnectionSlot,
) {
    let mut input = BytesMut::new();
    let authentication = &shared.limits.authentication;
    let handshake = authentication.accept(&mut *stream, &mut input, &*shared.random);
    let result = slot.run(shared.runtime.timeout(shared.limits.connect_timeout, handshake)).await;
    let result = result.map(|result| result.unwrap_or_else(|| Err(io::ErrorKind::TimedOut.into())));
    let evicted = || Err(io::Error::other("too many pending handshakes"));
    let (hello, transcript, admitted) = match result.unwrap_or_else(evicted) {
        Ok(Initiator::Trusted(hello, transcript)) => {
            (hello, transcript, admit(&shared, remote, &hello))
        }
        Ok(Initiator::Untrusted(hello, rejection)) => (hello, None, Err(rejection)),
        Err(error) => {
            shared.metrics.rejected.increment();
            // A liveness probe connects and sends nothing.
            let is_probe = input.is_empty() && error.kind() == io::ErrorKind::UnexpectedEof;
            if !is_probe && let Some(suppressed) = shared.check_log_rate_limit() {
                tracing::warn!(
                    %remote, suppressed, %error,
                    "rejected internode connection: invalid handshake; if the peer is a node, check \
                     its TLS settings, and otherwise restrict the internode port to cluster nodes"
                );
            }
            return;
        }
    };
    let (response, accepted) = match admitted {
        Ok((welcome, registration, compression)) => {
            (Handshake::Welcome(welcome), Some((registration, compression)))
        }
        Err(rejection) => {
            shared.metrics.rejected.increment();
            log_rejection(&shared, remote, &hello, &rejection);
            (Handshake::Rejected(rejection), None)
        }
    };
    // The response fits into the socket buffer, so this does not block.
    let sent = authentication.respond(&mut *stream, transcript.as_ref(), response).await;
    let (Some((registration, compression)), Ok(())) = (accepted, sent) else {
        // An error means that the peer has already disconnected.
        let _ = poll_fn(|context| stream.poll_shutdown(context)).await;
        return;
    };
    let peer = registration.state.peer.clone();
    for outbound in shared.outbound_connections() {
        if outbound.target.host_id == Some(peer.host_id) || outbound.target.address == peer.address
        {
            outbound.reset_backoff();
        }
    }
    let channel = peer.channel;
    let owner = shared.clone();
    let counters = registration.state.counters.clone();
    let link = Link::new(shared.clone(), &peer, counters, stream, input, compression);
    let task = async move {
        // Its timers belong to the executor on which it is created.
        let mut connection = InboundConnection::new(owner.clone(), handler, registration, link);
        if let Err(error) = poll_fn(move |context| connection.poll_io(context)).await {
            log_disconnect(&owner, &peer, &error);
        }
    };
    shared.spawn_isolated("internode accepted", channel, Box::pin(task));
}

fn admit(
    shared: &Arc<Shared>,
    remote: SocketAddr,
    hello: &Hello,
) -> Result<(Welcome, Registration, Compression), Rejection> {
    if shared.tasks.is_stopping() {
        return Err(Rejection::new(RejectReason::Stopping, "node is shutting down"));
    }
    let identity = shared.identity();
    shared.admission.observe_hello(&identity, hello);
    shared.admission.check(hello.identity.host_id)?;
    let compression = shared.compression_for(Some(hello.identity.host_id), Some(hello.codecs));
    let welcome = validate_hello(&identity, shared.instance, compression.codecs, hello)?;
    let channel = Channel::from_code(hello.channel)
        .ok_or_else(|| Rejection::new(RejectReason::UnknownChannel, "unknown channel"))?;
    let peer = Peer::new(hello.identity, remote, channel);
    let registration =
        register(&shared.registry, &shared.limits, shared.now(), peer, hello.instance)?;
    // Fencing closes only registered connections, so it may have missed this one.
    shared.admission.check(hello.identity.host_id)?;
    Ok((welcome, registration, compression))
}

fn log_rejection(shared: &Shared, remote: SocketAddr, hello: &Hello, rejection: &Rejection) {
    let peer_address = hello.identity.address;
    if rejection.reason.is_some_and(|reason| !reason.needs_operator_action()) {
        tracing::debug!(%remote, peer = %peer_address, "rejected inbound connection: {}", rejection.text);
    } else if let Some(suppressed) = shared.check_log_rate_limit() {
        tracing::warn!(%remote, peer = %peer_address, suppressed, "rejected inbound connection: {}", rejection.text);
    }
}

fn log_disconnect(shared: &Shared, peer: &Peer, error: &io::Error) {
    let peer_address = peer.address;
    let channel = peer.channel.name();
    if error.kind() != io::ErrorKind::InvalidData {
        tracing::debug!(peer = %peer_address, channel, %error, "inbound connection closed");
        return;
    }
    shared.metrics.corrupted.increment();
    if let Some(suppressed) = shared.check_log_rate_limit() {
        tracing::warn!(
            peer = %peer_address, channel, suppressed,
            "closed inbound connection: {error}; if this recurs, check the network and \
             the peer's memory"
        );
    }
}
