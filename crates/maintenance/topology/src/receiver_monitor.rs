//! The metadata leader [suspends](helenus_cluster::suspension) the receivers that have failed, and
//! admits those that work.
//!
//! A receiver works if it is up, reports no disk fault, and confirms that it has applied the last
//! ring change, without which it cannot acknowledge a write.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use helenus_cluster::change::Change;
use helenus_cluster::raft::Role;
use helenus_cluster::state::ClusterState;
use helenus_cluster::suspension;
use helenus_gossip::HostId;
use helenus_platform::signal::wait_for;
use helenus_replica::ClusterContext;

use crate::error::Result;

const PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// How long a receiver must work after a failure, so that all coordinators see it up again.
const ADMISSION_DELAY: Duration = Duration::from_secs(3);

/// Monitors the receivers while this node is the metadata leader. Never returns.
pub(crate) async fn run(context: &ClusterContext, timeout: Duration) {
    let metadata = context.metadata();
    let moving_state = || {
        let state = metadata.state();
        (metadata.raft_status().role == Role::Leader && state.has_range_movements())
            .then_some(state)
    };
    loop {
        wait_for([metadata.signal()], moving_state).await;
        let mut monitor = ReceiverMonitor {
            context,
            timeout,
            receivers: BTreeSet::new(),
            epoch: 0,
            failing_since: BTreeMap::new(),
            last_failure: BTreeMap::new(),
        };
        while let Some(state) = moving_state() {
            if let Err(error) = monitor.probe(&state).await {
                tracing::debug!(%error, "cannot suspend or admit pending replicas, retrying");
            }
            let ring_changed =
                metadata.signal().wait_until(|| metadata.ring_epoch() != state.ring_epoch);
            context.tasks.runtime().timeout(PROBE_INTERVAL, ring_changed).await;
        }
    }
}

/// One leader's observations. Times are monotonic.
struct ReceiverMonitor<'a> {
    context: &'a ClusterContext,
    timeout: Duration,
    /// The receivers at `epoch`.
    receivers: BTreeSet<HostId>,
    epoch: u64,
    failing_since: BTreeMap<HostId, Duration>,
    last_failure: BTreeMap<HostId, Duration>,
}

impl ReceiverMonitor<'_> {
    async fn probe(&mut self, state: &ClusterState) -> Result<()> {
        let context = self.context;
        if self.epoch != state.required_epoch() {
            self.epoch = state.required_epoch();
            self.receivers = suspension::receivers(state);
        }
        let mut writable = self.receivers.clone();
        writable.retain(|host| context.locator.is_member_writable(host));
        let working = context.metadata().applied_among(state.ring_epoch, &writable).await?;
        let failing = &self.receivers - &working;
        let now = context.clock.monotonic();
        self.failing_since.retain(|host, _| failing.contains(host));
        self.last_failure.retain(|_, failed_at| now < *failed_at + ADMISSION_DELAY);

        let mut changes = Vec::new();
        for host in failing {
            self.last_failure.insert(host, now);
            let since = *self.failing_since.entry(host).or_insert(now);
            if now >= since + self.timeout && !state.suspended.contains(&host) {
                let peer = state.label_of(&host);
                tracing::warn!(peer, "suspending a pending replica that is down or cannot write");
                changes.push(Change::SuspendReceiver { host });
            }
        }
        for host in working {
            if state.suspended.contains(&host) && !self.last_failure.contains_key(&host) {
                tracing::info!(peer = state.label_of(&host), "admitting a pending replica");
                changes.push(Change::AdmitReceiver { host });
            }
        }
        if !changes.is_empty() {
            context.commit_if_ring_unchanged(state.ring_epoch, |_| changes.clone()).await?;
        }
        Ok(())
    }
}
