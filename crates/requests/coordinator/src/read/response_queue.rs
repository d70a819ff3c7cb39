//! Collects replica responses for a read and wakes the read when one arrives.

use std::future::poll_fn;
use std::task::{Poll, Waker};

use bytes::Bytes;
use helenus_internode::{RequestError, ResponseCallback};
use helenus_platform::runtime::BoxFuture;
use parking_lot::Mutex;
use smallvec::SmallVec;

use super::local::LocalRead;

/// Result of one internode request.
pub(crate) type RemoteResult = Result<Bytes, RequestError>;

/// The response to one request.
pub(super) enum ReplicaResponse {
    /// A peer's response.
    Remote(RemoteResult),
    /// Result of a local read that ran on a worker pool.
    Local(Result<LocalRead, helenus_replica::ReplicaError>),
}

/// Responses with the tags of their requests. A quorum of three replicas usually needs just one.
pub(super) type TaggedResponses = SmallVec<(u32, ReplicaResponse), 1>;

/// Queues the responses to all requests of a read, at most one per request.
#[derive(Default)]
pub(super) struct ResponseQueue(Mutex<Inbox>);

#[derive(Default)]
struct Inbox {
    responses: TaggedResponses,
    waker: Option<Waker>,
    /// Set when the read ends. Later responses are dropped.
    is_closed: bool,
}

impl ResponseQueue {
    /// Drains the queued responses in arrival order.
    pub(super) fn take(&self) -> TaggedResponses {
        std::mem::take(&mut self.0.lock().responses)
    }

    /// Drops all queued and future responses.
    pub(super) fn close(&self) {
        let mut inbox = self.0.lock();
        inbox.is_closed = true;
        let responses = std::mem::take(&mut inbox.responses);
        drop(inbox);
        drop(responses);
    }

    /// Returns whether the read has ended.
    pub(super) fn is_closed(&self) -> bool {
        self.0.lock().is_closed
    }

    /// Queues the response to request `tag`.
    pub(super) fn push(&self, tag: u32, response: ReplicaResponse) {
        let waker = {
            let mut inbox = self.0.lock();
            if inbox.is_closed {
                return;
            }
            inbox.responses.push((tag, response));
            inbox.waker.take()
        };
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Waits for a response or for `timer` to fire. Cancel safe.
    pub(super) async fn wait(&self, mut timer: Option<BoxFuture<'static, ()>>) {
        poll_fn(|context| {
            let mut inbox = self.0.lock();
            if !inbox.responses.is_empty() {
                return Poll::Ready(());
            }
            inbox.waker = Some(context.waker().clone());
            drop(inbox);
            timer.as_mut().map_or(Poll::Pending, |timer| timer.as_mut().poll(context))
        })
        .await;
    }
}

impl ResponseCallback for ResponseQueue {
    fn respond(&self, tag: u32, response: RemoteResult) {
        self.push(tag, ReplicaResponse::Remote(response));
    }
}
