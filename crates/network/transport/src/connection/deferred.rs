//! Deferred requests: handler futures that outlast a turn and are polled by the socket task.

use std::any::Any;
use std::net::SocketAddr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use cql_lite::wire::{DetachedResponse, ErrorBody, ProtocolVersion};
use helenus_platform::runtime::BoxFuture;

use super::expensive::SavedRequest;
use crate::handler::DeferredResponse;
use crate::memory::{ConnectionReservation, ResponseMemory, overloaded_error};
use crate::metrics::RequestTiming;

/// A request that left the fast path and completes asynchronously.
pub(crate) struct DeferredRequest {
    pub(super) client: SocketAddr,
    pub(super) version: ProtocolVersion,
    pub(super) stream: i16,
    pub(super) timing: RequestTiming,
    pub(super) memory: Arc<ResponseMemory>,
    /// Memory reserved for the request's own state.
    pub(super) reservation: Option<ConnectionReservation>,
    /// Present if the request may have to restart as an expensive one.
    pub(super) saved: Option<SavedRequest>,
    pub(super) future: BoxFuture<'static, DeferredResponse>,
}

/// A deferred request's response and timing.
pub(crate) struct CompletedRequest {
    pub(super) response: DeferredResponse,
    pub(super) timing: RequestTiming,
    /// If present, the response is discarded and this request is dispatched again.
    pub(super) restart: Option<Box<SavedRequest>>,
    pub(super) has_panicked: bool,
}

impl Future for DeferredRequest {
    type Output = CompletedRequest;

    /// Converts a panic into an error response.
    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<CompletedRequest> {
        let stream = self.stream;
        let future = self.future.as_mut();
        let mut restart = None;
        let (response, has_panicked) = match catch_unwind(AssertUnwindSafe(|| future.poll(context)))
        {
            Ok(Poll::Ready(response)) => {
                debug_assert_eq!(response.stream, stream);
                self.reservation = None;
                if response.needs_restart {
                    debug_assert!(self.saved.is_some(), "the handler did not set may_restart");
                    restart = self.saved.take().map(Box::new);
                }
                (self.reserve_or_reject(DeferredResponse { stream, ..response }), false)
            }
            Ok(Poll::Pending) => return Poll::Pending,
            Err(panic) => (self.error_response(&panic_error(panic.as_ref(), self.client)), true),
        };
        let timing = self.timing.clone();
        Poll::Ready(CompletedRequest { response, timing, restart, has_panicked })
    }
}

impl DeferredRequest {
    /// Reserves memory for the response, or replaces it with OVERLOADED if there is none.
    fn reserve_or_reject(&self, mut response: DeferredResponse) -> DeferredResponse {
        let mut reservation = response.reservation.take().unwrap_or_else(|| self.memory.reserve());
        if reservation.try_resize(response.frame.capacity()) {
            return DeferredResponse { reservation: Some(reservation), ..response };
        }
        self.error_response(&overloaded_error())
    }

    fn error_response(&self, error: &ErrorBody) -> DeferredResponse {
        let mut detached = DetachedResponse::new(self.version, self.stream);
        detached.with_writer(|writer| writer.error(error));
        DeferredResponse::new(detached, None)
    }
}

/// Logs a panic and returns the error for the client.
pub(super) fn panic_error(panic: &(dyn Any + Send), client: SocketAddr) -> ErrorBody {
    let cause = panic
        .downcast_ref::<String>()
        .map(String::as_str)
        .or_else(|| panic.downcast_ref::<&str>().copied())
        .unwrap_or("no message");
    tracing::error!(%client, cause, "request handler panicked");
    ErrorBody::server(format!("internal error: {cause}"))
}
