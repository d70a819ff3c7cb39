//! Records workload: rows that are inserted once and deleted at most once, in two tables that combine
//! any [`TableFeatures`].
//!
//! No later write can hide a lost or resurrected row, so the model is simple. A read at QUORUM must
//! return each row whose insert was acknowledged and whose deletion has not begun. It must return no
//! row whose deletion was acknowledged. That holds for the table, its index, its view and a restored
//! copy alike.

mod rate_limit;
mod tombstone_gc;

use std::collections::{BTreeMap, BTreeSet};

use cql_lite::wire::Consistency;
use helenus_admin::{Backup, BackupAction, RestoreOptions};
use helenus_platform::clock::Clock;
use helenus_platform::random::Random;

use super::{ClientTask, Inspector, bigint};
use crate::cluster::mixed::ARCHIVE_URL;
use crate::cluster::oracle::Timestamp;
use crate::cluster::purge::StoredPartitions;
use crate::cluster::transaction::applied_flag;
use crate::cluster::{
    Options, Simulation, TableFeatures, TombstoneMode, TransactionalMode, Workload,
};
use crate::harness::client::{QueryError, QueryParams};
use crate::harness::files_containing;
use crate::workload::locked;

/// The keyspace of each table, which is named `records`.
const KEYSPACES: [&str; 2] = ["sim", "second"];
/// Repeats no four bytes, so that compression keeps its first occurrence in a block.
const MARKER: &str = "Zq7xW2pLk9vRt4Ym";
/// The keys of the views and indexes. The empty one has the lowest token.
const TAGS: [&str; 4] = ["", "a", "b", MARKER];
/// The repository of [`FaultKind::Backup`](crate::cluster::FaultKind::Backup).
pub(in crate::cluster) const BACKUP_URL: &str = "/shared/backups";
const MINUTE_MICROS: i64 = 60_000_000;

/// Returns the command of [`FaultKind::Backup`](crate::cluster::FaultKind::Backup).
pub(in crate::cluster) fn new_backup() -> Backup {
    Backup { url: BACKUP_URL.into(), action: BackupAction::Create }
}

/// What is known about an insert or a deletion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Status {
    /// It was not sent, or had no effect.
    Absent,
    InFlight,
    /// It may take effect at any time.
    Unknown,
    Acknowledged,
}

#[derive(Clone, Copy, Debug)]
struct Record {
    table: usize,
    tag: &'static str,
    /// The client's timestamp, or `None` if the row is written through Paxos.
    timestamp: Option<Timestamp>,
    insert: Status,
    deletion: Status,
}

impl Record {
    fn must_exist(&self) -> bool {
        self.insert == Status::Acknowledged && self.deletion == Status::Absent
    }

    fn must_not_exist(&self) -> bool {
        self.insert == Status::Absent || self.deletion == Status::Acknowledged
    }

    fn can_be_deleted(&self) -> bool {
        matches!(self.insert, Status::Unknown | Status::Acknowledged)
            && self.deletion == Status::Absent
    }
}

/// The state that the clients share.
#[derive(Debug, Default)]
pub(crate) struct Records {
    /// Indexed by the row's `p`, which is also its `v`.
    rows: Vec<Record>,
    /// The rows of each insert that writes two, while it is in flight.
    pairs_in_flight: BTreeSet<[usize; 2]>,
    /// Additions to [`Report::events`](crate::cluster::Report::events).
    events: BTreeMap<&'static str, u64>,
}

/// The rows of one table that a query selects.
#[derive(Clone, Copy, Debug)]
enum Selection {
    All,
    Row(usize),
    Tag(&'static str),
}

impl Records {
    fn count(&mut self, event: &'static str) {
        *self.events.entry(event).or_default() += 1;
    }

