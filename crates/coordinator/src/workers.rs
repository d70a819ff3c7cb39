//! Threads that requests may keep for longer than a turn.

use helenus_platform::cpu::give_way;
use helenus_platform::pool::{Pool, PoolFigures};
use helenus_platform::runtime::Runtime;

/// Work that a request does on a worker before it looks around, and others have their turn.
const ROUND_UNITS: u64 = 100_000;
/// Work after which it lets those run that wait for its core: a hundred partitions of a scan, 0.1 ms.
const PIECE_UNITS: u64 = 500;

/// Two pools: a disk that hangs keeps only those waiting who need it, and not who merges what other
/// nodes have answered instead.
#[derive(Debug)]
pub struct Workers {
    disk: Pool,
    compute: Pool,
}

impl Workers {
    /// So many threads in each pool, and as many pieces of work that may wait for them.
    pub fn new(runtime: &dyn Runtime, threads: usize, waiting_max: usize) -> Workers {
        let pool = |name| Pool::new(runtime, name, threads, waiting_max);
        Workers { disk: pool("helenus-disk"), compute: pool("helenus-compute") }
    }

    /// For what may wait for the disk.
    pub fn disk(&self) -> &Pool {
        &self.disk
    }

    /// For what takes long, and begins with what is in memory.
    pub fn compute(&self) -> &Pool {
        &self.compute
    }

    /// One round of long work on the calling worker: `piece` is given units of work again and again,
    /// while `goes_on` says so of what it returns. Gives what it has returned last.
    pub fn in_pieces<T>(mut piece: impl FnMut(u64) -> T, goes_on: impl Fn(&T) -> bool) -> T {
        for _ in 1..ROUND_UNITS / PIECE_UNITS {
            let outcome = piece(PIECE_UNITS);
            if !goes_on(&outcome) {
                return outcome;
            }
            give_way();
        }
        piece(PIECE_UNITS)
    }

    /// Whether so many pieces of clients' work wait for one of the pools. For the disk, as much work of
    /// other nodes may wait besides: it is no reason to keep clients from asking these.
    pub fn are_backlogged(&self, from: usize) -> bool {
        self.compute.waiting() >= from || self.disk.waiting() >= 2 * from
    }

    /// What each pool does now and has done, by its name.
    pub fn figures(&self) -> [(&'static str, PoolFigures); 2] {
        [("disk", self.disk.figures()), ("compute", self.compute.figures())]
    }

    /// Takes no more work; what waits is still done.
    pub fn close(&self) {
        self.disk.close();
        self.compute.close();
    }
}
