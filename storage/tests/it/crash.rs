//! Runs the crash script with a fault at every possible point.
//!
//! By default, a fault is injected at every third I/O operation of a short script.
//! `HELENUS_CRASH_CALLS=5000` extends the script to at least that many operations and tests each
//! one in every durability mode.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::io::ErrorKind;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use helenus_platform::disk::PowerLossOptions;
use helenus_storage::options::InjectedFault;
use helenus_storage::{Budget, Durability, JobKind, JobStep, Options, TableOptions};

use crate::behaviors::{TABLE, partition_read_command, put, row_count};
use crate::collect::{Paging, read};
use crate::crash_script::Script;
use crate::harness::{TestDb, small_options};

const MODES: [Durability; 3] = [Durability::GROUP, Durability::PERIODIC, Durability::Batch];

/// Returns the number of script rounds and the stride between tested I/O operations.
fn rounds_and_stride() -> (u32, u64) {
    static SIZE: OnceLock<(u32, u64)> = OnceLock::new();
    *SIZE.get_or_init(|| {
        let Ok(calls) = std::env::var("HELENUS_CRASH_CALLS") else {
            return (0, MODES.len() as u64);
        };
        let calls: u64 = calls.parse().unwrap();
        let is_enough =
            |rounds: &u32| MODES.iter().all(|mode| fault_free_counts(*mode, *rounds).1 >= calls);
        ((0..).find(is_enough).unwrap(), 1)
    })
}

/// Returns the number of syncs and I/O operations in a fault-free run.
fn fault_free_counts(mode: Durability, rounds: u32) -> (u64, u64) {
    let mut script = Script::new(1, mode, true, rounds, None);
    script.run().unwrap();
    let counts = (script.disk().syncs(), script.disk().io_ops());
    script.verify().unwrap();
    counts
}

/// For each tested I/O operation: schedules a fault with `inject`, runs the script, crashes with
/// `crash`, and verifies recovery.
fn at_every_io_op(
    label: &str,
    loses_power: bool,
    inject: impl Fn(&Script, u64),
    crash: impl Fn(&Script, u64),
) {
    let (rounds, stride) = rounds_and_stride();
    for (index, mode) in MODES.into_iter().enumerate() {
        let (_, calls) = fault_free_counts(mode, rounds);
        for n in (1..=calls).filter(|n| n % stride == index as u64 % stride) {
            let mut script = Script::new(n, mode, loses_power, rounds, None);
            inject(&script, n);
            let _ = script.run();
            crash(&script, n);
            let result = script.verify();
            result.map_err(|error| format!("{mode:?}, {label}, call {n}: {error}")).unwrap();
        }
    }
}

fn simulate_power_loss(script: &Script, n: u64) {
    script.disk().power_loss(PowerLossOptions::ALL[(n / 3) as usize % 4]);
}

/// Runs the script up to the `n`th sync, simulates a power loss and verifies recovery.
fn check_power_loss_at_sync(
    n: u64,
    mode: Durability,
    options: PowerLossOptions,
    fault: Option<InjectedFault>,
) -> Result<(), String> {
    let mut script = Script::new(n, mode, true, 0, fault);
    script.disk().crash_at_sync(n);
    let _ = script.run();
    script.disk().power_loss(options);
    script.verify().map_err(|error| format!("{mode:?}, sync {n}, {options:?}: {error}"))
}

#[test]
fn power_loss_at_any_sync_keeps_durable_writes() {
    for mode in MODES {
        let (syncs, _) = fault_free_counts(mode, 0);
        assert!(syncs > 60, "the script has only {syncs} syncs");
        for n in 1..=syncs + 1 {
            for options in PowerLossOptions::ALL {
                check_power_loss_at_sync(n, mode, options, None).unwrap();
            }
        }
    }
}

#[test]
fn power_loss_at_any_io_op_keeps_durable_writes() {
    at_every_io_op(
        "power loss",
        true,
        |script, n| script.disk().crash_at_io_op(n),
        simulate_power_loss,
    );
}

#[test]
fn power_loss_on_slow_disk_keeps_durable_writes() {
    let inject = |script: &Script, n| {
        let clock = script.db.clock.clone();
        script
            .disk()
            .set_delay_hook(Some(Arc::new(move |_| clock.advance(Duration::from_millis(30)))));
        script.disk().crash_at_io_op(n);
    };
    at_every_io_op("power loss on a slow disk", true, inject, simulate_power_loss);
}

#[test]
fn kill_at_any_io_op_keeps_acknowledged_writes() {
    let kill = |script: &Script, _| {
        script.disk().crash_process();
        // The number of operations varies with the seed, so the last ones may not have been reached.
        script.disk().crash_at_io_op(u64::MAX);
        // Recovery must tolerate short reads.
        script.disk().set_short_reads(0.3);
    };
    at_every_io_op("kill -9", false, |script, n| script.disk().crash_at_io_op(n), kill);
}

#[test]
fn single_io_error_keeps_durable_writes() {
    for kind in [ErrorKind::StorageFull, ErrorKind::Other] {
        let inject = |script: &Script, n| script.disk().fail_one_io_op_after(n - 1, kind);
        at_every_io_op(&format!("{kind} once"), true, inject, simulate_power_loss);
    }
}

#[test]
fn permanent_io_error_keeps_durable_writes() {
    for kind in [ErrorKind::StorageFull, ErrorKind::Other] {
        let inject = |script: &Script, n| script.disk().fail_after_io_ops(n - 1, kind);
        at_every_io_op(&format!("{kind} permanently"), true, inject, simulate_power_loss);
    }
}

/// An idle log writes a marker without syncing it. A flush must not treat that marker as durable.
#[test]
fn power_loss_after_flush_tolerates_lost_idle_marker() {
    for durability in MODES {
        let options = Options { durability, ..small_options() };
        let mut db = TestDb::new(1, options, &[(TABLE, TableOptions::default())]);
        db.open().unwrap();
        db.write(&[&put(0, 1, 5, 10)]).unwrap();
        let mut job = db.engine().next_job(JobKind::LogSync).unwrap();
        while job.step(&mut Budget::new(1)).unwrap() != JobStep::Done {
            db.clock.advance(Duration::from_millis(100));
        }
        drop(job);
        db.flush().unwrap();
        db.disk.power_loss(PowerLossOptions::default());
        db.drop_engine();
        db.open().unwrap();
        let partitions = read(db.engine(), &partition_read_command(&db, 0), Paging::NONE).unwrap();
        assert_eq!(row_count(&partitions), 1, "{durability:?}");
    }
}

fn is_detected(mode: Durability, fault: InjectedFault) -> bool {
    let (syncs, _) = fault_free_counts(mode, 0);
    (1..=syncs + 1).any(|n| {
        check_power_loss_at_sync(n, mode, PowerLossOptions::default(), Some(fault)).is_err()
    })
}

#[test]
fn premature_log_recycling_is_detected() {
    assert!(MODES.into_iter().all(|mode| is_detected(mode, InjectedFault::RecycleTooEarly)));
}

#[test]
fn skipped_log_sync_is_detected() {
    assert!(MODES.into_iter().all(|mode| is_detected(mode, InjectedFault::SkipLogSync)));
}
