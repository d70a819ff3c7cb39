//! The stream transport: pulls spans of a table from a peer as SSTables and ingests them.
//!
//! ```text
//! receiver                                     sender
//! allocates an SSTable id    -- Open -->       checks that it replicates the spans
//!                            <-- chunk 0 --    encodes or copies the first chunk
//! keeps a window of requests -- Next 1..n -->
//! stages and verifies files  <-- chunks --     checks again and waits for its commit log
//! commits them together      <-- last chunk --
//! ```
//!
//! A session transfers the files of a prefix of the spans. The last chunk names the bound at which
//! it ends, and the next session starts there while the receiver commits the previous one. A failure
//! therefore repeats at most two sessions, and the sender keeps no state between them.
//!
//! The messages are specified in `docs/format/stream.md`.

mod ingest_guard;
mod message;
mod receiver;
mod report;
mod sender;

use std::collections::BTreeMap;
use std::sync::Arc;

use helenus_gossip::HostId;
use helenus_internode::VerbRegistry;
use helenus_jobs::activity::{Activity, ActivityLog};
use helenus_platform::pool::BlockingPool;
use helenus_platform::runtime::Runtime;
use helenus_replica::ClusterContext;
use helenus_telemetry::{Counter, Registry};

use helenus_platform::signal::Signal;
use message::EstimateRequest;
pub use message::{Purpose, StreamChunk, StreamRequest};
use parking_lot::Mutex;
pub use receiver::StreamError;
pub use report::StreamReport;
use sender::{SessionId, SessionSlot};

/// The codecs of this crate's private messages and records, for their pinned examples.
pub const CODECS: &[helenus_platform::encoding::Codec] = helenus_platform::encoding::codecs![
    EstimateRequest: message::EstimateRequest,
    Estimates: message::Estimates,
];

/// Threads that scan, write and verify streamed files. Reads keep their own pools.
const WORKER_THREADS: usize = 4;
/// Each outbound session queues at most one job, and each fetch two.
const WORKER_QUEUE_CAPACITY: usize = 1024;
/// The finished transfers that are reported, for each operation and outcome.
const REPORTS_MAX: usize = 100;

/// Transfers all bulk data between replicas. There is one per node.
pub struct StreamService {
    context: ClusterContext,
    runtime: Arc<dyn Runtime>,
    workers: Arc<BlockingPool>,
    reports: Arc<ActivityLog<StreamReport>>,
    /// The outbound sessions.
    sessions: Mutex<BTreeMap<SessionId, SessionSlot>>,
    /// Notified when a session starts, ends or becomes ready for its next chunk.
    sessions_changed: Signal,
    /// A ring epoch, and the bytes sent to each peer during it.
    bytes_by_peer: Mutex<(u64, BTreeMap<HostId, u64>)>,
    bytes_sent: Arc<Counter>,
    bytes_received: Arc<Counter>,
    whole_file_bytes_received: Arc<Counter>,
}

impl StreamService {
    /// Creates the service.
    pub fn new(context: ClusterContext, registry: &Registry) -> Arc<StreamService> {
        let runtime = context.tasks.runtime().clone();
        let workers = BlockingPool::new(
            runtime.clone(),
            context.clock.clone(),
            "helenus-sstable",
            WORKER_THREADS,
            WORKER_QUEUE_CAPACITY,
        );
        let counter = |name, help| registry.counter(name, help, Vec::new());
        Arc::new(StreamService {
            reports: ActivityLog::new(context.clock.clone(), REPORTS_MAX),
            context,
            runtime,
            workers: Arc::new(workers),
            sessions: Mutex::default(),
            sessions_changed: Signal::new(),
            bytes_by_peer: Mutex::default(),
            bytes_sent: counter(
                "helenus_stream_sessions_sent_bytes_total",
                "Bytes streamed to other nodes.",
            ),
            bytes_received: counter(
                "helenus_stream_sessions_received_bytes_total",
                "Bytes received by streaming.",
            ),
            whole_file_bytes_received: counter(
                "helenus_stream_whole_file_bytes_received_total",
                "Bytes received as whole SSTables and index files.",
            ),
        })
    }

    /// Starts serving [`StreamRequest`]s.
    pub fn register_verbs(self: &Arc<Self>, verbs: &VerbRegistry) {
        let sender = self.clone();
        verbs.serve(move |request: StreamRequest, caller, responder| {
            sender.serve(request, caller, responder)
        });
        let sender = self.clone();
        verbs.serve(move |request: EstimateRequest, caller, responder| {
            responder.defer(sender.clone().serve_estimate(request, caller.deadline))
        });
    }

    /// Lets the worker threads exit. Call it once the supervisor is stopping.
    pub fn close(&self) {
        self.workers.close();
    }

    /// Returns the running and recent transfers in both directions, oldest first.
    pub fn reports(&self) -> Vec<Activity<StreamReport>> {
        self.reports.list()
    }
}