    /// Checks the rows that a query returned. `start` is a copy of the rows at its start.
    fn check(
        &self,
        start: &[Record],
        table: usize,
        selection: Selection,
        found: &BTreeSet<usize>,
    ) -> Result<(), String> {
        if let Some(p) = found.range(self.rows.len()..).next() {
            return Err(format!("row {p} was never written"));
        }
        for (p, record) in self.rows.iter().enumerate() {
            let is_selected = record.table == table
                && match selection {
                    Selection::All => true,
                    Selection::Row(other) => other == p,
                    Selection::Tag(tag) => tag == record.tag,
                };
            let held_at_start = |check: fn(&Record) -> bool| start.get(p).is_some_and(check);
            let problem = if !found.contains(&p) {
                let is_required = held_at_start(Record::must_exist) && record.must_exist();
                (is_selected && is_required).then_some("missing row")
            } else if !is_selected {
                Some("row outside the query")
            } else {
                held_at_start(Record::must_not_exist).then_some("resurrected row")
            };
            if let Some(problem) = problem {
                return Err(format!("{problem} {p}: {record:?}"));
            }
        }
        Ok(())
    }
}

fn table_name(table: usize) -> String {
    format!("{}.records", KEYSPACES[table])
}

/// Returns the features of each table, if the run has this workload.
fn tables(options: &Options) -> &[TableFeatures] {
    match &options.mix {
        Some(mix) if options.runs(Workload::Records) => &mix.record_tables,
        _ => &[],
    }
}

pub(super) fn view_count(options: &Options) -> usize {
    tables(options).iter().filter(|features| features.view).count()
}

/// Returns the statements that create the workload's tables, indexes and views.
pub(in crate::cluster) fn create_tables(options: &Options) -> Vec<String> {
    let mut statements = Vec::new();
    for (table, features) in tables(options).iter().enumerate() {
        let name = table_name(table);
        let mode = match features.transactional_mode {
            TransactionalMode::Off => "off",
            TransactionalMode::MixedReads => "mixed_reads",
            TransactionalMode::Full => "full",
        };
        let read_repair = if features.read_repair { "BLOCKING" } else { "NONE" };
        let mut cql = format!(
            "CREATE TABLE {name} (p bigint, c bigint, tag text, v bigint, pad text, PRIMARY KEY (p, c)) \
             WITH transactional_mode = '{mode}' AND cdc = {} AND read_repair = '{read_repair}'",
            features.cdc
        );
        if let Some(grace) = features.gc_grace {
            cql += &format!(" AND gc_grace_seconds = {}", grace.as_secs());
        }
        if features.time_windows {
            cql += " AND compaction = {'class': 'TimeWindowCompactionStrategy', \
                    'compaction_window_unit': 'MINUTES', 'compaction_window_size': 1}";
        }
        if features.rate_limit {
            cql += &format!(" AND {}", rate_limit::OPTION);
        }
        match features.tombstone_mode {
            TombstoneMode::Immediate => cql += &format!(" AND {}", tombstone_gc::IMMEDIATE),
            TombstoneMode::Disabled => cql += &format!(" AND {}", tombstone_gc::DISABLED),
            TombstoneMode::Repair | TombstoneMode::Alternating => {}
        }
        statements.push(cql);
        if features.index {
            statements.push(format!("CREATE INDEX ON {name} (tag)"));
        }
        if features.index && !options.upgrades {
            let class = "'fulltext_index' WITH OPTIONS = {'analyzer': 'whitespace'}";
            statements.push(format!("CREATE CUSTOM INDEX ON {name} (tag) USING {class}"));
        }
        if features.view {
            statements.push(format!(
                "CREATE MATERIALIZED VIEW {name}_by_tag AS SELECT * FROM {name} \
                 WHERE tag IS NOT NULL AND p IS NOT NULL AND c IS NOT NULL PRIMARY KEY (tag, p, c)"
            ));
        }
    }
    statements
}

/// A `SELECT` of `v`, and the rows that it must return.
struct Query {
    cql: String,
    table: usize,
    selection: Selection,
}

/// Returns every kind of query for many rows that a table supports. Some select `tag`.
fn scans(options: &Options, table: usize, tag: &'static str) -> Vec<Query> {
    let features = &tables(options)[table];
    let name = table_name(table);
    let query =
        |source, selection| Query { cql: format!("SELECT v FROM {source}"), table, selection };
    let mut queries = vec![query(name.clone(), Selection::All)];
    let filtering = match (features.index, tag) {
        // Every row has a tag, and readers ignore those without `v`.
        (_, "b") => " OR tag IS NULL OR v IS NULL ALLOW FILTERING",
        (false, _) => " AND v IS NOT NULL ALLOW FILTERING",
        (true, _) => "",
    };
    queries.push(query(format!("{name} WHERE tag = '{tag}'{filtering}"), Selection::Tag(tag)));
    if features.index && !options.upgrades && !tag.is_empty() {
        queries.push(query(format!("{name} WHERE BM25(tag, '{tag} c') > 0"), Selection::Tag(tag)));
    }
    // Each group has one row, so a row that is aggregated twice appears to be missing.
    let cql = format!("SELECT sum(v) FROM {name} WHERE v >= 0 GROUP BY v ALLOW FILTERING");
    queries.push(Query { cql, table, selection: Selection::All });
    let sorted = format!("{name} WHERE tag = '{tag}' ORDER BY v DESC LIMIT 100000 ALLOW FILTERING");
    queries.push(query(sorted, Selection::Tag(tag)));
    if features.view {
        // As in Cassandra, a query cannot name an empty partition key.
        if !tag.is_empty() {
            queries.push(query(format!("{name}_by_tag WHERE tag = '{tag}'"), Selection::Tag(tag)));
        }
        // The first token range of a bulk reader.
        let all = format!("{name}_by_tag WHERE token(tag) > {}", i64::MIN);
        queries.push(query(all, Selection::All));
    }
    queries
}

impl ClientTask {
    pub(super) async fn use_records(&mut self) {
        if self.connect().await.is_err() {
            return;
        }
        self.await_burst().await;
        match self.random.below(100) {
            0..36 => self.insert_records().await,
            36..72 => self.delete_record().await,
            _ => {
                let query = self.random_record_query();
                drop(self.check_record_query(&query, Consistency::Quorum).await);
            }
        }
        self.maybe_alternate_tombstone_mode().await;
    }

