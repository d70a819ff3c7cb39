//! Runs each scenario under the interleavings and stale reads that loom generates. A lost wake-up
//! appears as a deadlock.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};

use helenus_loom::live::Live;
use helenus_loom::memory::MemoryPool;
use helenus_loom::scenarios;
use helenus_loom::signal::{Signal, WaiterSlot};
use helenus_loom::stop::StopFlag;
use helenus_loom::write_barrier::WriteBarrier;
use loom::future::block_on;
use loom::sync::atomic::{AtomicU64, Ordering};
use loom::thread::spawn;

fn model(scenario: fn()) {
    let mut builder = loom::model::Builder::new();
    builder.preemption_bound.get_or_insert(3);
    builder.check(scenario);
}

/// Registers and then checks, as a connection waits for the commit log or for memory.
fn wait_with_slot(signal: &Signal, mut is_ready: impl FnMut() -> bool) {
    let mut slot = WaiterSlot::default();
    block_on(poll_fn(|context| {
        signal.register(&mut slot, context.waker());
        if is_ready() { Poll::Ready(()) } else { Poll::Pending }
    }));
    signal.unregister(&mut slot);
}

/// State with the weakest ordering, so that only its signal publishes it.
#[derive(Default)]
struct Watermark {
    position: AtomicU64,
    signal: Signal,
}

impl Watermark {
    fn advanced_by(threads: u64) -> Arc<Watermark> {
        let watermark = Arc::new(Watermark::default());
        for _ in 0..threads {
            let watermark = watermark.clone();
            spawn(move || {
                watermark.position.fetch_add(1, Ordering::Relaxed);
                watermark.signal.notify_all();
            });
        }
        watermark
    }

    fn is_at(&self, position: u64) -> bool {
        self.position.load(Ordering::Relaxed) == position
    }
}

#[test]
fn registered_waiter_misses_no_notification() {
    model(|| {
        let watermark = Watermark::advanced_by(2);
        wait_with_slot(&watermark.signal, || watermark.is_at(2));
    });
}

#[test]
fn requests_in_striped_lists_miss_no_notification() {
    model(|| {
        let watermark =
            Arc::new(Watermark { position: AtomicU64::new(0), signal: Signal::for_requests() });
        let notifying = watermark.clone();
        spawn(move || {
            notifying.position.store(1, Ordering::Relaxed);
            notifying.signal.notify_all();
        });
        // It shares the stripe of the main thread.
        let waiting = watermark.clone();
        spawn(move || wait_with_slot(&waiting.signal, || waiting.is_at(1)));
        wait_with_slot(&watermark.signal, || watermark.is_at(1));
    });
}

#[test]
fn log_collects_every_append_once() {
    model(scenarios::appends_during_a_write);
}

#[test]
fn append_precedes_a_truncation_or_sees_it() {
    model(scenarios::append_during_a_truncation);
}

#[test]
fn wait_for_a_condition_misses_no_notification() {
    model(|| {
        let watermark = Watermark::advanced_by(2);
        block_on(watermark.signal.wait_until(|| watermark.is_at(2)));
    });
}

#[test]
fn waiter_that_leaves_does_not_hide_another() {
    model(|| {
        let watermark = Watermark::advanced_by(1);
        let leaving = watermark.clone();
        spawn(move || {
            let mut slot = WaiterSlot::default();
            leaving.signal.register(&mut slot, Waker::noop());
            leaving.signal.unregister(&mut slot);
        });
        wait_with_slot(&watermark.signal, || watermark.is_at(1));
    });
}

#[test]
fn stop_flag_wakes_both_kinds_of_waiter() {
    model(|| {
        let flag = Arc::new(StopFlag::default());
        let (triggering, waiting) = (flag.clone(), flag.clone());
        spawn(move || triggering.trigger());
        spawn(move || {
            block_on(waiting.triggered());
            assert!(waiting.is_triggered());
        });
        let mut slot = WaiterSlot::default();
        block_on(poll_fn(|context| {
            if flag.poll(&mut slot, context.waker()) { Poll::Ready(()) } else { Poll::Pending }
        }));
        flag.unregister(&mut slot);
    });
}

#[test]
fn released_memory_wakes_its_waiter() {
    model(|| {
        let pool = MemoryPool::new(2);
        for permit in [pool.try_acquire(1).unwrap(), pool.try_acquire(1).unwrap()] {
            spawn(move || drop(permit));
        }
        let mut permit = pool.empty_permit();
        wait_with_slot(pool.freed(), || permit.try_grow(2));
        assert_eq!(pool.reserved(), 2);
    });
}

#[test]
fn last_of_the_memory_goes_to_exactly_one_thread() {
    model(|| {
        let pool = MemoryPool::new(1);
        let shared = pool.clone();
        let rival = spawn(move || shared.try_acquire(1));
        let permit = pool.try_acquire(1);
        assert_ne!(permit.is_some(), rival.join().unwrap().is_some());
    });
}

#[test]
fn write_sees_the_new_rules_or_ends_before_the_wait() {
    model(|| {
        let barrier = Arc::new(WriteBarrier::new(0));
        let old_writes = Arc::new(AtomicU64::new(0));
        let (entered, written) = (barrier.clone(), old_writes.clone());
        let write = spawn(move || {
            let rules = entered.enter_briefly();
            if ***rules == 0 {
                written.fetch_add(1, Ordering::Relaxed);
            }
        });
        // The second advance must not forget the first generation.
        barrier.advance(|_| 1);
        barrier.advance(|_| 2);
        block_on(barrier.wait_for_earlier());
        let seen = old_writes.load(Ordering::Relaxed);
        write.join().unwrap();
        assert_eq!(seen, old_writes.load(Ordering::Relaxed));
    });
}

#[test]
fn reader_of_a_setting_never_blocks_or_goes_back() {
    model(|| {
        let setting = Live::new(0);
        let (reader, writer) = (setting.clone(), setting.clone());
        let read = spawn(move || {
            let first = *reader;
            assert!(*reader >= first);
        });
        // The second value is in another chunk.
        let write = spawn(move || (1..=2).for_each(|value| writer.set(value)));
        read.join().unwrap();
        write.join().unwrap();
        assert_eq!(*setting, 2);
    });
}

#[test]
fn parked_thread_misses_no_wakeup() {
    model(scenarios::parked_thread);
}

#[test]
fn worker_without_a_thread_misses_no_wakeup() {
    model(scenarios::worker_without_thread);
}

#[test]
fn flush_misses_no_registered_write() {
    model(scenarios::flush_during_writes);
}

#[test]
fn tick_does_not_hide_a_pause_from_a_request() {
    model(scenarios::request_after_a_pause);
}
