//! Commit log crash tests: power loss at every sync, a kill at every I/O operation, I/O errors and
//! skipped syncs. Every acknowledged record must survive, and no other data may appear.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use helenus_platform::disk::{
    Advice, Disk, DiskLock, Entry, FaultyDisk, File, LockError, PowerLossOptions,
};
use helenus_storage::log::{AppendOutcome, Durability, LogOptions};

use crate::log_fixture::{LogFixture, dir, disk, files, replay_mutations, small_options};
use crate::log_script::{CrashKind, DiskWrapper, InjectedFault, MODES, Script, plain_disk};

/// Steps per script: enough for several segments, recycles and restarts.
const STEPS: usize = 150;

fn script(durability: Durability, seed: u64, wrap: DiskWrapper) -> Script {
    Script::new(disk(seed), wrap, durability, seed)
}

/// Runs a script to its scheduled crash, then through two power losses and restarts.
fn crash_and_recover(script: &mut Script, options: PowerLossOptions) -> Result<(), String> {
    script.run(CrashKind::Kill, STEPS)?;
    script.disk.power_loss(options);
    script.run(CrashKind::PowerLoss, 30)?;
    script.disk.power_loss(options);
    script.run(CrashKind::PowerLoss, 5)?;
    Ok(())
}

/// Returns the number of syncs and I/O operations in a fault-free run.
fn fault_free_counts(durability: Durability, seed: u64) -> (u64, u64) {
    let mut script = script(durability, seed, plain_disk);
    script.run(CrashKind::Kill, STEPS).unwrap();
    assert!(script.oracle.len() > 20);
    (script.disk.syncs(), script.disk.io_ops())
}

#[test]
fn power_loss_at_any_sync_keeps_durable_records() {
    let mut crashes = 0;
    for durability in MODES {
        for seed in 0..4 {
            for crash_point in 1..=fault_free_counts(durability, seed).0 {
                for options in PowerLossOptions::ALL {
                    let mut script = script(durability, seed, plain_disk);
                    script.disk.crash_at_sync(crash_point);
                    if let Err(error) = crash_and_recover(&mut script, options) {
                        panic!(
                            "{durability:?}, seed {seed}, sync {crash_point}, {options:?}: {error}"
                        );
                    }
                    crashes += 1;
                }
            }
        }
    }
    assert!(crashes > 1000, "{crashes}");
}

#[test]
fn power_loss_at_any_io_op_keeps_durable_records() {
    for durability in MODES {
        let seed = 11;
        for crash_point in 1..=fault_free_counts(durability, seed).1 {
            let options = PowerLossOptions { torn: true, reorder: crash_point % 2 == 0 };
            let mut script = script(durability, seed, plain_disk);
            script.disk.crash_at_io_op(crash_point);
            if let Err(error) = crash_and_recover(&mut script, options) {
                panic!("{durability:?}, call {crash_point}, {options:?}: {error}");
            }
        }
    }
}

#[test]
fn kill_at_any_io_op_keeps_written_records() {
    for durability in MODES {
        let seed = 21;
        for crash_point in 1..=fault_free_counts(durability, seed).1 {
            for is_partial in [false, true] {
                let mut script = script(durability, seed, plain_disk);
                if is_partial {
                    // The last call before the kill completes only partially.
                    script.expects_io_errors = true;
                    let calls_before = script.disk.io_ops();
                    script.disk.fail_after_io_ops(
                        crash_point.saturating_sub(calls_before + 1),
                        ErrorKind::Other,
                    );
                } else {
                    script.disk.crash_at_io_op(crash_point);
                }
                script.run(CrashKind::Kill, STEPS).unwrap();
                script.disk.crash_process();
                script.disk.heal();
                script.expects_io_errors = false;
                if let Err(error) = script.run(CrashKind::Kill, 30) {
                    panic!("{durability:?}, call {crash_point}, partial {is_partial}: {error}");
                }
            }
        }
    }
}

#[test]
fn power_loss_after_io_error_keeps_durable_records() {
    for durability in MODES {
        let seed = 31;
        for n in 0..fault_free_counts(durability, seed).1 {
            let mut script = script(durability, seed, plain_disk);
            script.disk.fail_one_io_op_after(n, ErrorKind::Other);
            script.expects_io_errors = true;
            script.run(CrashKind::Kill, STEPS).unwrap();
            script.disk.power_loss(PowerLossOptions { torn: true, reorder: true });
            script.expects_io_errors = false;
            if let Err(error) = script.run(CrashKind::PowerLoss, 30) {
                panic!("{durability:?}, failed call {n}: {error}");
            }
        }
    }
}

