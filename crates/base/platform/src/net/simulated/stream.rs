//! A host's stream for one side of a simulated connection.

use std::io;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::{Bytes, BytesMut};

use super::connection::{Side, Transfer};
use super::{NetworkState, Shared};
use crate::net::Stream;
use crate::runtime::BoxFuture;

pub(super) struct SimStream {
    pub(super) shared: Arc<Shared>,
    pub(super) id: u64,
    pub(super) side: Side,
    /// Wakes the task when the next bytes arrive.
    pub(super) timer: Option<(Duration, BoxFuture<'static, ()>)>,
}

impl SimStream {
    /// Runs a read or write, passing it the time up to which data sent to this side has been
    /// delivered. Later data waits for a blocked link to heal.
    fn poll_transfer(
        &mut self,
        context: &mut Context<'_>,
        transfer: impl FnOnce(&mut NetworkState, Duration, &mut Vec<Waker>) -> io::Result<Transfer>,
    ) -> Poll<io::Result<usize>> {
        let (outcome, is_blocked) = self.shared.update(|state, now, wakers| {
            let inbound = state.connection(self.id).direction(self.side.other());
            let blocked_at = state.blocked_links.get(&inbound).copied();
            let delivered_until = blocked_at.map_or(now, |blocked_at| now.min(blocked_at));
            (transfer(state, delivered_until, wakers), blocked_at.is_some())
        });
        match outcome? {
            Transfer::Done(bytes) => return Poll::Ready(Ok(bytes)),
            Transfer::Pending(Some(arrives_at)) if !is_blocked => self.wake_at(arrives_at, context),
            Transfer::Pending(_) => {}
        }
        Poll::Pending
    }

    /// Schedules a wake-up at `arrives_at`. Bytes arrive in order, so a single replaceable timer
    /// suffices.
    fn wake_at(&mut self, deadline: Duration, context: &mut Context<'_>) {
        if self.timer.as_ref().is_none_or(|(scheduled, _)| *scheduled != deadline) {
            let delay = deadline.saturating_sub(self.shared.clock.monotonic());
            self.timer = Some((deadline, self.shared.runtime.sleep(delay)));
        }
        if let Some((_, timer)) = &mut self.timer
            && timer.as_mut().poll(context).is_ready()
        {
            self.timer = None;
            context.waker().wake_by_ref();
        }
    }
}

impl Stream for SimStream {
    fn poll_read(
        &mut self,
        context: &mut Context<'_>,
        buffer: &mut BytesMut,
        max: usize,
    ) -> Poll<io::Result<usize>> {
        let SimStream { id, side, .. } = *self;
        let waker = context.waker();
        self.poll_transfer(context, |state, delivered_until, wakers| {
            state.connection(id).read(side, delivered_until, buffer, max, waker, wakers)
        })
    }

    fn poll_write(&mut self, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if bytes.is_empty() {
            return Poll::Ready(Ok(0));
        }
        let SimStream { id, side, .. } = *self;
        let waker = context.waker();
        let now = self.shared.clock.monotonic();
        self.poll_transfer(context, |state, delivered_until, wakers| {
            let outbound = state.connection(id).direction(side);
            let arrives_at = now + state.delay(outbound);
            let reset_arrival = arrives_at + state.delay((outbound.1, outbound.0));
            let connection = state.connection(id);
            let transfer = connection.write_capacity(side, delivered_until, bytes.len(), waker)?;
            if let Transfer::Done(count) = transfer {
                let chunk = Bytes::copy_from_slice(&bytes[..count]);
                connection.write(side, chunk, arrives_at, reset_arrival, wakers);
            }
            Ok(transfer)
        })
    }

    fn poll_shutdown(&mut self, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.shared.update(|state, now, wakers| {
            let outbound = state.connection(self.id).direction(self.side);
            let arrives_at = now + state.delay(outbound);
            state.connection(self.id).shutdown(self.side, arrives_at, wakers);
        });
        Poll::Ready(Ok(()))
    }
}

impl Drop for SimStream {
    fn drop(&mut self) {
        self.shared.update(|state, now, wakers| {
            let outbound = state.connection(self.id).direction(self.side);
            let arrives_at = now + state.delay(outbound);
            let connection = state.connection(self.id);
            connection.close(self.side, arrives_at, wakers);
            if connection.is_fully_closed() {
                state.connections.remove(&self.id);
            }
        });
    }
}
