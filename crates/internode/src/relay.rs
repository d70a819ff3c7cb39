//! Requests for several nodes that travel once: to one of them, which passes them on to the others
//! and their answers back, each as soon as it is there.
//!
//! ```text
//! of a message with the flag 02: u8 count, 1 to 16 | that many times: u64_be request id
//!                                | 16 bytes host id | u8 4 or 6 | the IP address | u16_be port
//! ```
//!
//! Each node's answer has a request id of its own, so that whoever asked is told of each, also that
//! one did not answer in time or that the connection is gone. Whom a request was passed on to sees a
//! request like any other. What came over the connection is never passed on twice.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use helenus_platform::codec::{CodecError, Put, Reader};
use helenus_platform::runtime::BoxFuture;

use super::Target;
use super::error::{Failure, RequestError};
use super::handler::Answer;
use super::handshake::{host_id, put_address, read_address};
use super::lane::ReplyTo;
use super::pending::Responses;
use super::request::{OneAnswer, Response};
use super::service::Request;
use super::shared::Shared;

/// Nodes that a request may be passed on to.
pub const RELAYS_MAX: usize = 16;
/// Bytes that they take at most.
pub(super) const RELAYS_BYTES_MAX: usize = 1 + RELAYS_MAX * (8 + 16 + 1 + 16 + 2);

/// Whom else a request is for.
pub struct Relayed {
    /// Takes their answers.
    pub to: Arc<dyn Responses>,
    /// Each node, and the tag that its answer comes with.
    pub nodes: Vec<(Target, u32)>,
    /// By then their answers must have come: no later than that of the request.
    pub deadline: Duration,
}

impl std::fmt::Debug for Relayed {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Relayed").field("nodes", &self.nodes).finish_non_exhaustive()
    }
}

/// One of them, as it travels.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Relay {
    /// Of the answer.
    pub(super) id: u64,
    pub(super) host_id: [u8; 16],
    pub(super) address: std::net::SocketAddr,
}

pub(super) fn put_relays(out: &mut BytesMut, relays: &[Relay]) {
    // There are at most `RELAYS_MAX`.
    out.put_u8(u8::try_from(relays.len()).unwrap_or(u8::MAX));
    for relay in relays {
        out.put_u64_be(relay.id);
        out.put_bytes(&relay.host_id);
        put_address(out, relay.address);
    }
}

pub(super) fn read_relays(reader: &mut Reader<'_>) -> Result<Vec<Relay>, CodecError> {
    let count = usize::from(reader.u8()?);
    if count == 0 || count > RELAYS_MAX {
        return Err(reader.error("how many nodes a request is passed on to"));
    }
    let relay = |_| {
        let (id, host_id) = (reader.u64_be()?, host_id(reader)?);
        Ok(Relay { id, host_id, address: read_address(reader)? })
    };
    (0..count).map(relay).collect()
}

/// Passes a request on; the answer is that of the other node, or says that there was none.
pub(super) fn pass_on(
    shared: &Arc<Shared>,
    relay: &Relay,
    request: Request,
) -> BoxFuture<'static, Answer> {
    let target = Target { address: relay.address, host_id: Some(relay.host_id) };
    let answer = Arc::new(OneAnswer::default());
    let reply_to = ReplyTo { to: Some(answer.clone()), tag: 0, relayed: None };
    let response = match shared.enqueue(&target, request, Some(reply_to), false) {
        Ok(()) => Response(Ok(answer)),
        Err(error) => Response(Err(Some(error))),
    };
    Box::pin(async move {
        let result: Result<Bytes, Failure> = response.await.map_err(|error| match error {
            RequestError::Failed(failure) => failure,
            error => Failure::new(Failure::NOT_PASSED_ON, error.to_string()),
        });
        Answer { result, hold_until: None }
    })
}
