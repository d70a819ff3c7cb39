//! Outbound requests and the ways to receive their responses.

use std::future::Future;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::Bytes;
use helenus_telemetry::Span;
use parking_lot::Mutex;

use super::Target;
use super::error::RequestError;
use super::rpc::Payload;

/// Receives the responses to requests, still encoded.
///
/// One callback serves all requests of a coordinator operation and distinguishes them by tag, so a
/// request needs no allocation.
pub trait ResponseCallback: Send + Sync {
    /// Called exactly once per accepted request, with the request's `tag`. May run on any task and
    /// must not block.
    fn respond(&self, tag: u32, response: Result<Bytes, RequestError>);
}

/// The recipient of a response, and options for sending its request.
pub struct Callback {
    /// Receives the response.
    pub handler: Arc<dyn ResponseCallback>,
    /// Identifies the request to `handler`.
    pub tag: u32,
    /// Whether the request may stay queued until [`Internode::flush`](crate::Internode::flush),
    /// which the caller must then call. Requests flushed together share one write.
    pub defer_flush: bool,
    /// The nodes to which the target forwards the request.
    pub forwarding: Option<ForwardingInfo>,
}

impl Callback {
    /// Returns the callback of a request that is sent at once, to its target only.
    #[inline]
    pub fn new(handler: Arc<dyn ResponseCallback>, tag: u32) -> Self {
        Callback { handler, tag, defer_flush: false, forwarding: None }
    }
}

/// Ends the span of a traced request when its response arrives.
pub(super) struct TracedCallback(pub(super) Span, pub(super) Arc<dyn ResponseCallback>);

impl ResponseCallback for TracedCallback {
    fn respond(&self, tag: u32, response: Result<Bytes, RequestError>) {
        if let Err(error) = &response {
            self.0.fail(error.to_string());
        }
        self.0.end();
        self.1.respond(tag, response);
    }
}

/// The additional recipients of a forwarded request.
///
/// The request is sent once, to a node that forwards it and returns each response as it arrives.
/// Each recipient has its own request id, so the sender sees a separate response, timeout or
/// connection failure for each. Recipients see an ordinary request, which is never forwarded again.
///
/// [`Failure::FORWARDING_FAILED`](crate::Failure::FORWARDING_FAILED) means only that the forwarding
/// node could not reach that recipient.
pub struct ForwardingInfo {
    /// Receives the responses of the additional recipients.
    pub callback: Arc<dyn ResponseCallback>,
    /// Each recipient and the tag for its response; at most
    /// [`FORWARD_TARGETS_MAX`](crate::FORWARD_TARGETS_MAX).
    pub nodes: Vec<(Target, u32)>,
    /// The deadline for the recipients' responses. Must not be later than the request's deadline.
    pub deadline: Duration,
}

#[derive(Default)]
struct ResponseState {
    response: Option<Result<Bytes, RequestError>>,
    waker: Option<Waker>,
}

/// Receives a single response.
#[derive(Default)]
pub(super) struct ResponseSlot(Mutex<ResponseState>);

impl ResponseCallback for ResponseSlot {
    fn respond(&self, _tag: u32, response: Result<Bytes, RequestError>) {
        let waker = {
            let mut slot = self.0.lock();
            slot.response = Some(response);
            slot.waker.take()
        };
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

/// Resolves to a request's response or error by its deadline. Dropping it does not cancel the
/// request.
#[must_use = "the request is sent, but its response is lost unless awaited"]
pub struct Call<T>(pub(super) ResponseFuture, pub(super) PhantomData<fn() -> T>);

impl<T: Payload> Future for Call<T> {
    type Output = Result<T, RequestError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let payload = ready!(Pin::new(&mut self.0).poll(context))?;
        Poll::Ready(T::from_payload(payload).map_err(RequestError::MalformedResponse))
    }
}

/// The part of a [`Call`] that does not depend on the response type.
pub(super) struct ResponseFuture(pub(super) Result<Arc<ResponseSlot>, Option<RequestError>>);

impl Future for ResponseFuture {
    type Output = Result<Bytes, RequestError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        match &mut self.0 {
            // The error is missing only when polled after completion.
            Err(error) => Poll::Ready(Err(error.take().unwrap_or(RequestError::Stopped))),
            Ok(shared) => {
                let mut slot = shared.0.lock();
                if let Some(response) = slot.response.take() {
                    return Poll::Ready(response);
                }
                slot.waker = Some(context.waker().clone());
                Poll::Pending
            }
        }
    }
}
