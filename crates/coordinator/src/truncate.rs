//! TRUNCATE: a metadata log entry that makes each replica discard a table's rows.
//!
//! A node that has not applied it still returns the rows. A truncation is therefore complete once a
//! majority of every range's replicas has applied it: they reject reads planned earlier
//! (`ReplicaReader`), and every quorum includes one of them.

use helenus_cluster::change::Change;
use helenus_cluster::consistency_level;
use helenus_cluster::metadata::ChangeOutcome;
use helenus_cluster::placement::Placement;
use helenus_cluster::state::ClusterState;
use helenus_common::error::{Error, ErrorKind, Result};
use helenus_gossip::HostId;
use helenus_schema::Table;

use super::requests::Coordinator;

impl Coordinator {
    /// Commits the truncation produced by `plan` and waits for all live members to apply it.
    ///
    /// # Errors
    ///
    /// Propagates errors from `plan`. Returns Unavailable, with nothing committed, if some range
    /// has no live majority. Returns a truncate error if the commit times out or a majority does
    /// not confirm it.
    pub async fn truncate(
        &self,
        table: &Table,
        plan: impl FnMut(&ClusterState) -> Result<Vec<Change>> + Send,
    ) -> Result<ChangeOutcome> {
        let previous_state = self.metadata.state();
        if let Some(keyspace) = previous_state.schema.keyspace(&table.keyspace) {
            self.locator.check_majorities(&previous_state, keyspace.id, |host| {
                self.locator.is_member_up(host)
            })?;
        }
        let changed = self.metadata.change_with_timeout(self.timeouts.truncate, plan).await;
        let changed = changed.map_err(to_truncate_error)?;
        let Some(keyspace) = changed.state.schema.keyspace(&table.keyspace) else {
            return Ok(changed);
        };
        let has_applied =
            |host: &HostId| !changed.lagging.contains(host) && !changed.down.contains(host);
        let mut confirmation =
            self.locator.check_majorities(&changed.state, keyspace.id, has_applied);
        if let Some(previous_state) = changed.state.before_transition() {
            // Nodes that have not seen the ownership change still read from the previous replicas.
            let placement = Placement::new(&previous_state, keyspace, &self.metadata.host_id());
            confirmation =
                confirmation.and(consistency_level::check_majorities(&placement, has_applied));
        }
        if confirmation.is_err() {
            let unconfirmed = changed.lagging.iter().chain(&changed.down);
            let unconfirmed = unconfirmed.map(HostId::to_string);
            return Err(to_truncate_error(Error::server(format!(
                "the truncation is committed, but too few replicas have confirmed it; \
                 reads may return rows until these hosts apply it: {}",
                unconfirmed.collect::<Vec<_>>().join(", ")
            ))));
        }
        Ok(changed)
    }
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
