//! The scenarios for types that are private to their crates. `tests/models.rs` runs them.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use loom::future::block_on;
use loom::sync::atomic::{AtomicU64, Ordering};
use loom::thread::spawn;

use crate::Clients;
use crate::append_window::AppendWindow;
use crate::memtable_handle::{MemtableHandle, MemtablePool};
use crate::model::{LogPosition, TableId};
use crate::options::Options;
use crate::pause::PauseDetector;
use crate::wakers::{Parker, WakeRelay};

/// Starts two threads that each change a state without ordering, and then call `waker`. Returns a
/// check for both changes.
fn wake_twice(waker: Waker) -> impl Fn() -> bool {
    let changes = Arc::new(AtomicU64::new(0));
    for _ in 0..2 {
        let changes = changes.clone();
        let waker = waker.clone();
        spawn(move || {
            changes.fetch_add(1, Ordering::Relaxed);
            waker.wake();
        });
    }
    move || changes.load(Ordering::Relaxed) == 2
}

/// The loop of `block_on`.
pub fn parked_thread() {
    let parker = Arc::new(Parker::new());
    parker.set_woken();
    let is_ready = wake_twice(parker.clone().into());
    while !(parker.take_wakeup() && is_ready()) {
        parker.park(None);
    }
}

/// A worker whose thread exits after each poll, and leaves a task to wait in its place.
pub fn worker_without_thread() {
    let relay = Arc::new(WakeRelay::default());
    let is_ready = wake_twice(relay.clone().into());
    loop {
        relay.take_wakeup(&Context::from_waker(Waker::noop()));
        if is_ready() {
            return;
        }
        block_on(poll_fn(
            |context| {
                if relay.take_wakeup(context) { Poll::Ready(()) } else { Poll::Pending }
            },
        ));
    }
}

/// A flush inspects a memtable while two writers, whose records are in the log, update it.
pub fn flush_during_writes() {
    let handle = MemtablePool::new(&Options::default()).new_memtable(TableId, LogPosition(0));
    // A later record may register first.
    for end in [20, 10] {
        let guard = MemtableHandle::register_writer(handle.clone(), LogPosition(end));
        spawn(move || guard.handle().memtable.add_byte());
    }
    assert!(handle.may_contain_up_to(LogPosition(10)), "the flush would be skipped");
    if handle.is_quiescent() {
        assert_eq!(handle.memtable.bytes(), 2, "the flush would miss a write");
    }
}

/// After a pause, a request of an old connection races with the first tick.
pub fn request_after_a_pause() {
    let seconds = Duration::from_secs;
    let pauses = Arc::new(PauseDetector::new(Arc::new(Clients)));
    pauses.tick(seconds(1), Some(seconds(10)));
    let ticking = pauses.clone();
    let request = spawn(move || pauses.may_have_held_up(seconds(0), seconds(100)));
    spawn(move || ticking.tick(seconds(100), Some(seconds(10))));
    assert!(request.join().unwrap());
}

/// Two threads append a byte each while the log's thread collects records and moves the window.
pub fn appends_during_a_write() {
    let window = Arc::new(AppendWindow::<Vec<u64>>::default());
    let mut end = 0;
    let mut collected = Vec::new();
    let mut collect = || {
        let start = end;
        let count = collected.len();
        window.close(|position, buffer| {
            end = position;
            collected.append(buffer);
        });
        assert_eq!(end - start, (collected.len() - count) as u64, "a group would have a hole");
        assert!(collected[count..].iter().all(|position| (start..end).contains(position)));
        // Like the header of the next group.
        end += 10;
        window.open(end..end + 5, 1);
    };
    collect();
    let appenders = [(); 2].map(|()| {
        let window = window.clone();
        spawn(move || {
            let write = |buffer: &mut Vec<u64>, position| {
                buffer.push(position);
                position
            };
            window.append(1, || true, write).ok()
        })
    });
    collect();
    let mut appended =
        Vec::from_iter(appenders.into_iter().filter_map(|each| each.join().unwrap()));
    let is_quiet = window.is_quiet();
    collect();
    assert!(!is_quiet || collected.iter().all(|position| *position < 20), "the worker would sleep");
    appended.sort();
    appended.dedup();
    collected.sort();
    assert_eq!(appended, collected);
}

/// A truncation races with a write that must either precede it in the log or see it.
pub fn append_during_a_truncation() {
    let window = Arc::new(AppendWindow::<bool>::default());
    window.close(|_, _| ());
    window.open(0..5, 1);
    let truncations = Arc::new(AtomicU64::new(0));
    let (appending, seen) = (window.clone(), truncations.clone());
    let write = spawn(move || {
        let is_current = || seen.load(Ordering::Relaxed) == 0;
        appending.append(1, is_current, |has_record, _| *has_record = true).is_ok()
    });
    let mut is_before_truncation = false;
    window.close(|_, has_record| is_before_truncation = *has_record);
    window.wait_for_appenders();
    truncations.store(1, Ordering::Relaxed);
    window.open(1..6, 1);
    assert_eq!(write.join().unwrap(), is_before_truncation);
}
