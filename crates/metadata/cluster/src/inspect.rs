//! Text dumps of `IDENTITY` and the metadata log files, for `helenus inspect`.

use std::path::Path;
use std::sync::Arc;

use helenus_gossip::HostId;
use helenus_platform::disk::Disk;
use helenus_platform::encryption::{KeyId, WrappedKey};
use helenus_schema::Table;

use super::change::{Change, decode_payload};
use super::error::StateError;
use super::identity::{Identity, IdentityError};
use super::members::Member;
use super::metadata_log::{self, MetadataLogError};
use super::operation::TopologyOperation;
use super::raft::{Config, Entry, Snapshot};
use super::state::EncodedState;

/// Describes the identity of the data directory `dir`.
///
/// # Errors
///
/// Fails if the file is corrupt or has an unsupported version.
pub fn identity(
    disk: &dyn Disk,
    dir: &Path,
    emit: &mut dyn FnMut(&str),
) -> Result<(), IdentityError> {
    let Some(identity) = Identity::load(disk, dir)? else { return Ok(()) };
    emit(&format!("identity of host {}", identity.host_id));
    emit(&format!("  cluster            {}", identity.cluster_id));
    emit(&format!("  counter generation {}", identity.counter_generation));
    emit(&format!("  timestamp ceiling  {} µs", identity.timestamp_ceiling));
    emit(&format!("  metadata epoch     {}", identity.metadata_epoch));
    emit(&format!("  gossip generation  {}", identity.gossip_generation));
    emit(&format!("  announced          {}", identity.announced_generation));
    emit(&format!("  stopped cleanly    {}", identity.stopped_cleanly));
    let tokens: Vec<String> = identity.tokens.iter().map(ToString::to_string).collect();
    emit(&format!("  tokens             {}", tokens.join(" ")));
    Ok(())
}

/// Describes one metadata log or snapshot file.
///
/// # Errors
///
/// Fails if the file is corrupt or has an unsupported version.
pub fn metadata(
    disk: &Arc<dyn Disk>,
    path: &Path,
    emit: &mut dyn FnMut(&str),
) -> Result<(), MetadataLogError> {
    let (cluster, contents) = metadata_log::read(disk.as_ref(), path)?;
    let base = contents.log.base_index();
    emit(&format!("metadata of cluster {cluster}, from epoch {base}"));
    if let Some(Snapshot { state, term, config, .. }) = &contents.snapshot {
        emit(&format!("  state at epoch {base}, term {term}, {} bytes", state.len()));
        describe_config(config, emit);
        let mut decoded = EncodedState::read(state);
        let views = decoded.as_mut().ok().and_then(|state| state.views.take());
        describe_changes(decoded.map(|state| state.changes), emit);
        for (view, view_state) in views.unwrap_or_default() {
            emit(&format!("    view {view:?}: {view_state:?}"));
        }
        return Ok(());
    }
    for entry @ Entry { index, term, payload, .. } in contents.log.entries_from(base + 1) {
        emit(&format!("  epoch {index}, term {term}, {} bytes", payload.len()));
        for config in entry.config.iter() {
            describe_config(config, emit);
        }
        if entry.payload.is_empty() {
            emit("    no-op (start of a leader's term)");
        } else {
            describe_changes(decode_payload(&entry.payload).map(|(_, changes)| changes), emit);
        }
    }
    let voted_for = contents.vote.voted_for.map_or("none".to_owned(), |host| host.to_string());
    emit(&format!("  voted for {voted_for} in term {}", contents.vote.term));
    emit(&format!("  committed up to epoch {}", contents.commit_index));
    Ok(())
}

/// Returns the wrapped data keys in one metadata log or snapshot file.
///
/// # Errors
///
/// Fails if the file is corrupt or has an unsupported version.
pub fn data_keys(disk: &dyn Disk, path: &Path) -> Result<Vec<WrappedKey>, MetadataLogError> {
    let (_, contents) = metadata_log::read(disk, path)?;
    let mut changes = Vec::new();
    if let Some(snapshot) = &contents.snapshot {
        changes =
            EncodedState::read(&snapshot.state).map(|state| state.changes).unwrap_or_default();
    }
    for entry in contents.log.entries_from(contents.log.base_index() + 1) {
        changes.extend(decode_payload(&entry.payload).unwrap_or_default().1);
    }
    let mut keys = Vec::new();
    for change in changes {
        if let Change::DataKeys(data_keys) = change {
            keys.extend(data_keys.0);
        }
    }
    Ok(keys)
}

fn describe_config(config: &Config, emit: &mut dyn FnMut(&str)) {
    for (role, hosts) in [("voters", &config.voters), ("learners", &config.learners)] {
        if !hosts.is_empty() {
            let hosts: Vec<String> = hosts.iter().map(HostId::to_string).collect();
            emit(&format!("    {role} {}", hosts.join(" ")));
        }
    }
}

fn describe_changes(changes: Result<Vec<Change>, StateError>, emit: &mut dyn FnMut(&str)) {
    match changes {
        Ok(changes) => changes.iter().for_each(|change| describe_change(change, emit)),
        Err(error) => emit(&format!("    unreadable: {error}")),
    }
}

