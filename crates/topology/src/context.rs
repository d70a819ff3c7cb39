//! The services that the tasks of a range movement share.

use std::sync::Arc;

use helenus_cluster::change::Change;
use helenus_cluster::error::MetadataError;
use helenus_cluster::locator::ReplicaLocator;
use helenus_cluster::metadata::Metadata;
use helenus_cluster::state::ClusterState;
use helenus_gossip::HostId;
use helenus_internode::Internode;
use helenus_jobs::task::Task;
use helenus_platform::backoff::Backoff;
use helenus_platform::clock::Clock;
use helenus_platform::runtime::Supervisor;
use helenus_platform::signal::Signal;
use helenus_replica::LocalReplica;

use crate::error::Result;

/// The node's services that streaming and range movements use. Without peers, `internode` is `None`.
#[derive(Clone)]
#[expect(missing_docs, reason = "the types describe the fields")]
pub struct TopologyServices {
    pub replica: LocalReplica,
    pub locator: Arc<ReplicaLocator>,
    pub internode: Option<Arc<Internode>>,
    pub clock: Arc<dyn Clock>,
    pub tasks: Supervisor,
}

pub(crate) struct TopologyContext {
    pub(crate) replica: LocalReplica,
    pub(crate) locator: Arc<ReplicaLocator>,
    pub(crate) internode: Option<Arc<Internode>>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) tasks: Supervisor,
}

impl TopologyContext {
    pub(crate) fn new(services: TopologyServices) -> TopologyContext {
        let TopologyServices { replica, locator, internode, clock, tasks } = services;
        TopologyContext { replica, locator, internode, clock, tasks }
    }

    pub(crate) fn metadata(&self) -> &Metadata {
        self.replica.metadata()
    }

    pub(crate) fn is_up(&self, host: &HostId) -> bool {
        self.locator.is_member_up(host)
    }

    /// Returns a signal that is notified when a peer may have gone up or down.
    pub(crate) fn liveness_signal(&self) -> &Signal {
        self.locator.liveness_signal().unwrap_or(self.metadata().signal())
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
        let mut backoff = Backoff::default();
        loop {
            match self.commit_if_ring_unchanged(ring_epoch, &changes).await {
                Err(error) if error.is_retryable() => task.set_waiting(Some(error.to_string())),
                outcome => {
                    task.set_waiting(None);
                    return Ok(outcome?);
                }
            }
            self.tasks.sleep(backoff.next_delay()).await?;
        }
    }
}