/// A failed sync may lose data that the page cache still shows. If recovery trusted that data, it
/// would disappear after the next power loss.
#[test]
fn records_replayed_after_io_error_survive_power_loss() {
    for durability in MODES {
        for seed in 41..43 {
            for n in 0..fault_free_counts(durability, seed).1 {
                for options in
                    [PowerLossOptions::default(), PowerLossOptions { torn: true, reorder: true }]
                {
                    let mut script = script(durability, seed, plain_disk);
                    script.disk.fail_one_io_op_after(n, ErrorKind::Other);
                    script.expects_io_errors = true;
                    script.run(CrashKind::Kill, STEPS).unwrap();
                    script.disk.crash_process();
                    script.disk.heal();
                    script.expects_io_errors = false;
                    let result = script.run(CrashKind::Kill, 30).and_then(|_| {
                        script.disk.power_loss(options);
                        script.run(CrashKind::PowerLoss, 30)
                    });
                    if let Err(error) = result {
                        panic!(
                            "{durability:?}, seed {seed}, failed call {n}, {options:?}: {error}"
                        );
                    }
                }
            }
        }
    }
}

/// The failed sync loses the file's preallocated length, although reads still show it.
#[test]
fn segment_is_intact_after_failed_preallocation_sync() {
    for seed in 0..16 {
        let disk = disk(seed);
        let (fixture, _) = LogFixture::open(&disk, &small_options()).unwrap();
        disk.fail_sync(true);
        fixture.run_until_idle();
        assert!(fixture.log.failure().is_some());
        disk.crash_process();
        disk.heal();
        let (fixture, _) = LogFixture::open(&disk, &small_options()).unwrap();
        fixture.append(b"kept", 1);
        fixture.log.sync().unwrap();
        disk.power_loss(PowerLossOptions::default());
        assert_eq!(replay_mutations(&disk, &small_options()).unwrap(), [b"kept"], "seed {seed}");
    }
}

/// Until the directory is synced, a power loss restores the old name.
#[test]
fn spare_is_not_overwritten_before_rename_is_durable() {
    for syncs in 1..=8 {
        let disk = disk(1);
        let (fixture, _) = LogFixture::open(&disk, &small_options()).unwrap();
        fixture.append(b"covered", 1);
        fixture.run_until_idle();
        fixture.log.close().unwrap();
        disk.crash_process();
        // Simulate a process killed during recycling.
        let segment = files(&disk).remove(0);
        disk.rename(&segment, &dir().join("spare-0000000000000000.log")).unwrap();
        disk.crash_at_sync(disk.syncs() + syncs);
        let _ = LogFixture::open_seeded(&disk, &small_options(), 2);
        disk.power_loss(PowerLossOptions::default());
        let mutations = replay_mutations(&disk, &small_options()).unwrap();
        assert!(mutations.is_empty() || mutations == [b"covered"], "sync {syncs}");
    }
}

/// Returns the number of violations that the oracle reports over 40 power losses.
fn count_violations(durability: Durability, wrap: DiskWrapper, fault: InjectedFault) -> usize {
    let mut violations = 0;
    for seed in 0..40 {
        let mut script = script(durability, seed, wrap).with_fault(fault);
        script.disk.crash_at_io_op(100 + 5 * seed);
        violations +=
            usize::from(crash_and_recover(&mut script, PowerLossOptions::default()).is_err());
    }
    violations
}

#[test]
fn oracle_detects_skipped_file_sync() {
    for durability in MODES {
        assert_eq!(count_violations(durability, plain_disk, InjectedFault::None), 0);
        let detected =
            count_violations(durability, |disk| skip_syncs(disk, true, false), InjectedFault::None);
        assert!(detected > 20, "{durability:?}: {detected}");
    }
}

#[test]
fn oracle_detects_skipped_directory_sync() {
    let detected = count_violations(
        Durability::GROUP,
        |disk| skip_syncs(disk, false, true),
        InjectedFault::None,
    );
    assert!(detected > 20, "{detected}");
}

#[test]
fn oracle_detects_premature_acknowledgment() {
    let detected = count_violations(MODES[1], plain_disk, InjectedFault::AcknowledgesTooEarly);
    assert!(detected > 5, "{detected}");
}

#[test]
fn oracle_detects_premature_recycling() {
    let detected = count_violations(Durability::GROUP, plain_disk, InjectedFault::RecyclesTooEarly);
    assert!(detected > 5, "{detected}");
}

fn skip_syncs(disk: &FaultyDisk, skip_files: bool, skip_dirs: bool) -> Arc<dyn Disk> {
    Arc::new(NoSyncDisk { disk: disk.for_process(), skip_files, skip_dirs })
}

/// A disk that reports success for syncs without performing them.
struct NoSyncDisk {
    disk: FaultyDisk,
    skip_files: bool,
    skip_dirs: bool,
}

/// Performs only its first sync, so the segment's header is durable but its records are not.
struct NoSyncFile(Arc<dyn File>, AtomicBool);

type IoResult<T> = std::io::Result<T>;

