//! Gossip: cluster membership, failure detection and dissemination of endpoint states.
//!
//! Each node keeps a versioned endpoint state ([`state`](mod@state)) for every node: generation,
//! heartbeat, addresses, data center, rack, status, load, metadata epoch and feature level. In each
//! round it increments its heartbeat and starts an exchange with a few peers. The SYN lists its
//! versions ([`GossipDigest`]), the ACK carries the states it lacks ([`EndpointDelta`]) and
//! requests those that the peer lacks, and the ACK2 delivers them. This is Scuttlebutt
//! reconciliation as used by Cassandra (R. van Renesse, D. Dumitriu, V. Gough, C. Thomas,
//! "Efficient Reconciliation and Flow Control for Anti-Entropy Protocols", 2008). Each node judges
//! liveness locally, with a phi accrual failure detector over heartbeat arrivals.
//!
//! [`Gossiper`] is a pure state machine: time and messages go in, messages and events come out. It
//! performs no I/O, reads no clock and has no threads.
//!
//! ```
//! use std::{sync::Arc, time::Duration};
//! use helenus_gossip::{Config, Generation, Gossiper, HostId, LocalNode};
//! use helenus_platform::random::SeededRandom;
//!
//! let address = "127.0.0.1:7000".parse()?;
//! let local = LocalNode { host: HostId::from_u128(1), generation: Generation(1), address, values: vec![] };
//! let random = Arc::new(SeededRandom::new(7));
//! let mut gossip = Gossiper::new(Config::new("test"), local, &[], random, Duration::ZERO)?;
//! gossip.tick(Duration::from_millis(500));
//! for (to, message) in gossip.take_outputs() {
//!     let mut bytes = Vec::new();
//!     message.encode(&mut bytes);
//!     println!("{} bytes for {to}", bytes.len());
//! }
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! These invariants hold under any message loss, delay, duplication or reordering:
//!
//! - States are ordered by (generation, version) and only advance. A removal is the highest state,
//!   so stale gossip cannot undo it.
//! - A node's copy of a peer's state is complete up to some version and never has gaps.
//! - No behavior depends on the age of a value; caches and backlogs are not gossiped.
//! - Memory is bounded by the node limit and messages by a byte limit. At most one outgoing
//!   exchange per peer is in flight, and responses are limited per interval.
//!
//! Reading order: `state`, `digest`, `delta`, `message`; `table`; `gossip` (the state machine),
//! `exchange` (SYN, ACK, ACK2), `merge` (applying remote states), `peers` (peer selection),
//! `detector`, `shadow`, `quarantine`; then `view` and `event` for the public outputs.

mod config;
mod delta;
mod detector;
mod digest;
mod error;
mod event;
mod exchange;
mod gossip;
mod id;
mod merge;
mod message;
mod peers;
mod quarantine;
mod shadow;
pub mod state;
mod table;
mod view;

pub use config::{Config, LocalNode, SEEDS_MAX};
pub use delta::EndpointDelta;
pub use digest::{DigestWindow, GossipDigest};
pub use error::{Error, MessageError};
pub use event::{Counters, Event, SeedResponse};
pub use gossip::Gossiper;
pub use id::{ClusterId, Generation, HostId};
pub use message::{Body, CLUSTER_NAME_BYTES_MAX, MESSAGE_BYTES_MAX, Message};
pub use shadow::{Conflict, ShadowReport};
pub use state::{StateKey, Status, Value, VersionedValue};
pub use view::{EndpointView, GossipView, HeartbeatStatus};
