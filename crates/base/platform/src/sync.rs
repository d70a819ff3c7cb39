//! The primitives of the lock-free modules. `tests/simulation/loom` compiles those modules with its own
//! version of this one. All other modules import from the original paths.

pub use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, fence};
pub use std::sync::{Arc, OnceLock, Weak};
pub(crate) use std::thread;

pub(crate) use futures_util::task::AtomicWaker;
pub use parking_lot::Mutex;

/// The number of groups among which [striped](crate::stripe) state divides the threads.
pub const STRIPES: usize = 16;

/// Returns the calling thread's stripe, which is below [`STRIPES`].
#[inline]
pub fn stripe() -> usize {
    static NEXT: AtomicUsize = AtomicUsize::new(0);
    thread_local! {
        static STRIPE: usize = NEXT.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
    }
    STRIPE.with(|index| *index) % STRIPES
}
