//! Commit log crash tests: power cuts at every sync, kills at every call, I/O errors and skipped
//! syncs. Every acknowledged record must survive, and no other data may appear.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use helenus_platform::disk::{Disk, DiskLock, Entry, FaultyDisk, File, LockError, PowerCutOptions};
use helenus_storage::log::Durability;

use crate::log_fixture::{LogFixture, dir, disk, files, replay_mutations, small_options};
use crate::log_script::{CrashKind, DiskWrapper, InjectedFault, MODES, Script, plain_disk};

/// Steps per script: enough for several segments, recycles and restarts.
const STEPS: usize = 150;

fn script(durability: Durability, seed: u64, wrap: DiskWrapper) -> Script {
    Script::new(disk(seed), wrap, durability, seed)
}

/// Runs a script to its scheduled cut, then through two more power cuts and restarts.
fn crash_and_recover(script: &mut Script, options: PowerCutOptions) -> Result<(), String> {
    script.run(CrashKind::Kill, STEPS)?;
    script.disk.power_cut(options);
    script.run(CrashKind::PowerCut, 30)?;
    script.disk.power_cut(options);
    script.run(CrashKind::PowerCut, 5)?;
    Ok(())
}

/// Returns the number of syncs and disk calls in a fault-free run.
fn fault_free_counts(durability: Durability, seed: u64) -> (u64, u64) {
    let mut script = script(durability, seed, plain_disk);
    script.run(CrashKind::Kill, STEPS).unwrap();
    assert!(script.oracle.len() > 20);
    (script.disk.syncs(), script.disk.calls())
}

#[test]
fn power_cut_at_any_sync_keeps_durable_records() {
    let mut cuts = 0;
    for durability in MODES {
        for seed in 0..4 {
            for at in 1..=fault_free_counts(durability, seed).0 {
                for options in PowerCutOptions::ALL {
                    let mut script = script(durability, seed, plain_disk);
                    script.disk.cut_at_sync(at);
                    if let Err(error) = crash_and_recover(&mut script, options) {
                        panic!("{durability:?}, seed {seed}, sync {at}, {options:?}: {error}");
                    }
                    cuts += 1;
                }
            }
        }
    }
    assert!(cuts > 1000, "{cuts}");
}

#[test]
fn power_cut_at_any_call_keeps_durable_records() {
    for durability in MODES {
        let seed = 11;
        for at in 1..=fault_free_counts(durability, seed).1 {
            let options = PowerCutOptions { torn: true, reorder: at % 2 == 0 };
            let mut script = script(durability, seed, plain_disk);
            script.disk.cut_at_call(at);
            if let Err(error) = crash_and_recover(&mut script, options) {
                panic!("{durability:?}, call {at}, {options:?}: {error}");
            }
        }
    }
}

#[test]
fn kill_at_any_call_keeps_written_records() {
    for durability in MODES {
        let seed = 21;
        for at in 1..=fault_free_counts(durability, seed).1 {
            for is_partial in [false, true] {
                let mut script = script(durability, seed, plain_disk);
                if is_partial {
                    // The last call before the kill completes only partially.
                    script.calls_fail = true;
                    let before = script.disk.calls();
                    script.disk.fail_after_calls(at.saturating_sub(before + 1), ErrorKind::Other);
                } else {
                    script.disk.cut_at_call(at);
                }
                script.run(CrashKind::Kill, STEPS).unwrap();
                script.disk.crash_process();
                script.disk.heal();
                script.calls_fail = false;
                if let Err(error) = script.run(CrashKind::Kill, 30) {
                    panic!("{durability:?}, call {at}, partial {is_partial}: {error}");
                }
            }
        }
    }
}

#[test]
fn power_cut_after_io_error_keeps_durable_records() {
    for durability in MODES {
        let seed = 31;
        for n in 0..fault_free_counts(durability, seed).1 {
            let mut script = script(durability, seed, plain_disk);
            script.disk.fail_one_call_after(n, ErrorKind::Other);
            script.calls_fail = true;
            script.run(CrashKind::Kill, STEPS).unwrap();
            script.disk.power_cut(PowerCutOptions { torn: true, reorder: true });
            script.calls_fail = false;
            if let Err(error) = script.run(CrashKind::PowerCut, 30) {
                panic!("{durability:?}, failed call {n}: {error}");
            }
        }
    }
}

