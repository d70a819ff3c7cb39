//! The `decommission` and `removenode` operations.

use std::time::Duration;

use super::start::local_state;
use crate::Node;
use helenus_cluster::members::{Member, MemberState};
use helenus_cluster::ring::Strategy;
use helenus_cluster::state::ClusterState;
use helenus_cluster::wait::with_timeout;
use helenus_common::HostId;
use helenus_common::error::{Error, Result};
use helenus_schema::KeyspaceKind;

const PROGRESS_LOG_INTERVAL: Duration = Duration::from_secs(10);

impl Node {
    /// Streams this node's ranges to their new replicas and leaves the cluster.
    ///
    /// Completes once the node has left, after which it shuts down.
    ///
    /// # Errors
    ///
    /// Fails if there is no other normal node or, unless `force` is set, if fewer nodes would
    /// remain than a keyspace's replication factor.
    pub async fn decommission(&self, force: bool) -> Result<()> {
        let (metadata, host) = (self.metadata(), self.identity().host_id);
        if self.gossip().is_none() {
            return Err(Error::invalid("cannot decommission a standalone node"));
        }
        let precondition = move |state: &ClusterState| {
            let mut others = state.members.active().filter(|member| member.host_id != host);
            if !others.any(|other| other.state == MemberState::Normal) {
                return Err(Error::invalid(
                    "cannot decommission the last normal node of a cluster: stop it instead",
                ));
            }
            if force { Ok(()) } else { check_replicas(state, &host) }
        };
        metadata.set_member_state_if(host, MemberState::Leaving, precondition).await?;
        tracing::info!("decommission started");
        loop {
            let epoch = metadata.signal().epoch();
            match local_state(self) {
                None | Some(MemberState::Left) => return Ok(()),
                Some(MemberState::Leaving | MemberState::LeftRing) => {}
                Some(_) => return Err(Error::server("decommission was aborted")),
            }
            if self.is_stopping() {
                return Err(Error::server(
                    "the node is stopping; decommission resumes after restart",
                ));
            }
            let changed = metadata.signal().wait_past(epoch);
            if with_timeout(&self.platform().runtime, Some(PROGRESS_LOG_INTERVAL), changed)
                .await
                .is_none()
            {
                tracing::info!("decommission streaming in progress");
            }
        }
    }
}

impl Node {
    /// Removes a dead node that was joining or leaving. Until it is removed, it can block writes
    /// and other range movements.
    ///
    /// # Errors
    ///
    /// Fails if the member is unknown, is up or owns ranges.
    pub async fn remove_node(&self, name: &str) -> Result<()> {
        let host = self.resolve_member(name)?;
        if host == self.identity().host_id {
            return Err(Error::invalid("cannot remove the local node: use `helenus decommission`"));
        }
        if self.liveness().is_up(&host) {
            return Err(Error::invalid(format!(
                "{name} is up: run `helenus decommission` on that node instead"
            )));
        }
        self.metadata().remove_dead_member(host).await?;
        tracing::warn!(node = name, "dead node removed by operator");
        Ok(())
    }
}

/// Checks that every keyspace can still satisfy its replication factor without `host`.
fn check_replicas(state: &ClusterState, host: &HostId) -> Result<()> {
    let remains = |member: &&std::sync::Arc<Member>| {
        member.host_id != *host && member.state == MemberState::Normal
    };
    let remaining: Vec<_> = state.members.active().filter(remains).collect();
    for keyspace in state.schema.keyspaces().values() {
        if keyspace.kind != KeyspaceKind::User {
            continue;
        }
        let Ok(strategy) = Strategy::parse(&keyspace.options.replication) else { continue };
        let shortfall = match &strategy {
            Strategy::Simple { factor } if *factor > remaining.len() => {
                Some((*factor, remaining.len()))
            }
            Strategy::NetworkTopology { factors } => factors.iter().find_map(|(name, factor)| {
                let own = state.members.get(host).is_some_and(|own| own.data_center == *name);
                let count = remaining.iter().filter(|member| member.data_center == *name).count();
                (own && *factor > count).then_some((*factor, count))
            }),
            _ => None,
        };
        if let Some((factor, remaining)) = shortfall {
            return Err(Error::invalid(format!(
                "keyspace {} has replication factor {factor}, but only {remaining} nodes would \
                 remain: lower the replication factor, add a node or use --force",
                keyspace.name
            )));
        }
    }
    Ok(())
}
