//! The all-at-once upgrade of a cluster whose feature level this build does not serve.
//!
//! ```text
//! Waiting    until every member responds. The old release can still open the directory
//! Committed  IDENTITY has the new level. Until every member has come this far
//! Complete   the node opens its engine, and then raises the level in the metadata log
//! ```
//!
//! No node therefore writes a new format while a member could still return to the old level.
//! docs/decisions/0026-all-at-once-upgrade.md covers the failures.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use helenus_cluster::legacy::{GetUpgradeStatus, UpgradeStage, UpgradeStatus};
use helenus_cluster::members::Member;
use helenus_cluster::state::ClusterState;
use helenus_internode::{BASE_LEVEL, Internode, Target};
use helenus_platform::Platform;
use parking_lot::Mutex;

use crate::config::Config;
use crate::data_dir::encryption::unlock;
use crate::data_dir::open::{DirectoryState, OpenError};
use crate::membership::Messaging;
use crate::membership::discovery::WaitLogger;

const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
const ROUND_INTERVAL: Duration = Duration::from_millis(500);

/// Serves this node's status and, if it needs an upgrade, waits until that is complete. Returns early
/// if a peer fences the node.
pub(crate) async fn await_upgrade(
    platform: &Platform,
    config: &Config,
    messaging: &Messaging,
    directory: &mut DirectoryState,
    on_wait: &mut (dyn FnMut(&str) + Send),
) -> Result<(), OpenError> {
    let DirectoryState { identity, metadata } = directory;
    let disk = platform.disk.as_ref();
    let internode = &*messaging.internode;
    let state = metadata.state();
    let needs_upgrade = metadata.needs_upgrade();
    let mut local = UpgradeStatus {
        cluster_id: identity.cluster_id,
        host_id: identity.host_id,
        stage: UpgradeStage::Waiting,
        epoch: state.epoch,
        members: Vec::new(),
        level: Some(BASE_LEVEL),
    };
    if state.feature_level >= BASE_LEVEL {
        local.stage = UpgradeStage::Complete;
    } else if !needs_upgrade || identity.required_level.level >= BASE_LEVEL {
        // A node that is not yet a member has no data to return to.
        local.stage = UpgradeStage::Committed;
    }
    if needs_upgrade {
        // A node that could not open its files must not count as present.
        unlock(disk, &state, identity.host_id).map_err(OpenError::DataKeys)?;
        local.members = required_members(&state, internode);
    }
    let published = Arc::new(Mutex::new(local.clone()));
    let served = published.clone();
    messaging.verbs.serve(move |_: GetUpgradeStatus, _, responder| {
        let status = served.lock().clone();
        responder.respond(status)
    });
    if !needs_upgrade {
        return Ok(());
    }

    let mut wait_logger = WaitLogger::new(on_wait);
    let mut statuses = Vec::new();
    while local.stage != UpgradeStage::Complete && internode.admission().local_fence().is_none() {
        // Every address may have changed. The seeds then learn the new ones, and pass them on.
        let seeds = messaging.resolve_seeds(config).await;
        let mut targets = BTreeSet::from_iter(seeds.addresses);
        for status in statuses.iter().chain([&local]) {
            targets.extend(status.members.iter().map(|member| member.internode_address));
        }
        targets.remove(&messaging.addresses.internode);
        statuses = query(internode, targets).await;
        statuses
            .retain(|status| status.cluster_id == local.cluster_id && status.level == local.level);
        local.members = required_members(&state, internode);
        statuses.push(local.clone());

        let missing = missing_members(&statuses, local.stage, &config.cluster.upgrade_without);
        if statuses.iter().any(|status| status.stage == UpgradeStage::Complete) {
            local.stage = UpgradeStage::Complete;
        } else if !missing.is_empty() {
            wait_logger.log(platform, describe_wait(local.stage, &missing));
        } else if local.stage == UpgradeStage::Waiting {
            local.stage = UpgradeStage::Committed;
        } else {
            local.stage = UpgradeStage::Complete;
        }
        if local.stage != UpgradeStage::Waiting && identity.required_level.level < BASE_LEVEL {
            identity.required_level = state.written_level();
            identity.store(disk, &config.data_dir).map_err(OpenError::Identity)?;
            tracing::info!("the upgrade has begun, and can no longer be rolled back");
        }
        *published.lock() = local.clone();
        if !missing.is_empty() && local.stage != UpgradeStage::Complete {
            platform.runtime.sleep(ROUND_INTERVAL).await;
        }
    }
    Ok(())
}

