//! An event count with wakers: the notification primitive for changes to watermarks, queues and job
//! lists. It is independent of any runtime, since waiters supply a `Waker`.
//!
//! To avoid lost wake-ups, a notifier updates its state and then calls [`Signal::notify_all`],
//! while a waiter registers and then checks the state. Both modify the same atomic word. If the
//! waiter does so first, the notifier sees it. Otherwise the waiter synchronizes with the notifier
//! and sees the new state, whatever ordering the state itself uses. `tests/simulation/loom` checks this.
//! Without waiters, a notification costs one atomic addition.
//!
//! The commit log notifies signals on the request path. That rules out the `event-listener` crate,
//! which takes a lock on every notification and allocates for every polled waiter.

use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, Waker};

use crate::runtime::RequestExecutor;
use crate::stripe::{STRIPES, Striped, stripe};
use crate::sync::{AtomicU64, Mutex, OnceLock};

/// The index of [`Signal::waiters`]. Lower ones are stripes.
const MAIN_LIST: usize = STRIPES;
/// Below it, each list has a bit that is set while it has waiters, and changes only under its lock.
const VERSION_STEP: u64 = 1 << (MAIN_LIST + 1);

/// Counts events and wakes the tasks waiting for the next one.
#[derive(Debug, Default)]
pub struct Signal {
    /// The number of notifications so far, in units of [`VERSION_STEP`], and a bit for each list.
    state: AtomicU64,
    waiters: WaiterList,
    /// See [`Signal::for_requests`].
    requests: Option<Box<OnceLock<RequestLists>>>,
}

type RequestLists = (Striped<WaiterList>, RequestExecutor);

#[derive(Debug, Default)]
struct WaiterList {
    /// Incremented under the lock whenever the list is drained, which invalidates older
    /// [`WaiterSlot`]s.
    generation: AtomicU64,
    waiters: Mutex<Waiters>,
}

#[derive(Debug, Default)]
struct Waiters {
    slots: Vec<Option<Waker>>,
    free_indexes: Vec<usize>,
}

/// A waiter's position in a signal's list, which makes re-registration O(1). Use each slot with
/// only one signal.
#[derive(Debug, Default)]
pub struct WaiterSlot(Option<Registration>);

#[derive(Debug)]
struct Registration {
    list: u32,
    index: u32,
    generation: u64,
    /// Identifies the waker for as long as the list holds its clone.
    waker_id: (usize, usize),
}

fn waker_id(waker: &Waker) -> (usize, usize) {
    (waker.data().addr(), std::ptr::from_ref(waker.vtable()).addr())
}

impl Signal {
    /// Creates a signal at version 0.
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates a signal for which many requests wait at once. Those on a server's request threads
    /// share no lock, and are woken together.
    pub fn for_requests() -> Self {
        Signal { requests: Some(Box::default()), ..Signal::default() }
    }

    /// Returns the number of notifications so far. Read it before checking the guarded state.
    pub fn version(&self) -> u64 {
        self.state.load(Ordering::SeqCst) / VERSION_STEP
    }

    /// Increments the version and wakes all registered waiters, which must then register again.
    pub fn notify_all(&self) {
        let occupied_lists = self.state.fetch_add(VERSION_STEP, Ordering::SeqCst) % VERSION_STEP;
        if occupied_lists != 0 {
            self.wake_lists(occupied_lists);
        }
    }

    /// Wakes outside the locks: a waker may call back into this signal.
    fn wake_lists(&self, lists: u64) {
        if lists != 1 << MAIN_LIST
            && let Some((_, executor)) = self.request_lists()
        {
            let mut wakers = Vec::new();
            for list in (0..STRIPES).filter(|list| lists & 1 << list != 0) {
                wakers.extend(self.drain(list));
            }
            executor.wake_all(wakers);
        }
        if lists & 1 << MAIN_LIST != 0 {
            for waker in self.drain(MAIN_LIST) {
                waker.wake();
            }
        }
    }

    fn drain(&self, index: usize) -> impl Iterator<Item = Waker> {
        let list = self.list(index);
        let mut waiters = list.waiters.lock();
        list.generation.fetch_add(1, Ordering::SeqCst);
        waiters.free_indexes.clear();
        self.state.fetch_and(!(1 << index), Ordering::SeqCst);
        // A single waiter is common, and leaves its allocation for the next one.
        let last = waiters.slots.pop().flatten();
        let others =
            if waiters.slots.is_empty() { Vec::new() } else { std::mem::take(&mut waiters.slots) };
        others.into_iter().flatten().chain(last)
    }

