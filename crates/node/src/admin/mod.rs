//! Operator commands, and the admin socket that serves them to the user that runs the node.

mod access;
mod all_nodes;
mod audit;
mod backups;
mod compactions;
mod endpoints;
mod error;
mod handoff;
mod histograms;
mod history;
mod indexes;
mod members;
mod operations;
mod partitions;
pub mod protocol;
mod remote;
mod repair;
mod reset_password;
mod scrub;
mod service;
mod statements;
mod stats;
mod tasks;
#[cfg(test)]
mod tests;
mod traffic;
mod visibility;

use std::future::poll_fn;
use std::io;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Poll;
use std::time::Duration;

use bytes::BytesMut;
use helenus_platform::net::{Listener, Stream, accept_until, write_all};
use helenus_platform::stop::StopFlag;

use super::{Node, Platform};
pub use all_nodes::NodeResult;
use audit::Caller;
pub(super) use backups::NodeBackupHost;
pub(super) use compactions::sstable_tasks;
pub use compactions::{ActiveCompaction, CompactionStats};
pub use endpoints::Endpoint;
pub use handoff::PendingHints;
pub use helenus_topology::{RepairAge, RepairSummary};
pub use histograms::TableHistograms;
pub use history::{OperationSample, RequestSample};
pub(super) use indexes::index_status;
pub use members::{
    ClusterDescription, DescribedMember, GossipInfo, GossipState, MetadataRecovery, NodeStatus,
    RingToken,
};
pub use operations::{CleanupReport, OperationStatus};
pub(crate) use partitions::TIMED_SAMPLINGS_MAX;
pub use partitions::{HotPartition, LargePartition, PartitionName, TopPartitions};
use protocol::{Command, REQUEST_BYTES_MAX, Request, Response, VERSION};
pub(crate) use remote::RemoteAdmin;
pub use repair::RepairStatus;
pub use scrub::{ScrubReport, ScrubbedSsTable};
pub(crate) use service::AdminService;
pub(crate) use statements::statement_summaries;
pub use statements::{StatementReport, StatementSummary, TraceReport, TraceSpan, TraceSpanEvent};
pub use stats::{CorruptSsTable, NodeInfo, TableStatsReport};
pub use traffic::{NetStats, Percentiles, PoolStats, ProxyHistograms, StreamThroughput};

/// Time allowed for a client to send its request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of concurrent commands.
const COMMANDS_MAX: usize = 16;

/// A node's admin socket. Dropping it stops the listener and removes the socket file.
pub struct AdminSocket {
    shared: Arc<AdminState>,
    path: PathBuf,
}

struct AdminState {
    /// The error is the response to every command while the node has no services.
    service: Result<Arc<AdminService>, String>,
    platform: Platform,
    in_flight: AtomicUsize,
    stop: StopFlag,
}

impl std::fmt::Debug for AdminSocket {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("AdminSocket").field("path", &self.path).finish_non_exhaustive()
    }
}

impl AdminSocket {
    /// Starts serving admin commands for `node` on the listener created by `bind`.
    ///
    /// Removes any stale socket file first, which is safe because this process holds the directory
    /// lock.
    ///
    /// # Errors
    ///
    /// Fails if the stale file cannot be removed or `bind` fails.
    pub fn start(
        node: &Node,
        bind: impl FnOnce(&std::path::Path) -> io::Result<Box<dyn Listener>>,
    ) -> io::Result<AdminSocket> {
        let service = Ok(node.shared.admin.clone());
        Self::listen(node.platform(), &node.config().data_dir, service, bind)
    }

    /// Like [`AdminSocket::start`], for a node that cannot run commands yet.
    /// Every command fails with `reason`.
    ///
    /// # Errors
    ///
    /// See [`AdminSocket::start`].
    pub fn start_waiting(
        platform: &Platform,
        data_dir: &std::path::Path,
        reason: &str,
        bind: impl FnOnce(&std::path::Path) -> io::Result<Box<dyn Listener>>,
    ) -> io::Result<AdminSocket> {
        let message = format!("not ready: {reason}");
        Self::listen(platform, data_dir, Err(message), bind)
    }

    fn listen(
        platform: &Platform,
        data_dir: &std::path::Path,
        service: Result<Arc<AdminService>, String>,
        bind: impl FnOnce(&std::path::Path) -> io::Result<Box<dyn Listener>>,
    ) -> io::Result<AdminSocket> {
        let path = protocol::socket_path(data_dir);
        if platform.disk.exists(&path)? {
            platform.disk.remove(&path)?;
        }
        let listener = bind(&path)?;
        let shared = Arc::new(AdminState {
            service,
            platform: platform.clone(),
            in_flight: AtomicUsize::new(0),
            stop: StopFlag::default(),
        });
        platform.runtime.spawn("admin", Box::pin(accept_loop(listener, shared.clone())));
        Ok(AdminSocket { shared, path })
    }
}

