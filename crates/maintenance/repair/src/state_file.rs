//! The `REPAIR` file: the repair state that belongs to one data directory.
//!
//! Replaced atomically, by rename after sync. A missing file is equivalent to an empty state.
//!
//! ```text
//! "HMRP" | u16 LE format version (2) | encoded state | u32 LE CRC-32 of all preceding bytes
//! ```

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use helenus_cluster::table_set::TableSet;
use helenus_gossip::HostId;
use helenus_platform::checksum::crc32;
use helenus_platform::codec::{CodecError, Put, Reader};
use helenus_platform::disk::Disk;
use helenus_platform::encoding;
use minicbor::{Decode, Encode};
use parking_lot::Mutex;

use super::error::{RepairError, Result};
use super::job::Tokens;

const FILE_NAME: &str = "REPAIR";
const HEADER: &[u8; 6] = b"HMRP\x02\x00";
const FILE_BYTES_MAX: u64 = 1 << 20;

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub(crate) struct LocalRepairState {
    /// Incremented whenever this replica confirms that a repair is durable on it.
    #[n(0)]
    pub(super) sequence: u64,
    /// Members that have missed writes, until the metadata log records that.
    #[n(1)]
    pub(super) unreported: BTreeSet<HostId>,
    /// The progress of the latest requested full repair, until it succeeds. From feature level 3.
    #[n(2)]
    pub(super) full_repair: Option<FullRepairCheckpoint>,
}

/// The ranges that a requested full repair has recorded. It only saves work: whether an incremental
/// repair of them is enough is decided from the repair history.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(super) struct FullRepairCheckpoint {
    /// Seconds since the Unix epoch.
    #[n(0)]
    pub(super) saved_at: i64,
    #[n(1)]
    pub(super) ranges: Vec<(TableSet, Vec<Tokens>)>,
}

pub(super) struct RepairStateFile {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    // Lock order: `write_lock`, then `state`, which is never held during disk I/O.
    write_lock: Mutex<()>,
    state: Mutex<LocalRepairState>,
}

impl RepairStateFile {
    /// Loads the file of the data directory `dir`. Blocks on disk I/O.
    pub(super) fn open(disk: Arc<dyn Disk>, dir: &Path) -> Result<RepairStateFile> {
        let path = dir.join(FILE_NAME);
        match read(disk.as_ref(), &path) {
            Ok(state) => Ok(Self { disk, path, write_lock: Mutex::new(()), state: state.into() }),
            Err(source) => Err(RepairError::StateFile { operation: "read", path, source }),
        }
    }

    pub(super) fn sequence(&self) -> u64 {
        self.state.lock().sequence
    }

    pub(super) fn full_repair(&self) -> Option<FullRepairCheckpoint> {
        self.state.lock().full_repair.clone()
    }

    /// Durably applies `change` and returns the new state. Blocks on disk I/O if anything changed.
    pub(super) fn update(
        &self,
        change: impl FnOnce(&mut LocalRepairState),
    ) -> Result<LocalRepairState> {
        let _write_guard = self.write_lock.lock();
        let mut state = self.state.lock().clone();
        change(&mut state);
        if state != *self.state.lock() {
            let path = self.path.clone();
            self.disk
                .replace_file(&path, &encode(&state))
                .map_err(|source| RepairError::StateFile { operation: "write", path, source })?;
            self.state.lock().clone_from(&state);
        }
        Ok(state)
    }
}

fn read(disk: &dyn Disk, path: &Path) -> io::Result<LocalRepairState> {
    if !disk.exists(path)? {
        return Ok(LocalRepairState::default());
    }
    let bytes = disk.read_file(path, FILE_BYTES_MAX)?;
    decode(&bytes).map_err(|error| {
        let message = format!(
            "the file is corrupt (invalid {}): replace this node, or delete the file and start \
             once with --set repair.allow_stale_directory=true",
            error.expected
        );
        io::Error::new(io::ErrorKind::InvalidData, message)
    })
}

fn encode(state: &LocalRepairState) -> Vec<u8> {
    let mut bytes = HEADER.to_vec();
    encoding::encode_into(state, &mut bytes);
    let checksum = crc32(&bytes);
    bytes.put_u32_le(checksum);
    bytes
}

fn decode(bytes: &[u8]) -> std::result::Result<LocalRepairState, CodecError> {
    let (body, checksum) = bytes.split_at(bytes.len().saturating_sub(4));
    let mut reader = Reader::new(body);
    if checksum != crc32(body).to_le_bytes() {
        return Err(reader.error("checksum"));
    }
    if reader.array()? != *HEADER {
        return Err(reader.error("magic number or format version"));
    }
    encoding::decode(reader.rest()).map_err(|_| reader.error("repair state"))
}

#[cfg(test)]
mod tests {
    use helenus_storage::model::{TableId, Token};

    use super::*;

    #[test]
    fn state_round_trips_and_corruption_is_detected() {
        let ranges = vec![(TableSet::from_iter([TableId(5)]), vec![(Token(-1), Token(1))])];
        let full_repair = Some(FullRepairCheckpoint { saved_at: 7, ranges });
        let unreported = [HostId([3; 16])].into();
        let state = LocalRepairState { sequence: 9, unreported, full_repair };
        let bytes = encode(&state);
        assert_eq!(decode(&bytes), Ok(state));
        for index in 0..bytes.len() {
            let mut corrupt = bytes.clone();
            corrupt[index] ^= 1;
            assert!(decode(&corrupt).is_err() && decode(&bytes[..index]).is_err(), "{index}");
        }
    }

    #[test]
    fn file_is_pinned() {
        let state = LocalRepairState { sequence: 9, ..LocalRepairState::default() };
        assert_eq!(encode(&state), b"HMRP\x02\x00\x82\x09\x80\x03\x36\x14\x2d");
    }
}
