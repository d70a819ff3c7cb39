//! The `RUNS` file: how far each recent run of this node got, and what its peers have reported of
//! theirs. A node that never had a peer does not write it.
//!
//! ```text
//! "HMRN" | u16 LE format version (1) | encoded state | u32 LE CRC-32 of all preceding bytes
//! ```

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use helenus_cluster::identity::Identity;
use helenus_cluster::metadata::Metadata;
use helenus_gossip::HostId;
use helenus_internode::DurableProgress;
use helenus_platform::checksum::crc32;
use helenus_platform::disk::Disk;
use helenus_platform::encoding;
use helenus_platform::signal::Signal;
use helenus_storage::Engine;
use minicbor::{Decode, Encode};
use parking_lot::Mutex;

use crate::config::Config;
use crate::data_dir::open::{OpenError, io_error, read_file};

const FILE_NAME: &str = "RUNS";
const HEADER: &[u8] = b"HMRN\x01\x00";
const FILE_BYTES_MAX: u64 = 4 << 20;
const RUNS_MAX: usize = 256;
/// Why a node in [`RollbackPhase::SoleVoter`] does not run.
pub const SOLE_VOTER: &str = "the data directory is a copy from before other nodes joined the \
    cluster, and would split it in two: restore a newer copy, or move the directory aside, keep \
    it, and start the node, which then replaces its former self. Only if nothing was restored, \
    start once with --set repair.allow_stale_directory=true";

/// The progress of a node's recovery from a rollback.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum RollbackPhase {
    /// No rollback is known.
    #[default]
    #[n(0)]
    Current,
    /// The node replays the metadata log. Every table is incomplete, including new ones.
    #[n(1)]
    CatchingUp,
    /// The node repairs its incomplete ranges.
    #[n(2)]
    Repairing,
    /// The engine is older than the rest of the directory. No repair helps: it may have rows that
    /// the other files record as truncated, cleaned up or repaired.
    #[n(3)]
    PartlyRestored,
    /// The node is the only voter in its old metadata. It cannot catch up, because it elects itself
    /// and would go on as a second cluster.
    #[n(4)]
    SoleVoter,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub(crate) struct State {
    #[n(0)]
    phase: RollbackPhase,
    /// A lower bound for the progress of the latest run.
    #[n(1)]
    latest: DurableProgress,
    /// For each earlier run, what the following start recovered.
    #[n(2)]
    earlier: Vec<DurableProgress>,
    #[n(3)]
    peers: BTreeMap<HostId, Vec<DurableProgress>>,
}

impl State {
    /// Returns whether the directory lacks `progress`. Runs before the known ones pass.
    fn lacks(&self, progress: &DurableProgress) -> bool {
        if progress.generation == self.latest.generation {
            return false;
        }
        if let Some(run) = self.earlier.iter().find(|run| run.generation == progress.generation) {
            return run.position < progress.position || run.epoch < progress.epoch;
        }
        self.earlier.iter().any(|run| run.generation < progress.generation)
    }

    fn encode(&self) -> Vec<u8> {
        let mut bytes = HEADER.to_vec();
        encoding::encode_into(self, &mut bytes);
        bytes.extend(crc32(&bytes).to_le_bytes());
        bytes
    }

    fn decode(bytes: &[u8]) -> Option<State> {
        let (body, checksum) = bytes.split_last_chunk::<4>()?;
        if *checksum != crc32(body).to_le_bytes() {
            return None;
        }
        encoding::decode(body.strip_prefix(HEADER)?).ok()
    }
}

/// The contents of the `RUNS` file. Changes become durable with [`RunHistory::store`].
pub struct RunHistory {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    /// Whether a start has followed the latest run that the file records.
    has_unrecorded_start: bool,
    /// The flag behind [`Self::is_catching_up`], which every request reads.
    pub(crate) is_catching_up: Arc<AtomicBool>,
    /// Notified whenever the phase is set.
    pub phase_changed: Signal,
    // Lock order: `stored`, then `state`, which is never held during disk I/O.
    stored: Mutex<State>,
    state: Mutex<State>,
}

impl RunHistory {
    /// Reads the file, and checks that `identity` is not older. Blocks on disk I/O.
    pub(crate) fn load(
        disk: Arc<dyn Disk>,
        config: &Config,
        identity: &Identity,
        metadata: &Metadata,
    ) -> Result<RunHistory, OpenError> {
        let path = config.data_dir.join(FILE_NAME);
        let bytes = read_file(disk.as_ref(), &path, FILE_BYTES_MAX);
        let state = match bytes.map_err(io_error("cannot read", &path))? {
            None => State::default(),
            Some(bytes) => State::decode(&bytes).ok_or_else(|| {
                OpenError::Cluster(format!(
                    "{} is corrupt or has a newer format: delete it and start the node, which then \
                     repairs itself as after a rollback",
                    path.display()
                ))
            })?,
        };
        // An old identity would reuse a counter id, or truncate a table a second time.
        let forgotten_epochs = identity.metadata_epoch.saturating_add(1)..=state.latest.epoch;
        let is_identity_old = identity.gossip_generation < state.latest.generation
            || metadata.state().truncations().any(|(_, epoch)| forgotten_epochs.contains(&epoch));
        if is_identity_old && !config.repair.allow_stale_directory {
            let alternative =
                "To accept that, start once with --set repair.allow_stale_directory=true";
            return Err(partly_restored(config, "IDENTITY", alternative));
        }
        Ok(RunHistory {
            disk,
            dir: config.data_dir.clone(),
            has_unrecorded_start: identity.gossip_generation > state.latest.generation,
            is_catching_up: Arc::new(AtomicBool::new(state.phase == RollbackPhase::CatchingUp)),
            phase_changed: Signal::new(),
            stored: Mutex::new(state.clone()),
            state: Mutex::new(state),
        })
    }

