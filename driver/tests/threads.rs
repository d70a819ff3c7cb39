//! Checks that closing a session on a directory stops all its threads and closes all its files.
//!
//! This is a separate test binary because it measures process-wide resources.
#![cfg(target_os = "linux")]
#![expect(clippy::unwrap_used, reason = "tests report failure by panicking")]
#![expect(clippy::disallowed_methods, reason = "inspects the process through /proc")]

use std::os::unix::fs::PermissionsExt;
use std::time::{Duration, Instant};

use helenus_driver::blocking::Session;

fn count_proc_entries(proc_dir: &str) -> usize {
    std::fs::read_dir(format!("/proc/self/{proc_dir}")).unwrap().count()
}

/// Waits up to ten seconds for the thread and file counts to reach `expected`. The kernel lists a
/// thread briefly after it has been joined.
fn wait_for_counts(expected: (usize, usize)) -> (usize, usize) {
    let deadline = Instant::now() + Duration::from_secs(10);
    loop {
        let counts = (count_proc_entries("task"), count_proc_entries("fd"));
        if counts == expected || Instant::now() > deadline {
            return counts;
        }
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// Returns how often each thread of the database has gone to sleep.
fn context_switches() -> Vec<String> {
    let mut counts = Vec::new();
    for task in std::fs::read_dir("/proc/self/task").unwrap() {
        let status =
            std::fs::read_to_string(task.unwrap().path().join("status")).unwrap_or_default();
        if status.starts_with("Name:\thelenus") {
            counts.extend(
                status.lines().find(|line| line.starts_with("voluntary")).map(str::to_owned),
            );
        }
    }
    counts
}

/// Waits for a second in which the process has `threads` threads, and the database does not wake.
fn wait_until_asleep(threads: usize) {
    let has_slept = (0..25).any(|_| {
        let before = context_switches();
        assert!(!before.is_empty());
        std::thread::sleep(Duration::from_secs(1));
        context_switches() == before && count_proc_entries("task") == threads
    });
    assert!(has_slept, "an idle database is active: {:?}", context_switches());
}

#[test]
fn closing_a_session_releases_threads_and_files() {
    let dir = std::env::temp_dir().join(format!("helenus-threads-{}", std::process::id()));
    // The first session starts the shared runtime.
    Session::memory().unwrap().close().unwrap();
    std::thread::sleep(Duration::from_millis(200));
    let baseline = (count_proc_entries("task"), count_proc_entries("fd"));
    for round in 0..5 {
        let session = Session::open(&dir).unwrap();
        assert!(count_proc_entries("fd") > baseline.1, "the node should open its files");
        session.query("SELECT key FROM system.local", ()).unwrap();
        wait_until_asleep(baseline.0);
        match round % 2 {
            0 => session.close().unwrap(),
            _ => drop(session),
        }
        assert_eq!(wait_for_counts(baseline), baseline, "round {round}");
    }

    // A failed open releases everything too, including the lock.
    let current = dir.join("engine/CURRENT");
    let original = std::fs::read(&current).unwrap();
    std::fs::write(&current, "corrupt").unwrap();
    for path in [&dir, &current] {
        assert!(Session::open(path).is_err());
        assert_eq!(wait_for_counts(baseline), baseline);
    }
    std::fs::write(&current, original).unwrap();
    Session::open(&dir).unwrap().close().unwrap();
    assert_eq!(dir.metadata().unwrap().permissions().mode() & 0o777, 0o700);
    std::fs::remove_dir_all(dir).unwrap();
}
