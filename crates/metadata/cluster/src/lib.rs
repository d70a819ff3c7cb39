//! Cluster metadata: node identity, the Raft-replicated metadata log, the membership and schema
//! derived from it, the token ring, replica placement and consistency levels.

pub mod change;
pub mod checkpoint;
pub mod cluster_init;
pub mod config;
pub mod consistency_level;
pub mod error;
pub mod feature_level;
pub mod fence;
#[cfg(any(test, feature = "fixtures"))]
pub mod fixtures;
pub mod future_timestamps;
pub mod gossip_service;
pub mod health;
pub mod identity;
pub mod inspect;
pub mod internode_transport;
pub mod legacy;
pub mod locator;
pub mod members;
pub mod metadata;
pub mod metadata_log;
pub mod operation;
pub mod operation_plan;
pub mod ownership_transition;
pub mod pending_join;
pub mod placement;
pub mod quorums;
pub mod raft;
pub mod range_ballots;
pub mod regained_ranges;
mod replica_node;
pub mod ring;
pub mod scale_down;
pub mod single_copy;
pub mod speculative_retry;
pub mod state;
pub mod table_set;
pub mod token_steps;
mod topology_snapshot;
pub mod transport;
pub mod voters;
pub mod write_barrier;

pub use state::{
    authentication, encryption, history, provenance, repair_history, replica_repairs, suspension,
    transactions, view_build, views,
};
