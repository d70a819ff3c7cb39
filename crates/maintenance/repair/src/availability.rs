//! Decides which replicas can take part in a repair.
//!
//! A replica that is up in gossip may have a faulty disk, outdated metadata or no link to this node.
//! The scheduler and `--force` treat it as down. A running request tolerates such a fault for
//! [`FAULT_TIMEOUT`], so that a pause does not fail a long repair.
//!
//! A replica with a full disk still takes part in a repair among all replicas, because it can purge
//! nothing without one. Other repairs omit it.

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use futures_util::future::{Either, join_all, select};
use helenus_cluster::health::Condition;
use helenus_gossip::HostId;
use helenus_internode::RequestError;
use helenus_platform::signal::Signal;
use helenus_replica::failure::EPOCH_BEHIND;
use parking_lot::Mutex;

use super::RepairService;
use super::error::{RepairError, Result};

const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const PING_TIMEOUT: Duration = Duration::from_secs(5);
const FAULT_TIMEOUT: Duration = Duration::from_secs(20);
/// A peer that answers pings, but lets a request fail after this long, is avoided for
/// `SLOW_FAILURE_PENALTY` times as long as that took. The other ranges thus get most of the time.
const SLOW_FAILURE: Duration = Duration::from_secs(50);
const SLOW_FAILURE_PENALTY: u32 = 3;
/// Time for which a peer is avoided after it has failed to catch up with the metadata log.
const LAG_PENALTY: Duration = Duration::from_secs(60);

/// The peers that have failed to respond to this node.
#[derive(Default)]
pub(super) struct UnresponsivePeers {
    /// The monotonic time from which a successful ping removes each peer.
    probe_from: Mutex<BTreeMap<HostId, Duration>>,
    pub(super) changed: Signal,
}

impl UnresponsivePeers {
    fn insert(&self, host: HostId, probe_from: Duration) {
        self.probe_from.lock().insert(host, probe_from);
        self.changed.notify_all();
    }

    fn remove(&self, host: &HostId) {
        let removed = self.probe_from.lock().remove(host);
        if removed.is_some() {
            self.changed.notify_all();
        }
    }
}

impl RepairService {
    /// Returns whether a member is up, reports no fault that prevents a repair, and responds.
    pub fn is_available(&self, host: &HostId) -> bool {
        self.can_take_part(host)
            && !self.cluster.locator.conditions(host).contains(Condition::DiskFull)
    }

    /// Returns whether a member is available, or would be if its disk were not full.
    pub(super) fn can_take_part(&self, host: &HostId) -> bool {
        self.unavailability(host).is_none()
    }

    /// Returns why a member cannot take part, as the predicate of a sentence.
    pub(super) fn unavailability(&self, host: &HostId) -> Option<&'static str> {
        if let Some(reason) = self.lasting_fault(host) {
            Some(reason)
        } else if self.cluster.locator.conditions(host).contains(Condition::DiskStalled) {
            Some("has a stalled disk")
        } else if self.unresponsive.probe_from.lock().contains_key(host) {
            Some("does not respond")
        } else {
            None
        }
    }

    /// Like [`Self::unavailability`], but ignores the faults that may be mere pauses.
    pub(super) fn lasting_fault(&self, host: &HostId) -> Option<&'static str> {
        let conditions = self.cluster.locator.conditions(host);
        if !self.cluster.is_up(host) {
            Some("is down")
        } else if conditions.contains(Condition::DiskFailed) {
            Some("has a failed disk")
        } else if conditions.contains(Condition::StaleData) {
            Some("has stale data")
        } else {
            None
        }
    }

    /// Awaits `work`, unless `peer` goes down, or stays unreachable or stalled. With `needs_writes`,
    /// a failed disk or a lack of file descriptors counts too; such a peer may still serve as a
    /// source. A full disk does not count: the peer writes to its reserved space, or fails the
    /// request itself.
    pub(super) async fn while_available<T>(
        &self,
        peer: &HostId,
        needs_writes: bool,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let started_at = self.clock().monotonic();
        let down = pin!(self.cluster.liveness_signal().wait_until(|| !self.cluster.is_up(peer)));
        let fault = Box::pin(self.wait_for_fault(peer, needs_writes));
        let result = match select(select(down, fault), Box::pin(work)).await {
            Either::Left((Either::Left(_), _)) => {
                return Err(RepairError::ReplicaDown(self.describe(peer)));
            }
            Either::Left((Either::Right(_), _)) => {
                self.unresponsive.insert(*peer, started_at);
                return Err(RepairError::ReplicaUnresponsive(self.describe(peer)));
            }
            Either::Right((result, _)) => result,
        };
        if let Err(RepairError::Request { source, .. }) = &result {
            let now = self.clock().monotonic();
            let elapsed = now.saturating_sub(started_at);
            if elapsed >= SLOW_FAILURE {
                self.unresponsive.insert(*peer, now + elapsed * SLOW_FAILURE_PENALTY);
            } else if matches!(source, RequestError::Failed(cause) if cause.code == EPOCH_BEHIND) {
                self.unresponsive.insert(*peer, now + LAG_PENALTY);
            } else if matches!(source, RequestError::Unreachable { .. }) {
                self.unresponsive.insert(*peer, now);
            }
        }
        result
    }

    async fn wait_for_fault(&self, peer: &HostId, needs_writes: bool) {
        let mut healthy_at = self.clock().monotonic();
        while self.clock().monotonic() < healthy_at + FAULT_TIMEOUT {
            self.cluster.tasks.runtime().sleep(PROBE_INTERVAL).await;
            let conditions = self.cluster.locator.conditions(peer);
            let cannot_write = conditions.contains(Condition::DiskFailed)
                || conditions.contains(Condition::TooManyOpenFiles);
            let is_impaired =
                conditions.contains(Condition::DiskStalled) || needs_writes && cannot_write;
            if !is_impaired && self.ping(peer).await {
                healthy_at = self.clock().monotonic();
            }
        }
    }

    async fn ping(&self, peer: &HostId) -> bool {
        let Some(target) = self.target(peer) else { return false };
        self.context.internode.ping(&target, PING_TIMEOUT).await
    }

    /// Readmits the unresponsive peers once they answer a ping. Never completes.
    pub(super) async fn probe_unresponsive_peers(&self) {
        let peers = &self.unresponsive;
        let probe = |(peer, probe_from): (HostId, Duration)| async move {
            // Gossip tracks a peer that is down, and a restart may cure it.
            if !self.cluster.is_up(&peer)
                || self.clock().monotonic() >= probe_from && self.ping(&peer).await
            {
                peers.remove(&peer);
            }
        };
        loop {
            peers.changed.wait_until(|| !peers.probe_from.lock().is_empty()).await;
            self.cluster.tasks.runtime().sleep(PROBE_INTERVAL).await;
            let current = peers.probe_from.lock().clone();
            join_all(current.into_iter().map(probe)).await;
        }
    }
}
