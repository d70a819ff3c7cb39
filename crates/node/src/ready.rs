//! Whether the node is a member of its cluster that serves clients.

use super::Node;
use super::cluster::own_state;
use helenus_cluster::members::MemberState;

impl Node {
    /// A sentence: that the node is ready for clients, or why it is not.
    ///
    /// # Errors
    /// It joins, leaves, is drained, stops, refuses writes, or does not listen.
    pub fn readiness(&self) -> Result<String, String> {
        if self.is_stopping() {
            return Err("not ready: the node is stopping".to_owned());
        }
        if let Some(why) = self.gossip().and_then(|gossip| gossip.fatal()) {
            return Err(format!("not ready: the node must end: {why}"));
        }
        match own_state(self) {
            None | Some(MemberState::Arriving | MemberState::Joining) => {
                return Err("not ready: the node is joining its cluster".to_owned());
            }
            Some(MemberState::Leaving | MemberState::Released) => {
                return Err("not ready: the node is leaving its cluster".to_owned());
            }
            Some(MemberState::Left) => {
                return Err("not ready: the node has left its cluster".to_owned());
            }
            Some(MemberState::Normal) => {}
        }
        if let Some(why) = self.shared.faults.stopped() {
            return Err(format!("not ready: the node serves nobody, since its disk failed: {why}"));
        }
        if self.engine().is_drained() {
            return Err("not ready: the node is drained".to_owned());
        }
        if let Some(error) = self.engine().failure() {
            return Err(format!("not ready: the node refuses writes: {error}"));
        }
        if let Some(error) = self.engine().disk_full() {
            return Err(format!(
                "not ready: the disk is full, and the node refuses writes until there is room: \
                 {error}"
            ));
        }
        if self.shared.serving.get().is_none() {
            return Err("not ready: the node does not listen for clients yet".to_owned());
        }
        let (name, clients) = (&self.config().cluster_name, self.shared.own.clients);
        Ok(format!("ready: a member of cluster {name} that serves clients on {clients}"))
    }
}
