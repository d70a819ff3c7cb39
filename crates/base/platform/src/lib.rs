//! Platform abstractions: traits for clock, randomness, tasks, disk and network, each with a real
//! and a simulated implementation. Also the primitives that all layers share: channels, signals,
//! striped state, memory permits, work budgets, the budget for background I/O, bounds-checked byte
//! codecs, histograms, the derived encoding of metadata and encryption at rest.
//!
//! The simulated runtime and network, the faulty disk and fault injection require the `simulation`
//! feature. The in-memory disk and network are always available.
//!
//! The crate supports Linux, macOS and Windows. Windows has no process signals and no Unix domain
//! sockets, which only the server needs.

pub mod backoff;
pub mod budget;
pub mod channel;
pub mod checksum;
pub mod clock;
pub mod codec;
pub mod counter;
pub mod cpu;
pub mod cpu_shares;
pub mod disk;
pub mod encoding;
pub mod encryption;
#[cfg(feature = "simulation")]
pub mod fault_injection;
pub mod fork_join;
pub mod held_responses;
pub mod histogram;
pub mod invariant;
pub mod io_budget;
pub mod memory;
pub mod memory_limit;
pub mod meter;
pub mod murmur3;
pub mod net;
pub mod open_files;
pub mod pool;
pub mod process;
pub mod random;
pub mod rate_limiter;
pub mod runtime;
pub mod shell;
pub mod signal;
pub mod stop;
pub mod stretch;
pub mod stripe;
pub mod sync;

use std::sync::Arc;

use clock::Clock;
use disk::Disk;
use random::Random;
use runtime::Runtime;

/// An error whose type the receiving crate cannot name, such as that of a callback.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// The disk, clock, randomness and runtime that a node runs on, real or simulated.
#[derive(Clone)]
pub struct Platform {
    /// The file system.
    pub disk: Arc<dyn Disk>,
    /// The wall and monotonic clocks.
    pub clock: Arc<dyn Clock>,
    /// The source of randomness.
    pub random: Arc<dyn Random>,
    /// The task executor.
    pub runtime: Arc<dyn Runtime>,
}

impl std::fmt::Debug for Platform {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("Platform")
    }
}
