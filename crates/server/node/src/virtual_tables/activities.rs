//! `system_views.streaming`, `repairs` and `repair_sessions`.
//!
//! The columns for phases and options that Helenus lacks are null.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use helenus_cluster::metadata::Metadata;
use helenus_cluster::state::ClusterState;
use helenus_gossip::HostId;
use helenus_jobs::activity::{Activity, ActivityState};
use helenus_query::virtual_table::VirtualRow;
use helenus_repair::streaming::StreamService;
use helenus_repair::{KeyspaceRepair, RepairScope, RepairService};
use helenus_schema::Table;
use helenus_schema::system::values::{Cell, bigint, boolean, float, int, list, text, texts, uuid};
use helenus_storage::model::{KeyspaceId, Token};

use super::{named_row, number, timestamp};
use crate::reports::task_id;

type NamedCells = Vec<(&'static str, Cell)>;

pub(super) fn streaming(table: &Table, streams: &StreamService) -> Vec<VirtualRow> {
    let mut rows = Vec::new();
    for activity in streams.reports() {
        let stream = &activity.details;
        let sent = |count| number(if stream.is_sender { count } else { 0 });
        let received = |count| number(if stream.is_sender { 0 } else { count });
        let mut cells = status_cells(&activity, activity.state, "start");
        cells.extend([
            ("id", uuid(task_id(activity.started_at_micros, activity.id))),
            ("operation", text(stream.operation)),
            // The receiver starts every stream.
            ("follower", boolean(stream.is_sender)),
            ("peers", texts(stream.peer.map(endpoint))),
            ("bytes_sent", sent(stream.bytes)),
            ("files_sent", sent(stream.files)),
            ("bytes_received", received(stream.bytes)),
            ("files_received", received(stream.files)),
            ("status_init_timestamp", timestamp(activity.started_at_micros)),
            ("status_start_timestamp", timestamp(activity.started_at_micros)),
        ]);
        let ended_at = timestamp(activity.updated_at_micros);
        match activity.state {
            // The sender encodes files on demand, so the totals are known only at the end.
            ActivityState::Succeeded => cells.extend([
                ("status_success_timestamp", ended_at),
                ("progress_percentage", float(100.0)),
                ("bytes_to_send", sent(stream.bytes)),
                ("files_to_send", sent(stream.files)),
                ("bytes_to_receive", received(stream.bytes)),
                ("files_to_receive", received(stream.files)),
            ]),
            ActivityState::Failed => cells.push(("status_failure_timestamp", ended_at)),
            ActivityState::Running | ActivityState::Skipped => {}
        }
        rows.push(named_row(table, cells));
    }
    rows
}

/// Returns one row per keyspace of each repair, because a repair in Cassandra has one keyspace.
pub(super) fn repairs(
    table: &Table,
    service: &RepairService,
    metadata: &Metadata,
) -> Vec<VirtualRow> {
    let cluster = metadata.state();
    let mut sessions: BTreeMap<_, BTreeSet<(i64, u64)>> = BTreeMap::new();
    for job in service.job_reports() {
        let repair = (job.details.repair_id, job.details.keyspace_id);
        sessions.entry(repair).or_default().insert((job.started_at_micros, job.id));
    }
    let mut rows = Vec::new();
    for activity in service.reports() {
        let repair = &activity.details;
        for (&id, keyspace) in &repair.keyspaces {
            let state = match activity.state {
                ActivityState::Succeeded if keyspace.participants.is_empty() => {
                    ActivityState::Skipped
                }
                state => state,
            };
            let sessions = sessions.remove(&(activity.id, id)).unwrap_or_default();
            let sessions = sessions.into_iter().map(|(start, job)| uuid(task_id(start, job)));
            let mut cells = status_cells(&activity, state, "repair_start");
            cells.extend(phase_cells(&activity, state));
            cells.extend(keyspace_cells(&cluster, metadata.host_id(), keyspace));
            cells.extend(option_cells(&cluster, &repair.options));
            cells.extend([
                ("id", repair_id(activity.started_at_micros, activity.id, id)),
                ("command_id", i32::try_from(repair.task.0).ok().and_then(int)),
                ("sessions", list(sessions)),
                ("state_repair_start_timestamp", timestamp(activity.started_at_micros)),
            ]);
            if let Some(ranges) = &repair.ranges {
                let ranges = ranges.iter().filter(|(keyspace, ..)| *keyspace == id);
                let ranges = texts(ranges.map(|&(_, first, last)| ring_range((first, last))));
                cells.push(("ranges", list([ranges])));
            }
            rows.push(named_row(table, cells));
        }
    }
    rows
}

pub(super) fn repair_sessions(
    table: &Table,
    service: &RepairService,
    metadata: &Metadata,
) -> Vec<VirtualRow> {
    let cluster = metadata.state();
    let mut rows = Vec::new();
    for activity in service.job_reports() {
        let job = &activity.details;
        let mut cells = status_cells(&activity, activity.state, "jobs_start");
        cells.extend(phase_cells(&activity, activity.state));
        cells.extend(keyspace_cells(&cluster, metadata.host_id(), &job.keyspace));
        cells.extend([
            ("id", uuid(task_id(activity.started_at_micros, activity.id))),
            ("repair_id", repair_id(job.repair_started_at_micros, job.repair_id, job.keyspace_id)),
            ("ranges", texts(job.ranges.iter().copied().map(ring_range))),
            ("state_jobs_start_timestamp", timestamp(activity.started_at_micros)),
        ]);
        rows.push(named_row(table, cells));
    }
    rows
}

fn repair_id(started_at_micros: i64, activity_id: u64, keyspace: KeyspaceId) -> Cell {
    uuid(task_id(started_at_micros, (activity_id << 32) | u64::from(keyspace.0)))
}

/// `running_status` is Cassandra's name of the phase in which the work is done.
fn status_cells<T>(
    activity: &Activity<T>,
    state: ActivityState,
    running_status: &str,
) -> NamedCells {
    let (status, message_column) = match state {
        ActivityState::Running => (running_status, "success_message"),
        ActivityState::Succeeded => ("success", "success_message"),
        ActivityState::Skipped => ("skipped", "success_message"),
        ActivityState::Failed => ("failure", "failure_cause"),
    };
    vec![
        ("status", text(status)),
        (message_column, activity.message.as_ref().and_then(text)),
        ("duration_millis", i64::try_from(activity.elapsed.as_millis()).ok().and_then(bigint)),
        ("last_updated_at", timestamp(activity.updated_at_micros)),
    ]
}

fn phase_cells<T>(activity: &Activity<T>, state: ActivityState) -> NamedCells {
    let ended_at = |outcome| {
        if state == outcome { timestamp(activity.updated_at_micros) } else { None }
    };
    vec![
        ("completed", boolean(state != ActivityState::Running)),
        ("state_init_timestamp", timestamp(activity.started_at_micros)),
        ("state_start_timestamp", timestamp(activity.started_at_micros)),
        ("state_success_timestamp", ended_at(ActivityState::Succeeded)),
        ("state_skipped_timestamp", ended_at(ActivityState::Skipped)),
        ("state_failure_timestamp", ended_at(ActivityState::Failed)),
    ]
}

/// As in Cassandra, the participants exclude the coordinator. Dropped tables are omitted.
fn keyspace_cells(cluster: &ClusterState, local: HostId, keyspace: &KeyspaceRepair) -> NamedCells {
    let tables = keyspace.tables.iter().filter_map(|id| cluster.schema.table_by_id(id));
    let peers = keyspace.participants.iter().filter(|host| **host != local);
    vec![
        ("keyspace_name", text(&keyspace.name)),
        ("table_names", texts(tables.map(|table| &table.name))),
        ("participants", endpoints(cluster, peers)),
    ]
}

fn option_cells(cluster: &ClusterState, options: &RepairScope) -> NamedCells {
    let (repair_type, preview_kind) = match (options.is_preview, options.is_full) {
        (true, true) => ("preview full", "ALL"),
        (true, false) => ("preview unrepaired", "UNREPAIRED"),
        (false, true) => ("full", "NONE"),
        (false, false) => ("incremental", "NONE"),
    };
    let range = options.token_range.map(|(start, end)| format!("({start},{end}]"));
    vec![
        ("type", text(repair_type)),
        ("options_preview_kind", text(preview_kind)),
        ("options_incremental", boolean(!options.is_full)),
        ("options_primary_range", boolean(options.primary_only)),
        ("options_force_repair", boolean(options.force)),
        ("options_subrange_repair", boolean(range.is_some())),
        ("options_ranges", texts(range)),
        ("options_hosts", endpoints(cluster, options.hosts.iter().flatten())),
    ]
}

/// Formats an inclusive range as `(start,end]`.
fn ring_range((first, last): (Token, Token)) -> String {
    format!("({},{}]", first.0.saturating_sub(1), last.0)
}

/// Formats an address as Cassandra does.
fn endpoint(address: SocketAddr) -> String {
    format!("/{address}")
}

fn endpoints<'a>(cluster: &ClusterState, hosts: impl Iterator<Item = &'a HostId>) -> Cell {
    let name = |host: &HostId| match cluster.members.get(host) {
        Some(member) => endpoint(member.internode_address),
        None => host.to_string(),
    };
    texts(hosts.map(name).collect::<BTreeSet<String>>())
}
