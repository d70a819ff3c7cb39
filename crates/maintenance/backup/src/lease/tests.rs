//! Tests of leases during an outage of the store.

use std::future::ready;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use futures_util::FutureExt;
use helenus_platform::clock::ManualClock;
use helenus_platform::disk::MemoryDisk;
use helenus_platform::random::SeededRandom;
use helenus_platform::runtime::BoxFuture;
use parking_lot::Mutex;

use super::*;
use crate::store::{Chunks, DirectoryStore, Visitor};

const FILE: &str = "sstables/file";
const MANIFEST: &str = "backups/manifest";

/// A store in which the next put waits for the end of an outage.
struct SlowStore {
    inner: Box<dyn Store>,
    clock: Arc<ManualClock>,
    outage: Mutex<Duration>,
    /// Whether a prune deletes [`FILE`] during the outage.
    is_pruned: AtomicBool,
    /// Otherwise it behaves like a directory, or a frozen process.
    honors_deadline: AtomicBool,
    denies_deletes: AtomicBool,
    deadline: Mutex<Option<Duration>>,
    written: Mutex<Vec<String>>,
}

fn now<T>(future: impl Future<Output = T>) -> T {
    future.now_or_never().unwrap()
}

impl SlowStore {
    fn new() -> SlowStore {
        let disk = Arc::new(MemoryDisk::new());
        let random = Arc::new(SeededRandom::new(1));
        let inner: Box<dyn Store> = Box::new(DirectoryStore { disk, random, root: "/r".into() });
        now(inner.put_all(FILE, vec![0])).unwrap();
        SlowStore {
            inner,
            clock: Arc::new(ManualClock::new(0)),
            outage: Mutex::default(),
            is_pruned: false.into(),
            honors_deadline: true.into(),
            denies_deletes: false.into(),
            deadline: Mutex::default(),
            written: Mutex::default(),
        }
    }

    fn lease(&self, id: u64, holder: Holder) -> Lease<'_> {
        now(Lease::create(self, self.clock.clone(), id, holder)).unwrap()
    }

    fn check_deadline(&self, key: &str) -> Result<()> {
        let is_late = self.deadline.lock().is_some_and(|at| self.clock.monotonic() >= at);
        if is_late && self.honors_deadline.load(Ordering::SeqCst) {
            return Err(BackupError::store("access", key, "too late"));
        }
        Ok(())
    }

    /// Commits a backup of [`FILE`], and calls `meanwhile` whenever that waits.
    fn commit(&self, lease: &mut Lease<'_>, meanwhile: impl Fn()) -> Result<()> {
        let check = || async { self.size(FILE).await.map(drop) };
        let sleep = |delay| {
            self.clock.advance(delay);
            meanwhile();
            ready(Ok(()))
        };
        now(lease.commit(MANIFEST, b"{}", check, sleep, &Task::detached()))
    }
}

impl Store for SlowStore {
    fn put<'a>(&'a self, key: &'a str, size: u64, chunks: Chunks<'a>) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let outage = std::mem::take(&mut *self.outage.lock());
            self.clock.advance(outage);
            if !outage.is_zero() && self.is_pruned.load(Ordering::SeqCst) {
                self.inner.delete(FILE).await?;
            }
            self.check_deadline(key)?;
            self.written.lock().push(key.to_owned());
            self.inner.put(key, size, chunks).await
        })
    }

    fn get<'a>(&'a self, key: &'a str, range: Range<u64>) -> BoxFuture<'a, Result<Bytes>> {
        self.inner.get(key, range)
    }

    fn size<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<u64>> {
        self.inner.size(key)
    }

    fn scan<'a>(&'a self, dir: &'a str, visit: Visitor<'a>) -> BoxFuture<'a, Result<()>> {
        self.inner.scan(dir, visit)
    }

    fn delete<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            self.check_deadline(key)?;
            if self.denies_deletes.load(Ordering::SeqCst) {
                return Err(BackupError::store("delete", key, "denied"));
            }
            self.inner.delete(key).await
        })
    }

    fn set_deadline(&self, deadline: Option<Duration>) {
        *self.deadline.lock() = deadline;
    }

    fn location(&self, key: &str) -> String {
        key.to_owned()
    }

    fn local_path(&self, _: &str) -> Option<PathBuf> {
        None
    }
}

#[test]
fn backup_commits_after_an_outage_that_outlasts_its_lease() {
    let store = SlowStore::new();
    let mut lease = store.lease(1, Holder::Backup);
    store.clock.advance(Duration::from_secs(60));
    *store.outage.lock() = DURATION;
    now(lease.renew()).unwrap();
    *store.outage.lock() = DURATION;
    store.commit(&mut lease, || {}).unwrap();
    *store.outage.lock() = DURATION;
    store.commit(&mut lease, || {}).unwrap();
    now(store.size(MANIFEST)).unwrap();
}

#[test]
fn backup_whose_lease_has_lapsed_waits_for_a_prune_before_it_checks_its_files() {
    let store = SlowStore::new();
    let mut lease = store.lease(1, Holder::Backup);
    store.clock.advance(DURATION);
    let prune = now(Lease::create(&*store.inner, store.clock.clone(), 2, Holder::Prune)).unwrap();
    now(lease.renew()).unwrap();
    let finish_prune = || {
        now(store.delete(FILE)).unwrap();
        now(store.delete(&prune.key)).unwrap();
    };
    assert!(matches!(store.commit(&mut lease, finish_prune), Err(BackupError::Missing(_))));
    assert!(now(store.size(MANIFEST)).is_err());
}

#[test]
fn manifest_that_is_delayed_past_a_prune_does_not_remain() {
    for honors_deadline in [true, false] {
        let store = SlowStore::new();
        let mut lease = store.lease(1, Holder::Backup);
        *store.outage.lock() = DURATION;
        store.is_pruned.store(true, Ordering::SeqCst);
        store.honors_deadline.store(honors_deadline, Ordering::SeqCst);
        assert!(matches!(store.commit(&mut lease, || {}), Err(BackupError::Missing(_))));
        assert!(now(store.size(MANIFEST)).is_err());
        assert_eq!(store.written.lock().contains(&MANIFEST.to_owned()), !honors_deadline);
    }
}

#[test]
fn prune_deletes_only_its_lease_once_that_has_lapsed() {
    let store = SlowStore::new();
    // An outage before the prune has read anything does not count.
    *store.outage.lock() = DURATION;
    let mut lease = store.lease(1, Holder::Prune);
    now(lease.renew()).unwrap();
    store.clock.advance(LAPSE_AFTER);
    now(store.delete(FILE)).unwrap_err();
    assert!(matches!(now(lease.renew()), Err(BackupError::LeaseExpired(_))));
    now(lease.release());
    assert!(now(store.inner.list(DIR)).unwrap().is_empty());
}

#[test]
fn lease_that_cannot_be_deleted_blocks_no_backup() {
    let store = SlowStore::new();
    store.denies_deletes.store(true, Ordering::SeqCst);
    now(store.lease(1, Holder::Prune).release());
    assert!(!now(store.lease(2, Holder::Backup).sees_prune()).unwrap());
}
