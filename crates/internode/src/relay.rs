//! Request relaying: a request for several nodes is sent once, to a node that forwards it and
//! returns each response as it arrives.
//!
//! ```text
//! relay list (message flag 02):  u8 count, 1 to 16 | per recipient: u64_be request id
//!                                | 16 bytes host id | u8 4 or 6 | the IP address | u16_be port
//! ```
//!
//! Each recipient has its own request id, so the sender sees a separate response, timeout or
//! connection failure for each. Recipients see an ordinary request, which is never forwarded again.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use helenus_gossip::HostId;
use helenus_platform::codec::{CodecError, Put, Reader};
use helenus_platform::runtime::BoxFuture;

use super::Target;
use super::error::{Failure, RequestError};
use super::handler::Response;
use super::handshake::{put_address, read_address, read_host_id};
use super::outbound_connection::ReplyTo;
use super::pending::ResponseCallback;
use super::request::{ResponseFuture, ResponseSlot};
use super::service::Request;
use super::shared::Shared;

/// Maximum number of additional recipients of a request.
pub const RELAYS_MAX: usize = 16;
/// Maximum encoded size of a relay list.
pub(super) const RELAYS_BYTES_MAX: usize = 1 + RELAYS_MAX * (8 + 16 + 1 + 16 + 2);

/// The additional recipients of a relayed request.
pub struct RelayTargets {
    /// Receives their responses.
    pub callback: Arc<dyn ResponseCallback>,
    /// Each recipient and the tag for its response.
    pub nodes: Vec<(Target, u32)>,
    /// The deadline for their responses. Must not be later than the request's.
    pub deadline: Duration,
}

impl std::fmt::Debug for RelayTargets {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("RelayTargets").field("nodes", &self.nodes).finish_non_exhaustive()
    }
}

/// An entry of the relay list on the wire.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Relay {
    /// The request id for this recipient's response.
    pub(super) id: u64,
    pub(super) host_id: HostId,
    pub(super) address: std::net::SocketAddr,
}

pub(super) fn put_relays(out: &mut BytesMut, relays: &[Relay]) {
    // There are at most `RELAYS_MAX`.
    out.put_u8(u8::try_from(relays.len()).unwrap_or(u8::MAX));
    for relay in relays {
        out.put_u64_be(relay.id);
        out.put_bytes(&relay.host_id.0);
        put_address(out, relay.address);
    }
}

pub(super) fn read_relays(reader: &mut Reader<'_>) -> Result<Vec<Relay>, CodecError> {
    let count = usize::from(reader.u8()?);
    if count == 0 || count > RELAYS_MAX {
        return Err(reader.error("a valid relay count"));
    }
    let relay = |_| {
        let (id, host_id) = (reader.u64_be()?, read_host_id(reader)?);
        Ok(Relay { id, host_id, address: read_address(reader)? })
    };
    (0..count).map(relay).collect()
}

/// Forwards a request. Resolves to the recipient's response, or a relay failure if there is none.
pub(super) fn forward(
    shared: &Arc<Shared>,
    relay: &Relay,
    request: Request,
) -> BoxFuture<'static, Response> {
    let target = Target { address: relay.address, host_id: Some(relay.host_id) };
    let slot = Arc::new(ResponseSlot::default());
    let reply_to = ReplyTo { callback: Some(slot.clone()), tag: 0, relayed: None };
    let response = match shared.enqueue(&target, request, Some(reply_to), false) {
        Ok(()) => ResponseFuture(Ok(slot)),
        Err(error) => ResponseFuture(Err(Some(error))),
    };
    Box::pin(async move {
        let result: Result<Bytes, Failure> = response.await.map_err(|error| match error {
            RequestError::Failed(failure) => failure,
            error => Failure::new(Failure::RELAY_FAILED, error.to_string()),
        });
        Response { result, hold_until: None }
    })
}
