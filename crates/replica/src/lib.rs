//! The replica role of a node: applies mutations to the local storage engine and serves reads from
//! it.

mod backpressure;
pub mod batchlog;
pub mod failure;
pub mod mutation_message;
pub mod read;
pub mod read_message;
mod workers;
pub mod write;

pub use backpressure::WriteWaitQueue;
pub use read::ReplicaReader;
pub use workers::Workers;
pub use write::ReplicaWrites;
