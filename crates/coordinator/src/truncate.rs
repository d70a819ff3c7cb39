//! TRUNCATE: an entry of the metadata log, after which each replica removes the rows that it has.
//!
//! A node that has not heard of it still reads them. So a truncation is done once a majority of the
//! replicas of every range has carried it out: they refuse reads that were placed before it
//! (`replica_read.rs`), and no quorum is without one of them.

use helenus_cluster::change::Change;
use helenus_cluster::metadata::Changed;
use helenus_cluster::state::ClusterState;
use helenus_common::error::{Error, ErrorKind, Result};
use helenus_schema::Table;

use super::coverage;
use super::placement::Placement;
use super::requests::Coordinator;

impl Coordinator {
    /// Has the truncation committed that `plan` plans, and carried out by all members that are up.
    ///
    /// # Errors
    /// Those of `plan`; unavailable, and nothing is decided, if of the replicas of a range no majority
    /// is up; a truncate error if it could not be decided in time, or is decided and not confirmed by
    /// such a majority.
    pub async fn truncate(
        &self,
        table: &Table,
        plan: impl FnMut(&ClusterState) -> Result<Vec<Change>> + Send,
    ) -> Result<Changed> {
        let before = self.metadata.state();
        if let Some(keyspace) = before.schema.keyspace(&table.keyspace) {
            self.check_majorities(&before, keyspace.id, |host| self.is_member_up(host))?;
        }
        let changed = self.metadata.change_within(self.timeouts.truncate, plan).await;
        let changed = changed.map_err(of_truncate)?;
        let Some(keyspace) = changed.state.schema.keyspace(&table.keyspace) else {
            return Ok(changed);
        };
        let has_heard =
            |host: &[u8; 16]| !changed.behind.contains(host) && !changed.away.contains(host);
        let mut heard = self.check_majorities(&changed.state, keyspace.id, has_heard);
        if let Some(before) = changed.state.before_handover() {
            // Who has not heard of new owners either asks those before.
            let placement = Placement::new(&before, keyspace, &self.metadata.host_id());
            heard = heard.and(coverage::check_majorities(&placement, has_heard));
        }
        if heard.is_err() {
            let unheard = changed.behind.iter().chain(&changed.away);
            let unheard = unheard.map(|host| uuid::Uuid::from_bytes(*host).to_string());
            return Err(of_truncate(Error::server(format!(
                "it is decided, but too few replicas have confirmed it, and reads can still find rows \
                 until these hosts hear of it: {}",
                unheard.collect::<Vec<_>>().join(", ")
            ))));
        }
        Ok(changed)
    }
}

/// What the cluster could not do or decide, as drivers know it of TRUNCATE.
fn of_truncate(error: Error) -> Error {
    match *error.kind {
        ErrorKind::Server => {
            Error::new(ErrorKind::Truncate, format!("Error during truncate: {}", error.message))
        }
        _ => error,
    }
}