impl NoSyncDisk {
    fn wrap(&self, file: IoResult<Arc<dyn File>>) -> IoResult<Arc<dyn File>> {
        let file = file?;
        Ok(if self.skip_files { Arc::new(NoSyncFile(file, AtomicBool::new(false))) } else { file })
    }
}

impl Disk for NoSyncDisk {
    fn create(&self, path: &Path) -> IoResult<Arc<dyn File>> {
        self.wrap(self.disk.create(path))
    }
    fn open(&self, path: &Path) -> IoResult<Arc<dyn File>> {
        self.wrap(self.disk.open(path))
    }
    fn open_write(&self, path: &Path) -> IoResult<Arc<dyn File>> {
        self.wrap(self.disk.open_write(path))
    }
    fn rename(&self, from: &Path, to: &Path) -> IoResult<()> {
        self.disk.rename(from, to)
    }
    fn remove(&self, path: &Path) -> IoResult<()> {
        self.disk.remove(path)
    }
    fn exists(&self, path: &Path) -> IoResult<bool> {
        self.disk.exists(path)
    }
    fn list(&self, dir: &Path) -> IoResult<Vec<Entry>> {
        self.disk.list(dir)
    }
    fn create_dir_all(&self, dir: &Path) -> IoResult<()> {
        self.disk.create_dir_all(dir)
    }
    fn remove_dir_all(&self, dir: &Path) -> IoResult<()> {
        self.disk.remove_dir_all(dir)
    }
    fn hard_link(&self, from: &Path, to: &Path) -> IoResult<()> {
        self.disk.hard_link(from, to)
    }
    fn sync_dir(&self, dir: &Path) -> IoResult<()> {
        if self.skip_dirs { Ok(()) } else { self.disk.sync_dir(dir) }
    }
    fn lock(&self, path: &Path, owner: &str) -> Result<Box<dyn DiskLock>, LockError> {
        self.disk.lock(path, owner)
    }
    fn free_bytes(&self, path: &Path) -> IoResult<u64> {
        self.disk.free_bytes(path)
    }
}

impl File for NoSyncFile {
    fn read_at(&self, offset: u64, out: &mut [u8]) -> IoResult<usize> {
        self.0.read_at(offset, out)
    }
    fn try_read_at(&self, offset: u64, out: &mut [u8]) -> IoResult<Option<usize>> {
        self.0.try_read_at(offset, out)
    }
    fn write_all_at(&self, offset: u64, bytes: &[u8]) -> IoResult<()> {
        self.0.write_all_at(offset, bytes)
    }
    fn sync_data(&self) -> IoResult<()> {
        if self.1.swap(true, Ordering::SeqCst) {
            // Like any call, it still fails when the power is off.
            return self.0.len().map(|_| ());
        }
        self.0.sync_data()
    }
    fn len(&self) -> IoResult<u64> {
        self.0.len()
    }
    fn set_len(&self, len: u64) -> IoResult<()> {
        self.0.set_len(len)
    }
    fn allocate(&self, len: u64) -> IoResult<()> {
        self.0.allocate(len)
    }
    fn advise(&self, advice: Advice) {
        self.0.advise(advice);
    }
}

#[test]
fn power_loss_at_any_io_op_of_a_growing_log_keeps_durable_records() {
    for durability in MODES {
        for seed in 40..44 {
            let new_script = || script(durability, seed, plain_disk).starting_small();
            let mut fault_free = new_script();
            fault_free.run(CrashKind::Kill, STEPS).unwrap();
            assert!(fault_free.oracle.len() > 10);
            for crash_point in 1..=fault_free.disk.io_ops() {
                let options = PowerLossOptions { torn: true, reorder: crash_point % 2 == 0 };
                let mut script = new_script();
                script.disk.crash_at_io_op(crash_point);
                if let Err(error) = crash_and_recover(&mut script, options) {
                    panic!("{durability:?}, seed {seed}, call {crash_point}, {options:?}: {error}");
                }
            }
        }
    }
}

#[test]
fn growing_log_takes_the_largest_record_and_survives_a_power_loss_while_it_closes() {
    let options = LogOptions { starts_small: true, segment_bytes: 128 << 10, ..small_options() };
    let record = vec![7; options.record_bytes_max()];
    for seed in 0..120 {
        let disk = disk(seed);
        let (fixture, _) = LogFixture::open(&disk, &options).unwrap();
        let is_appended = (0..6).any(|_| {
            let outcome = fixture.log.append(&[&record], &[], |_| ()).unwrap();
            fixture.run_until_idle();
            outcome != AppendOutcome::Full
        });
        assert!(is_appended);
        disk.crash_at_io_op(disk.io_ops() + 1 + seed % 12);
        drop(fixture.log.close());
        disk.power_loss(PowerLossOptions { torn: true, reorder: true });
        assert!(replay_mutations(&disk, &options).unwrap() == [&record[..]], "seed {seed}");
    }
}
