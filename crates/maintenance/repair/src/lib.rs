//! Anti-entropy repair: compares replicas, transfers what differs and records the result.
//!
//! | Module | Responsibility |
//! | --- | --- |
//! | `service` | Starts repairs, and holds what the other modules share |
//! | `comparison` | The coordinating replica's Merkle comparison, full or incremental |
//! | `participant` | The requests that every replica serves |
//! | `session` | Runs jobs (`job`) and records them in the repair history |
//! | `requested` | Plans the jobs of `helenus repair` |
//! | `scheduler` | Decides which jobs are due |
//! | `availability` | Decides which replicas can take part |
//! | `missed_writes` | Reports replicas whose hints were lost |
//! | `report` | Describes recent repairs for the virtual tables |
//! | `ages` | Tells how long ago each table was repaired |
//! | `directory` | Detects a stale data directory |
//! | [`streaming`] | Copies SSTables between nodes, for range movements and recovery too |
//!
//! # Stale data directories
//!
//! A recorded repair lets replicas purge tombstones, so a replica that reverts to an earlier copy
//! of its directory could resurrect data. Each replica therefore stores a sequence number before a
//! repair is recorded (`state_file`), and the metadata log records it too. A node that learns of a
//! higher number than its own must stop. It may not have caught up with the log, so every repair
//! message carries the receiver's number, and a starting node exchanges one with each peer.

mod ages;
mod availability;
mod comparison;
mod directory;
mod error;
mod job;
mod message;
mod metrics;
mod missed_writes;
mod participant;
mod peers;
mod report;
mod requested;
mod scheduler;
mod scope;
mod service;
mod session;
mod state_file;
pub mod streaming;
mod table_ranges;

pub use self::ages::RepairAge;
use self::ages::oldest_repair;
pub use self::error::RepairError;
pub use self::message::{RepairRequest, RepairResponse};
pub use self::report::{KeyspaceRepair, RepairJobReport, RepairReport};
pub use self::scope::{RepairScope, RepairSummary};
pub use self::service::{PaxosTombstoneBound, RepairContext, RepairService};

/// The codecs of this crate's private messages and records, for their pinned examples.
pub const CODECS: &[helenus_platform::encoding::Codec] = helenus_platform::encoding::codecs![
    ExchangeSequences: message::ExchangeSequences,
    SequenceHeader: message::Header,
    LocalRepairState: state_file::LocalRepairState,
];
