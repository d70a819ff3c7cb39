//! A future for the response to a single request.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use parking_lot::Mutex;

use super::error::RequestError;
use super::pending::ResponseCallback;

#[derive(Default)]
struct Slot {
    response: Option<Result<Bytes, RequestError>>,
    waker: Option<Waker>,
}

/// Receives a single response.
#[derive(Default)]
pub(super) struct ResponseSlot(Mutex<Slot>);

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
pub struct ResponseFuture(pub(super) Result<Arc<ResponseSlot>, Option<RequestError>>);

impl std::fmt::Debug for ResponseFuture {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("ResponseFuture").field("was_sent", &self.0.is_ok()).finish()
    }
}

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
