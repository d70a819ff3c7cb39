//! Sends one request to the embedded node and decodes its response.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use cql_lite::wire::frame::HEADER_BYTES;
use cql_lite::wire::{
    FrameHeader, Opcode, ProtocolVersion, Response, ResponseWriter, ResultBody,
    decode_shared_response, result_kind,
};
use helenus_platform::budget::Budget;
use helenus_platform::clock::Clock;
use helenus_platform::runtime::BoxFuture;
use helenus_transport::{
    Client, ConnectionContext, DeferredResponse, Handler, HandlerOutcome, RequestObservation,
    error_code,
};

use super::Embedded;
use super::convert::server_error;
use super::open::panic_error;
use super::wait::{CommitLogWait, with_timeout};
use crate::error::{Error, ErrorKind, Result};

/// The protocol version used between the session and the node.
pub(super) const VERSION: ProtocolVersion = ProtocolVersion::V5;
/// Work budget for a statement on the caller's thread. Once it is exhausted, the statement
/// continues in the background.
const INLINE_WORK_BUDGET: u64 = 4_000;
/// Initial response buffer capacity, enough for a typical row without reallocation.
const INITIAL_RESPONSE_CAPACITY: usize = 256;

/// A call to a [`Handler`] method with its request already bound.
pub(super) trait HandlerCall:
    FnOnce(&dyn Handler, &mut ConnectionContext<'_>, &mut ResponseWriter<'_>) -> HandlerOutcome
{
}

impl<C> HandlerCall for C where
    C: FnOnce(&dyn Handler, &mut ConnectionContext<'_>, &mut ResponseWriter<'_>) -> HandlerOutcome
{
}

/// A successful response.
pub(super) struct Reply {
    pub(super) warnings: Vec<String>,
    pub(super) response: Response,
}

/// Creates the error for a malformed response, which indicates a bug.
pub(super) fn malformed_response(detail: String) -> Error {
    Error::new(ErrorKind::Failed, format!("malformed response from the node: {detail}"))
}

/// The state of a request after its synchronous part has run.
enum Dispatch {
    Ready { frame: BytesMut, hold_until: Option<u64>, keyspace: Option<String> },
    Pending(BoxFuture<'static, DeferredResponse>),
}

impl Embedded {
    /// Fails if the session has been closed, or its node has failed.
    #[inline]
    pub(crate) fn check_open(&self) -> Result<()> {
        if self.closed.load(Ordering::Relaxed) {
            return Err(Error::new(ErrorKind::Closed, "the session has been closed"));
        }
        if let Some(owned) = &self.owned_node
            && let Some(panic) = owned.supervisor.failure()
        {
            return Err(panic_error(panic.clone()));
        }
        Ok(())
    }

    /// Runs `call` on this thread, then waits for the response and for any write to be acknowledged
    /// by the commit log.
    ///
    /// Dropping the future abandons the request, but a write that has started may still be applied.
    pub(super) async fn send(
        &self,
        timeout: Option<Duration>,
        call: impl HandlerCall,
    ) -> Result<Reply> {
        self.check_open()?;
        let handler = self.handler.as_ref();
        if let Some(delay) = handler.admission_delay() {
            self.wait(timeout, delay).await?;
        }
        let started_at = self.clock.monotonic();
        let (dispatched, observation) = self.dispatch(handler, call);
        let (frame, keyspace) = match dispatched {
            Dispatch::Ready { frame, hold_until, keyspace } => {
                if let Some(position) =
                    hold_until.filter(|required| handler.watermark() < *required)
                {
                    observation.wait_for_commit_log(position);
                    self.wait(timeout, CommitLogWait::new(handler, position)).await??;
                }
                (frame, keyspace)
            }
            Dispatch::Pending(future) => {
                let completion = async {
                    let response = future.await;
                    if let Some(position) = response.hold_until {
                        CommitLogWait::new(handler, position).await?;
                    }
                    Ok::<_, Error>((response.frame, response.keyspace))
                };
                self.wait(timeout, completion).await??
            }
        };
        if let Some(code) = error_code(&frame) {
            observation.record_error(code);
        }
        observation.finish(self.clock.monotonic().saturating_sub(started_at));
        if let Some(keyspace) = keyspace {
            self.use_keyspace(keyspace.into());
        }
        decode(frame.freeze())
    }

    /// Waits for `future`, unless it times out or the node fails.
    async fn wait<F: Future>(&self, timeout: Option<Duration>, future: F) -> Result<F::Output> {
        let future = with_timeout(self.timer.as_deref(), timeout, future);
        match &self.owned_node {
            Some(owned) => owned.supervisor.run(future).await.map_err(panic_error)?,
            None => future.await,
        }
    }

    fn dispatch(
        &self,
        handler: &dyn Handler,
        call: impl HandlerCall,
    ) -> (Dispatch, RequestObservation) {
        let client = self.client.load();
        let mut frame = BytesMut::with_capacity(INITIAL_RESPONSE_CAPACITY);
        let mut budget = Budget::new(INLINE_WORK_BUDGET);
        let mut context = ConnectionContext::new(&client, &mut budget);
        let mut writer = ResponseWriter::new(&mut frame, VERSION, 0);
        let dispatch = match call(handler, &mut context, &mut writer) {
            HandlerOutcome::Responded { hold_until } => {
                let keyspace = writer.finish().keyspace;
                Dispatch::Ready { frame, hold_until, keyspace }
            }
            HandlerOutcome::Pending(future) => {
                handler.end_turn();
                Dispatch::Pending(future)
            }
        };
        (dispatch, context.observation)
    }

    fn use_keyspace(&self, keyspace: Arc<str>) {
        let current = self.client.load();
        let client = Client { keyspace: Some(keyspace), ..current.as_ref().clone() };
        self.client.store(Arc::new(client));
    }
}

fn decode(frame: Bytes) -> Result<Reply> {
    let header = FrameHeader::parse(&frame)
        .ok_or_else(|| malformed_response("missing frame header".into()))?;
    let opcode = Opcode::from_code(header.opcode)
        .ok_or_else(|| malformed_response("unknown opcode".into()))?;
    if frame.len() < HEADER_BYTES {
        return Err(malformed_response("missing frame body".into()));
    }
    let body = frame.slice(HEADER_BYTES..);
    if header.flags == 0 && opcode == Opcode::Result && *body == result_kind::VOID.to_be_bytes() {
        return Ok(Reply { warnings: Vec::new(), response: Response::Result(ResultBody::Void) });
    }
    let body = decode_shared_response(VERSION, header.flags, opcode, &body)
        .map_err(|error| malformed_response(error.to_string()))?;
    match body.response {
        Response::Error(error) => Err(server_error(error)),
        response => Ok(Reply { warnings: body.warnings, response }),
    }
}
