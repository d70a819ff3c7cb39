//! A steady load whose live data has a constant size, and a model of that data.
//!
//! Most keys are written once and then expire or are deleted, so whatever remains of them
//! accumulates. Every table has the columns `id` and `v`, and `v` never decreases.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use cql_lite::wire::Consistency;
use helenus_platform::clock::Clock;
use helenus_platform::random::Random;

use super::{NODES, Plan, ROUND};
use crate::SimCluster;
use crate::harness::client::{QueryError, classify_error};

const MICROS: i64 = 1_000_000;
const READINGS_PER_ROUND: i64 = 8;
const SENSORS: i64 = 3;
/// The queue's rows with lower ids are overwritten instead of deleted.
const FIXED_KEYS: i64 = 4;
const QUEUE_LENGTH: usize = 4;
/// The metadata remembers this many changes. They are made first, so that its size is level.
const RECENT_PROPOSALS: usize = 256;
const ITEMS: &str = "a.items";
const LEASES: &str = "b.leases";
const LEDGER: &str = "a.ledger";
pub(super) const COUNTERS: &str = "b.counters";

/// What a read may return for one id.
#[derive(Debug)]
struct Row {
    values: RangeInclusive<i64>,
    /// False if the row's existence depends on a request whose outcome is unknown.
    is_certain: bool,
    /// The first round in which the row has expired.
    expires_in: u32,
}

pub(super) struct Workload<'a> {
    plan: &'a Plan,
    series: String,
    /// The rows of each table by id.
    tables: BTreeMap<String, BTreeMap<i64, Row>>,
    last_id: i64,
    pub(super) rows_checked: usize,
}

/// The clients of one round.
struct Clients<'a> {
    cluster: &'a SimCluster,
    nodes: &'a [usize],
    round: u32,
}

impl Clients<'_> {
    /// Returns whether the statement was acknowledged. It may fail only while a node is down.
    fn execute(&self, cql: &str) -> Result<bool, String> {
        let node = self.nodes[self.cluster.random.below(self.nodes.len() as u64) as usize];
        match self.cluster.execute(node, cql, Consistency::Quorum).map_err(classify_error) {
            Ok(_) => Ok(true),
            Err(QueryError::Rejected(_) | QueryError::Unknown(_)) if self.nodes.len() < NODES => {
                Ok(false)
            }
            Err(error) => Err(format!("{cql} failed on node {node}: {error}")),
        }
    }
}

