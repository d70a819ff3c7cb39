//! Sends the requests of a repair to its replicas.

use std::sync::Arc;
use std::time::Duration;

use helenus_gossip::HostId;
use helenus_internode::{Encoded, Payload, Rpc, Target};
use helenus_jobs::task::Task;
use helenus_storage::TableSpan;
use helenus_storage::model::TableId;

use crate::error::{RepairError, Result};
use crate::message::{RepairRequest, Request, Response};
use crate::service::RepairService;
use crate::streaming::Purpose;

/// Covers the wait for a scan thread.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// Covers a batch many times over, since the I/O budget leaves a stream at least 1 MiB/s.
const FETCH_TIMEOUT: Duration = Duration::from_secs(300);

impl RepairService {
    /// Executes a request on a live replica, which may be this node. Also returns the size of the
    /// messages.
    pub(crate) async fn call(
        self: &Arc<Self>,
        host: &HostId,
        request: Request,
    ) -> Result<(Response, u64)> {
        if *host == self.host_id() {
            return Ok((self.serve(*host, request).await?, 0));
        }
        let needs_writes = !matches!(request, Request::Digest { .. } | Request::Locate { .. });
        self.while_available(host, needs_writes, self.request(host, request)).await
    }

    pub(crate) fn target(&self, host: &HostId) -> Option<Target> {
        Some(self.metadata().state().members.get(host)?.target())
    }

    pub(crate) async fn request(&self, host: &HostId, body: Request) -> Result<(Response, u64)> {
        let timeout = match body {
            Request::Fetch { .. } => FETCH_TIMEOUT,
            _ => REQUEST_TIMEOUT,
        };
        let mut header = self.header_for(host);
        if matches!(body, Request::Prepare(_)) {
            // Streaming needs the current epoch, so detect a replica that lags before comparing.
            header.epoch = self.metadata().epoch();
        }
        let request = RepairRequest { header, body };
        let (response, message_bytes) = self.call_peer(host, request, timeout).await?;
        self.check_sequence(response.header.recorded_sequence)?;
        Ok((response.body, message_bytes))
    }

    /// Returns a peer's response and the size of both messages.
    pub(crate) async fn call_peer<R, T>(
        &self,
        host: &HostId,
        request: R,
        timeout: Duration,
    ) -> Result<(T, u64)>
    where
        R: Rpc<Response = Encoded<T>> + Payload,
        T: Payload,
    {
        let target =
            self.target(host).ok_or_else(|| RepairError::ReplicaDown(self.describe(host)))?;
        let request = Encoded::new(request);
        let request_bytes = request.len();
        let failed = |source| RepairError::Request { peer: self.describe(host), source };
        let malformed = |source| RepairError::Malformed { peer: self.describe(host), source };
        let deadline = self.context.internode.deadline(timeout);
        let response =
            self.context.internode.call(&target, request, deadline, None).await.map_err(failed)?;
        let message_bytes = (request_bytes + response.len()) as u64;
        let response = response.decode().map_err(malformed)?;
        self.metrics.digest_bytes.add(message_bytes);
        Ok((response, message_bytes))
    }

    /// Fetches spans into the local replica, and returns the bytes received.
    pub(crate) async fn fetch(
        &self,
        source: HostId,
        table: TableId,
        spans: &[TableSpan],
        will_record: bool,
        task: &Task,
    ) -> Result<u64> {
        self.check_running()?;
        let purpose = if will_record { Purpose::RecordedRepair } else { Purpose::Repair };
        let fetch = self.context.streams.fetch_for(source, table, spans, purpose, task);
        let result = if will_record {
            // A fetch waits for disk space, while the comparison suspends the purging that
            // could free it.
            self.cluster.tasks.runtime().timeout(FETCH_TIMEOUT, fetch).await
        } else {
            Some(fetch.await)
        };
        let Some(result) = result else {
            task.set_waiting(None);
            return Err(RepairError::FetchTimeout(self.describe(&source)));
        };
        let bytes = result?;
        self.metrics.received_bytes.add(bytes);
        Ok(bytes)
    }
}