    fn random_index(&self, count: usize) -> usize {
        self.random.below(count as u64) as usize
    }

    fn is_transactional(&self, table: usize) -> bool {
        tables(&self.context.options)[table].transactional_mode != TransactionalMode::Off
    }

    fn purges_immediately(&self, table: usize) -> bool {
        tables(&self.context.options)[table].tombstone_mode == TombstoneMode::Immediate
    }

    /// Executes a statement, which a node may reject as invalid if it `is_refusable`. A restore makes
    /// any statement so, because it rebuilds views and enables transactions again.
    async fn execute_on_records(
        &mut self,
        cql: &str,
        params: QueryParams<'_>,
        is_refusable: bool,
    ) -> Result<cql_lite::wire::Rows, QueryError> {
        let is_refusable = is_refusable || self.context.options.rare_faults().merging_restore;
        self.execute_on_connection(cql, params, !is_refusable).await
    }

    /// Inserts one row, or two in a logged batch or a transaction.
    async fn insert_records(&mut self) {
        let row_count = 1 + usize::from(self.random.next_bool(0.5));
        let targets: Vec<usize> = (0..row_count).map(|_| self.random_index(2)).collect();
        let is_conditional = row_count == 1 && self.random.next_bool(0.3);
        let uses_paxos =
            is_conditional || targets.iter().any(|table| self.is_transactional(*table));
        // Late rows fall into earlier time windows, and precede every repair.
        let age_minutes = self.random.below(12).saturating_sub(8).cast_signed();
        let now = self.context.clock.wall_micros() + self.skew_micros;
        let timestamp = (!uses_paxos).then_some(now - age_minutes * MINUTE_MICROS);

        let (mut rows, mut statements) = (Vec::new(), Vec::new());
        for &table in &targets {
            let tag = TAGS[self.random_index(TAGS.len())];
            let expires = self.purges_immediately(table) && self.random.next_bool(0.5);
            let insert = Status::InFlight;
            let deletion = if expires { Status::Unknown } else { Status::Absent };
            let records = &mut locked(&self.context.oracle).records;
            let p = records.rows.len();
            records.rows.push(Record { table, tag, timestamp, insert, deletion });
            rows.push(p);
            let condition = if is_conditional { " IF NOT EXISTS" } else { "" };
            let ttl = if expires {
                " USING TTL 2"
            } else if self.random.next_bool(0.4) {
                // No run lasts for a day, but the clocks may jump further.
                " USING TTL 86400"
            } else {
                ""
            };
            // Files store such a large value apart from its row.
            let (column, pad) = match p % 32 {
                7 => (", pad", format!(", '{}'", "x".repeat(17 << 10))),
                _ => ("", String::new()),
            };
            statements.push(format!(
                "INSERT INTO {} (p, c, tag, v{column}) VALUES ({p}, 0, '{tag}', {p}{pad}){condition}{ttl}",
                table_name(table)
            ));
        }
        let is_transaction = targets.iter().all(|table| self.is_transactional(*table));
        let cql = match &statements[..] {
            [first, second] if is_transaction && self.random.next_bool(0.7) => {
                format!("BEGIN TRANSACTION {first}; {second}; COMMIT TRANSACTION")
            }
            [first, second] => format!("BEGIN BATCH {first}; {second}; APPLY BATCH"),
            _ => statements.concat(),
        };
        let params = QueryParams { timestamp, ..QueryParams::new(Consistency::Quorum) };
        let last = row_count - 1;
        let is_exhausted = self.maybe_exhaust_limit(targets[last], rows[last]).await;
        let pair = <[usize; 2]>::try_from(&rows[..]).ok();
        locked(&self.context.oracle).records.pairs_in_flight.extend(pair);
        let result = self.execute_on_records(&cql, params, false).await;
        self.check_rate_limit(&cql, &result, is_exhausted && !cql.starts_with("BEGIN TRANSACTION"));
        let mut oracle = locked(&self.context.oracle);
        oracle.records.pairs_in_flight.retain(|other| Some(*other) != pair);
        let status = match result {
            Ok(rows) if applied_flag(&rows) == Some(false) => {
                oracle.record_violation(format!("{cql} found a row"));
                Status::Unknown
            }
            Ok(_) => Status::Acknowledged,
            Err(QueryError::Rejected(_)) => Status::Absent,
            Err(_) => Status::Unknown,
        };
        for p in rows {
            oracle.records.rows[p].insert = status;
        }
        oracle.records.count(match status {
            Status::Acknowledged => "records inserted",
            _ => "inserts of records failed",
        });
    }

