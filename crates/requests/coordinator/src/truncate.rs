//! TRUNCATE: a metadata log entry that makes each replica discard a table's rows.
//!
//! A node that has not applied it still returns the rows, and acknowledges writes that it will
//! discard. That includes a mere coordinator, through its hints. A truncation therefore starts only
//! if every node that serves clients responds, and is complete once all of them have applied it.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use cql_lite::wire::Consistency;
use helenus_cluster::change::Change;
use helenus_cluster::health::Condition;
use helenus_cluster::members::{Member, MemberState};
use helenus_cluster::metadata::ChangeOutcome;
use helenus_cluster::state::ClusterState;
use helenus_gossip::HostId;
use helenus_platform::backoff::Backoff;
use helenus_request::error::{Error, ErrorKind, Result};
use helenus_schema::Table;

use super::requests::Coordinator;

/// Time for a member that is considered up to respond before a truncation starts.
const PROBE_TIMEOUT: Duration = Duration::from_secs(8);

impl Coordinator {
    /// Commits the truncation produced by `plan` and waits for all serving members to apply it.
    /// `timeout` replaces the configured one.
    ///
    /// # Errors
    ///
    /// Propagates errors from `plan`. Returns Unavailable, with nothing committed, if such a member
    /// does not respond. Returns a truncate error if the commit times out or a member does not
    /// confirm it; each node may then apply the truncation at any later time.
    pub async fn truncate(
        &self,
        table: &Table,
        timeout: Option<Duration>,
        plan: impl FnMut(&ClusterState) -> Result<Vec<Change>> + Send,
    ) -> Result<ChangeOutcome> {
        let timeout = timeout.unwrap_or(self.timeouts.truncate);
        let started_at = self.clock.monotonic();
        // The failure detector takes seconds to notice a partition.
        let probe_deadline = started_at + timeout.min(PROBE_TIMEOUT);
        let absent = self.await_serving_members(self.metadata.epoch(), probe_deadline).await?;
        if !absent.is_empty() {
            return Err(unavailable_error(&self.metadata.state(), table, &absent));
        }
        let changed = self.metadata.change_with_timeout(timeout, plan).await;
        let changed = changed.map_err(to_truncate_error)?;
        let epoch = changed.state.truncated_at(table.id);
        let absent = self.await_serving_members(epoch, started_at + timeout).await?;
        if !absent.is_empty() {
            return Err(to_truncate_error(Error::server(format!(
                "the truncation of {}.{} is committed, but {absent:?} did not confirm it and may \
                 still discard new writes: repeat it before you use the table",
                table.keyspace, table.name
            ))));
        }
        Ok(ChangeOutcome { lagging: Vec::new(), ..changed })
    }

    /// Waits until all serving members confirm `epoch`. Returns the members that prevent it.
    async fn await_serving_members(
        &self,
        epoch: u64,
        deadline: Duration,
    ) -> Result<Vec<SocketAddr>> {
        let mut confirmed = BTreeSet::from([self.metadata.host_id()]);
        let mut backoff = Backoff::up_to(Duration::from_millis(200));
        let mut has_asked = false;
        loop {
            let is_late = has_asked && self.clock.monotonic() >= deadline;
            let mut members = serving_members(&self.metadata.state());
            members.retain(|member| !confirmed.contains(&member.host_id));
            if members.is_empty() {
                return Ok(Vec::new());
            }
            members.retain(|member| is_late || !self.can_truncate(&member.host_id));
            if !members.is_empty() {
                return Ok(members.iter().map(|member| member.internode_address).collect());
            }
            if has_asked {
                self.runtime.sleep(backoff.next_delay()).await;
            }
            confirmed.extend(self.metadata.applied_by(epoch).await?);
            has_asked = true;
        }
    }

    fn can_truncate(&self, host: &HostId) -> bool {
        let conditions = self.locator.conditions(host);
        self.locator.is_member_up(host)
            && !conditions.contains(Condition::DiskStalled)
            && !conditions.contains(Condition::DiskFailed)
    }
}

/// Returns the members that may serve clients. A joining node applies the log before it does.
fn serving_members(state: &ClusterState) -> Vec<Arc<Member>> {
    let is_serving = |member: &&Arc<Member>| {
        !matches!(member.state, MemberState::Registered | MemberState::Joining)
            && !state.is_fenced(&member.host_id)
    };
    state.members.active().filter(is_serving).cloned().collect()
}

fn unavailable_error(state: &ClusterState, table: &Table, absent: &[SocketAddr]) -> Error {
    let members = serving_members(state).len();
    let kind = ErrorKind::Unavailable {
        consistency: Consistency::All,
        required: i32::try_from(members).unwrap_or(i32::MAX),
        alive: i32::try_from(members.saturating_sub(absent.len())).unwrap_or(i32::MAX),
    };
    let message = format!(
        "Cannot achieve consistency level ALL: {}.{} was not truncated, because {absent:?} cannot \
         take part; restart, replace or remove those nodes",
        table.keyspace, table.name
    );
    Error::new(kind, message)
}

/// Converts a server error into the TRUNCATE error that drivers expect.
fn to_truncate_error(error: Error) -> Error {
    match *error.kind {
        ErrorKind::Server => {
            Error::new(ErrorKind::Truncate, format!("Error during truncate: {}", error.message))
        }
        _ => error,
    }
}