    /// Records where the previous run ended, and that run `generation` starts. Fails if the engine
    /// is older than this file. Blocks on disk I/O.
    pub(crate) fn begin_run(
        &self,
        config: &Config,
        generation: u64,
        engine: &Engine,
        metadata: &Metadata,
    ) -> Result<(), OpenError> {
        let position = engine.commit_log().recovered_position().0;
        let mut state = self.state.lock();
        let previous = state.latest;
        // An interrupted start has moved the log past any writes that a rollback lost.
        let end = if self.has_unrecorded_start {
            engine.commit_log().recovered_data_position().0.max(previous.position)
        } else {
            position
        };
        // Without a file, this is generation 0, so that the node lacks every run that a peer knows.
        let epoch = metadata.recovered_index();
        state.earlier.push(DurableProgress { position: end, epoch, ..previous });
        if state.earlier.len() > RUNS_MAX {
            state.earlier.remove(0);
        }
        state.latest = DurableProgress { generation, position, epoch: 0 };
        drop(state);

        if config.repair.allow_stale_directory {
            self.set_phase(RollbackPhase::Current);
        } else if self.phase() == RollbackPhase::SoleVoter {
            return Err(OpenError::Cluster(SOLE_VOTER.to_owned()));
        } else if position < previous.position || self.phase() == RollbackPhase::PartlyRestored {
            self.set_phase(if config.commit_log.skip_corrupt {
                RollbackPhase::CatchingUp
            } else {
                RollbackPhase::PartlyRestored
            });
        }
        // The next start cannot find the end of the previous run, so it is stored at once.
        if previous.generation != 0
            && let Err(error) = self.store()
        {
            tracing::warn!(%error, "cannot write {FILE_NAME}, retrying later");
        }
        if self.phase() == RollbackPhase::PartlyRestored {
            let alternative = "If nothing was restored, the disk has lost synced writes: start once \
                with --set commit_log.skip_corrupt=true to repair the node";
            return Err(partly_restored(config, "engine", alternative));
        }
        Ok(())
    }

    /// Returns whether a peer has seen progress that this directory lacks, and if so enters `phase`.
    /// Each rollback is found once, because one recovery covers all earlier runs.
    pub fn detect_rollback(&self, seen: &[DurableProgress], phase: RollbackPhase) -> bool {
        let mut state = self.state.lock();
        if !seen.iter().any(|progress| state.lacks(progress)) {
            return false;
        }
        // A lost run has a higher generation than this one if its clock was ahead.
        let generation = state.latest.generation;
        let ahead = seen.iter().filter(|run| run.generation > generation).take(RUNS_MAX);
        let covered =
            |run: &DurableProgress| DurableProgress { position: u64::MAX, epoch: u64::MAX, ..*run };
        if phase != RollbackPhase::SoleVoter {
            state.earlier = ahead.map(covered).collect();
        }
        self.enter(&mut state, phase);
        true
    }

    /// Returns how far the recovery from a rollback has come.
    pub fn phase(&self) -> RollbackPhase {
        self.state.lock().phase
    }

    /// Returns whether the phase is [`RollbackPhase::CatchingUp`]. Takes no lock.
    #[inline]
    pub fn is_catching_up(&self) -> bool {
        self.is_catching_up.load(Ordering::SeqCst)
    }

    /// Enters `phase` in memory, and notifies [`RunHistory::phase_changed`].
    pub fn set_phase(&self, phase: RollbackPhase) {
        self.enter(&mut self.state.lock(), phase);
    }

    fn enter(&self, state: &mut State, phase: RollbackPhase) {
        state.phase = phase;
        self.is_catching_up.store(phase == RollbackPhase::CatchingUp, Ordering::SeqCst);
        self.phase_changed.notify_all();
    }

    /// Returns the recorded progress of each peer's recent runs.
    pub fn peers(&self) -> BTreeMap<HostId, Vec<DurableProgress>> {
        self.state.lock().peers.clone()
    }

    /// Replaces the progress of this run and of the peers, in memory.
    pub fn set_progress(
        &self,
        local: DurableProgress,
        peers: BTreeMap<HostId, Vec<DurableProgress>>,
    ) {
        let mut state = self.state.lock();
        state.latest = local;
        state.peers = peers;
    }

    /// Writes the file if anything has changed. Blocks on disk I/O.
    pub fn store(&self) -> io::Result<()> {
        let mut stored = self.stored.lock();
        let state = self.state.lock().clone();
        if state != *stored {
            self.disk.replace_file(&self.dir.join(FILE_NAME), &state.encode())?;
            *stored = state;
        }
        Ok(())
    }
}

fn partly_restored(config: &Config, part: &str, alternative: &str) -> OpenError {
    OpenError::Cluster(format!(
        "{} is older than the rest of the data directory, so it could resurrect deleted data. \
         Restore the whole directory from one copy, or move it aside, keep it, and start the node, \
         which then replaces its former self. {alternative}",
        config.data_dir.join(part).display()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_is_pinned() {
        let pinned = b"HMRN\x01\x00\x84\x00\x83\x00\x00\x00\x80\xa0\x64\x2a\x46\x40";
        assert_eq!(State::default().encode(), pinned);
    }
}