    /// Marks a row as being deleted. That is often a recent one, whose insert may still be under way
    /// to some replica.
    fn begin_deletion(&self) -> Option<(usize, Record)> {
        let rows = &mut locked(&self.context.oracle).records.rows;
        let mut candidates: Vec<usize> = (0..rows.len()).collect();
        candidates
            .retain(|p| rows[*p].can_be_deleted() && !self.purges_immediately(rows[*p].table));
        if self.random.next_bool(0.3)
            && candidates.iter().any(|p| rows[*p].insert == Status::Unknown)
        {
            candidates.retain(|p| rows[*p].insert == Status::Unknown);
        } else if self.random.next_bool(0.5) {
            candidates.drain(..candidates.len().saturating_sub(4));
        }
        let p = *candidates.get(self.random_index(candidates.len().max(1)))?;
        rows[p].deletion = Status::InFlight;
        Some((p, rows[p]))
    }

    async fn delete_record(&mut self) {
        let Some((p, record)) = self.begin_deletion() else { return };
        let name = table_name(record.table);
        // An insert through Paxos has no timestamp until it takes effect. Without a condition, it
        // could follow the deletion.
        let needs_condition = record.timestamp.is_none()
            && (record.insert == Status::Unknown || !self.is_transactional(record.table));
        let cql = match self.random.below(4) {
            _ if needs_condition => format!("DELETE FROM {name} WHERE p = {p} AND c = 0 IF EXISTS"),
            0 => format!("DELETE FROM {name} WHERE p = {p}"),
            1 => format!("DELETE FROM {name} WHERE p = {p} AND c >= 0"),
            2 => format!("DELETE FROM {name} WHERE p = {p} AND c = 0"),
            // Readers ignore rows without `v`.
            _ => {
                format!("INSERT INTO {name} (p, c, tag, v) VALUES ({p}, 0, 'a', null) USING TTL 1")
            }
        };
        let now = self.context.clock.wall_micros() + self.skew_micros;
        let earliest = if self.random.next_bool(0.5) { now } else { 0 };
        let timestamp = record.timestamp.map(|inserted| earliest.max(inserted + 1));
        let params = QueryParams { timestamp, ..QueryParams::new(Consistency::Quorum) };
        self.maybe_exhaust_limit(record.table, p).await;
        let result = self.execute_on_records(&cql, params, false).await;
        self.check_rate_limit(&cql, &result, true);
        let mut oracle = locked(&self.context.oracle);
        oracle.records.rows[p].deletion = match result {
            Ok(rows) if applied_flag(&rows) == Some(false) => {
                if record.insert == Status::Acknowledged {
                    oracle.record_violation(format!("{cql}: missing row {p}: {record:?}"));
                }
                Status::Absent
            }
            Ok(_) => {
                oracle.records.count("records deleted");
                Status::Acknowledged
            }
            Err(QueryError::Rejected(_)) => Status::Absent,
            Err(_) => Status::Unknown,
        };
    }

