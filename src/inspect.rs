//! `helenus inspect`: decodes the files of a data directory. Read-only.

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use helenus_backup::keys::DirectoryKeys;
use helenus_node::config::EncryptionConfig;
use helenus_node::data_dir::encryption::with_keyring;
use helenus_node::data_dir::snapshots::{SnapshotError, inspect_snapshot};
use helenus_platform::disk::{Disk, RealDisk};
use helenus_platform::encryption::{KeyError, KeyId, WrappedKey};
use helenus_platform::random::{Random, RealRandom};
use helenus_storage::manifest;
use helenus_storage::sstable::inspect::InspectOptions;

use helenus_cluster::inspect as cluster;
use helenus_coordinator::hints;

/// A failure of `helenus inspect`.
#[derive(Debug, thiserror::Error)]
pub(super) enum InspectError {
    #[error("{0}: {1}")]
    Read(PathBuf, io::Error),
    #[error("{0}: unrecognized file format")]
    Unrecognized(PathBuf),
    #[error(transparent)]
    Storage(#[from] helenus_storage::Error),
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    #[error(transparent)]
    Hints(#[from] hints::HintFileError),
    #[error(transparent)]
    Identity(#[from] helenus_cluster::identity::IdentityError),
    #[error(transparent)]
    Metadata(#[from] helenus_cluster::metadata_log::MetadataLogError),
    #[error("{0} is encrypted: pass the master key with --key-file")]
    KeyRequired(PathBuf),
    #[error(
        "{0} is encrypted with data key {1}, which --key-file does not unlock: check the \
             key, and that the file is in its data directory, snapshot or repository"
    )]
    WrongKey(PathBuf, KeyId),
    #[error("cannot load the keys: {0}")]
    Keys(Box<dyn std::error::Error>),
    #[error("failed to write output: {0}")]
    Output(io::Error),
}

/// Options for `helenus inspect`.
#[derive(Debug, clap::Args)]
pub(super) struct InspectArgs {
    /// Files to decode
    #[arg(required = true)]
    files: Vec<PathBuf>,
    /// Also print SSTable rows and log records
    #[arg(long)]
    rows: bool,
    /// Print one JSON object per file, containing the output lines
    #[arg(long)]
    json: bool,
    /// File with the master key, for encrypted files
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
}

/// Prints the contents of `files`. `rows` includes rows and records; `json` prints one JSON object
/// per file.
///
/// # Errors
///
/// Fails at the first unrecognized or corrupt file, after printing the part that could be decoded.
pub(super) fn run(
    InspectArgs { files, rows, json, key_file }: InspectArgs,
) -> Result<(), InspectError> {
    let disk = open_disk(&files, key_file).map_err(InspectError::Keys)?;
    let mut out = helenus_client::terminal::stdout();
    let mut write_result = Ok(());
    // Stop writing after the first error, such as a pipe closed by `head`.
    let mut write_line = |line: &str| {
        if write_result.is_ok() {
            write_result = writeln!(out, "{line}");
        }
    };
    for file in &files {
        let result = if json {
            let mut lines = Vec::new();
            let result = inspect_file(&disk, file, rows, &mut |line| lines.push(line.to_owned()));
            let object = serde_json::json!({ "file": file.display().to_string(), "lines": lines });
            write_line(&object.to_string());
            result
        } else {
            inspect_file(&disk, file, rows, &mut write_line)
        };
        result.map_err(|error| explain_missing_key(file, error))?;
    }
    write_result.map_err(InspectError::Output)
}

/// Returns the disk, with the data keys that are stored in the directories above `files` if there
/// is a master key.
fn open_disk(
    files: &[PathBuf],
    key_file: Option<PathBuf>,
) -> Result<Arc<dyn Disk>, Box<dyn std::error::Error>> {
    let random: Arc<dyn Random> = Arc::new(RealRandom::new()?);
    let config = EncryptionConfig { key_file, ..EncryptionConfig::default() };
    let disk = with_keyring(Arc::new(RealDisk::new()), random.clone(), &config)?;
    let Some(keyring) = disk.keyring() else { return Ok(disk) };
    let mut dirs = BTreeSet::new();
    for file in files {
        dirs.extend(std::path::absolute(file)?.ancestors().skip(1).map(Path::to_owned));
    }
    for dir in dirs {
        // Most of these directories are unrelated, and may be unreadable. A file whose key is not
        // found says so.
        drop(DirectoryKeys::new(disk.clone(), random.clone(), &dir).import());
        let metadata_dir = dir.join("metadata");
        for entry in disk.list(&metadata_dir).unwrap_or_default() {
            let keys = cluster::data_keys(&*disk, &metadata_dir.join(entry.name));
            for key in keys.unwrap_or_default() {
                drop(keyring.import(&key));
            }
        }
    }
    Ok(disk)
}

/// Replaces the remedy for a node with the one for this command.
fn explain_missing_key(path: &Path, error: InspectError) -> InspectError {
    let cause = std::error::Error::source(&error).and_then(|cause| cause.downcast_ref());
    match cause {
        Some(KeyError::NoMasterKey) => InspectError::KeyRequired(path.to_owned()),
        Some(KeyError::UnknownDataKey(key)) => InspectError::WrongKey(path.to_owned(), *key),
        _ => error,
    }
}

fn inspect_keys(disk: &dyn Disk, path: &Path, emit_line: &mut dyn FnMut(&str)) -> io::Result<()> {
    let file = disk.open(path)?;
    let mut encoded = [0; WrappedKey::BYTES];
    for offset in (0..file.len()?).step_by(WrappedKey::BYTES) {
        file.read_exact_at(offset, &mut encoded)?;
        let key = WrappedKey::decode(&encoded).map_err(|error| io::Error::other(error.expected))?;
        emit_line(&format!("data key {}, wrapped by master key {}", key.id(), key.master()));
    }
    Ok(())
}

fn inspect_file(
    disk: &Arc<dyn Disk>,
    path: &Path,
    rows: bool,
    emit_line: &mut dyn FnMut(&str),
) -> Result<(), InspectError> {
    let with_path = |error| InspectError::Read(path.to_owned(), error);
    // These files have no magic bytes and are recognized by name.
    match path.file_name().and_then(|name| name.to_str()).unwrap_or_default() {
        "FORMAT" => manifest::inspect_format(&**disk, path, emit_line)?,
        "CURRENT" => manifest::inspect_current(&**disk, path, emit_line)?,
        "LOCK" => inspect_lock(&**disk, path, emit_line).map_err(with_path)?,
        "manifest.json" => inspect_snapshot(&**disk, path, emit_line)?,
        name if name.ends_with(".keys") => {
            inspect_keys(&**disk, path, emit_line).map_err(with_path)?
        }
        "RESERVE" => emit_line("reserved disk space (its contents are ignored)"),
        "schema.cql" => emit_line("snapshot schema (plain CQL text)"),
        name if let Some(description) = hints::describe_downtime_marker(name) => {
            emit_line(&description)
        }
        _ => {
            let file = disk.open(path).map_err(with_path)?;
            let mut magic = [0; 8];
            let bytes_read = file.read_at(0, &mut magic).map_err(with_path)?;
            match (&magic, bytes_read) {
                (b"HELENLOG", 8) => helenus_storage::log::inspect(&**disk, path, emit_line)?,
                (b"HelenusT", 8) => {
                    let options = InspectOptions { blocks: rows, rows };
                    helenus_storage::sstable::inspect::inspect(&**disk, path, options, emit_line)?;
                }
                (b"HELMANIF", 8) => manifest::inspect(&**disk, path, emit_line)?,
                (b"HELHINTS", 8) => hints::inspect(&**disk, path, rows, emit_line)?,
                ([b'H', b'M', b'I', b'D', ..], _) => {
                    let dir = path.parent().unwrap_or(Path::new("."));
                    cluster::identity(&**disk, dir, emit_line)?;
                }
                ([b'H', b'M', b'L' | b'S', ..], _) => cluster::metadata(disk, path, emit_line)?,
                _ => return Err(InspectError::Unrecognized(path.to_owned())),
            }
        }
    }
    Ok(())
}

/// Maximum number of bytes read from a lock file, which describes the process that holds it.
const LOCK_FILE_BYTES_MAX: usize = 256;

/// Prints the last holder of a lock file. Only the operating system knows whether it is still held.
fn inspect_lock(disk: &dyn Disk, path: &Path, emit_line: &mut dyn FnMut(&str)) -> io::Result<()> {
    let file = disk.open(path)?;
    let mut contents = vec![0; LOCK_FILE_BYTES_MAX];
    let bytes_read = file.read_at(0, &mut contents)?;
    contents.truncate(bytes_read);
    match String::from_utf8_lossy(&contents).trim() {
        "" => emit_line("lock file, not held"),
        holder => emit_line(&format!("lock file, held or left by {}", holder.escape_debug())),
    }
    Ok(())
}
