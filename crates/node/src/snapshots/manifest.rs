//! A snapshot's `manifest.json`, which lists its contents. Writing it commits the snapshot.
//!
//! ```text
//! {"crc32": "0123abcd", "manifest": {"version": 1, "tag": ..., "tables": [...], ...}}
//! ```
//!
//! The checksum is the CRC-32 of the `manifest` value's exact text in the file. SSTables, IDENTITY
//! and the metadata log have their own checksums.
#![deny(clippy::indexing_slicing)]

use std::path::{Component, Path};

use helenus_platform::checksum::crc32;
use helenus_platform::disk::Disk;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::error::{Result, SnapshotError, io_error};

pub(super) const FILE_NAME: &str = "manifest.json";
pub(super) const VERSION: u32 = 1;
/// Maximum manifest size, well above the size needed to list all files of a node.
const FILE_BYTES_MAX: u64 = 256 << 20;

/// The contents and origin of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Manifest {
    /// The manifest format version.
    pub(crate) version: u32,
    pub(crate) tag: String,
    /// The creation time in ISO 8601 format.
    pub(crate) created_at: String,
    /// The creation time in microseconds since the Unix epoch.
    pub(crate) created_at_micros: i64,
    /// The Helenus version that took the snapshot.
    pub(crate) program: String,
    pub(crate) host_id: String,
    /// The commit log position that the snapshot covers.
    pub(crate) position: u64,
    /// CRC-32 of `schema.cql`.
    pub(crate) schema_crc32: u32,
    pub(crate) tables: Vec<ManifestTable>,
}

/// The files of one table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ManifestTable {
    pub(crate) keyspace: String,
    pub(crate) table: String,
    /// The table id stored in its SSTables.
    pub(crate) id: u32,
    /// The SSTable directory, relative to the snapshot directory.
    pub(crate) directory: String,
    pub(crate) files: Vec<ManifestFile>,
}

/// One SSTable.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ManifestFile {
    pub(crate) name: String,
    pub(crate) bytes: u64,
}

#[derive(Deserialize)]
struct Envelope<'a> {
    crc32: String,
    #[serde(borrow)]
    manifest: &'a RawValue,
}

impl Manifest {
    pub(super) fn new(tag: &str) -> Manifest {
        Manifest {
            version: VERSION,
            tag: tag.to_string(),
            created_at: String::new(),
            created_at_micros: 0,
            program: env!("CARGO_PKG_VERSION").to_string(),
            host_id: String::new(),
            position: 0,
            schema_crc32: 0,
            tables: Vec::new(),
        }
    }

    /// Writes the manifest atomically and durably.
    pub(super) fn store(&self, disk: &dyn Disk, dir: &Path) -> Result<()> {
        let body = serde_json::to_string_pretty(self)
            .map_err(|error| io_error("cannot encode", &dir.join(FILE_NAME), error.into()))?;
        let crc = crc32(body.as_bytes());
        let text = format!("{{\"crc32\": \"{crc:08x}\", \"manifest\": {body}}}\n");
        let (path, temp_path) = (dir.join(FILE_NAME), dir.join(format!("{FILE_NAME}.tmp")));
        let write = || {
            let file = disk.create(&temp_path)?;
            file.write_all_at(0, text.as_bytes())?;
            file.sync_data()?;
            disk.rename(&temp_path, &path)?;
            disk.sync_dir(dir)
        };
        write().map_err(|error| io_error("cannot write", &path, error))
    }

    /// Reads the manifest of the snapshot in `dir`.
    pub(crate) fn load(disk: &dyn Disk, dir: &Path) -> Result<Manifest> {
        let path = dir.join(FILE_NAME);
        let bytes = super::read_file(disk, &path, FILE_BYTES_MAX)?;
        let corrupt =
            |detail: &str| SnapshotError::Corrupt { path: path.clone(), detail: detail.to_owned() };
        let envelope: Envelope<'_> =
            serde_json::from_slice(&bytes).map_err(|error| corrupt(&error.to_string()))?;
        let body = envelope.manifest.get();
        if format!("{:08x}", crc32(body.as_bytes())) != envelope.crc32 {
            return Err(corrupt("checksum mismatch"));
        }
        let manifest: Manifest =
            serde_json::from_str(body).map_err(|error| corrupt(&error.to_string()))?;
        if manifest.version > VERSION {
            return Err(SnapshotError::UnsupportedVersion { path, version: manifest.version });
        }
        let is_relative_path = |name: &str| {
            let mut components = Path::new(name).components();
            !name.is_empty()
                && components.all(|component| matches!(component, Component::Normal(_)))
        };
        let names = manifest.tables.iter().flat_map(|table| {
            let files = table.files.iter().map(|file| file.name.as_str());
            files.chain([table.directory.as_str()])
        });
        for name in names {
            if !is_relative_path(name) {
                return Err(corrupt(&format!("path '{name}' escapes the snapshot directory")));
            }
        }
        Ok(manifest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use helenus_platform::disk::MemoryDisk;

    fn manifest() -> Manifest {
        let files = vec![ManifestFile { name: "x.sst".into(), bytes: 7 }];
        let table = ManifestTable {
            keyspace: "k".into(),
            table: "t".into(),
            id: 42,
            directory: "k/t-00".into(),
            files,
        };
        Manifest { tables: vec![table], ..Manifest::new("a") }
    }

    #[test]
    fn flipped_bits_are_detected_or_harmless() {
        let disk = MemoryDisk::new();
        let dir = Path::new("/s");
        disk.create_dir_all(dir).unwrap();
        manifest().store(&disk, dir).unwrap();
        assert_eq!(Manifest::load(&disk, dir).unwrap(), manifest());
        let file = disk.open_write(&dir.join(FILE_NAME)).unwrap();
        let mut bytes = vec![0; file.len().unwrap() as usize];
        file.read_exact_at(0, &mut bytes).unwrap();
        for bit in 0..bytes.len() * 8 {
            let mut corrupted_bytes = bytes.clone();
            corrupted_bytes[bit / 8] ^= 1 << (bit % 8);
            file.write_all_at(0, &corrupted_bytes).unwrap();
            // Whitespace outside the checksummed value may change.
            assert!(Manifest::load(&disk, dir).map_or(true, |loaded| loaded == manifest()));
        }
    }

    #[test]
    fn paths_outside_snapshot_are_rejected() {
        let disk = MemoryDisk::new();
        for (index, name) in ["../x", "/etc/passwd", "", "a/../../b"].into_iter().enumerate() {
            let dir = Path::new("/s").join(index.to_string());
            disk.create_dir_all(&dir).unwrap();
            let mut manifest = manifest();
            manifest.tables[0].directory = name.into();
            manifest.store(&disk, &dir).unwrap();
            let error = Manifest::load(&disk, &dir).unwrap_err().to_string();
            assert!(error.contains("escapes the snapshot"), "{error}");
        }
    }
}
