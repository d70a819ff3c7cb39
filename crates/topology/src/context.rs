//! The services and the stop flag that the tasks of a range movement share.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::{Either, select};
use helenus_cluster::change::Change;
use helenus_cluster::error::MetadataError;
use helenus_cluster::locator::ReplicaLocator;
use helenus_cluster::metadata::Metadata;
use helenus_cluster::state::ClusterState;
use helenus_cluster::transport::Liveness;
use helenus_common::HostId;
use helenus_common::task::Task;
use helenus_internode::Internode;
use helenus_platform::clock::Clock;
use helenus_platform::runtime::Runtime;
use helenus_platform::signal::{Signal, any_notified};
use helenus_replica::LocalReplica;

use crate::error::{Result, TopologyError};

const COMMIT_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The node's services that streaming and range movements use. Without peers, `internode` and
/// `liveness` are `None`.
#[derive(Clone)]
#[expect(missing_docs, reason = "the types describe the fields")]
pub struct TopologyServices {
    pub replica: LocalReplica,
    pub locator: Arc<ReplicaLocator>,
    pub internode: Option<Arc<Internode>>,
    pub liveness: Option<Arc<dyn Liveness>>,
    pub clock: Arc<dyn Clock>,
    pub runtime: Arc<dyn Runtime>,
}

pub(crate) struct TopologyContext {
    pub(crate) replica: LocalReplica,
    pub(crate) locator: Arc<ReplicaLocator>,
    pub(crate) internode: Option<Arc<Internode>>,
    liveness: Option<Arc<dyn Liveness>>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) runtime: Arc<dyn Runtime>,
    stopping: AtomicBool,
    stop_signal: Signal,
}

impl TopologyContext {
    pub(crate) fn new(services: TopologyServices) -> TopologyContext {
        let TopologyServices { replica, locator, internode, liveness, clock, runtime } = services;
        let stopping = AtomicBool::new(false);
        let stop_signal = Signal::new();
        TopologyContext {
            replica,
            locator,
            internode,
            liveness,
            clock,
            runtime,
            stopping,
            stop_signal,
        }
    }

    pub(crate) fn metadata(&self) -> &Metadata {
        self.replica.metadata()
    }

    pub(crate) fn is_up(&self, host: &HostId) -> bool {
        self.locator.is_member_up(host)
    }

    /// Returns a signal that is notified when a peer may have gone up or down.
    pub(crate) fn liveness_signal(&self) -> &Signal {
        let signal = self.liveness.as_ref().and_then(|liveness| liveness.changed());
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