    fn random_record_query(&self) -> Query {
        let rows = &locked(&self.context.oracle).records.rows;
        if !rows.is_empty() && self.random.next_bool(0.6) {
            let p = self.random_index(rows.len());
            let table = rows[p].table;
            let name = table_name(table);
            let cql = if p.is_multiple_of(4) {
                // The bounds of most column blocks exclude this value.
                format!("SELECT max(v) FROM {name} WHERE v = {p} ALLOW FILTERING")
            } else {
                format!("SELECT v FROM {name} WHERE p = {p}")
            };
            return Query { cql, table, selection: Selection::Row(p) };
        }
        let (table, tag) = (self.random_index(2), TAGS[self.random_index(TAGS.len())]);
        let mut queries = scans(&self.context.options, table, tag);
        queries.swap_remove(self.random_index(queries.len()))
    }

    /// Runs a query, and records a violation if its result is wrong.
    async fn check_record_query(
        &mut self,
        query: &Query,
        consistency: Consistency,
    ) -> Result<(), QueryError> {
        let Query { cql, table, selection } = query;
        let start = locked(&self.context.oracle).records.rows.clone();
        let page_rows = [7, 1_000][self.random_index(2)];
        let (mut found, mut state) = (Vec::new(), None::<Vec<u8>>);
        loop {
            let page = Some((page_rows, state.as_deref()));
            let params = QueryParams { page, ..QueryParams::new(consistency) };
            // A view is unreadable while it is built again.
            let result = self.execute_on_records(cql, params, cql.contains("_by_tag")).await;
            self.check_rate_limit(cql, &result, cql.contains("WHERE p ="));
            let rows = result?;
            found.extend(rows.iter().filter_map(|row| bigint(row[0])).map(|v| v as usize));
            state = rows.metadata.paging_state;
            if state.is_none() {
                break;
            }
        }
        let unique: BTreeSet<usize> = found.iter().copied().collect();
        let mut oracle = locked(&self.context.oracle);
        oracle.record_check();
        oracle.records.count("record queries checked");
        let outcome = if unique.len() < found.len() {
            Err(format!("duplicate rows in {found:?}"))
        } else {
            oracle.records.check(&start, *table, *selection, &unique)
        };
        if let Err(problem) = outcome {
            let time = self.context.clock.monotonic().as_secs_f64();
            oracle.record_violation(format!("{time:.6} s, {cql}: {problem}"));
        }
        Ok(())
    }

    async fn check_final_queries(mut self, queries: Vec<Query>) -> Result<(), String> {
        for query in &queries {
            self.connect().await.map_err(|error| error.to_string())?;
            let result = self.check_record_query(query, Consistency::All).await;
            result.map_err(|error| format!("{}: {error}", query.cql))?;
        }
        Ok(())
    }
}

impl Simulation {
    /// Returns whether an insert in flight has stored one of its two rows on a node other than
    /// `victim`, and the other row on none.
    pub(in crate::cluster) fn has_half_applied_write(&self, victim: usize) -> bool {
        let records = &locked(&self.oracle).records;
        let holders = |p: usize| -> Vec<usize> {
            let (keyspace, key) = (KEYSPACES[records.rows[p].table], (p as u64).to_be_bytes());
            let holds = |(number, node)| {
                let stored = StoredPartitions::scan(&node, keyspace, "records")?;
                stored.0.contains(&key[..]).then_some(number)
            };
            self.serving_nodes().filter_map(holds).collect()
        };
        records.pairs_in_flight.iter().any(|pair| {
            let [first, second] = pair.map(holders);
            first.is_empty() != second.is_empty()
                && first.iter().chain(&second).any(|node| *node != victim)
        })
    }

