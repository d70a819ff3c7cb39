//! Checks that in-memory sessions open quickly and leak no threads, memory or file descriptors.
//!
//! This is a separate test binary because it measures process-wide resources.
#![cfg(target_os = "linux")]
#![expect(clippy::unwrap_used, reason = "tests report failure by panicking")]
#![expect(
    clippy::disallowed_methods,
    reason = "measures the node from outside the platform traits"
)]

use std::time::{Duration, Instant};

use helenus_driver::blocking::Session;

const SESSIONS: usize = if cfg!(debug_assertions) { 400 } else { 1_000 };
const ROUNDS: usize = 4;
/// Sessions to run before measuring, so that thread pools and allocator caches are initialized.
const WARMUP_SESSIONS: usize = 200;
/// Allowed memory growth in at least one round. A leaked node costs 100 KiB. In some rounds the
/// allocator retains a 16 MiB commit log segment, so not every round has to meet this bound.
const GROWTH_KIB_MAX: u64 = 6 << 10;
/// Target open time, relaxed for unoptimized builds.
const OPEN_TIME_MAX: Duration = Duration::from_millis(if cfg!(debug_assertions) { 20 } else { 5 });

fn proc_status(key: &str) -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find(|line| line.starts_with(key)).unwrap();
    line.split_whitespace().nth(1).unwrap().parse().unwrap()
}

fn open_file_count() -> usize {
    std::fs::read_dir("/proc/self/fd").unwrap().count()
}

/// Returns the total time for which this thread has been runnable but has waited for a CPU, or zero
/// if the kernel does not record it.
fn run_queue_time() -> Duration {
    let Ok(stats) = std::fs::read_to_string("/proc/thread-self/schedstat") else {
        return Duration::ZERO;
    };
    Duration::from_nanos(stats.split_whitespace().nth(1).unwrap().parse().unwrap())
}

/// Uses a session as an application's test would, and returns the time taken to open it.
///
/// That time leaves out waits for a CPU, which other processes cause. Unlike CPU time, it includes
/// sleeps and waits for locks.
fn exercise_session(number: usize) -> Duration {
    let start = Instant::now();
    let queued_before = run_queue_time();
    let session = Session::memory().unwrap();
    let queued = run_queue_time() - queued_before;
    let open_time = start.elapsed().saturating_sub(queued);
    let keyspace = "CREATE KEYSPACE app WITH replication = \
                    {'class': 'SimpleStrategy', 'replication_factor': 1}";
    session.query(keyspace, ()).unwrap();
    session.query("CREATE TABLE app.t (k int PRIMARY KEY, v text)", ()).unwrap();
    let insert = session.prepare("INSERT INTO app.t (k, v) VALUES (?, ?)").unwrap();
    for k in 0..20 {
        session.execute(&insert, (k, "value")).unwrap();
    }
    assert_eq!(session.query("SELECT * FROM app.t", ()).unwrap().len(), 20);
    session.query("TRUNCATE app.t", ()).unwrap();
    assert!(session.query("SELECT * FROM app.t", ()).unwrap().is_empty());
    if number.is_multiple_of(2) {
        session.close().unwrap();
    }
    open_time
}

#[test]
fn in_memory_sessions_do_not_leak() {
    for number in 0..WARMUP_SESSIONS {
        exercise_session(number);
    }
    let (threads, open_files) = (proc_status("Threads:"), open_file_count());
    let (mut times, mut growth_kib) = (Vec::new(), Vec::new());
    for _ in 0..ROUNDS {
        let resident = proc_status("VmRSS:");
        times.extend((0..SESSIONS / ROUNDS).map(exercise_session));
        growth_kib.push(proc_status("VmRSS:").saturating_sub(resident));
    }
    times.sort_unstable();
    let (median, max) = (times[SESSIONS / 2], times[SESSIONS - 1]);
    println!("in-memory session open time: {median:?} (median), {max:?} (max)");
    println!("{SESSIONS} sessions: {threads} threads, growth per round in KiB: {growth_kib:?}");
    // CI runs other suites at the same time, which also compete for caches and memory.
    let open_time = if cfg!(debug_assertions) { times[SESSIONS / 10] } else { median };
    assert!(open_time < OPEN_TIME_MAX, "{open_time:?}");
    assert_eq!(proc_status("Threads:"), threads);
    assert_eq!(open_file_count(), open_files);
    assert!(growth_kib.iter().any(|growth_kib| *growth_kib < GROWTH_KIB_MAX), "{growth_kib:?} KiB");

    // Concurrent sessions also share the threads.
    let sessions: Vec<_> = (0..200).map(|_| Session::memory().unwrap()).collect();
    assert_eq!(proc_status("Threads:"), threads);
    for session in &sessions {
        assert_eq!(session.query("SELECT key FROM system.local", ()).unwrap().len(), 1);
    }
}
