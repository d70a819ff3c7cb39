//! Fuzzes the reader of Cassandra's and ScyllaDB's SSTables.
//!
//! Input: the SSTable's name, `schema.cql`, `Statistics.db`, `CompressionInfo.db` and `Scylla.db`,
//! each after its 16-bit length, and then `Data.db`. If the fourth part is empty, the data is not
//! compressed.

use std::path::Path;
use std::sync::Arc;

use helenus_import::sstable::{Descriptor, convert};
use helenus_import::{Destination, parse_table};
use helenus_jobs::task::Task;
use helenus_platform::codec::{Put, Reader};
use helenus_platform::disk::{Disk, MemoryDisk, RealDisk};
use helenus_platform::random::SeededRandom;

use crate::fixture::{read_all_files, write};

const CHUNK_BYTES: usize = 1024;
const CHECKSUM: [u8; 4] = [0; 4];
/// A `Scylla.db` with one attribute, two digests and its own checksum.
const SCYLLA_METADATA: [u32; 14] = [2, 3, 12, 1, 0, 0, 12, 20, 2, 1, 0, 8, 0, 0];
/// Cassandra omits this from the script of a table that has the type only inside a collection.
const TYPE_STATEMENT: &[u8] = b"CREATE TYPE imported.point (x int, label text);";

/// Checks that the conversion either fails or writes valid SSTables.
pub fn run(data: &[u8]) {
    converts(data);
}

/// Like [`run`], and returns whether the input is valid.
pub fn converts(data: &[u8]) -> bool {
    let mut reader = Reader::new(data);
    let mut part = || {
        let length = reader.u16_be().ok()?;
        reader.bytes(length.into()).ok()
    };
    let [Some(name), Some(schema), Some(statistics), Some(compression), Some(scylla)] =
        [part(), part(), part(), part(), part()]
    else {
        return false;
    };
    if !name.iter().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(byte)) {
        return false;
    }
    let Ok(table) = parse_table(&String::from_utf8_lossy(schema)) else { return false };

    let disk: Arc<dyn Disk> = Arc::new(MemoryDisk::new());
    let dir = Path::new("/table");
    let name = String::from_utf8_lossy(name).into_owned();
    let put = |component, bytes| write(&*disk, &dir.join(format!("{name}-{component}")), bytes);
    let mut checksums = (CHUNK_BYTES as u32).to_be_bytes().to_vec();
    checksums.extend(CHECKSUM.repeat(reader.remaining().div_ceil(CHUNK_BYTES)));
    put("Data.db", reader.rest());
    put("Statistics.db", statistics);
    if !scylla.is_empty() {
        put("Scylla.db", scylla);
    }
    if compression.is_empty() {
        put("CRC.db", &checksums);
    } else {
        put("CompressionInfo.db", compression);
    }

    let mut input = Descriptor::new(dir, &name);
    input.data_bytes = reader.remaining() as u64;
    let random = &SeededRandom::new(1);
    let destination = Destination { disk: &disk, random, dir, file_bytes: 1024 };
    let Ok(files) = convert(&input, &table, &destination, &Task::detached()) else { return false };
    for file in files {
        helenus_storage::sstable::verify(&*disk, &dir.join(file.path)).unwrap();
    }
    true
}

/// Returns the fixtures of the import crate, with the constant checksums of a fuzzing build.
pub fn seeds() -> Vec<Vec<u8>> {
    let root =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../crates/maintenance/import/fixtures");
    let files = read_all_files(&RealDisk::new(), &root);
    let mut seeds = Vec::new();
    for (path, data) in &files {
        let file_name = path.file_name().unwrap().to_str().unwrap();
        let Some(name) = file_name.strip_suffix("-Data.db") else { continue };
        let sibling = |name: &str| {
            let found = files.iter().find(|(other, _)| *other == path.with_file_name(name));
            found.map(|(_, bytes)| bytes.clone()).unwrap_or_default()
        };
        let mut statistics = sibling(&format!("{name}-Statistics.db"));
        if !name.starts_with('m') {
            clear_statistics_checksums(&mut statistics);
        }
        let compression = sibling(&format!("{name}-CompressionInfo.db"));
        let schema = [TYPE_STATEMENT, &sibling("schema.cql")].concat();
        let mut scylla = sibling(&format!("{name}-Scylla.db"));
        if !scylla.is_empty() {
            scylla = SCYLLA_METADATA.map(u32::to_be_bytes).concat();
        }
        let mut seed = Vec::new();
        for part in [name.as_bytes(), &schema, &statistics, &compression, &scylla] {
            seed.put_u16_be(part.len().try_into().unwrap());
            seed.extend(part);
        }
        seed.extend(data);
        if !compression.is_empty() {
            // Each compressed fixture has one chunk.
            seed.truncate(seed.len() - CHECKSUM.len());
            seed.extend(CHECKSUM);
        }
        seeds.push(seed);
    }
    seeds
}

/// A checksum precedes the table of contents, each section, and the end of the file.
fn clear_statistics_checksums(file: &mut [u8]) {
    let mut reader = Reader::new(file);
    let count = reader.u32_be().unwrap();
    reader.skip(CHECKSUM.len()).unwrap();
    let mut ends = vec![reader.position(), file.len()];
    for _ in 0..count {
        let _kind = reader.u32_be().unwrap();
        ends.push(reader.u32_be().unwrap() as usize);
    }
    for end in ends {
        file[end - CHECKSUM.len()..end].copy_from_slice(&CHECKSUM);
    }
}
