//! Change data capture workload: clients write unique rows while a consumer follows the log.
//!
//! The consumer reads each offset once, as the faults happen. In the end it must have seen every row
//! that was acknowledged at QUORUM or survives on any replica. Conditional inserts arrive in bursts,
//! so that they form groups, and each must still be a change of its own.

use std::collections::{BTreeMap, BTreeSet};

use cql_lite::wire::Consistency;
use futures_util::future::join_all;
use helenus_platform::random::Random;
use helenus_schema::cdc::SEGMENT_OFFSETS;

use super::{ClientTask, PARTITIONS, bigint};
use crate::cluster::consistency::ConsistencyModel;
use crate::cluster::{Simulation, Workload};
use crate::harness::client::{QueryError, QueryParams};
use crate::workload::locked;

pub(in crate::cluster) const CREATE_TABLE: &str =
    "CREATE TABLE sim.changes (p bigint, c bigint, PRIMARY KEY (p, c)) WITH cdc = true";
const CLIENTS_MAX: u64 = 16;
const CONSUMER: u64 = 0;
const BURST_INSERTS_MAX: u64 = 5;
const OFFSETS_PER_READ: u64 = 200;

/// The outcomes of all writes, and the consumer's state. Rows are identified by `c`.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    acknowledged: BTreeSet<u64>,
    rejected: BTreeSet<u64>,
    /// The rows of conditional inserts.
    conditional: BTreeSet<u64>,
    /// The write timestamp of each row that was received as the only event of a change.
    received_alone: BTreeMap<u64, u64>,
    offsets: BTreeMap<[u8; 16], u64>,
    /// The event ids under which each row was received.
    received: BTreeMap<u64, BTreeSet<Vec<u8>>>,
    event_count: u64,
    resync_count: u64,
}

impl ClientTask {
    pub(super) async fn use_change_log(&mut self) {
        if self.number == CONSUMER {
            return drop(self.consume().await);
        }
        let consistency = ConsistencyModel::random_write_level(&self.random);
        let (cql, rows) = match self.random.below(100) {
            0..20 => {
                // Causes read repairs.
                let (p, c) = (self.random.below(PARTITIONS), self.write_count.saturating_sub(30));
                let cql =
                    format!("SELECT c FROM sim.changes WHERE p = {p} AND c > {}", c * CLIENTS_MAX);
                return drop(self.execute(&cql, QueryParams::new(Consistency::Quorum)).await);
            }
            20..35 => {
                let ((first, a), (second, b)) = (self.new_insert(), self.new_insert());
                (format!("BEGIN BATCH {first}; {second}; APPLY BATCH"), vec![a, b])
            }
            35..45 => return self.insert_conditionally().await,
            _ => {
                let (insert, row) = self.new_insert();
                (insert, vec![row])
            }
        };
        let result = self.execute(&cql, QueryParams::new(consistency)).await;
        self.record_inserts(rows, consistency, result.map(drop));
    }

    /// Sends conditional inserts into one partition to one node at once.
    async fn insert_conditionally(&mut self) {
        let Ok(node) = self.connect().await else { return };
        let partition = self.random.below(PARTITIONS);
        let mut inserts = Vec::new();
        for _ in 0..=self.random.below(BURST_INSERTS_MAX) {
            let seed = self.random.next_u64();
            let mut client =
                ClientTask::new(self.workload, self.number, seed, self.context.clone());
            if client.connect_to(node).await.is_err() {
                break;
            }
            let (insert, row) = self.new_insert_into(partition);
            locked(&self.context.oracle).changes.conditional.insert(row);
            inserts.push(async move {
                let cql = format!("{insert} IF NOT EXISTS");
                let params = QueryParams::new(Consistency::Quorum);
                let result = client.execute_on_connection(&cql, params, true).await;
                client.record_inserts(vec![row], Consistency::Quorum, result.map(drop));
            });
        }
        join_all(inserts).await;
    }

    fn record_inserts(
        &self,
        rows: Vec<u64>,
        consistency: Consistency,
        result: Result<(), QueryError>,
    ) {
        let changes = &mut locked(&self.context.oracle).changes;
        match result {
            Ok(()) if matches!(consistency, Consistency::Quorum | Consistency::All) => {
                changes.acknowledged.extend(rows);
            }
            Err(QueryError::Rejected(_)) => changes.rejected.extend(rows),
            _ => {}
        }
    }

    fn new_insert(&mut self) -> (String, u64) {
        self.new_insert_into(self.random.below(PARTITIONS))
    }

    fn new_insert_into(&mut self, p: u64) -> (String, u64) {
        self.write_count += 1;
        let c = self.write_count * CLIENTS_MAX + self.number;
        (format!("INSERT INTO sim.changes (p, c) VALUES ({p}, {c})"), c)
    }