    fn request_lists(&self) -> Option<&RequestLists> {
        self.requests.as_ref()?.get()
    }

    #[inline]
    fn list(&self, index: usize) -> &WaiterList {
        match self.request_lists() {
            Some((lists, _)) if index != MAIN_LIST => &lists[index],
            _ => &self.waiters,
        }
    }

    /// Returns the index of the list in which the calling thread registers.
    fn local_list(&self) -> usize {
        let Some(requests) = self.requests.as_ref().filter(|_| RequestExecutor::is_current())
        else {
            return MAIN_LIST;
        };
        requests.get_or_init(|| (Striped::default(), RequestExecutor::current()));
        stripe()
    }

    /// Registers `waker` in `slot` for the next notification. Recheck the guarded state after this
    /// call. It takes no lock if `waker` is still registered.
    pub fn register(&self, slot: &mut WaiterSlot, waker: &Waker) {
        if let Some(old) = &slot.0
            && old.generation == self.list(old.list as usize).generation.load(Ordering::SeqCst)
        {
            if old.waker_id == waker_id(waker) {
                return;
            }
            self.unregister(slot);
        }
        let list_index = self.local_list();
        let list = self.list(list_index);
        let waker = waker.clone();
        let waker_id = waker_id(&waker);
        let mut waiters = list.waiters.lock();
        // A later waiter synchronizes with earlier notifiers through the first one and this lock.
        let is_first = waiters.free_indexes.len() == waiters.slots.len();
        let index = waiters.free_indexes.pop().unwrap_or(waiters.slots.len());
        match waiters.slots.get_mut(index) {
            Some(entry) => *entry = Some(waker),
            None => waiters.slots.push(Some(waker)),
        }
        let generation = list.generation.load(Ordering::Relaxed);
        slot.0 = Some(Registration {
            list: list_index as u32,
            index: index as u32,
            generation,
            waker_id,
        });
        if is_first {
            self.state.fetch_or(1 << list_index, Ordering::SeqCst);
        }
    }

    /// Removes the registration in `slot`, if it is still active.
    pub fn unregister(&self, slot: &mut WaiterSlot) {
        let Some(Registration { list: list_index, index, generation, .. }) = slot.0.take() else {
            return;
        };
        let list = self.list(list_index as usize);
        let mut waiters = list.waiters.lock();
        if generation == list.generation.load(Ordering::Relaxed)
            && waiters.slots.get_mut(index as usize).and_then(Option::take).is_some()
        {
            waiters.free_indexes.push(index as usize);
            if waiters.free_indexes.len() == waiters.slots.len() {
                self.state.fetch_and(!(1 << list_index), Ordering::SeqCst);
            }
        }
    }

    /// Waits until the signal's version exceeds `version`.
    pub fn changed_since(&self, version: u64) -> Changed<'_> {
        Changed { signal: self, version, slot: WaiterSlot::default() }
    }

    /// Waits until `condition` holds. It is checked at once and after every notification.
    pub async fn wait_until(&self, mut condition: impl FnMut() -> bool) {
        wait_for([self], || condition().then_some(())).await;
    }
}

/// Like [`Signal::wait_until`], for a condition that has several signals or yields a value.
pub async fn wait_for<T, const N: usize>(
    signals: [&Signal; N],
    mut check: impl FnMut() -> Option<T>,
) -> T {
    loop {
        let notified = any_notified(signals);
        if let Some(value) = check() {
            return value;
        }
        notified.await;
    }
}

/// Returns a future that completes once any of `signals` is notified after this call. Call it
/// before checking the guarded state.
pub fn any_notified<const N: usize>(
    signals: [&Signal; N],
) -> impl Future<Output = ()> + Unpin + use<'_, N> {
    let mut waits = signals.map(|signal| signal.changed_since(signal.version()));
    std::future::poll_fn(move |context| {
        let is_notified = waits.iter_mut().any(|wait| Pin::new(wait).poll(context).is_ready());
        if is_notified { Poll::Ready(()) } else { Poll::Pending }
    })
}

/// The future returned by [`Signal::changed_since`]. Dropping it unregisters the waiter.
#[derive(Debug)]
pub struct Changed<'a> {
    signal: &'a Signal,
    version: u64,
    slot: WaiterSlot,
}

