//! Records in the metadata log which replicas have missed writes that no hint will deliver.
//!
//! A report is kept in the `REPAIR` file until its replica is up, and is committed then. The need
//! for repair therefore survives restarts and the loss of the Raft majority.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use helenus_cluster::change::Change;
use helenus_cluster::raft::Role;
use helenus_cluster::state::ClusterState;
use helenus_gossip::HostId;

use super::RepairService;
use super::error::{RepairError, Result};
use super::scheduler::departed_members;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Limits the metadata log entries of a node that loses hints continuously.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// Runs until the service stops. Blocks on disk I/O.
pub(super) async fn run(service: &RepairService) {
    let mut next_report = Duration::ZERO;
    let mut is_failing = false;
    let mut tracked_schema = Arc::new(helenus_schema::Schema::new());
    loop {
        let is_final = service.cluster.tasks.sleep(POLL_INTERVAL).await.is_err();
        let schema = service.metadata().schema();
        service.track_tables(&tracked_schema, &schema);
        tracked_schema = schema;
        let lost = service.context.hints.take_lost_targets();
        let stored = service.state_file.update(|state| state.unreported.extend(&lost));
        if let Err(error) = &stored {
            if !is_failing {
                tracing::warn!(%error, "cannot store which replicas need repair, retrying");
            }
            for host in lost.iter() {
                service.context.hints.record_lost(*host);
            }
        }
        is_failing = stored.is_err();
        if is_final {
            return;
        }
        let hosts = reportable(service, stored.map_or(lost, |state| state.unreported));
        if hosts.is_empty() || service.clock().monotonic() < next_report {
            continue;
        }
        if let Err(error) = report(service, &hosts).await {
            tracing::info!(%error, "cannot record which replicas need repair, retrying");
        }
        next_report = service.clock().monotonic() + REPORT_INTERVAL;
    }
}

/// Returns the hosts to report now. The leader adds the members that have left, whose hints may be
/// lost.
fn reportable(service: &RepairService, mut hosts: BTreeSet<HostId>) -> BTreeSet<HostId> {
    let state = service.metadata().state();
    let raft = service.metadata().raft_status();
    hosts.retain(|host| {
        raft.leader.is_some() && (service.cluster.is_up(host) || state.members.has_left(host))
    });
    if raft.role == Role::Leader {
        let departed = departed_members(&state).into_iter();
        hosts.extend(departed.filter(|host| state.replica_repairs.needed_at(host).is_none()));
    }
    hosts
}

async fn report(service: &RepairService, hosts: &BTreeSet<HostId>) -> Result<()> {
    let at = service.now_seconds();
    let plan = |_: &ClusterState| {
        Ok::<_, RepairError>(hosts.iter().map(|&host| Change::RepairNeeded { host, at }).collect())
    };
    service.cluster.tasks.unless_stopped(service.metadata().change(plan)).await??;
    for host in hosts {
        tracing::info!(peer = service.describe(host), "writes may have been missed, repair needed");
    }
    service.state_file.update(|state| state.unreported.retain(|host| !hosts.contains(host)))?;
    Ok(())
}
