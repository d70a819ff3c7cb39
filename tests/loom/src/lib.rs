//! The lock-free modules of `helenus-platform`, compiled from their sources with loom's primitives.

#[path = "../../../platform/src/memory.rs"]
pub mod memory;
#[path = "../../../platform/src/signal.rs"]
pub mod signal;
#[path = "../../../platform/src/stop.rs"]
pub mod stop;

mod sync {
    pub(crate) use loom::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};

    /// Loom's mutex with the interface of parking_lot's.
    #[derive(Debug, Default)]
    pub(crate) struct Mutex<T>(loom::sync::Mutex<T>);

    impl<T> Mutex<T> {
        pub(crate) fn lock(&self) -> loom::sync::MutexGuard<'_, T> {
            self.0.lock().unwrap()
        }
    }
}
