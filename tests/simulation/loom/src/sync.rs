//! Loom's primitives, and models of the library types that it lacks.

use std::ops::Deref;
use std::sync::atomic::Ordering;
use std::task::Waker;

pub(crate) use loom::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, fence};

/// Few enough that some threads share one.
pub const STRIPES: usize = 2;

pub fn stripe() -> usize {
    // A model's threads are numbered from 0 in each execution.
    let id = format!("{:?}", loom::thread::current().id());
    id.trim_matches(|c: char| !c.is_ascii_digit()).parse::<usize>().unwrap() % STRIPES
}

pub(crate) mod thread {
    pub(crate) use loom::thread::{Thread, current, park};

    /// Never times out, so that a timeout cannot hide a lost wake-up.
    pub(crate) fn park_timeout(_: std::time::Duration) {
        park();
    }
}

/// Loom's mutex with the interface of parking_lot's.
#[derive(Debug, Default)]
pub(crate) struct Mutex<T>(loom::sync::Mutex<T>);

impl<T> From<T> for Mutex<T> {
    fn from(value: T) -> Mutex<T> {
        Mutex(loom::sync::Mutex::new(value))
    }
}

impl<T> Mutex<T> {
    pub(crate) fn lock(&self) -> loom::sync::MutexGuard<'_, T> {
        self.0.lock().unwrap()
    }
}

#[derive(Default)]
pub(crate) struct AtomicWaker(Mutex<Option<Waker>>);

impl AtomicWaker {
    pub(crate) fn register(&self, waker: &Waker) {
        *self.0.lock() = Some(waker.clone());
    }

    pub(crate) fn wake(&self) {
        let waker = self.0.lock().take();
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

/// A `OnceLock` that fails the model instead of blocking a reader.
#[derive(Debug)]
pub(crate) struct OnceLock<T> {
    is_set: AtomicBool,
    initializing: Mutex<()>,
    value: std::sync::OnceLock<T>,
}

impl<T> Default for OnceLock<T> {
    fn default() -> OnceLock<T> {
        OnceLock::new()
    }
}

impl<T> OnceLock<T> {
    pub(crate) fn new() -> OnceLock<T> {
        let value = std::sync::OnceLock::new();
        OnceLock { is_set: AtomicBool::new(false), initializing: Mutex::default(), value }
    }

    pub(crate) fn get(&self) -> Option<&T> {
        self.is_set.load(Ordering::Acquire).then(|| self.value.get().unwrap())
    }

    pub(crate) fn get_or_init(&self, init: impl FnOnce() -> T) -> &T {
        if !self.is_set.load(Ordering::Acquire) {
            let _guard = self.initializing.lock();
            if self.value.get().is_none() {
                assert!(self.value.set(init()).is_ok(), "two writers");
                self.is_set.store(true, Ordering::Release);
            }
        }
        self.wait()
    }

    pub(crate) fn wait(&self) -> &T {
        assert!(self.is_set.load(Ordering::Acquire), "a reader would block");
        self.value.get().unwrap()
    }
}

/// An `Arc` whose count has the orderings of the standard library's. Loom's own has no `Weak`.
///
/// Loom switches threads only before its own operations, so the thread that takes the count to zero
/// also drops the value.
pub struct Arc<T> {
    count: std::sync::Arc<AtomicUsize>,
    value: std::sync::Arc<T>,
}

impl<T> Arc<T> {
    pub(crate) fn new(value: T) -> Arc<T> {
        Arc { count: AtomicUsize::new(1).into(), value: value.into() }
    }

    pub(crate) fn downgrade(this: &Arc<T>) -> Weak<T> {
        Weak { count: this.count.clone(), _value: std::sync::Arc::downgrade(&this.value) }
    }
}

impl<T> Clone for Arc<T> {
    fn clone(&self) -> Arc<T> {
        self.count.fetch_add(1, Ordering::Relaxed);
        Arc { count: self.count.clone(), value: self.value.clone() }
    }
}

impl<T> Deref for Arc<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

impl<T> Drop for Arc<T> {
    fn drop(&mut self) {
        if self.count.fetch_sub(1, Ordering::Release) == 1 {
            fence(Ordering::Acquire);
        }
    }
}

pub(crate) struct Weak<T> {
    count: std::sync::Arc<AtomicUsize>,
    _value: std::sync::Weak<T>,
}

impl<T> Weak<T> {
    pub(crate) fn strong_count(&self) -> usize {
        self.count.load(Ordering::Relaxed)
    }
}

impl<T> Clone for Weak<T> {
    fn clone(&self) -> Weak<T> {
        Weak { count: self.count.clone(), _value: self._value.clone() }
    }
}

/// An `ArcSwap` whose loads are all counted. The real one counts them before a swap returns.
pub(crate) struct ArcSwap<T>(Mutex<Arc<T>>);

impl<T> ArcSwap<T> {
    pub(crate) fn from_pointee(value: T) -> ArcSwap<T> {
        ArcSwap(Arc::new(value).into())
    }

    pub(crate) fn load(&self) -> Box<Arc<T>> {
        Box::new(self.load_full())
    }

    pub(crate) fn load_full(&self) -> Arc<T> {
        self.0.lock().clone()
    }

    pub(crate) fn swap(&self, value: Arc<T>) -> Arc<T> {
        std::mem::replace(&mut *self.0.lock(), value)
    }
}
