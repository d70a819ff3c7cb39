//! The readiness check.

use super::Node;
use super::cluster::local_state;
use helenus_cluster::members::MemberState;

impl Node {
    /// Returns a status message if the node serves clients as a normal cluster member.
    ///
    /// # Errors
    ///
    /// Returns the reason if the node is joining, leaving, drained, stopping, rejecting writes or
    /// not yet listening.
    pub fn readiness(&self) -> Result<String, String> {
        if self.is_stopping() {
            return Err("not ready: the node is stopping".to_owned());
        }
        if let Some(reason) = self.gossip().and_then(|gossip| gossip.fatal_error()) {
            return Err(format!("not ready: the node is shutting down: {reason}"));
        }
        match local_state(self) {
            None | Some(MemberState::Registered | MemberState::Joining) => {
                return Err("not ready: the node is joining its cluster".to_owned());
            }
            Some(MemberState::Leaving | MemberState::LeftRing) => {
                return Err("not ready: the node is leaving its cluster".to_owned());
            }
            Some(MemberState::Left) => {
                return Err("not ready: the node has left its cluster".to_owned());
            }
            Some(MemberState::Normal) => {}
        }
        if let Some(reason) = self.shared.faults.stopped() {
            return Err(format!(
                "not ready: the node stopped serving after a disk failure: {reason}"
            ));
        }
        if self.engine().is_drained() {
            return Err("not ready: the node is drained".to_owned());
        }
        if let Some(error) = self.engine().failure() {
            return Err(format!("not ready: the node rejects writes: {error}"));
        }
        if let Some(error) = self.engine().disk_full() {
            return Err(format!(
                "not ready: the disk is full, and writes are rejected until space is \
                 freed: {error}"
            ));
        }
        if self.shared.server_metrics.get().is_none() {
            return Err("not ready: the node is not listening for clients yet".to_owned());
        }
        let (name, clients) = (&self.config().cluster_name, self.shared.addresses.clients);
        Ok(format!("ready: a member of cluster {name}, serving clients on {clients}"))
    }
}
