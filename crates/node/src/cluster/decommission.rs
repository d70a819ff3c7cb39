//! Leaving the cluster for good, at an operator's word.

use std::time::Duration;

use super::start::own_state;
use crate::Node;
use helenus_cluster::members::{Member, MemberState};
use helenus_cluster::ring::Strategy;
use helenus_cluster::state::ClusterState;
use helenus_cluster::wait::within;
use helenus_common::error::{Error, Result};
use helenus_schema::KeyspaceKind;

/// How often it is said what is waited for.
const PATIENCE: Duration = Duration::from_secs(10);

impl Node {
    /// Hands this node's ranges to those who will have them, and leaves the cluster. Ready when it
    /// has left; the node ends by itself then.
    ///
    /// # Errors
    /// The node has no others, or, unless `force`, a keyspace could not keep all its replicas.
    pub async fn decommission(&self, force: bool) -> Result<()> {
        let (metadata, host) = (self.metadata(), self.identity().host_id);
        if self.gossip().is_none() {
            return Err(Error::invalid("this node has no others: there is nothing to leave"));
        }
        let may = move |now: &ClusterState| {
            let mut others = now.members.present().filter(|member| member.host_id != host);
            if !others.any(|other| other.state == MemberState::Normal) {
                return Err(Error::invalid(
                    "no other node is there that could take over what this one has: the last one of a \
                     cluster does not leave, it is stopped",
                ));
            }
            if force { Ok(()) } else { check_replicas(now, &host) }
        };
        metadata.set_member_state_if(host, MemberState::Leaving, may).await?;
        tracing::info!("leaving the cluster: its ranges move to the other nodes");
        loop {
            let epoch = metadata.signal().epoch();
            match own_state(self) {
                None | Some(MemberState::Left) => return Ok(()),
                Some(MemberState::Leaving | MemberState::Released) => {}
                Some(_) => return Err(Error::server("the leaving was called off")),
            }
            if self.is_stopping() {
                return Err(Error::server("the node stops; it goes on leaving when it is started"));
            }
            let moved = metadata.signal().wait_past(epoch);
            if within(&self.world().runtime, Some(PATIENCE), moved).await.is_none() {
                tracing::info!("leaving: the other nodes are receiving its data");
            }
        }
    }
}

impl Node {
    /// Removes another node that is lost for good, and was about to join or to leave: until then writes
    /// may wait for it, and others that join or leave.
    ///
    /// # Errors
    /// There is no such member, it is up, or it owns ranges.
    pub async fn remove_node(&self, name: &str) -> Result<()> {
        let host = self.member_named(name)?;
        if host == self.identity().host_id {
            return Err(Error::invalid("a node does not remove itself: `helenus decommission`"));
        }
        if self.liveness().is_up(&host) {
            return Err(Error::invalid(format!(
                "{name} is up: it leaves in good order with `helenus decommission` there"
            )));
        }
        self.metadata().remove_lost(host).await?;
        tracing::warn!(node = name, "an operator has removed a node that was lost");
        Ok(())
    }
}

/// Whether every keyspace keeps as many replicas as it asks for without this node.
fn check_replicas(state: &ClusterState, host: &[u8; 16]) -> Result<()> {
    let stays = |member: &&std::sync::Arc<Member>| {
        member.host_id != *host && member.state == MemberState::Normal
    };
    let left: Vec<_> = state.members.present().filter(stays).collect();
    for keyspace in state.schema.keyspaces().values() {
        if keyspace.kind != KeyspaceKind::User {
            continue;
        }
        let Ok(strategy) = Strategy::parse(&keyspace.options.replication) else { continue };
        let short = match &strategy {
            Strategy::Simple { factor } if *factor > left.len() => Some((*factor, left.len())),
            Strategy::NetworkTopology { factors } => factors.iter().find_map(|(name, factor)| {
                let own = state.members.get(host).is_some_and(|own| own.data_center == *name);
                let count = left.iter().filter(|member| member.data_center == *name).count();
                (own && *factor > count).then_some((*factor, count))
            }),
            _ => None,
        };
        if let Some((factor, left)) = short {
            return Err(Error::invalid(format!(
                "keyspace {} is to have {factor} replicas, and {left} nodes would be left for them: \
                 lower its replication or add a node first, or leave all the same with --force",
                keyspace.name
            )));
        }
    }
    Ok(())
}
