//! This node's own answer to a read. What is in memory is read at once, as part of the statement's
//! own steps. What needs the disk goes on in the node's pool, like other nodes' reads, and comes
//! back as their answers do: so a slow disk holds up nobody who could ask another replica.

use std::sync::Arc;
use std::time::Duration;

use helenus_platform::pool::PoolError;
use helenus_storage::replica::ReplicaRead;
use helenus_storage::{Error, Read};

use super::ReadWorld;
use super::arrivals::{Arrival, Arrivals};
use crate::replica_read::{self, given_up};

/// Pages that wait for this node's disk, from which on another replica is asked at once, if there is
/// one: each holds a piece of memory, and all of them would come too late.
const BACKLOG: usize = 256;

/// A page that this node reads for itself.
pub(super) struct OwnRead {
    /// The request that it answers.
    pub(super) tag: u32,
    pub(super) read: Box<ReplicaRead>,
    /// How the pool has left it; none unless it has just come back.
    pub(super) stepped: Option<Read>,
    /// Tombstones that the statement knows of already.
    pub(super) counted: u64,
    /// This node, for its latency.
    pub(super) host_id: [u8; 16],
    pub(super) sent_at: Duration,
}

impl OwnRead {
    /// Has the pool go on after `next`; what comes of it is put where answers arrive. If it `may_refuse`,
    /// it does so early.
    ///
    /// # Errors
    /// The node has too much to do, or is stopping.
    pub(super) fn go_on(
        self,
        next: Read,
        world: &Arc<ReadWorld>,
        to: &Arc<Arrivals>,
        may_refuse: bool,
    ) -> Result<(), Error> {
        let workers = &world.workers;
        let pool = match next {
            Read::NeedsBlocks(_) => workers.disk(),
            _ => workers.compute(),
        };
        if may_refuse && pool.waiting() >= BACKLOG {
            return Err(given_up(PoolError::Full));
        }
        let (world, to) = (world.clone(), to.clone());
        pool.submit(move || self.work(next, &world, to)).map_err(given_up)
    }

    fn work(mut self, next: Read, world: &ReadWorld, to: Arc<Arrivals>) {
        if to.is_closed() {
            return self.came_too_late(world);
        }
        let mut given = Given { to, tag: self.tag, back: None };
        let stepped = replica_read::step(&world.engine, &mut self.read, next);
        if given.to.is_closed() {
            self.came_too_late(world);
        }
        given.back = Some(stepped.map(|next| OwnRead { stepped: Some(next), ..self }));
    }

    /// Another replica was faster, or there was no time left. That is no answer by which one could say
    /// when the next is late, but it tells how slow the disk is.
    pub(super) fn came_too_late(&self, world: &ReadWorld) {
        let now = world.clock.monotonic();
        world.latencies.weigh(&self.host_id, now.saturating_sub(self.sent_at), now);
    }
}

/// Tells how the pool's part has ended, even if that is a panic.
struct Given {
    to: Arc<Arrivals>,
    tag: u32,
    back: Option<Result<OwnRead, Error>>,
}

impl Drop for Given {
    fn drop(&mut self) {
        let back = self.back.take().unwrap_or_else(|| Err(given_up(PoolError::Panicked)));
        self.to.put(self.tag, Arrival::Own(back));
    }
}