impl<'a> Workload<'a> {
    /// Creates the keyspaces and tables.
    pub(super) fn create(plan: &'a Plan, cluster: &SimCluster) -> Workload<'a> {
        cluster.create_keyspace("a", plan.replication_factors[0]);
        cluster.create_keyspace("b", plan.replication_factors[1]);
        let series = format!("{}.series", plan.series_keyspace);
        let ttl = plan.ttl_seconds;
        let mut tables = BTreeMap::new();
        let mut create = |table: &str, columns: &str, options: &str| {
            let grace = plan.grace_seconds[usize::from(table.starts_with('b'))];
            // The base table of a view must have a grace period.
            let grace = grace.max(u32::from(plan.views));
            let compaction = if table == series && plan.time_windows {
                "'TimeWindowCompactionStrategy', 'compaction_window_unit': 'HOURS', \
                 'compaction_window_size': 1"
            } else if plan.leveled {
                "'LeveledCompactionStrategy'"
            } else {
                "'SizeTieredCompactionStrategy'"
            };
            cluster.ddl(&format!(
                "CREATE TABLE {table} ({columns}) WITH gc_grace_seconds = {grace} \
                 AND compaction = {{'class': {compaction}}}{options}"
            ));
            tables.insert(table.to_owned(), BTreeMap::new());
        };
        let plain = "id bigint PRIMARY KEY, v bigint";
        let expiring = format!(" AND default_time_to_live = {ttl}");
        let mut captured = String::new();
        if plan.change_capture {
            captured = format!(" AND cdc = {{'enabled': true, 'ttl': {ttl}}}");
        }
        let readings = "sensor bigint, id bigint, v bigint, PRIMARY KEY (sensor, id)";
        create(&series, readings, &format!("{expiring}{captured}"));
        create(ITEMS, plain, &captured);
        for number in 0..RECENT_PROPOSALS {
            cluster.ddl(&format!("ALTER TABLE {ITEMS} WITH comment = '{number}'"));
        }
        if plan.conditions {
            create(LEASES, plain, &expiring);
        }
        if plan.transactions {
            create(LEDGER, plain, &format!("{expiring} AND transactional_mode = 'full'"));
        }
        if plan.counters {
            // The growth check relies on the size of a shard on disk.
            let uncompressed = " AND compression = {'enabled': 'false'}";
            create(COUNTERS, "id bigint PRIMARY KEY, v counter", uncompressed);
        }
        for (table, key) in [(series.as_str(), "v, sensor, id"), (ITEMS, "v, id")] {
            if plan.indexes {
                cluster.ddl(&format!("CREATE INDEX ON {table} (v) USING 'sai'"));
            }
            if plan.views {
                let filter = key.replace(',', " IS NOT NULL AND");
                cluster.ddl(&format!(
                    "CREATE MATERIALIZED VIEW {table}_by_v AS SELECT * FROM {table} \
                     WHERE {filter} IS NOT NULL PRIMARY KEY ({key})"
                ));
            }
        }
        Workload { plan, series, tables, last_id: FIXED_KEYS, rows_checked: 0 }
    }

    /// Sends the writes of one round to `nodes`.
    pub(super) fn write(
        &mut self,
        cluster: &SimCluster,
        round: u32,
        nodes: &[usize],
    ) -> Result<(), String> {
        let clients = Clients { cluster, nodes, round };
        self.write_series(&clients)?;
        self.write_items(&clients)?;
        let expires_in = self.expires_in(round);
        if self.plan.conditions {
            let id = self.next_id();
            let insert = format!("INSERT INTO {LEASES} (id, v) VALUES ({id}, {id}) IF NOT EXISTS");
            let is_acknowledged = clients.execute(&insert)?;
            self.record_write(LEASES, id, id, is_acknowledged, expires_in);
        }
        if self.plan.transactions {
            let ids = [self.next_id(), self.next_id()];
            let inserts =
                ids.map(|id| format!("INSERT INTO {LEDGER} (id, v) VALUES ({id}, {id});"));
            let transaction = format!("BEGIN TRANSACTION {} COMMIT TRANSACTION", inserts.join(" "));
            let is_acknowledged = clients.execute(&transaction)?;
            for id in ids {
                self.record_write(LEDGER, id, id, is_acknowledged, expires_in);
            }
        }
        if self.plan.counters {
            let id = i64::from(round) % FIXED_KEYS;
            let update = format!("UPDATE {COUNTERS} SET v = v + 1 WHERE id = {id}");
            let is_acknowledged = clients.execute(&update)?;
            let empty = Row { values: 0..=0, is_certain: false, expires_in: u32::MAX };
            let row = self.rows(COUNTERS).entry(id).or_insert(empty);
            row.values = row.values.start() + i64::from(is_acknowledged)..=row.values.end() + 1;
            row.is_certain |= is_acknowledged;
        }
        Ok(())
    }

    /// Two clients upload the readings of the past round, each with the time of its own clock.
    fn write_series(&mut self, clients: &Clients<'_>) -> Result<(), String> {
        let round_micros = ROUND.as_secs().cast_signed() * MICROS;
        let start =
            clients.cluster.clock.wall_micros() / round_micros * round_micros - round_micros;
        let mut timestamps = Vec::new();
        for reading in 0..READINGS_PER_ROUND {
            let lag = (1 - reading % 2) * i64::from(self.plan.client_lag_seconds) * MICROS;
            timestamps.push(start + reading * (round_micros - 1) / (READINGS_PER_ROUND - 1) - lag);
        }
        timestamps.push(start - i64::from(self.plan.late_row_seconds) * MICROS);
        for timestamp in timestamps {
            self.insert_reading(clients, timestamp, self.plan.ttl_seconds)?;
        }
        if self.plan.permanent_row && clients.round == 0 {
            self.insert_reading(clients, start, 0)?;
        }
        Ok(())
    }

    fn insert_reading(
        &mut self,
        clients: &Clients<'_>,
        timestamp: i64,
        ttl: u32,
    ) -> Result<(), String> {
        let id = self.next_id();
        let series = self.series.clone();
        let is_acknowledged = clients.execute(&format!(
            "INSERT INTO {series} (sensor, id, v) VALUES ({}, {id}, {id}) \
             USING TIMESTAMP {timestamp} AND TTL {ttl}",
            id % SENSORS
        ))?;
        let expires_in = if ttl == 0 { u32::MAX } else { self.expires_in(clients.round) };
        self.record_write(&series, id, id, is_acknowledged, expires_in);
        Ok(())
    }

    /// Adds a row to the queue and overwrites another in a logged batch, and deletes the oldest.
    fn write_items(&mut self, clients: &Clients<'_>) -> Result<(), String> {
        let value = self.next_id();
        let ids = [value, i64::from(clients.round) % FIXED_KEYS];
        let inserts = ids.map(|id| format!("INSERT INTO {ITEMS} (id, v) VALUES ({id}, {value});"));
        let batch = format!("BEGIN BATCH {} APPLY BATCH", inserts.join(" "));
        let is_acknowledged = clients.execute(&batch)?;
        for id in ids {
            self.record_write(ITEMS, id, value, is_acknowledged, u32::MAX);
        }
        let rows = self.rows(ITEMS);
        let queue = rows.range(FIXED_KEYS..).map(|(id, _)| *id);
        let finished: Vec<i64> = queue.rev().skip(QUEUE_LENGTH).collect();
        for id in finished {
            if clients.execute(&format!("DELETE FROM {ITEMS} WHERE id = {id}"))? {
                rows.remove(&id);
            } else {
                rows.entry(id).and_modify(|row| row.is_certain = false);
            }
        }
        Ok(())
    }

    fn next_id(&mut self) -> i64 {
        self.last_id += 1;
        self.last_id
    }

    fn expires_in(&self, round: u32) -> u32 {
        round + self.plan.ttl_seconds.div_ceil(ROUND.as_secs() as u32)
    }

    fn rows(&mut self, table: &str) -> &mut BTreeMap<i64, Row> {
        self.tables.entry(table.to_owned()).or_default()
    }

    fn record_write(&mut self, table: &str, id: i64, v: i64, is_certain: bool, expires_in: u32) {
        let row =
            self.rows(table).entry(id).or_insert(Row { values: v..=v, is_certain, expires_in });
        let lowest = if is_certain { v } else { *row.values.start() };
        row.values = lowest..=v;
        row.is_certain |= is_certain;
    }

    /// Compares every table, view and index with the model. All nodes must be up.
    pub(super) fn check(&mut self, cluster: &SimCluster, round: u32) -> Result<(), String> {
        for (table, rows) in &mut self.tables {
            rows.retain(|_, row| round < row.expires_in);
            let mut queries = vec![format!("SELECT id, v FROM {table}")];
            let has_features = *table == self.series || table == ITEMS;
            if has_features && self.plan.views {
                queries.push(format!("SELECT id, v FROM {table}_by_v"));
            }
            if has_features && self.plan.indexes {
                queries.push(format!("SELECT id, v FROM {table} WHERE v >= 0"));
            }
            for query in queries {
                let node = cluster.random.below(NODES as u64) as usize;
                let result = cluster.execute(node, &query, Consistency::Quorum);
                let result = result.map_err(|error| format!("{query} failed: {error:?}"))?;
                let actual = result.iter().map(|row| (bigint(row[0]), bigint(row[1]))).collect();
                compare(&actual, rows).map_err(|error| format!("{query}: {error}"))?;
                self.rows_checked += actual.len();
            }
        }
        Ok(())
    }
}

/// Decodes a `bigint`. Anything else becomes -1, which no row has.
fn bigint(value: Option<&[u8]>) -> i64 {
    value.and_then(|bytes| bytes.try_into().ok()).map_or(-1, i64::from_be_bytes)
}

fn compare(actual: &BTreeMap<i64, i64>, expected: &BTreeMap<i64, Row>) -> Result<(), String> {
    for (id, value) in actual {
        match expected.get(id) {
            Some(row) if row.values.contains(value) => {}
            Some(row) => return Err(format!("row {id} has the value {value}, but is {row:?}")),
            None => return Err(format!("row {id} has expired or was deleted, but is returned")),
        }
    }
    match expected.iter().find(|(id, row)| row.is_certain && !actual.contains_key(id)) {
        Some((id, row)) => Err(format!("row {id} is missing, but is {row:?}")),
        None => Ok(()),
    }
}