    /// Reads every stream up to its end offset.
    async fn consume(&mut self) -> Result<(), QueryError> {
        let quorum = QueryParams::new(Consistency::Quorum);
        let cql = "SELECT stream_id, end_offset FROM sim.changes_cdc_streams WHERE bucket = 0";
        for row in self.execute(cql, quorum).await?.iter() {
            let stream: [u8; 16] = row[0].unwrap_or_default().try_into().unwrap_or_default();
            loop {
                let start =
                    *locked(&self.context.oracle).changes.offsets.entry(stream).or_default();
                let end = bigint(row[1]).unwrap_or(0).min(start + OFFSETS_PER_READ);
                if start >= end {
                    break;
                }
                let cql = format!(
                    r#"SELECT "cdc$id", c, "cdc$timestamp", "cdc$batch_seq_no", "cdc$end_of_batch"
                       FROM sim.changes_cdc_log WHERE "cdc$stream_id" = {}
                       AND "cdc$segment" = {} AND "cdc$offset" >= {start} AND "cdc$offset" < {end}"#,
                    helenus_gossip::HostId(stream),
                    start / SEGMENT_OFFSETS,
                );
                let events = self.execute(&cql, quorum).await?;
                let mut oracle = locked(&self.context.oracle);
                if events.iter().count() as u64 != end - start {
                    oracle.record_violation(format!("gap in the change log: {cql}"));
                }
                let changes = &mut oracle.changes;
                changes.offsets.insert(stream, end);
                for event in events.iter() {
                    changes.event_count += 1;
                    let id = event[0].unwrap_or_default().to_vec();
                    if event[3] == Some(&[0; 4][..]) && event[4].is_some() {
                        changes.received_alone.extend(bigint(event[1]).zip(bigint(event[2])));
                    }
                    match bigint(event[1]) {
                        Some(c) => drop(changes.received.entry(c).or_default().insert(id)),
                        None => changes.resync_count += 1,
                    }
                }
            }
        }
        Ok(())
    }

    /// Consumes the log, and fails if it lacks a change.
    async fn check_completeness(mut self, nodes: Vec<usize>) -> Result<(), String> {
        let mut surviving = BTreeSet::new();
        for node in nodes {
            self.connect_to(node).await.map_err(|error| error.to_string())?;
            let params = QueryParams::new(Consistency::NodeLocal);
            let rows = self.execute_on_connection("SELECT c FROM sim.changes", params, true).await;
            surviving.extend(rows.map_err(|e| e.to_string())?.iter().filter_map(|r| bigint(r[0])));
        }
        self.consume().await.map_err(|error| error.to_string())?;
        let changes = &locked(&self.context.oracle).changes;
        if changes.resync_count > 0 {
            // After a resync event, a snapshot covers the unacknowledged rows.
            surviving.retain(|row| changes.acknowledged.contains(row));
        }
        let required = &changes.acknowledged | &surviving;
        let missing: Vec<_> =
            required.iter().filter(|row| !changes.received.contains_key(row)).collect();
        if !missing.is_empty() {
            return Err(format!("the change log lacks the rows {missing:?}"));
        }
        for row in changes.conditional.intersection(&changes.acknowledged) {
            if !changes.received_alone.contains_key(row) {
                return Err(format!(
                    "the conditional insert of row {row} has no change of its own"
                ));
            }
        }
        Ok(())
    }
}

impl Simulation {
    /// Waits until the workload's consumer has received every change that is acknowledged by now.
    pub(in crate::cluster) fn await_acknowledged_changes(&self) -> Result<(), String> {
        let mut missing = locked(&self.oracle).changes.acknowledged.clone();
        self.retry_until_ok("following the change log", || {
            let changes = &locked(&self.oracle).changes;
            missing.retain(|row| !changes.received.contains_key(row));
            let outcome =
                if missing.is_empty() { Ok(()) } else { Err(format!("it lacks {missing:?}")) };
            std::future::ready(outcome)
        })
    }

    pub(in crate::cluster) fn check_change_log(&self) -> Result<(), String> {
        self.retry_until_ok("checking the change log", || {
            self.new_client(Workload::Changes).check_completeness(self.members())
        })?;
        let changes = &locked(&self.oracle).changes;
        self.count("changes acknowledged", changes.acknowledged.len() as u64);
        self.count("changes received", changes.received.len() as u64);
        self.count("change events", changes.event_count);
        self.count("resync events", changes.resync_count);
        // The members of a group have consecutive timestamps. Unlike metrics, those outlive a crash.
        let timestamps: BTreeSet<&u64> =
            changes.conditional.iter().filter_map(|row| changes.received_alone.get(row)).collect();
        let grouped = timestamps.iter().filter(|timestamp| timestamps.contains(&(**timestamp + 1)));
        self.count("changes grouped", grouped.count() as u64);
        if let Some(row) = changes.rejected.iter().find(|row| changes.received.contains_key(row)) {
            return Err(format!("the change log has the rejected row {row}"));
        }
        // A read repair becomes an event if its source crashes or is lost.
        let republished = changes.received.values().filter(|ids| ids.len() > 1).count();
        self.count("changes with several ids", republished as u64);
        if changes.resync_count > 0 && self.options.incidents == 0 {
            return Err("the change log requires a resync, but no node was lost".to_owned());
        }
        Ok(())
    }
}