impl Drop for AdminSocket {
    fn drop(&mut self) {
        self.shared.stop.trigger();
        // Errors are ignored: the next start removes a stale socket file.
        drop(self.shared.platform.disk.remove(&self.path));
    }
}

async fn accept_loop(listener: Box<dyn Listener>, shared: Arc<AdminState>) {
    let runtime = shared.platform.runtime.clone();
    let on_accept = |stream, _| {
        let command = InFlightCommand::begin(&shared);
        runtime.spawn_isolated("admin-command", Box::pin(command.serve(stream)));
    };
    accept_until(listener, "the admin socket", &shared.stop, &*runtime, on_accept).await;
}

/// A command that counts toward `COMMANDS_MAX` until dropped.
struct InFlightCommand {
    shared: Arc<AdminState>,
    is_over_limit: bool,
}

impl InFlightCommand {
    fn begin(shared: &Arc<AdminState>) -> Self {
        let is_over_limit = shared.in_flight.fetch_add(1, Ordering::SeqCst) >= COMMANDS_MAX;
        InFlightCommand { shared: shared.clone(), is_over_limit }
    }

    async fn serve(self, mut stream: Box<dyn Stream>) {
        let response = match self.read_request(&mut *stream).await {
            Ok(request) => self.respond(request).await,
            Err(message) => error_response(message),
        };
        let mut line = serde_json::to_vec(&response).unwrap_or_default();
        line.push(b'\n');
        // Write errors are ignored: the client may have disconnected.
        if write_all(&mut *stream, &line).await.is_ok() {
            drop(poll_fn(|context| stream.poll_shutdown(context)).await);
        }
    }

    async fn read_request(&self, stream: &mut dyn Stream) -> Result<Request, String> {
        if self.is_over_limit {
            return Err(format!("too many concurrent admin commands (limit {COMMANDS_MAX})"));
        }
        let mut timeout = self.shared.platform.runtime.sleep(REQUEST_TIMEOUT);
        let mut read_future = pin!(read_line(stream, REQUEST_BYTES_MAX));
        let line = poll_fn(|context| match timeout.as_mut().poll(context) {
            Poll::Ready(()) => Poll::Ready(Err(io::ErrorKind::TimedOut.into())),
            Poll::Pending => read_future.as_mut().poll(context),
        });
        let line = line.await.map_err(|error| format!("reading the request: {error}"))?;
        parse_request(&line)
    }

    async fn respond(&self, request: Request) -> Response {
        let service = match &self.shared.service {
            Ok(service) => service,
            Err(message) => return error_response(message.clone()),
        };
        let mut outcome = service.execute_for(&Caller::LOCAL, request.command.clone()).await;
        // The client cannot poll again once the socket has closed, as it does when a decommission
        // ends. Shutdown finishes every task, so wait for that.
        if let Command::WaitTask { id, .. } = request.command
            && self.shared.stop.is_triggered()
        {
            service.task_registry.finished(id).await;
            outcome = service.execute(request.command).await;
        }
        to_response(outcome)
    }
}

impl Drop for InFlightCommand {
    fn drop(&mut self) {
        self.shared.in_flight.fetch_sub(1, Ordering::SeqCst);
    }
}

fn parse_request(bytes: &[u8]) -> Result<Request, String> {
    // Check the version first, since a newer request may not deserialize.
    let value: serde_json::Value =
        serde_json::from_slice(bytes).map_err(|error| format!("malformed request: {error}"))?;
    let version = value.get("version").and_then(serde_json::Value::as_u64);
    if version != Some(u64::from(VERSION)) {
        return Err(format!(
            "the node supports admin protocol version {VERSION}, not {}: use a \
                 matching helenus binary",
            version.map_or("none".to_string(), |version| version.to_string())
        ));
    }
    serde_json::from_value(value).map_err(|error| format!("malformed request: {error}"))
}

fn to_response(outcome: error::Result<serde_json::Value>) -> Response {
    match outcome {
        Ok(result) => Response { version: VERSION, result: Some(result), error: None },
        Err(error) => error_response(error.to_string()),
    }
}

fn error_response(error: String) -> Response {
    Response { version: VERSION, result: None, error: Some(error) }
}

/// Reads one line of at most `bytes_max` bytes, including the newline.
///
/// # Errors
///
/// Returns `InvalidData` if the line is too long, or `UnexpectedEof` if the stream ends first.
pub async fn read_line(stream: &mut dyn Stream, bytes_max: usize) -> io::Result<BytesMut> {
    let mut line = BytesMut::new();
    loop {
        let start = line.len();
        let remaining = (bytes_max - start).min(64 << 10);
        if remaining == 0 {
            let text = format!("line exceeds {bytes_max} bytes");
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
        if poll_fn(|context| stream.poll_read(context, &mut line, remaining)).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let new_bytes = line.get(start..).unwrap_or_default();
        if let Some(end) = new_bytes.iter().position(|byte| *byte == b'\n') {
            line.truncate(start + end);
            return Ok(line);
        }
    }
}
