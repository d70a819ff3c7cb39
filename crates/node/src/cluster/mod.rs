//! Cluster membership of a node: discovery, cluster initialization, bootstrap and decommission.
//!
//! ```text
//! open_member (start.rs)
//!   directory has an identity    open the engine, listen, check for conflicts in a shadow
//!                                round
//!   empty, no seeds              initialize a single-node cluster, listen
//!   empty, seeds (discovery.rs)  listen, run shadow rounds, then initialize or join a cluster
//! then, as a member
//!   membership.rs                announces the node, bootstraps and decommissions it
//!   watch.rs                     publishes application states, tracks departed nodes and
//!                                notifies drivers (topology_events.rs)
//! ```

mod addresses;
mod clock_skew;
mod discovery;
mod membership;
mod messaging;
mod start;
mod topology_events;
mod watch;

pub(crate) use addresses::Addresses;
pub(super) use clock_skew::ClockSkews;
pub(crate) use membership::Membership;
pub use membership::{MembershipCommandError, ShutdownReason};
pub(super) use messaging::Messaging;
pub(crate) use start::open_member;
pub(crate) use watch::ClusterWatcher;
