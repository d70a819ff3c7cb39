//! The services and the stop flag that the tasks of a range movement share.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::{Either, select};
use helenus_cluster::change::Change;
use helenus_cluster::error::MetadataError;
use helenus_cluster::metadata::Metadata;
use helenus_cluster::state::ClusterState;
use helenus_common::HostId;
use helenus_common::task::Task;
use helenus_coordinator::Coordinator;
use helenus_platform::runtime::Runtime;
use helenus_platform::signal::{Signal, any_notified};

use crate::error::{Result, TopologyError};

const COMMIT_RETRY_DELAY: Duration = Duration::from_secs(1);

pub(crate) struct TopologyContext {
    pub(crate) coordinator: Arc<Coordinator>,
    pub(crate) runtime: Arc<dyn Runtime>,
    stopping: AtomicBool,
    stop_signal: Signal,
}

impl TopologyContext {
    pub(crate) fn new(coordinator: Arc<Coordinator>, runtime: Arc<dyn Runtime>) -> TopologyContext {
        let stopping = AtomicBool::new(false);
        let stop_signal = Signal::new();
        TopologyContext { coordinator, runtime, stopping, stop_signal }
    }

    pub(crate) fn metadata(&self) -> &Metadata {
        &self.coordinator.metadata
    }

    pub(crate) fn is_up(&self, host: &HostId) -> bool {
        self.coordinator.locator.is_member_up(host)
    }

    /// Returns a signal that is notified when a peer may have gone up or down.
    pub(crate) fn liveness_signal(&self) -> &Signal {
        let signal = self.coordinator.peers().and_then(|peers| peers.liveness.changed());
        signal.unwrap_or(self.metadata().signal())
    }

    /// Commits `changes` only if the ring is still at `ring_epoch`.
    pub(crate) async fn commit_if_ring_unchanged(
        &self,
        ring_epoch: u64,
        changes: impl Fn(&ClusterState) -> Vec<Change> + Send + Sync,
    ) -> Result<(), MetadataError> {
        let plan = |current: &ClusterState| {
            Ok(if current.ring_epoch == ring_epoch { changes(current) } else { Vec::new() })
        };
        self.metadata().commit(plan).await
    }

    /// Like [`Self::commit_if_ring_unchanged`], but waits for a metadata majority.
    pub(crate) async fn commit_with_retry(
        &self,
        ring_epoch: u64,
        task: &Task,
        changes: impl Fn(&ClusterState) -> Vec<Change> + Send + Sync,
    ) -> Result<()> {
        loop {
            match self.commit_if_ring_unchanged(ring_epoch, &changes).await {
                Err(error) if error.is_retryable() => task.set_waiting(Some(error.to_string())),
                outcome => {
                    task.set_waiting(None);
                    return Ok(outcome?);
                }
            }
            self.sleep(COMMIT_RETRY_DELAY).await?;
        }
    }

    pub(crate) fn stop(&self) {
        self.stopping.store(true, Ordering::SeqCst);
        self.stop_signal.notify_all();
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::SeqCst)
    }

    /// Awaits `future`, or fails as soon as the node is stopping.
    pub(crate) async fn unless_stopped<T>(&self, future: impl Future<Output = T>) -> Result<T> {
        let stopped = any_notified([&self.stop_signal]);
        if self.is_stopping() {
            return Err(TopologyError::Stopping);
        }
        match select(pin!(future), stopped).await {
            Either::Left((output, _)) => Ok(output),
            Either::Right(_) => Err(TopologyError::Stopping),
        }
    }

    /// Waits until `event` occurs or `timeout` elapses. Fails as soon as the node is stopping.
    pub(crate) async fn wait(&self, event: impl Future, timeout: Option<Duration>) -> Result<()> {
        match timeout {
            Some(timeout) => {
                self.unless_stopped(self.runtime.timeout(timeout, event)).await.map(drop)
            }
            None => self.unless_stopped(event).await.map(drop),
        }
    }

    /// Waits for `duration`. Fails as soon as the node is stopping.
    pub(crate) async fn sleep(&self, duration: Duration) -> Result<()> {
        self.unless_stopped(self.runtime.sleep(duration)).await
    }
}
