//! Deferred requests: handler futures that outlast a turn and run on their own task.

use std::future::Future;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use helenus_platform::runtime::BoxFuture;
use helenus_platform::signal::WaiterSlot;
use helenus_platform::stop::StopFlag;

use super::error::Failure;
use super::handler::Response;
use super::shared::Shared;

/// A deferred handler future that is cancelled when its connection closes.
pub(super) struct DeferredRequest {
    future: BoxFuture<'static, Response>,
    closed: Arc<StopFlag>,
    slot: WaiterSlot,
    shared: Arc<Shared>,
}

impl DeferredRequest {
    /// Wraps `future`, which is cancelled when `closed` is raised.
    pub(super) fn new(
        future: BoxFuture<'static, Response>,
        closed: Arc<StopFlag>,
        shared: Arc<Shared>,
    ) -> DeferredRequest {
        DeferredRequest { future, closed, slot: WaiterSlot::default(), shared }
    }
}

impl Future for DeferredRequest {
    type Output = Option<Response>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Response>> {
        let this = &mut *self;
        if this.closed.poll(&mut this.slot, context.waker()) {
            return Poll::Ready(None);
        }
        match catch_unwind(AssertUnwindSafe(|| this.future.as_mut().poll(context))) {
            Ok(polled) => polled.map(Some),
            Err(_) => {
                let result = Err(record_panic(&this.shared));
                Poll::Ready(Some(Response { result, hold_until: None }))
            }
        }
    }
}

impl Drop for DeferredRequest {
    fn drop(&mut self) {
        self.closed.unregister(&mut self.slot);
    }
}

/// Records a handler panic and returns the failure to send to the requester.
pub(super) fn record_panic(shared: &Shared) -> Failure {
    shared.metrics.panics.increment();
    tracing::error!("internode message handler panicked");
    Failure::new(Failure::PANICKED, "request handler panicked; see the log of the receiving node")
}