fn describe_change(change: &Change, emit: &mut dyn FnMut(&str)) {
    match change {
        Change::Schema(change) => describe_schema_change(change, emit),
        Change::Role(change) => emit(&format!("    {change}")),
        Change::MemberLost { host } => emit(&format!("    member {host} declared lost")),
        Change::MasterKey { host, key } => {
            let key = key.map_or("none".to_owned(), |key| KeyId(key).to_string());
            emit(&format!("    master key of {host}: {key}"));
        }
        Change::DataKeys(keys) => {
            for key in &keys.0 {
                emit(&format!("    data key {}, wrapped by master key {}", key.id(), key.master()));
            }
        }
        Change::MemberAuthenticator { host, authenticator } => {
            emit(&format!("    authenticator of {host}: {authenticator}"));
        }
        Change::RequiredAuthenticator(name) => emit(&format!("    required authenticator: {name}")),
        Change::FenceViews { views, micros } => {
            emit(&format!("    fence views {views:?} at {micros} µs"));
        }
        Change::SingleCopy => emit("    single-copy mode"),
        Change::LoadCopy { table, copy } => emit(&format!("    load {copy:?} into {table:?}")),
        Change::Transactions(change) => emit(&format!("    transactions: {change:?}")),
        Change::ViewBuild(change) => emit(&format!("    view build: {change:?}")),
        Change::FeatureLevel(level, _) => emit(&format!("    feature level {level}")),
        Change::StreamingComplete { host, ring_epoch } => {
            emit(&format!("    member {host} finished streaming for ring epoch {ring_epoch}"));
        }
        Change::SuspendReceiver { host } => emit(&format!("    receiver {host} suspended")),
        Change::AdmitReceiver { host } => emit(&format!("    receiver {host} admitted")),
        Change::RangesSkipped(ranges) => {
            emit(&format!("    member {} skipped ranges of {:?}", ranges.host, ranges.keyspace));
        }
        Change::SkippedRangesRepaired(ranges) => {
            emit(&format!("    member {} repaired ranges of {:?}", ranges.host, ranges.keyspace));
        }
        Change::ReplicationChangeComplete { keyspace } => {
            emit(&format!("    keyspace {keyspace:?} completed its replication change"));
        }
        Change::TransitionComplete { start_epoch } => {
            emit(&format!("    ownership transition from epoch {start_epoch} complete"));
        }
        Change::PutOperation(TopologyOperation { id, kind, phase, is_forced }) => {
            let forced = if *is_forced { ", forced" } else { "" };
            emit(&format!("    operation {id}: {}, {phase}{forced}", kind.name()));
        }
        Change::RangesStreamed(checkpoint) => {
            let key = checkpoint.key;
            let count = checkpoint.tokens.len();
            emit(&format!("    member {} streamed {count} ranges of {:?}", key.host, key.keyspace));
        }
        Change::Repaired { tables, tokens, repaired_at } => {
            let tokens: Vec<(i64, i64)> = tokens.iter().map(|(a, b)| (a.0, b.0)).collect();
            emit(&format!("    repaired {tables:?} at {repaired_at} s, token ranges {tokens:?}"));
        }
        Change::RangesRepaired { tables, ranges } => {
            emit(&format!("    repaired tables {tables:?} in {ranges:?}"));
        }
        Change::RangesFullyRepaired { tables, ranges } => {
            emit(&format!("    fully repaired tables {tables:?} in {ranges:?}"));
        }
        Change::RepairNeeded { host, at } => {
            emit(&format!("    member {host} may have missed writes until {at}"));
        }
        Change::PaxosRepaired { keyspace, ballot } => {
            emit(&format!("    Paxos repair of keyspace {} up to ballot {ballot}", keyspace.0));
        }
        Change::PaxosRangesRepaired { keyspace, ballot, tokens } => {
            emit(&format!("    Paxos repair of {keyspace:?} up to ballot {ballot} in {tokens:?}"));
        }
        Change::RepairSequence { host, sequence } => {
            emit(&format!("    member {host} has repair sequence number {sequence}"));
        }
        Change::ResetRepairHistory { table } => {
            emit(&format!("    reset repair history of {table:?}"));
        }
        Change::PutMember(member) => {
            let Member { host_id: host, state, data_center: dc, rack, .. } = member;
            let voter = if member.voter { ", voter" } else { "" };
            let tokens = member.tokens.len();
            emit(&format!("    member {host} {state}{voter}, {dc} {rack}, {tokens} tokens"));
            if let Some(replaced) = member.replaces {
                emit(&format!("      replaces {replaced}"));
            }
            let Member { internode_address: internode, cql_address: cql, .. } = member;
            emit(&format!("      internode address {internode}, CQL address {cql}"));
        }
    }
}

fn describe_schema_change(change: &helenus_schema::Change, emit: &mut dyn FnMut(&str)) {
    use helenus_schema::Change;
    match change {
        Change::PutKeyspace(keyspace) => {
            let replication = &keyspace.options.replication;
            emit(&format!("    keyspace {} ({:?}) {replication:?}", keyspace.name, keyspace.id));
        }
        Change::DropKeyspace { name } => emit(&format!("    drop keyspace {name}")),
        Change::PutTable(table) => describe_table(table, emit),
        Change::DropTable { keyspace, name, .. } => {
            emit(&format!("    drop table {keyspace}.{name}"));
        }
        Change::PutType(udt) => emit(&format!("    type {}.{}", udt.keyspace, udt.name)),
        Change::DropType { keyspace, name } => emit(&format!("    drop type {keyspace}.{name}")),
        Change::Truncate { table } => emit(&format!("    truncate {table:?}")),
    }
}

fn describe_table(table: &Table, emit: &mut dyn FnMut(&str)) {
    let uuid = uuid::Uuid::from_bytes(table.uuid);
    emit(&format!("    table {}.{} ({:?}, {uuid})", table.keyspace, table.name, table.id));
    for column in table.columns() {
        let id = column.id.0;
        let kind = column.kind.name();
        emit(&format!("      {id:>4} {} {} {kind}", column.name, column.ty));
    }
    for index in &table.indexes {
        emit(&format!("      {}", index.create_statement(table)));
    }
}
