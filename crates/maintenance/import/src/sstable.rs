//! A sequential reader of Cassandra's and ScyllaDB's SSTables; see docs/format/cassandra.md.
//!
//! It needs no index, so BIG and BTI differ only in details. Memory use is bounded by the largest
//! row, the chunk size and the dictionary.
//!
//! | Module | Reads |
//! | --- | --- |
//! | `statistics` | The partitioner and the serialization header in `Statistics.db` |
//! | `layout` | The header's types, which it matches with the table's columns |
//! | `scylla` | The checksums and the mark of encryption in `Scylla.db` |
//! | `compression` | The codec and its dictionary in `CompressionInfo.db` |
//! | `component`, `chunks` | `Data.db` as verified and decompressed bytes |
//! | `partitions`, `rows` | The partitions, range tombstones, rows and cells in those bytes |
//! | `memory` | The partitions of a small system table, which are not converted |

mod chunks;
mod component;
mod compression;
mod layout;
mod memory;
mod partitions;
mod rows;
mod scylla;
mod statistics;
mod vint;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use cql_lite::types::CqlType;
use helenus_backup::manifest::FileEntry;
use helenus_jobs::task::Task;
use helenus_platform::checksum::crc32;
use helenus_platform::disk::Disk;
use helenus_schema::{ColumnKind, Table};

use crate::error::{ImportError, SsTableError};
use crate::files;
use crate::output::{Destination, Output};
use chunks::DataStream;
use layout::Layout;
pub(crate) use memory::Partition;
use scylla::ScyllaMetadata;
use statistics::Header;

type Result<T> = std::result::Result<T, SsTableError>;

const DATA: &str = "Data.db";
const STATISTICS: &str = "Statistics.db";
const COMPRESSION_INFO: &str = "CompressionInfo.db";
const CHUNK_CHECKSUMS: &str = "CRC.db";
const DIGEST: &str = "Digest.crc32";
const SCYLLA: &str = "Scylla.db";

/// Ends a remedy. Both Cassandra and ScyllaDB have the command.
const REWRITE: &str =
    "run `nodetool upgradesstables --include-all-sstables` and take a new snapshot";

/// Identifies the files of one SSTable of Cassandra or ScyllaDB.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Descriptor {
    /// The directory.
    pub dir: PathBuf,
    /// The common start of the file names, such as `nb-1-big`.
    pub name: String,
    /// The size of `Data.db`.
    pub data_bytes: u64,
    /// The file name of each component, if a backup lists them. Other files then belong to other
    /// backups.
    listed_files: Vec<(String, String)>,
}

impl Descriptor {
    /// Returns the SSTable whose files in `dir` start with `name`. Its size is 0 until it is set.
    pub fn new(dir: &Path, name: &str) -> Self {
        let (dir, name) = (dir.to_owned(), name.to_owned());
        Descriptor { dir, name, data_bytes: 0, listed_files: Vec::new() }
    }

    /// Records the file in which a backup keeps `component`.
    pub(crate) fn add_component(&mut self, component: &str, file_name: &str, bytes: u64) {
        self.listed_files.push((component.to_owned(), file_name.to_owned()));
        if component == DATA {
            self.data_bytes = bytes;
        }
    }

    /// Returns the SSTable whose data or statistics are in `file_name`, or `None` for another file.
    pub(crate) fn open(
        disk: &dyn Disk,
        dir: &Path,
        file_name: &str,
    ) -> std::result::Result<Option<Self>, ImportError> {
        let Some((name, DATA | STATISTICS)) = file_name.rsplit_once('-') else { return Ok(None) };
        let mut sstable = Descriptor::new(dir, name);
        let length = |path: &Path| {
            let length = disk.open_regular(path).and_then(|file| file.len());
            length.map_err(ImportError::io("read", path))
        };
        // The plan skips a header that it cannot read, and would then report a missing type.
        length(&dir.join(file_name))?;
        let path = sstable.data_path();
        if disk.exists(&path).map_err(ImportError::io("read", &path))? {
            sstable.data_bytes = length(&path)?;
        }
        Ok(Some(sstable))
    }

    /// Fails with `NotFound` if the SSTable's backup does not list the component.
    fn path(&self, component: &str) -> io::Result<PathBuf> {
        if self.listed_files.is_empty() {
            return Ok(self.default_path(component));
        }
        let listed = self.listed_files.iter().find(|(name, _)| name == component);
        let (_, file_name) = listed.ok_or(io::ErrorKind::NotFound)?;
        Ok(self.dir.join(file_name))
    }

    fn default_path(&self, component: &str) -> PathBuf {
        self.dir.join(format!("{}-{component}", self.name))
    }

    /// Returns the path by which messages name the SSTable.
    pub(crate) fn data_path(&self) -> PathBuf {
        self.path(DATA).unwrap_or_else(|_| self.default_path(DATA))
    }

    fn has(&self, disk: &dyn Disk, component: &str) -> io::Result<bool> {
        self.path(component).map_or(Ok(false), |path| disk.exists(&path))
    }

    fn read(&self, disk: &dyn Disk, component: &str) -> io::Result<Vec<u8>> {
        files::read(disk, &self.path(component)?)
    }

    fn read_optional(&self, disk: &dyn Disk, component: &str) -> io::Result<Option<Vec<u8>>> {
        self.path(component).map_or(Ok(None), |path| files::read_optional(disk, &path))
    }

    /// Returns checksums that tell this SSTable from another of the same name. The conversion
    /// reports a file that cannot be read.
    pub(crate) fn checksums(&self, disk: &dyn Disk) -> [Option<u32>; 2] {
        let checksum = |name| self.read(disk, name).ok().map(|bytes| crc32(&bytes));
        [DIGEST, STATISTICS].map(checksum)
    }