impl Future for Changed<'_> {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let this = &mut *self;
        if this.signal.version() > this.version {
            return Poll::Ready(());
        }
        this.signal.register(&mut this.slot, context.waker());
        if this.signal.version() > this.version { Poll::Ready(()) } else { Poll::Pending }
    }
}

impl Drop for Changed<'_> {
    fn drop(&mut self) {
        self.signal.unregister(&mut self.slot);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use std::sync::atomic::AtomicUsize;
    use std::task::Wake;

    #[derive(Default)]
    struct WakeCounter(AtomicUsize);

    impl Wake for WakeCounter {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::SeqCst);
        }
    }

    fn counter() -> (Arc<WakeCounter>, Waker) {
        let count = Arc::new(WakeCounter::default());
        (count.clone(), Waker::from(count))
    }

    #[test]
    fn wakes_each_waiter_once_per_registration() {
        let signal = Signal::new();
        let (count, waker) = counter();
        let mut slot = WaiterSlot::default();
        signal.register(&mut slot, &waker);
        signal.register(&mut slot, &waker);
        signal.notify_all();
        signal.notify_all();
        assert_eq!(count.0.load(Ordering::SeqCst), 1);
        signal.register(&mut slot, &waker);
        signal.notify_all();
        assert_eq!(count.0.load(Ordering::SeqCst), 2);
    }

    #[test]
    fn other_thread_wakes_many_requests() {
        use crate::runtime::{Runtime, TokioRuntime};
        let runtime = TokioRuntime::new(4).unwrap();
        let signal = Arc::new(Signal::for_requests());
        let (sender, mut receiver) = crate::channel::bounded(64);
        for _ in 0..64 {
            let signal = signal.clone();
            let sender = sender.clone();
            let request = async move {
                let mut changed = signal.changed_since(0);
                assert!(futures_util::FutureExt::now_or_never(&mut changed).is_none());
                sender.send(()).await.unwrap();
                changed.await;
                sender.send(()).await.unwrap();
            };
            runtime.spawn("request", Box::pin(request));
        }
        for _ in 0..2 {
            for _ in 0..64 {
                runtime.block_on(receiver.recv()).unwrap();
            }
            assert_eq!(signal.state.load(Ordering::SeqCst) & 1 << MAIN_LIST, 0);
            signal.notify_all();
        }
    }

    #[test]
    fn dropped_wait_releases_its_slot() {
        let signal = Signal::new();
        let (count, waker) = counter();
        let mut context = Context::from_waker(&waker);
        for _ in 0..100 {
            let mut wait = Box::pin(signal.changed_since(signal.version()));
            assert!(wait.as_mut().poll(&mut context).is_pending());
        }
        assert_eq!(signal.state.load(Ordering::SeqCst) % VERSION_STEP, 0);
        assert_eq!(signal.waiters.waiters.lock().slots.len(), 1);
        signal.notify_all();
        assert_eq!(count.0.load(Ordering::SeqCst), 0);
    }

    #[test]
    fn stale_slot_does_not_affect_newer_waiter() {
        let signal = Signal::new();
        let (_, waker) = counter();
        let (newer_count, newer_waker) = counter();
        let mut stale = WaiterSlot::default();
        signal.register(&mut stale, &waker);
        signal.notify_all();
        let mut slot = WaiterSlot::default();
        signal.register(&mut slot, &newer_waker);
        signal.unregister(&mut stale);
        signal.notify_all();
        assert_eq!(newer_count.0.load(Ordering::SeqCst), 1);
    }

    #[test]
    fn wait_until_sees_a_notification_during_its_check() {
        let signal = Signal::new();
        let mut checks = 0;
        let mut wait = Box::pin(signal.wait_until(|| {
            checks += 1;
            if checks == 1 {
                signal.notify_all();
            }
            checks == 3
        }));
        let mut context = Context::from_waker(Waker::noop());
        assert!(wait.as_mut().poll(&mut context).is_pending());
        signal.notify_all();
        assert!(wait.as_mut().poll(&mut context).is_ready());
    }

    #[test]
    fn wait_on_old_version_is_ready_immediately() {
        let signal = Signal::new();
        let old_version = signal.version();
        signal.notify_all();
        let (_, waker) = counter();
        let mut wait = Box::pin(signal.changed_since(old_version));
        assert!(wait.as_mut().poll(&mut Context::from_waker(&waker)).is_ready());
    }
}
