//! What the included modules use of their crates, apart from synchronization.

use std::time::Duration;

macro_rules! warning {
    ($message:literal) => {};
}
pub(crate) use warning;

pub(crate) struct Clients;

impl Clients {
    pub(crate) fn disconnect_all(&self) {}

    pub(crate) fn set_delay_max(&self, _: Option<Duration>) {}
}

pub(crate) mod model {
    #[derive(Clone, Copy, PartialEq, PartialOrd)]
    pub(crate) struct LogPosition(pub(crate) u64);

    pub(crate) struct TableId;
}

pub(crate) mod runtime {
    /// Every thread counts as a request thread.
    #[derive(Debug)]
    pub(crate) struct RequestExecutor;

    impl RequestExecutor {
        pub(crate) fn is_current() -> bool {
            true
        }

        pub(crate) fn current() -> RequestExecutor {
            RequestExecutor
        }

        pub(crate) fn wake_all(&self, wakers: Vec<std::task::Waker>) {
            for waker in wakers {
                waker.wake();
            }
        }
    }
}

pub(crate) mod options {
    #[derive(Default)]
    pub(crate) struct Options {
        pub(crate) memtable_shards: usize,
        pub(crate) memtable_total_bytes_max: usize,
    }
}

pub(crate) mod memtable {
    use loom::sync::atomic::{AtomicUsize, Ordering};

    use super::model::TableId;

    /// Like the real one, it counts its contents without any ordering.
    pub(crate) struct Memtable(AtomicUsize);

    impl Memtable {
        pub(crate) fn new(_: TableId, _shards: usize) -> Memtable {
            Memtable(AtomicUsize::new(0))
        }

        pub(crate) fn add_byte(&self) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }

        pub(crate) fn bytes(&self) -> usize {
            self.0.load(Ordering::Relaxed)
        }

        pub(crate) fn estimated_bytes(&self) -> usize {
            self.bytes()
        }

        pub(crate) fn is_empty(&self) -> bool {
            self.bytes() == 0
        }
    }
}
