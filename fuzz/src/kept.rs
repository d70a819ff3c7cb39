//! What a node keeps beside its tables, with one file replaced: hints, a snapshot of the metadata, a snapshot of
//! the whole node.
//!
//! Input: which file (modulo their number), then its new content.

use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use helenus_cluster::inspect;
use helenus_cluster::metadata::Metadata;
use helenus_coordinator::hints::{self, HintOptions, HintStore, HostId, NewHint, SmallestGrace};
use helenus_node::{inspect_snapshot, restore};
use helenus_platform::checksum::crc32;
use helenus_platform::clock::{Clock, ManualClock};
use helenus_platform::disk::{Disk, MemoryDisk};
use helenus_platform::random::{Random, SeededRandom};

use crate::lab::{Lab, files, write};

/// 2026-01-01, in microseconds since the epoch.
const NOW_MICROS: i64 = 1_767_225_600_000_000;
const TARGET: HostId = HostId([7; 16]);
const HINTS: &str = "/hints";
const METADATA: &str = "/metadata";
const SNAPSHOT: &str = "/snapshot";
const CQL: &str = "-- the schema, for people\n";
/// Batches of hints that are read: no file of a fuzzer has more.
const BATCHES_MAX: usize = 10_000;

/// Hints of all mutations are still wanted.
struct Lasting;

impl SmallestGrace for Lasting {
    fn smallest_grace_seconds(&self, _: &[u8]) -> Option<i64> {
        Some(864_000)
    }
}

/// One of each kind.
pub(crate) static KEPT: LazyLock<Vec<(PathBuf, Vec<u8>)>> = LazyLock::new(|| {
    let mut lab = Lab::new();
    lab.open().unwrap();
    for statement in crate::execute::SCHEMA {
        lab.run(statement).unwrap();
    }
    let disk: Arc<dyn Disk> = lab.disk.clone();
    disk.create_dir_all(Path::new(METADATA)).unwrap();
    let state = lab.node().metadata().state();
    Metadata::export(&state, &disk, Path::new(METADATA), [1; 16], [2; 16]).unwrap();
    let store = open_hints(&disk).unwrap();
    for mutation in crate::seeds::mutations() {
        let hint = NewHint { mutation: &mutation, created_micros: NOW_MICROS, decided_at: 1 };
        store.take(TARGET, &hint, Duration::ZERO);
    }
    store.flush().unwrap();
    // What a snapshot has beside SSTables.
    for (path, bytes) in files(&*disk, Path::new("/data")) {
        let name = path.strip_prefix("/data").unwrap();
        if name == Path::new("IDENTITY") || name.starts_with("metadata") {
            write(&*disk, &Path::new(SNAPSHOT).join(name), &bytes);
        }
    }
    write(&*disk, &Path::new(SNAPSHOT).join("schema.cql"), CQL.as_bytes());
    write(&*disk, &Path::new(SNAPSHOT).join("manifest.json"), manifest().as_bytes());
    [HINTS, METADATA, SNAPSHOT].iter().flat_map(|dir| files(&*disk, Path::new(dir))).collect()
});

/// The list of a snapshot's files, of which there are none.
fn manifest() -> String {
    let schema = crc32(CQL.as_bytes());
    let body = format!(
        r#"{{"version": 1, "tag": "s", "created_at": "", "created_at_micros": 5, "program": "0.1.0",
        "host_id": "00000000-0000-4000-8000-000000000001", "position": 9, "schema_crc32": {schema},
        "tables": [{{"keyspace": "s", "table": "t", "id": 1, "directory": "s/t", "files": []}}]}}"#
    );
    format!("{{\"crc32\": \"{:08x}\", \"manifest\": {body}}}\n", crc32(body.as_bytes()))
}

fn open_hints(disk: &Arc<dyn Disk>) -> Result<HintStore, hints::HintFileError> {
    let random = Arc::new(SeededRandom::new(1));
    HintStore::open(disk.clone(), random, HintOptions::new(HINTS.into()))
}

/// Whatever is in the file is read, or refused by a sentence.
pub fn run(data: &[u8]) {
    let [which, content @ ..] = data else { return };
    let disk: Arc<dyn Disk> = Arc::new(MemoryDisk::new());
    let replaced = usize::from(*which) % KEPT.len();
    for (index, (path, bytes)) in KEPT.iter().enumerate() {
        write(&*disk, path, if index == replaced { content } else { bytes });
    }
    let path = &KEPT[replaced].0;
    let mut lines = 0;
    let mut line = |_: &str| lines += 1;
    if path.starts_with(HINTS) {
        let _ = hints::inspect(&*disk, path, true, &mut line);
        read_hints(&disk);
    } else if path.starts_with(METADATA) {
        let _ = inspect::metadata(&disk, path, &mut line);
    } else {
        let snapshot = Path::new(SNAPSHOT);
        let _ = inspect_snapshot(&*disk, &snapshot.join("manifest.json"), &mut line);
        let clock: Arc<dyn Clock> = Arc::new(ManualClock::new(NOW_MICROS));
        let random: Arc<dyn Random> = Arc::new(SeededRandom::new(2));
        if let Err(error) = restore(&disk, &clock, &random, snapshot, Path::new("/restored")) {
            assert!(!error.to_string().is_empty());
        }
    }
}

fn read_hints(disk: &Arc<dyn Disk>) {
    let Ok(store) = open_hints(disk) else { return };
    for _ in 0..BATCHES_MAX {
        let batch = store.read(TARGET, 1 << 20, NOW_MICROS, &Lasting);
        let batch = batch.expect("a disk in memory can be read");
        store.acknowledge(TARGET, batch.cursor).expect("and written");
        if batch.hints.is_empty() {
            return;
        }
    }
    panic!("hints come without end");
}
