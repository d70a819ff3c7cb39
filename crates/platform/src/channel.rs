//! A bounded multi-producer, single-consumer channel that works on any runtime, or without one.
//! There is deliberately no unbounded variant: every queue in a node has an explicit limit.

use std::collections::VecDeque;
use std::fmt;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};

use parking_lot::{Mutex, MutexGuard};

use crate::signal::{Signal, WaiterSlot};

/// Creates a channel that holds at most `capacity` values (minimum one).
pub fn bounded<T>(capacity: usize) -> (Sender<T>, Receiver<T>) {
    let shared = Arc::new(Shared {
        capacity: capacity.max(1),
        state: Mutex::new(State { queue: VecDeque::new(), senders: 1, receiver_dropped: false }),
        not_empty: Signal::new(),
        not_full: Signal::new(),
    });
    (Sender { shared: shared.clone() }, Receiver { shared, slot: WaiterSlot::default() })
}

struct Shared<T> {
    capacity: usize,
    state: Mutex<State<T>>,
    /// Notified when a value is sent or the last sender is dropped.
    not_empty: Signal,
    /// Notified when a value is received or the receiver is dropped.
    not_full: Signal,
}

struct State<T> {
    queue: VecDeque<T>,
    senders: usize,
    receiver_dropped: bool,
}

impl<T> Shared<T> {
    fn lock(&self) -> MutexGuard<'_, State<T>> {
        self.state.lock()
    }
}

/// A failed send. Holds the unsent value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SendError<T> {
    /// The channel is at capacity.
    Full(T),
    /// The receiver was dropped.
    Closed(T),
}

impl<T> fmt::Display for SendError<T> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            SendError::Full(_) => "channel full",
            SendError::Closed(_) => "channel closed",
        })
    }
}

impl<T: fmt::Debug> std::error::Error for SendError<T> {}

/// The sending half of a channel. Clone it for each producer.
pub struct Sender<T> {
    shared: Arc<Shared<T>>,
}

impl<T> fmt::Debug for Sender<T> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Sender").field("capacity", &self.shared.capacity).finish()
    }
}

impl<T> Sender<T> {
    /// Returns the number of queued values.
    pub fn len(&self) -> usize {
        self.shared.lock().queue.len()
    }

    /// Returns whether the channel is empty.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Sends without waiting.
    pub fn try_send(&self, value: T) -> Result<(), SendError<T>> {
        {
            let mut state = self.shared.lock();
            if state.receiver_dropped {
                return Err(SendError::Closed(value));
            }
            if state.queue.len() >= self.shared.capacity {
                return Err(SendError::Full(value));
            }
            state.queue.push_back(value);
        }
        self.shared.not_empty.notify_all();
        Ok(())
    }

    /// Sends a value, waiting for capacity. Fails only with [`SendError::Closed`]. Waiting senders
    /// are woken in no particular order.
    pub async fn send(&self, mut value: T) -> Result<(), SendError<T>> {
        loop {
            let epoch = self.shared.not_full.epoch();
            match self.try_send(value) {
                Err(SendError::Full(rejected)) => value = rejected,
                result => return result,
            }
            self.shared.not_full.wait_past(epoch).await;
        }
    }

    /// Waits until the receiver is dropped.
    pub async fn closed(&self) {
        loop {
            let epoch = self.shared.not_full.epoch();
            if self.is_closed() {
                return;
            }
            self.shared.not_full.wait_past(epoch).await;
        }
    }

    /// Returns whether the receiver was dropped.
    pub fn is_closed(&self) -> bool {
        self.shared.lock().receiver_dropped
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        self.shared.lock().senders += 1;
        Sender { shared: self.shared.clone() }
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        let is_last = {
            let mut state = self.shared.lock();
            state.senders -= 1;
            state.senders == 0
        };
        if is_last {
            self.shared.not_empty.notify_all();
        }
    }
}

/// The receiving half of a channel.
pub struct Receiver<T> {
    shared: Arc<Shared<T>>,
    slot: WaiterSlot,
}

impl<T> fmt::Debug for Receiver<T> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Receiver").field("capacity", &self.shared.capacity).finish()
    }
}

impl<T> Receiver<T> {
    /// Receives a value without waiting. Returns `Ready(None)` if the channel is empty and all
    /// senders are dropped, and `Pending`, without registering a waker, if it is merely empty.
    pub fn try_recv(&mut self) -> Poll<Option<T>> {
        let (value, disconnected) = {
            let mut state = self.shared.lock();
            let value = state.queue.pop_front();
            (value, state.senders == 0)
        };
        match value {
            Some(value) => {
                self.shared.not_full.notify_all();
                Poll::Ready(Some(value))
            }
            None if disconnected => Poll::Ready(None),
            None => Poll::Pending,
        }
    }

    /// Like [`Receiver::try_recv`], but registers the task's waker when pending.
    pub fn poll_recv(&mut self, context: &mut Context<'_>) -> Poll<Option<T>> {
        if let ready @ Poll::Ready(_) = self.try_recv() {
            return ready;
        }
        let shared = self.shared.clone();
        shared.not_empty.register(&mut self.slot, context.waker());
        self.try_recv()
    }

    /// Receives the next value, or `None` once the channel is empty and all senders are dropped.
    pub async fn recv(&mut self) -> Option<T> {
        poll_fn(|context| self.poll_recv(context)).await
    }

    /// Returns the number of queued values.
    pub fn len(&self) -> usize {
        self.shared.lock().queue.len()
    }

    /// Returns whether the channel is empty.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        let undelivered = {
            let mut state = self.shared.lock();
            state.receiver_dropped = true;
            std::mem::take(&mut state.queue)
        };
        // Drop values outside the lock: their destructors may use this channel.
        drop(undelivered);
        self.shared.not_empty.unregister(&mut self.slot);
        self.shared.not_full.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::real::block_on;
    use std::thread;

    #[test]
    fn try_send_fails_when_full_or_closed() {
        let (sender, mut receiver) = bounded(2);
        assert_eq!(sender.try_send(1), Ok(()));
        assert_eq!(sender.try_send(2), Ok(()));
        assert_eq!(sender.try_send(3), Err(SendError::Full(3)));
        assert_eq!(receiver.try_recv(), Poll::Ready(Some(1)));
        assert_eq!(sender.try_send(3), Ok(()));
        drop(receiver);
        assert_eq!(sender.try_send(4), Err(SendError::Closed(4)));
    }

    #[test]
    fn delivers_all_values_from_concurrent_senders() {
        let (sender, mut receiver) = bounded(3);
        thread::scope(|scope| {
            for producer in 0..4_u64 {
                let sender = sender.clone();
                scope.spawn(move || {
                    for value in 0..500 {
                        block_on(sender.send(producer * 500 + value)).unwrap();
                    }
                });
            }
            drop(sender);
            let mut sum = 0;
            let mut count = 0;
            while let Some(value) = block_on(receiver.recv()) {
                sum += value;
                count += 1;
            }
            assert_eq!((count, sum), (2000, 2000 * 1999 / 2));
        });
    }

    #[test]
    fn dropping_receiver_wakes_blocked_sender() {
        let (sender, receiver) = bounded(1);
        sender.try_send(0).unwrap();
        thread::scope(|scope| {
            let blocked = scope.spawn(|| block_on(sender.send(1)));
            drop(receiver);
            assert_eq!(blocked.join().unwrap(), Err(SendError::Closed(1)));
        });
    }
}
