//! Cluster membership of a node: discovery, cluster initialization, bootstrap and decommission.
//!
//! ```text
//! Node::start (start.rs)
//!   directory has an identity    open the engine, listen, check for conflicts in a shadow
//!                                round, announce
//!   empty, no seeds              initialize a single-node cluster, listen
//!   empty, seeds (discovery.rs)  listen, run shadow rounds, then initialize or join a cluster
//! then, as a member
//!   bootstrap.rs                 from Joining to Normal
//!   watch.rs                     publishes application states, tracks departed nodes and
//!                                notifies drivers (topology_events.rs)
//! ```

mod addresses;
mod bootstrap;
mod clock_skew;
mod decommission;
mod discovery;
mod messaging;
mod start;
mod topology_events;
mod watch;

pub(crate) use addresses::Addresses;
pub(super) use clock_skew::ClockSkews;
pub(super) use messaging::Messaging;
pub(super) use start::local_state;
pub use watch::ShutdownReason;