/// A failed sync may lose data that the page cache still shows. If recovery trusted that data, it
/// would disappear after the next power cut.
#[test]
fn records_replayed_after_io_error_survive_power_cut() {
    for durability in MODES {
        for seed in 41..43 {
            for n in 0..fault_free_counts(durability, seed).1 {
                for options in
                    [PowerCutOptions::default(), PowerCutOptions { torn: true, reorder: true }]
                {
                    let mut script = script(durability, seed, plain_disk);
                    script.disk.fail_one_call_after(n, ErrorKind::Other);
                    script.calls_fail = true;
                    script.run(CrashKind::Kill, STEPS).unwrap();
                    script.disk.crash_process();
                    script.disk.heal();
                    script.calls_fail = false;
                    let result = script.run(CrashKind::Kill, 30).and_then(|_| {
                        script.disk.power_cut(options);
                        script.run(CrashKind::PowerCut, 30)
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
        fixture.settle();
        assert!(fixture.log.failed().is_some());
        disk.crash_process();
        disk.heal();
        let (fixture, _) = LogFixture::open(&disk, &small_options()).unwrap();
        fixture.append(b"kept", 1);
        fixture.log.sync().unwrap();
        disk.power_cut(PowerCutOptions::default());
        assert_eq!(replay_mutations(&disk, &small_options()).unwrap(), [b"kept"], "seed {seed}");
    }
}

/// Until the directory is synced, a power cut restores the old name.
#[test]
fn spare_is_not_overwritten_before_rename_is_durable() {
    for syncs in 1..=8 {
        let disk = disk(1);
        let (fixture, _) = LogFixture::open(&disk, &small_options()).unwrap();
        fixture.append(b"covered", 1);
        fixture.settle();
        fixture.log.close().unwrap();
        disk.crash_process();
        // Simulate a process killed during recycling.
        let segment = files(&disk).remove(0);
        disk.rename(&segment, &dir().join("spare-0000000000000000.log")).unwrap();
        disk.cut_at_sync(disk.syncs() + syncs);
        let _ = LogFixture::open_seeded(&disk, &small_options(), 2);
        disk.power_cut(PowerCutOptions::default());
        let mutations = replay_mutations(&disk, &small_options()).unwrap();
        assert!(mutations.is_empty() || mutations == [b"covered"], "sync {syncs}");
    }
}

/// Returns how many of 40 power cuts the oracle reports as violations.
fn count_violations(durability: Durability, wrap: DiskWrapper, fault: InjectedFault) -> usize {
    let mut violations = 0;
    for seed in 0..40 {
        let mut script = script(durability, seed, wrap).with_fault(fault);
        script.disk.cut_at_call(100 + 5 * seed);
        violations +=
            usize::from(crash_and_recover(&mut script, PowerCutOptions::default()).is_err());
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

type Io<T> = std::io::Result<T>;

impl NoSyncDisk {
    fn wrap(&self, file: Io<Arc<dyn File>>) -> Io<Arc<dyn File>> {
        let file = file?;
        Ok(if self.skip_files { Arc::new(NoSyncFile(file, AtomicBool::new(false))) } else { file })
    }
}

impl Disk for NoSyncDisk {
    fn create(&self, path: &Path) -> Io<Arc<dyn File>> {
        self.wrap(self.disk.create(path))
    }
    fn open(&self, path: &Path) -> Io<Arc<dyn File>> {
        self.wrap(self.disk.open(path))
    }
    fn open_write(&self, path: &Path) -> Io<Arc<dyn File>> {
        self.wrap(self.disk.open_write(path))
    }
    fn rename(&self, from: &Path, to: &Path) -> Io<()> {
        self.disk.rename(from, to)
    }
    fn remove(&self, path: &Path) -> Io<()> {
        self.disk.remove(path)
    }
    fn exists(&self, path: &Path) -> Io<bool> {
        self.disk.exists(path)
    }
    fn list(&self, dir: &Path) -> Io<Vec<Entry>> {
        self.disk.list(dir)
    }
    fn create_dir_all(&self, dir: &Path) -> Io<()> {
        self.disk.create_dir_all(dir)
    }
    fn remove_dir_all(&self, dir: &Path) -> Io<()> {
        self.disk.remove_dir_all(dir)
    }
    fn hard_link(&self, from: &Path, to: &Path) -> Io<()> {
        self.disk.hard_link(from, to)
    }
    fn sync_dir(&self, dir: &Path) -> Io<()> {
        if self.skip_dirs { Ok(()) } else { self.disk.sync_dir(dir) }
    }
    fn lock(&self, path: &Path, owner: &str) -> Result<Box<dyn DiskLock>, LockError> {
        self.disk.lock(path, owner)
    }
    fn free_bytes(&self, path: &Path) -> Io<u64> {
        self.disk.free_bytes(path)
    }
}

impl File for NoSyncFile {
    fn read_at(&self, offset: u64, out: &mut [u8]) -> Io<usize> {
        self.0.read_at(offset, out)
    }
    fn try_read_at(&self, offset: u64, out: &mut [u8]) -> Io<Option<usize>> {
        self.0.try_read_at(offset, out)
    }
    fn write_all_at(&self, offset: u64, bytes: &[u8]) -> Io<()> {
        self.0.write_all_at(offset, bytes)
    }
    fn sync_data(&self) -> Io<()> {
        if self.1.swap(true, Ordering::SeqCst) {
            // Like any call, it still fails when the power is off.
            return self.0.len().map(|_| ());
        }
        self.0.sync_data()
    }
    fn len(&self) -> Io<u64> {
        self.0.len()
    }
    fn set_len(&self, len: u64) -> Io<()> {
        self.0.set_len(len)
    }
    fn allocate(&self, len: u64) -> Io<()> {
        self.0.allocate(len)
    }
    fn drop_cache(&self, offset: u64, len: u64) {
        self.0.drop_cache(offset, len);
    }
}