    pub(in crate::cluster) fn request_backup(&self, node: usize) {
        self.send_command(node, new_backup().into());
    }

    pub(in crate::cluster) fn request_merge(&self, node: usize, table: usize) {
        let options = RestoreOptions {
            urls: vec![BACKUP_URL.into()],
            only: Some(table_name(table)),
            force: true,
            ..RestoreOptions::default()
        };
        self.send_command(node, options.into());
    }

    /// Checks that every replica accepts writes and purges its tombstones, and that the tables, a
    /// restored copy and the disks then have the right contents.
    pub(in crate::cluster) fn check_records(&self) -> Result<(), String> {
        let tables = tables(&self.options);
        self.retry_until_ok("a write to every replica", || {
            let (context, node) = (self.workload_context(), self.any_member());
            async move {
                let mut inspector = Inspector::connect(context, node).await?;
                for keyspace in KEYSPACES {
                    let cql = format!("INSERT INTO {keyspace}.records (p, c) VALUES (-1, 0)");
                    inspector.execute(&cql, Consistency::All).await?;
                }
                Ok(())
            }
        })?;
        for (table, features) in tables.iter().enumerate() {
            if features.rate_limit {
                self.check_limits_are_enforced(table)?;
            }
            self.check_tombstone_mode(table)?;
        }
        let mut purged = Vec::new();
        for (keyspace, features) in KEYSPACES.into_iter().zip(tables) {
            purged.extend(features.gc_grace.map(|_| (keyspace, "records")));
        }
        self.await_purge(&purged)?;
        for table in 0..tables.len() {
            self.retry_until_ok("checking the records", || {
                let queries = scans(&self.options, table, MARKER);
                self.new_client(Workload::Records).check_final_queries(queries)
            })?;
        }
        if self.options.mix.is_some_and(|mix| mix.archive) {
            self.check_restored_records()?;
        }
        if self.options.mix.is_some_and(|mix| mix.encryption) {
            self.check_no_plaintext()?;
        }
        Ok(())
    }

    /// Restores one table to the present moment, under another name, and checks that copy.
    fn check_restored_records(&self) -> Result<(), String> {
        let table = self.cluster.random.below(2) as usize;
        let mut attempts = 0;
        let copy = self.retry_until_ok("restoring the records", || {
            attempts += 1;
            let copy = format!("{}.table_copy{attempts}", KEYSPACES[table]);
            let options = RestoreOptions {
                urls: vec![ARCHIVE_URL.into()],
                only: Some(table_name(table)),
                rename: Some(copy.clone()),
                at_micros: Some(self.cluster.clock.wall_micros() - 1_000_000),
                ..RestoreOptions::default()
            };
            let restore = self.cluster.admin_request(self.any_member(), options.into());
            async move { restore.await.map(|_| copy) }
        })?;
        self.count("restores to a moment", 1);
        self.retry_until_ok("checking the restored records", || {
            let cql = format!("SELECT v FROM {copy}");
            let queries = vec![Query { cql, table, selection: Selection::All }];
            self.new_client(Workload::Records).check_final_queries(queries)
        })
    }

    fn check_no_plaintext(&self) -> Result<(), String> {
        let mut paths = Vec::new();
        for machine in &self.cluster.machines {
            paths.extend(files_containing(&machine.disk, "/data", MARKER.as_bytes()));
        }
        if let Some(shared) = &self.cluster.machines[0].shared_disk {
            paths.extend(files_containing(&**shared, "/shared", MARKER.as_bytes()));
        }
        self.count("searches for plaintext", 1);
        if paths.is_empty() { Ok(()) } else { Err(format!("plaintext in {paths:?}")) }
    }

    pub(in crate::cluster) fn count_record_events(&self) {
        for (event, count) in &locked(&self.oracle).records.events {
            self.count(event, *count);
        }
    }
}
