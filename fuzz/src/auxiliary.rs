//! Fuzzes a node's auxiliary files by replacing one of them: hints, a metadata snapshot or a node
//! snapshot.
//!
//! Input: a file index (modulo the file count), then the file's new contents.

use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use helenus_cluster::inspect;
use helenus_cluster::metadata::Metadata;
use helenus_common::{ClusterId, HostId};
use helenus_coordinator::hints::{self, GcGraceLookup, HintOptions, HintStore, NewHint};
use helenus_node::{inspect_snapshot, restore};
use helenus_platform::checksum::crc32;
use helenus_platform::clock::{Clock, ManualClock};
use helenus_platform::disk::{Disk, MemoryDisk};
use helenus_platform::random::{Random, SeededRandom};

use crate::fixture::{Fixture, read_all_files, write};

/// 2026-01-01, in microseconds since the epoch.
const NOW_MICROS: i64 = 1_767_225_600_000_000;
const TARGET: HostId = HostId([7; 16]);
const HINTS: &str = "/hints";
const METADATA: &str = "/metadata";
const SNAPSHOT: &str = "/snapshot";
const CQL: &str = "-- the schema, for people\n";
/// Bound on the number of hint batches read; no fuzzer input is large enough to need more.
const BATCHES_MAX: usize = 10_000;

/// A grace period long enough that no hint expires.
struct LongGrace;

impl GcGraceLookup for LongGrace {
    fn smallest_grace_seconds(&self, _: &[u8]) -> Option<i64> {
        Some(864_000)
    }
}

/// One file of each kind.
pub(crate) static AUXILIARY_FILES: LazyLock<Vec<(PathBuf, Vec<u8>)>> = LazyLock::new(|| {
    let mut fixture = Fixture::new();
    fixture.open().unwrap();
    for statement in crate::execute::SCHEMA {
        fixture.run(statement).unwrap();
    }
    let disk: Arc<dyn Disk> = fixture.disk.clone();
    disk.create_dir_all(Path::new(METADATA)).unwrap();
    let state = fixture.node().metadata().state();
    Metadata::export(&state, &disk, Path::new(METADATA), ClusterId([1; 16]), HostId([2; 16]))
        .unwrap();
    let store = open_hints(&disk).unwrap();
    for mutation in crate::seeds::mutations() {
        let hint = NewHint { mutation: &mutation, created_micros: NOW_MICROS, write_epoch: 1 };
        store.accept(TARGET, &hint, Duration::ZERO);
    }
    store.flush().unwrap();
    // The files of a snapshot other than SSTables.
    for (path, bytes) in read_all_files(&*disk, Path::new("/data")) {
        let name = path.strip_prefix("/data").unwrap();
        if name == Path::new("IDENTITY") || name.starts_with("metadata") {
            write(&*disk, &Path::new(SNAPSHOT).join(name), &bytes);
        }
    }
    write(&*disk, &Path::new(SNAPSHOT).join("schema.cql"), CQL.as_bytes());
    write(&*disk, &Path::new(SNAPSHOT).join("manifest.json"), manifest().as_bytes());
    [HINTS, METADATA, SNAPSHOT]
        .iter()
        .flat_map(|dir| read_all_files(&*disk, Path::new(dir)))
        .collect()
});

/// Returns a snapshot manifest that lists no SSTables.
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

/// Checks that the file is either read successfully or rejected with an error message.
pub fn run(data: &[u8]) {
    let [file_index, content @ ..] = data else { return };
    let disk: Arc<dyn Disk> = Arc::new(MemoryDisk::new());
    let replaced_index = usize::from(*file_index) % AUXILIARY_FILES.len();
    for (index, (path, bytes)) in AUXILIARY_FILES.iter().enumerate() {
        write(&*disk, path, if index == replaced_index { content } else { bytes });
    }
    let path = &AUXILIARY_FILES[replaced_index].0;
    let mut lines = 0;
    let mut count_line = |_: &str| lines += 1;
    if path.starts_with(HINTS) {
        let _ = hints::inspect(&*disk, path, true, &mut count_line);
        read_hints(&disk);
    } else if path.starts_with(METADATA) {
        let _ = inspect::metadata(&disk, path, &mut count_line);
    } else {
        let snapshot = Path::new(SNAPSHOT);
        let _ = inspect_snapshot(&*disk, &snapshot.join("manifest.json"), &mut count_line);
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
        let batch = store.read(TARGET, 1 << 20, NOW_MICROS, &LongGrace);
        let batch = batch.expect("in-memory reads cannot fail");
        store.acknowledge(TARGET, batch.cursor).expect("in-memory writes cannot fail");
        if batch.hints.is_empty() {
            return;
        }
    }
    panic!("hint replay did not terminate");
}