    /// Returns the types of the columns in the header. Blocks on disk I/O.
    pub(crate) fn types(&self, disk: &dyn Disk) -> Result<Vec<CqlType>> {
        let statistics = self.read_statistics(disk)?;
        layout::header_types(&Header::decode(&statistics, self.version(disk)?)?)
    }

    /// Returns the static and regular columns in the header, by name. Blocks on disk I/O.
    pub(crate) fn columns(
        &self,
        disk: &dyn Disk,
    ) -> Result<BTreeMap<String, (ColumnKind, CqlType)>> {
        let statistics = self.read_statistics(disk)?;
        let Header { statics, regulars, .. } = Header::decode(&statistics, self.version(disk)?)?;
        let mut columns = BTreeMap::new();
        for (kind, stored) in [(ColumnKind::Static, statics), (ColumnKind::Regular, regulars)] {
            for (name, class) in stored {
                columns.insert(name.to_owned(), (kind, layout::parse_type(class)?));
            }
        }
        Ok(columns)
    }

    /// Returns whether ScyllaDB is known to have written the SSTable. Blocks on disk I/O.
    pub(crate) fn is_from_scylla(&self, disk: &dyn Disk) -> bool {
        matches!(self.name.split_once('-'), Some(("ms" | "mt", _)))
            || self.has(disk, SCYLLA).unwrap_or(false)
    }

    /// Returns a warning if `Scylla.db` is malformed. The rows do not depend on that file.
    pub(crate) fn metadata_warning(&self, disk: &dyn Disk) -> Option<String> {
        // The conversion reports a file that cannot be read.
        let is_malformed = matches!(ScyllaMetadata::read(disk, self), Ok(None));
        let path = self.path(SCYLLA).ok()?;
        is_malformed.then(|| {
            format!(
                "{} is malformed, so its checksums of {STATISTICS} and {COMPRESSION_INFO} were not \
                 used",
                path.display()
            )
        })
    }

    fn read_statistics(&self, disk: &dyn Disk) -> Result<Vec<u8>> {
        self.read(disk, STATISTICS).map_err(SsTableError::io(STATISTICS))
    }

    fn version(&self, disk: &dyn Disk) -> Result<Version> {
        let parts: Vec<&str> = self.name.split('-').collect();
        match parts.as_slice() {
            // ScyllaDB's `ms` and `mt` are `me` with another index.
            ["ma" | "mb" | "mc" | "md" | "me" | "ms" | "mt", _, "big"] => Ok(Version::V3),
            ["na" | "nb", _, "big"] => Ok(Version::V4),
            // Cassandra 6's `pa` and `ea` add only an optional dictionary.
            ["oa" | "pa", _, "big"] | ["da" | "ea", _, "bti"] => Ok(Version::V5),
            _ if self.is_from_scylla(disk) => Err(SsTableError::Unsupported(format!(
                "its format is none of ScyllaDB's mc, md, me, ms and mt; use `helenus migrate`, or \
                 restart the source with `sstable_format: me` in scylla.yaml, {REWRITE}"
            ))),
            _ => Err(SsTableError::Unsupported(format!(
                "its format is none of ma to me, ms, mt, na, nb, oa and pa (BIG) or da and ea \
                 (BTI); use `helenus migrate` or, with Cassandra 3.11 to 6.0 or ScyllaDB, {REWRITE}"
            ))),
        }
    }
}

/// The major version of Cassandra that introduced a format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Version {
    V3,
    /// Adds checksums to `Statistics.db`, and chunks that are stored uncompressed.
    V4,
    /// Changes the encoding of partition deletions.
    V5,
}

/// Converts one SSTable of `table`, and returns the new files. Blocks on disk I/O.
///
/// Advances `task` by the bytes read from `Data.db`.
///
/// # Errors
///
/// Fails if a checksum does not match, the data is malformed or does not fit `table`, or the task
/// is cancelled. The caller must then discard the contents of the destination.
pub fn convert(
    input: &Descriptor,
    table: &Table,
    destination: &Destination<'_>,
    task: &Task,
) -> Result<Vec<FileEntry>> {
    let (layout, mut data) = open(&**destination.disk, input, table, task)?;
    let mut output = Output::new(destination, table.id);
    partitions::convert(&mut data, &layout, &mut output)?;
    data.finish()?;
    output.finish()
}

/// Reads an SSTable into memory, and subtracts its uncompressed size from `remaining_bytes`.
pub(crate) fn read(
    disk: &dyn Disk,
    input: &Descriptor,
    table: &Table,
    remaining_bytes: &mut u64,
) -> Result<Vec<Partition>> {
    let task = Task::detached();
    let (layout, mut data) = open(disk, input, table, &task)?;
    if data.remaining() > *remaining_bytes {
        let reason = "its table is too large to read into memory; move its directory away";
        return Err(SsTableError::Unsupported(reason.to_owned()));
    }
    *remaining_bytes -= data.remaining();
    let partitions = partitions::read(&mut data, &layout)?;
    data.finish()?;
    Ok(partitions)
}

fn open<'a>(
    disk: &dyn Disk,
    input: &Descriptor,
    table: &'a Table,
    task: &'a Task,
) -> Result<(Layout<'a>, DataStream<'a>)> {
    let version = input.version(disk)?;
    if let Some(metadata) = ScyllaMetadata::read(disk, input)? {
        metadata.check(disk, input)?;
    }
    let statistics = input.read_statistics(disk)?;
    let header = Header::decode(&statistics, version)?;
    let layout = Layout::new(&header, table, version, input.is_from_scylla(disk))?;
    Ok((layout, DataStream::open(disk, input, version, task)?))
}