/// Returns the members, except those that are being replaced or removed, or were lost.
fn required_members(state: &ClusterState, internode: &Internode) -> Vec<Member> {
    let fenced = state.fenced_members();
    let mut members = Vec::new();
    for member in state.members.active().filter(|member| !fenced.contains_key(&member.host_id)) {
        let last_address = internode.admission().last_address(member.host_id);
        members.push(Member {
            internode_address: last_address.unwrap_or(member.internode_address),
            tokens: Vec::new(),
            token_steps: Vec::new(),
            ..Member::clone(member)
        });
    }
    members
}

async fn query(internode: &Internode, targets: BTreeSet<SocketAddr>) -> Vec<UpgradeStatus> {
    let deadline = internode.deadline(STATUS_TIMEOUT);
    let mut calls = Vec::new();
    for address in targets {
        let target = Target { address, host_id: None };
        calls.push(internode.call(&target, GetUpgradeStatus, deadline, None));
    }
    join_all(calls).await.into_iter().flatten().collect()
}

/// Returns the members that have not reached `stage`. Those in `dead` count only if they respond.
///
/// A node may have missed the last joins and removals, so the newest state decides who is a member.
fn missing_members<'a>(
    statuses: &'a [UpgradeStatus],
    stage: UpgradeStage,
    dead: &[String],
) -> Vec<&'a Member> {
    let with_members = statuses.iter().filter(|status| !status.members.is_empty());
    let newest = with_members.max_by_key(|status| status.epoch);
    let mut missing = Vec::new();
    for member in newest.iter().flat_map(|status| &status.members) {
        let is_missing = match statuses.iter().find(|status| status.host_id == member.host_id) {
            Some(status) => status.stage < stage,
            None => !dead.iter().any(|id| member.is_identified_by(id)),
        };
        if is_missing {
            missing.push(member);
        }
    }
    missing
}

fn describe_wait(stage: UpgradeStage, missing: &[&Member]) -> String {
    let describe = |member: &&Member| format!("{} ({})", member.internode_address, member.host_id);
    let members = missing.iter().map(describe).collect::<Vec<_>>().join(", ");
    let rollback = if stage == UpgradeStage::Waiting {
        "The old release can still be started on this node"
    } else {
        "This node can no longer return to the old release"
    };
    format!(
        "the upgrade needs these members: {members}. Start them with this release and \
         cluster.upgrade_all_at_once, or list the dead ones in cluster.upgrade_without on every \
         node. {rollback}"
    )
}

#[cfg(test)]
mod tests {
    use helenus_cluster::legacy::UpgradeStage::{Committed, Waiting};
    use helenus_cluster::members::MemberState;
    use helenus_gossip::{ClusterId, HostId};

    use super::*;

    fn member(number: u8) -> Member {
        let address = SocketAddr::from(([10, 0, 0, number], 7000));
        Member {
            host_id: HostId([number; 16]),
            internode_address: address,
            cql_address: address,
            data_center: "dc1".to_owned(),
            rack: "rack1".to_owned(),
            tokens: Vec::new(),
            state: MemberState::Normal,
            feature_level: 2,
            voter: true,
            replaces: None,
            token_steps: Vec::new(),
            name: None,
        }
    }

    fn status(number: u8, stage: UpgradeStage, epoch: u64, members: &[u8]) -> UpgradeStatus {
        let members = members.iter().copied().map(member).collect();
        let host_id = HostId([number; 16]);
        UpgradeStatus {
            cluster_id: ClusterId([9; 16]),
            host_id,
            stage,
            epoch,
            members,
            level: Some(BASE_LEVEL),
        }
    }

    fn missing(statuses: &[UpgradeStatus], stage: UpgradeStage, dead: &[&str]) -> Vec<u8> {
        let dead: Vec<String> = dead.iter().map(|id| (*id).to_owned()).collect();
        missing_members(statuses, stage, &dead).iter().map(|member| member.host_id.0[0]).collect()
    }

    #[test]
    fn newest_state_decides_who_is_missing() {
        // Node 1 has missed that node 3 left and node 4 joined.
        let statuses = [status(1, Waiting, 5, &[1, 2, 3]), status(2, Waiting, 9, &[1, 2, 4])];
        assert_eq!(missing(&statuses, Waiting, &[]), [4]);
    }

    #[test]
    fn member_that_responds_must_commit_even_if_it_is_listed_as_dead() {
        let statuses = [status(1, Committed, 5, &[1, 2, 3]), status(2, Waiting, 5, &[1, 2, 3])];
        assert_eq!(missing(&statuses, Waiting, &[]), [3]);
        assert_eq!(missing(&statuses, Committed, &[]), [2, 3]);
        assert_eq!(missing(&statuses, Committed, &["10.0.0.2", "10.0.0.3"]), [2]);
    }
}
