//! Detects that the data directory has reverted to a copy from before a recorded repair.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;
use helenus_cluster::members::MemberState;
use helenus_gossip::HostId;
use helenus_platform::runtime::BoxFuture;
use helenus_platform::signal::wait_for;

use crate::error::{RepairError, Result};
use crate::message::{ExchangeSequences, Header};
use crate::service::RepairService;

/// Delays startup when a peer is unreachable.
const SEQUENCE_TIMEOUT: Duration = Duration::from_secs(1);

impl RepairService {
    /// Exchanges sequence numbers with every reachable member. Call it before the node announces
    /// itself. Blocks on disk I/O.
    ///
    /// # Errors
    ///
    /// Fails if this node's data directory is stale.
    pub fn check_directory(self: &Arc<Self>) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let state = self.metadata().state();
            let local_host = self.host_id();
            let has_data = |state| !matches!(state, MemberState::Registered | MemberState::Left);
            if state.members.get(&local_host).is_some_and(|member| has_data(member.state)) {
                let peers: Vec<HostId> =
                    state.members.hosts().filter(|host| *host != local_host).collect();
                // An unreachable peer makes the same exchange when it starts.
                join_all(peers.iter().map(|peer| self.exchange_sequences_with(peer))).await;
            }
            self.verify_directory()
        })
    }

    /// Completes with the reason once this node learns that its data directory is stale, or with
    /// `None` when the service stops. Blocks on disk I/O.
    pub async fn watch_directory(&self) -> Option<RepairError> {
        let signals = [self.metadata().signal(), &self.sequence_reported];
        let stale = wait_for(signals, || self.verify_directory().err());
        self.cluster.tasks.unless_stopped(stale).await.ok()
    }

    /// Fails if the directory is stale, unless the operator has accepted that.
    fn verify_directory(&self) -> Result<()> {
        match self.check_sequence(0) {
            Err(RepairError::StaleDirectory { recorded, .. })
                if self.context.config.allow_stale_directory =>
            {
                tracing::warn!("serving from a stale data directory; deleted data may reappear");
                self.engine().require_full_repair()?;
                let adopted = self.state_file.update(|state| {
                    state.sequence = state.sequence.max(recorded);
                    state.unreported.insert(self.host_id());
                });
                adopted.map(drop)
            }
            result => result,
        }
    }

    /// Fails if the metadata or a peer knows a higher sequence number of this node than its
    /// directory.
    pub(crate) fn check_sequence(&self, reported: u64) -> Result<()> {
        let reported = reported.max(self.reported_sequence.fetch_max(reported, Ordering::SeqCst));
        let recorded =
            reported.max(self.metadata().state().replica_repairs.sequence(&self.host_id()));
        // Read last: a number is stored before it is recorded.
        let local = self.state_file.sequence();
        if recorded <= local {
            return Ok(());
        }
        self.sequence_reported.notify_all();
        Err(RepairError::StaleDirectory { local, recorded })
    }

    pub(crate) fn header_for(&self, receiver: &HostId) -> Header {
        let state = self.metadata().state();
        let recorded_sequence = state.replica_repairs.sequence(receiver);
        Header { epoch: state.required_epoch(), recorded_sequence }
    }

    async fn exchange_sequences_with(&self, host: &HostId) -> Result<()> {
        let request = ExchangeSequences { header: self.header_for(host) };
        let (header, _) = self.call_peer(host, request, SEQUENCE_TIMEOUT).await?;
        self.check_sequence(header.recorded_sequence)
    }
}
