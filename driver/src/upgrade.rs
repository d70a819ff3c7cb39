//! Finalization of an upgrade of an embedded database.

use helenus_platform::runtime::block_on;

use crate::error::{Error, ErrorKind, Result};
use crate::{Session, blocking};

impl Session {
    /// Turns on the features of this release in a data directory that an older one created, like
    /// `helenus finalizeupgrade`. Returns whether an upgrade was pending.
    ///
    /// Until then, the previous version of your program can still open the directory. Afterwards it
    /// cannot, so call this once you will not roll back. A new directory needs no call.
    ///
    /// A directory of a release before 0.11, or one that 0.11 has not finalized, opens only with
    /// `cluster.upgrade_all_at_once` in the [`Config`](crate::Config). That cannot be rolled back.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] unless the session is from [`Session::open`].
    pub async fn finalize_upgrade(&self) -> Result<bool> {
        let Some(embedded) = self.as_embedded() else {
            let message = "a cluster's upgrade is finalized with `helenus finalizeupgrade`";
            return Err(Error::new(ErrorKind::Invalid, message));
        };
        let node = embedded.persistent_node()?;
        let metadata = node.metadata();
        let tables = [(metadata.host_id(), node.managed().tables_with_future_timestamps())];
        match metadata.finalize_upgrade(&tables.into()).await {
            Ok(finalization) => Ok(finalization.level > finalization.previous_level),
            Err(error) => Err(Error::with_source(ErrorKind::Failed, error.to_string(), error)),
        }
    }
}

impl blocking::Session {
    /// Blocking version of [`Session::finalize_upgrade`].
    ///
    /// # Errors
    ///
    /// Returns the same errors as the async version.
    pub fn finalize_upgrade(&self) -> Result<bool> {
        block_on(self.session.finalize_upgrade())
    }
}
