//! The native protocol server: connections, limits and events.
//!
//! `connection/` is an I/O-free state machine from request bytes to response bytes. The socket task
//! performs the I/O and runs deferred requests. Both access the node only through [`Handler`].

mod admission;
mod authenticator;
mod clients;
pub mod config;
mod connection;
mod events;
mod handler;
mod limits;
mod listener;
mod memory;
mod metadata_refresh;
mod metrics;
mod share;
mod socket;
#[cfg(test)]
mod test_support;
#[cfg(test)]
mod tests;

pub use authenticator::{Authenticator, Refusal};
pub use clients::{ClientState, Clients};
pub use connection::{Connection, Services, TurnOutcome, shed_error};
pub use events::{AddressTranslator, EventHub, Lagged, RETAINED_EVENTS, Subscription};
pub use handler::{
    Client, ConnectionContext, DeferredResponse, Handler, HandlerOutcome, Position, error_code,
};
pub use helenus_request::workload::{RequestObservation, RequestTables};
pub use helenus_telemetry::OperationType;
pub use limits::Limits;
pub use listener::{Acceptor, Server};
pub use memory::{ResponseMemory, ResponseReservation, overloaded_error};
pub use metadata_refresh::{MetadataRefresh, PreparedVersions};
pub use metrics::ServerMetrics;
