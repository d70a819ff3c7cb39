//! The job with which the metadata leader repairs old ballots.

use std::time::Duration;

use helenus_cluster::raft::Role;
use helenus_jobs::task::Task;
use helenus_jobs::{Job, Next};
use helenus_platform::backoff::Backoff;

use super::error::Result;
use super::session::Session;
use super::{PaxosRepair, REPAIR_INTERVAL, repair_old_ballots_where};

/// Repairs old ballots while this node is the metadata leader.
pub(super) struct PeriodicRepair<'a> {
    pub(super) context: &'a PaxosRepair,
    /// Shows operators what the repair is waiting for. Exists only while it is.
    pub(super) wait: Option<Task>,
}

impl PeriodicRepair<'_> {
    fn report_wait(&mut self, reason: Option<&str>) {
        let Some(reason) = reason else {
            if let Some(task) = self.wait.take() {
                tracing::info!("Paxos repair is no longer waiting on this node");
                task.finish(Ok(serde_json::Value::Null));
            }
            return;
        };
        if self.wait.is_none() {
            tracing::info!("Paxos repair is waiting for {reason}");
        }
        if let Some(task) = self.wait.take_if(|task| task.is_cancelled()) {
            task.finish(Err(format!("Paxos repair cannot be cancelled; it needs {reason}")));
        }
        let start = || self.context.task_registry.start(Self::KIND, "of lagging ranges".to_owned());
        self.wait.get_or_insert_with(start).set_waiting(Some(reason.to_owned()));
    }
}

/// What keeps a periodic repair from completing.
#[derive(Debug, thiserror::Error)]
#[error("waiting for {0}")]
pub(super) struct Blocked(String);

impl Job for PeriodicRepair<'_> {
    type Error = Blocked;
    const KIND: &'static str = "Paxos repair";
    const QUIET_PERIOD: Duration = Duration::from_secs(300);

    async fn step(&mut self, _: &Task) -> Result<Next, Blocked> {
        let metadata = self.context.cluster.metadata();
        let state = metadata.state();
        let mut reason = None;
        if metadata.raft_status().role == Role::Leader {
            let session = Session::begin(self.context, &state).await;
            let result = repair_old_ballots_where(session, |_| true).await;
            reason = result.err().map(|error| error.describe_wait());
        }
        self.report_wait(reason.as_deref());
        match reason {
            Some(reason) => Err(Blocked(reason)),
            None => Ok(Next::After(REPAIR_INTERVAL)),
        }
    }

    fn awaited(error: &Blocked) -> Option<&str> {
        Some(&error.0)
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(REPAIR_INTERVAL, REPAIR_INTERVAL)
    }
}
