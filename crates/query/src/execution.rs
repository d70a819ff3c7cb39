//! Stepwise statement execution. Steps never block: the caller performs any wait between them.

use cql_lite::wire::{ProtocolVersion, QueryOptions, ResponseBody};
use helenus_platform::runtime::BoxFuture;
use helenus_storage::BlockList;
use helenus_storage::model::LogPosition;

use helenus_common::error::Result;
use helenus_coordinator::PartitionGuard;
use helenus_coordinator::read::ReadReady;

use super::bindings::Bindings;
use super::ddl::DdlPlan;
use super::services::Services;
use super::source::VirtualRow;
use super::term::Environment;

/// The outcome of one execution step.
pub enum Step {
    /// The response has been written.
    Done {
        /// Hold the response until the commit log's acknowledged position reaches this one. `None`
        /// sends it immediately.
        hold: Option<LogPosition>,
    },
    /// The work budget is exhausted. Yield, then step again.
    Yield,
    /// Call `fetch` with these blocks on a thread that may block on disk I/O, then step again.
    NeedsBlocks(BlockList),
    /// Await the future, pass its output to `waited`, then step again.
    Wait(BoxFuture<'static, WaitOutcome>),
}

/// The output of a [`Step::Wait`] future.
#[derive(Debug)]
pub enum WaitOutcome {
    /// The statement's partition locks were acquired.
    Locked(PartitionGuard),
    /// The result of a schema change or truncation.
    SchemaChanged(Result<Box<DdlPlan>>),
    /// The result of a replicated write, with the commit log position to hold the response for, if
    /// any.
    Written(Result<Option<LogPosition>>),
    /// Replica responses to a read.
    Arrived(ReadReady),
    /// Virtual table rows fetched from other nodes.
    RemoteRows(Result<Vec<VirtualRow>>),
    /// The response to a forwarded CAS request.
    Forwarded(Result<Box<ResponseBody>>),
}

impl std::fmt::Debug for Step {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(match self {
            Step::Done { .. } => "Done",
            Step::Yield => "Yield",
            Step::NeedsBlocks(_) => "NeedsBlocks",
            Step::Wait(_) => "Wait",
        })
    }
}

/// The client-supplied parameters of one statement execution.
#[derive(Debug)]
pub(crate) struct Request<'a> {
    /// Bound values, indexed by bind marker.
    pub(crate) bindings: Bindings<'a>,
    /// Consistency, paging, timestamps.
    pub(crate) options: &'a QueryOptions<'a>,
    /// The connection's protocol version.
    pub(crate) version: ProtocolVersion,
    /// The request time, in microseconds since the Unix epoch.
    pub(crate) now: i64,
    /// The request time in seconds, unless the client overrides it.
    pub(crate) now_seconds: i64,
    /// The new result metadata id, if the client's is stale.
    pub(crate) changed_metadata: Option<[u8; 16]>,
}

impl<'a> Request<'a> {
    /// Returns the environment in which the statement's terms are evaluated.
    pub(crate) fn environment(&'a self, services: &'a Services) -> Environment<'a> {
        Environment::new(&self.bindings, self.now, &*services.random)
    }

    /// Returns `changed_metadata` as a slice.
    pub(crate) fn new_metadata_id(&self) -> Option<&[u8]> {
        self.changed_metadata.as_ref().map(<[u8; 16]>::as_slice)
    }
}
