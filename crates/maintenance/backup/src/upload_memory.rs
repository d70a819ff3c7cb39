//! The limit on the payload that all uploads of a node hold together.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use helenus_platform::signal::Signal;

/// Counts the bytes that a node's uploads hold.
#[derive(Default)]
pub struct UploadMemory {
    used_bytes: AtomicU64,
    /// Held by the next in line, so that small reservations do not starve a large one.
    turn: async_lock::Mutex<()>,
    released: Signal,
}

/// Returns its bytes to the [`UploadMemory`] when dropped.
pub struct Reservation {
    memory: Arc<UploadMemory>,
    bytes: u64,
}

impl UploadMemory {
    /// Waits until `bytes` more fit within `limit`, or until nothing else is reserved.
    pub async fn reserve(self: &Arc<Self>, bytes: u64, limit: u64) -> Reservation {
        let _turn = self.turn.lock().await;
        let available = limit.saturating_sub(bytes);
        self.released.wait_until(|| self.used_bytes.load(Ordering::SeqCst) <= available).await;
        self.used_bytes.fetch_add(bytes, Ordering::SeqCst);
        Reservation { memory: self.clone(), bytes }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.memory.used_bytes.fetch_sub(self.bytes, Ordering::SeqCst);
        self.memory.released.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn reservation_above_the_limit_runs_alone_and_is_not_overtaken() {
        let memory = Arc::<UploadMemory>::default();
        let first = memory.reserve(6, 10).now_or_never().unwrap();
        assert!(memory.reserve(5, 10).now_or_never().is_none());
        drop(memory.reserve(4, 10).now_or_never().unwrap());
        let mut huge = pin!(memory.reserve(50, 10));
        assert!(huge.as_mut().now_or_never().is_none());
        assert!(memory.reserve(1, 10).now_or_never().is_none());
        drop(first);
        let huge = huge.now_or_never().unwrap();
        assert!(memory.reserve(1, 10).now_or_never().is_none());
        drop(huge);
        assert!(memory.reserve(10, 10).now_or_never().is_some());
    }
}
