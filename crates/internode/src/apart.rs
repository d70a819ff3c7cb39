//! Requests that are executed apart from the connection that they came on, because they take longer than a
//! turn of it.

use std::future::Future;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use helenus_platform::runtime::BoxFuture;
use helenus_platform::signal::Slot;
use helenus_platform::stop::Stop;

use super::error::Failure;
use super::handler::Answer;
use super::shared::Shared;

/// What is executed apart from its connection, until the connection is gone.
pub(super) struct Apart {
    future: BoxFuture<'static, Answer>,
    gone: Arc<Stop>,
    slot: Slot,
    shared: Arc<Shared>,
}

impl Apart {
    /// Gives up `future` when `gone` is raised.
    pub(super) fn new(
        future: BoxFuture<'static, Answer>,
        gone: Arc<Stop>,
        shared: Arc<Shared>,
    ) -> Apart {
        Apart { future, gone, slot: Slot::default(), shared }
    }
}

impl Future for Apart {
    type Output = Option<Answer>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Answer>> {
        let this = &mut *self;
        if this.gone.poll(&mut this.slot, context.waker()) {
            return Poll::Ready(None);
        }
        match catch_unwind(AssertUnwindSafe(|| this.future.as_mut().poll(context))) {
            Ok(polled) => polled.map(Some),
            Err(_) => {
                let result = Err(panicked(&this.shared));
                Poll::Ready(Some(Answer { result, hold_until: None }))
            }
        }
    }
}

impl Drop for Apart {
    fn drop(&mut self) {
        self.gone.forget(&mut self.slot);
    }
}

/// A handler has panicked; what its client is told.
pub(super) fn panicked(shared: &Shared) -> Failure {
    shared.metrics.panics.increment();
    tracing::error!("handling a message of another node panicked");
    Failure::new(Failure::PANICKED, "the request could not be handled: a bug, see this node's log")
}
