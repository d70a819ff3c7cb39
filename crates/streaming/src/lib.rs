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

pub mod config;
mod ingest_guard;
mod message;
mod pacer;
mod receiver;
mod sender;

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::future::join;
use helenus_gossip::HostId;
use helenus_internode::VerbRegistry;
use helenus_jobs::task::Task;
use helenus_platform::pool::BlockingPool;
use helenus_replica::ClusterContext;
use helenus_storage::TableSpan;
use helenus_storage::model::{KeyspaceId, TableId, Token};
use helenus_telemetry::{LatencyHistogram, Registry};

use crate::config::StreamConfig;
use message::{EstimateRequest, Purpose};
pub use message::{StreamChunk, StreamRequest};
use pacer::Pacer;
pub use receiver::StreamError;
use receiver::StreamReceiver;
use sender::StreamSender;

/// The codecs of this crate's private messages and records, for their pinned examples.
pub const CODECS: &[helenus_encoding::Codec] = helenus_encoding::codecs![
    EstimateRequest: message::EstimateRequest,
    Estimates: message::Estimates,
];

/// Threads that scan, write and verify streamed files. Reads keep their own pools.
const WORKER_THREADS: usize = 4;
/// Each outbound session queues at most one job, and each fetch two.
const WORKER_QUEUE_CAPACITY: usize = 1024;

/// Transfers all bulk data between replicas. There is one per node.
pub struct StreamService {
    workers: Arc<BlockingPool>,
    pacer: Arc<Pacer>,
    sender: Arc<StreamSender>,
    receiver: StreamReceiver,
}

impl std::fmt::Debug for StreamService {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("StreamService")
    }
}

impl StreamService {
    /// Creates the service.
    pub fn new(
        context: ClusterContext,
        config: &StreamConfig,
        registry: &Registry,
    ) -> Arc<StreamService> {
        let runtime = context.tasks.runtime().clone();
        let workers = BlockingPool::new(
            &*runtime,
            context.clock.clone(),
            "helenus-sstable",
            WORKER_THREADS,
            WORKER_QUEUE_CAPACITY,
        );
        let workers = Arc::new(workers);
        let context = Arc::new(context);
        let pacer = Arc::new(Pacer::new(context.clone()));
        let sender = StreamSender::new(
            context.clone(),
            runtime.clone(),
            workers.clone(),
            pacer.clone(),
            registry,
        );
        let receiver =
            StreamReceiver::new(context, runtime, workers.clone(), pacer.clone(), registry);
        receiver.set_rate(config.throughput);
        Arc::new(StreamService { workers, pacer, sender: Arc::new(sender), receiver })
    }

    /// Starts serving [`StreamRequest`]s.
    pub fn register_verbs(&self, verbs: &VerbRegistry) {
        let sender = self.sender.clone();
        verbs.serve(move |request: StreamRequest, caller, responder| {
            sender.receive(request, caller, responder)
        });
        let sender = self.sender.clone();
        verbs.serve(move |request: EstimateRequest, caller, responder| {
            responder.defer(sender.clone().estimate(request, caller.deadline))
        });
    }

    /// Slows streaming down whenever it raises the combined 99th percentile of `histograms`.
    pub fn protect_latency(&self, histograms: Vec<Arc<LatencyHistogram>>) {
        self.pacer.watch(histograms);
    }

    /// Ends idle outbound sessions and samples foreground latency, until stopped.
    pub async fn run(self: Arc<Self>) {
        join(self.sender.expire_idle_sessions(), self.pacer.sample_baseline()).await;
    }

    /// Returns the estimated bytes of each table that `source`, a natural replica, has in ascending,
    /// disjoint token ranges. A fetch of any other table of the keyspace would find nothing.
    pub async fn estimate(
        &self,
        source: HostId,
        keyspace: KeyspaceId,
        tokens: &[(Token, Token)],
    ) -> Result<BTreeMap<TableId, u64>, StreamError> {
        self.receiver.estimate(source, keyspace, tokens.to_vec()).await
    }

    /// Returns the usual size of a session under the current limit, in bytes.
    pub fn session_bytes(&self) -> u64 {
        self.receiver.session_bytes()
    }

    /// Lets the worker threads exit. Call it once the supervisor is stopping.
    pub fn close(&self) {
        self.workers.close();
    }

    /// Copies the union of `spans` from `source`, tombstones included, and returns the number of
    /// bytes ingested. On return, this node durably has every write that `source` had applied when
    /// it reached this node's current metadata epoch.
    ///
    /// Transient failures are retried from the last committed session. The fetch pauses while the
    /// disk is nearly full or the source is busy. It reports bytes and pauses to `task`.
    ///
    /// # Errors
    ///
    /// Fails if `source` is not a natural replica of all spans, has lost some of their data to
    /// corruption, or stays unreachable, and if `task` is cancelled. Committed files are kept.
    pub async fn fetch(
        &self,
        source: HostId,
        table: TableId,
        spans: &[TableSpan],
        task: &Task,
    ) -> Result<u64, StreamError> {
        self.receiver.fetch(source, table, spans, Purpose::RangeMovement, task).await
    }

    /// Like [`StreamService::fetch`], but accepts a source that may lack data: a pending or former
    /// replica, or one whose ranges are incomplete after corruption.
    pub async fn fetch_for_repair(
        &self,
        source: HostId,
        table: TableId,
        spans: &[TableSpan],
        task: &Task,
    ) -> Result<u64, StreamError> {
        self.receiver.fetch(source, table, spans, Purpose::Repair, task).await
    }

    /// Like [`StreamService::fetch_for_repair`], for a repair that will be recorded; see
    /// [`helenus_storage::Ingest::mark_as_repair`].
    pub async fn fetch_for_recorded_repair(
        &self,
        source: HostId,
        table: TableId,
        spans: &[TableSpan],
        task: &Task,
    ) -> Result<u64, StreamError> {
        self.receiver.fetch(source, table, spans, Purpose::RecordedRepair, task).await
    }

    /// Fixes the combined rate of all fetches, including running ones. Zero makes it adaptive.
    pub fn set_throughput(&self, bytes_per_second: u64) {
        self.receiver.set_rate(bytes_per_second);
    }

    /// Returns the limit set by [`StreamService::set_throughput`].
    pub fn throughput(&self) -> u64 {
        self.receiver.rate()
    }

    /// Returns the bytes sent to each peer since the last ring change, including retries.
    pub fn bytes_sent_by_peer(&self) -> Vec<(HostId, u64)> {
        self.sender.bytes_by_peer()
    }
}
