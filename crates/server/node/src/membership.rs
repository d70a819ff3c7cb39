//! Cluster membership of a node: discovery, cluster initialization, bootstrap and decommission.
//!
//! ```text
//! open_member (start.rs)
//!   directory has an identity    listen, check that the node is not fenced (fencing.rs), wait
//!                                for an all-at-once upgrade (legacy.rs), open the engine, check
//!                                for conflicts in a shadow round
//!   empty, local, no seeds       initialize a single-node cluster, listen
//!   empty (discovery.rs)         listen, run shadow rounds, then initialize or join a cluster,
//!                                possibly as the replacement of a dead member
//! then, as a member
//!   service.rs                   announces the node, and notices its departure
//!   bootstrap.rs                 waits until the node can serve requests
//!   watch.rs                     publishes application states, fences departed nodes and
//!                                notifies drivers (topology_events.rs)
//! ```
//!
//! Without the feature `server`, a node can only be opened standalone, as an embedded database.
#![cfg_attr(not(feature = "server"), expect(dead_code, reason = "only a server has peers"))]

mod addresses;
mod authentication;
#[cfg(feature = "server")]
mod bootstrap;
mod clock_skew;
#[cfg(feature = "server")]
mod discovery;
pub mod fencing;
pub mod gossip_states;
mod init;
#[cfg(feature = "server")]
mod legacy;
mod location;
mod messaging;
#[cfg(feature = "server")]
mod scale_down;
#[cfg(feature = "server")]
pub(crate) mod second_cluster;
mod service;
#[cfg(feature = "server")]
mod start;
mod topology_events;
#[cfg(feature = "server")]
mod watch;

pub use addresses::Addresses;
pub use clock_skew::ClockMonitor;
pub use clock_skew::ClockSkews;
pub use init::{local_member, open_standalone};
pub use messaging::Messaging;
#[cfg(feature = "server")]
pub use scale_down::scale_down;
pub use service::{Membership, MembershipCommandError, ShutdownReason};
#[cfg(feature = "server")]
pub use start::open_member;
pub use topology_events::{InternalAddresses, visible_members};
#[cfg(feature = "server")]
pub use watch::{follow_seed_names, watch_cluster};
