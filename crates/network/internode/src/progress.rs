//! Records how far each peer has durably written, so that it can later detect a rollback of its disk.
//!
//! A node appends its [`DurableProgress`] to a frame that it sends anyway, if it has changed. The
//! receiver of an acknowledgement therefore learns of the write that it covers.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use helenus_gossip::HostId;
use parking_lot::Mutex;

use crate::message::DurableProgress;

const PEERS_MAX: usize = 16_384;
/// A peer asks for its earlier runs soon after it starts, so few are needed.
const RUNS_PER_PEER_MAX: usize = 4;

#[derive(Default)]
pub(super) struct PeerRun {
    generation: u64,
    position: AtomicU64,
    epoch: AtomicU64,
}

impl PeerRun {
    pub(super) fn advance(&self, progress: DurableProgress) {
        for (known, reported) in
            [(&self.position, progress.position), (&self.epoch, progress.epoch)]
        {
            // All connections of a peer report the same values, and only the first need write them.
            if known.load(Ordering::Relaxed) < reported {
                known.fetch_max(reported, Ordering::Relaxed);
            }
        }
    }

    fn progress(&self) -> DurableProgress {
        DurableProgress {
            generation: self.generation,
            position: self.position.load(Ordering::Relaxed),
            epoch: self.epoch.load(Ordering::Relaxed),
        }
    }
}

struct LocalRun {
    generation: u64,
    position: Box<dyn Fn() -> u64 + Send + Sync>,
}

/// The source of this node's progress, and the progress that its peers have reported.
#[derive(Default)]
pub struct ProgressTracker {
    local: OnceLock<LocalRun>,
    peers: Mutex<BTreeMap<HostId, Vec<Arc<PeerRun>>>>,
}

impl ProgressTracker {
    /// Starts reporting this node's progress. `position` must not block. Later calls do nothing.
    pub fn publish(&self, generation: u64, position: impl Fn() -> u64 + Send + Sync + 'static) {
        self.local.get_or_init(|| LocalRun { generation, position: Box::new(position) });
    }

    /// Returns the progress of the last few runs of `host`.
    pub fn reported_by(&self, host: &HostId) -> Vec<DurableProgress> {
        self.peers.lock().get(host).into_iter().flatten().map(|run| run.progress()).collect()
    }

    /// Adds progress that `host` reported before this node restarted.
    pub fn restore(&self, host: HostId, progress: DurableProgress) {
        self.run(host, progress.generation).advance(progress);
    }

    /// Returns this node's progress, once it is published, with the metadata at `epoch`.
    pub(super) fn local(&self, epoch: u64) -> Option<DurableProgress> {
        let LocalRun { generation, position } = self.local.get()?;
        Some(DurableProgress { generation: *generation, position: position(), epoch })
    }

    pub(super) fn run(&self, host: HostId, generation: u64) -> Arc<PeerRun> {
        let mut peers = self.peers.lock();
        if peers.len() >= PEERS_MAX {
            peers.pop_first();
        }
        let runs = peers.entry(host).or_default();
        if let Some(run) = runs.iter().find(|run| run.generation == generation) {
            return run.clone();
        }
        if runs.len() >= RUNS_PER_PEER_MAX {
            runs.remove(0);
        }
        let run = Arc::new(PeerRun { generation, ..PeerRun::default() });
        runs.push(run.clone());
        run
    }
}
