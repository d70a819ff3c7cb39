//! Reads records by token range or by key, including the expiry of their row markers.

use cql_lite::wire::{BoundValue, Consistency, QueryOptions, Rows};
use helenus_client::{Call, RangeScanner, TokenRange, bind};
use helenus_schema::ReadRepair;

use super::layout::{Layout, NEVER, Record, UNKNOWN_EXPIRY, key_values};
use super::session::{Session, Side};
use super::{Job, MigrateError, Result};

/// The number of equal token ranges into which the ring is split. Checkpoints depend on it.
pub(super) const RANGES: u16 = 256;
/// Pages start small and grow while they stay below [`PAGE_BYTES`].
const PAGE_ROWS_INITIAL: usize = 32;
const PAGE_ROWS_MAX: usize = 1000;
const PAGE_BYTES: usize = 2 << 20;
/// The latest time that `now_in_seconds` can express, in January 2038.
pub(super) const HORIZON: i32 = i32::MAX - 1;

/// Records as of `now`, in Unix seconds.
pub(super) struct Page {
    pub(super) records: Vec<Record>,
    pub(super) now: i32,
}

/// Decodes the pages of one token range, and adapts their size to that of the rows.
pub(super) struct RecordScanner<'a> {
    pub(super) rows: RangeScanner<'a>,
    page_rows: usize,
}

impl<'a> RecordScanner<'a> {
    pub(super) fn new(layout: &'a Layout, range: u16) -> Self {
        let range = TokenRange::RING.part(range.into(), RANGES.into());
        let rows = RangeScanner::new(&layout.scan, Some(range));
        RecordScanner { rows, page_rows: PAGE_ROWS_INITIAL }
    }

    /// Returns the next page, which may be empty, or `None` at the end of the range.
    pub(super) async fn next(&mut self, job: &Job<'_>, session: &Session) -> Result<Option<Page>> {
        let rate = job.migration.options.rate.map_or(usize::MAX, |rate| rate as usize);
        let page_size = Some(self.page_rows.min(rate) as i32);
        let page = session.next_page(&mut self.rows, page_size, || job.migration.now()).await?;
        let Some((rows, now)) = page else { return Ok(None) };
        let mut records = job.layout.decode(&rows, now)?;
        find_row_markers(job.layout, session, &mut records, now).await?;

        let count = rows.len();
        let (_, _, bytes) = rows.into_parts();
        // ScyllaDB returns empty pages while it skips tombstones.
        if let Some(row_bytes) = bytes.len().checked_div(count) {
            let fitting_rows = PAGE_BYTES / row_bytes.max(1);
            self.page_rows = fitting_rows.clamp(1, PAGE_ROWS_MAX.min(self.page_rows * 8));
        }
        Ok(Some(Page { records, now }))
    }
}

/// Reads the record of each key, without its row marker.
pub(super) async fn lookup(
    layout: &Layout,
    session: &Session,
    keys: impl Iterator<Item = &Vec<Vec<u8>>>,
    options: QueryOptions<'static>,
) -> Result<Vec<Option<Record>>> {
    let mut calls = Vec::new();
    let mut key_lengths = Vec::new();
    for key in keys {
        let statement = bind(&layout.statements(key).lookup, key_values(key))?;
        calls.push(Call { statements: vec![statement], options });
        key_lengths.push(key.len());
    }
    let now = options.now_in_seconds.unwrap_or_default();
    let results = session.execute(&calls).await?;
    let mut records = Vec::new();
    for (rows, key_length) in results.iter().zip(key_lengths) {
        records.push(layout.decode(rows, now)?.pop().filter(|found| found.key.len() == key_length));
    }
    Ok(records)
}

/// A bisection for the time at which a row disappears.
struct MarkerSearch {
    record: usize,
    /// The first time at which the row may be dead because it has no marker that outlives its
    /// cells, or `None` if it has no cells.
    cells_expiry: Option<i32>,
    alive_at: i32,
    dead_at: Option<i32>,
}

impl MarkerSearch {
    /// Returns the next time to probe, or `None` if the search is complete. The two common
    /// outcomes, no marker and no TTL, are tried first.
    fn next_probe(&self) -> Option<i32> {
        match (self.dead_at, self.cells_expiry) {
            (None, Some(expiry)) if self.alive_at < expiry => Some(expiry),
            (None, _) => (self.alive_at < HORIZON).then_some(HORIZON),
            (Some(dead_at), _) => {
                (dead_at - self.alive_at > 1).then(|| self.alive_at.midpoint(dead_at))
            }
        }
    }
}

/// Sets [`Record::marker_expiry`] for the rows that have no cell without a TTL.
///
/// CQL has no selector for a row marker, but a read as of a future time shows whether the row is
/// still alive then. Such a read must use one replica: with more, a read repair could turn cells
/// that have not expired yet into tombstones. It is a range read, because a read by key may add a
/// second replica speculatively even at `LOCAL_ONE`.
///
/// That relies on the scan to have repaired the replica. If the source's table has no read repair,
/// the replica may be stale, but the probes can then safely use the scan's consistency level.
pub(super) async fn find_row_markers(
    layout: &Layout,
    session: &Session,
    records: &mut [Record],
    now: i32,
) -> Result<()> {
    if !layout.has_row_markers {
        return Ok(());
    }
    if layout.hidden.row_markers {
        // Only a row without cells proves that it has a marker.
        for record in records.iter_mut().filter(|record| record.cells.is_empty()) {
            record.marker_expiry = Some(UNKNOWN_EXPIRY);
        }
        return Ok(());
    }
    let mut searches = Vec::new();
    for (record, expiry) in records.iter().map(Record::expiry).enumerate() {
        if expiry.is_none_or(|expiry| expiry < i64::from(HORIZON)) {
            let cells_expiry = expiry.map(|expiry| expiry as i32);
            // Without cells, the search starts before `now`, to detect a replica without the row.
            let alive_at = cells_expiry.unwrap_or(now) - 1;
            searches.push(MarkerSearch { record, cells_expiry, alive_at, dead_at: None });
        }
    }
    let probe = |record: &Record, options| {
        let token = record.token.to_be_bytes();
        let clustering = key_values(&record.key).skip(layout.partition_key_len);
        let values = [BoundValue::Bytes(&token)].into_iter().chain(clustering);
        let statement = bind(&layout.statements(&record.key).probe, values)?;
        Ok::<_, MigrateError>(Call { statements: vec![statement], options })
    };
    let has_row = |rows: &Rows, record: &Record| {
        let partition_key = || record.key.iter().take(layout.partition_key_len);
        rows.iter().any(|row| {
            row.iter().flatten().count() == record.key.len()
                && partition_key().zip(row).all(|(a, b)| Some(&a[..]) == b)
        })
    };
    loop {
        let mut pending = Vec::new();
        let mut calls = Vec::new();
        for search in &mut searches {
            let Some(time) = search.next_probe() else { continue };
            let mut options = session.options(time);
            if session.side == Side::Target || layout.source_read_repair == ReadRepair::Blocking {
                options.consistency = Consistency::LocalOne;
            }
            calls.push(probe(&records[search.record], options)?);
            pending.push((search, time));
        }
        if calls.is_empty() {
            break;
        }
        for ((search, time), rows) in pending.into_iter().zip(session.execute(&calls).await?) {
            if has_row(&rows, &records[search.record]) {
                search.alive_at = time;
            } else {
                search.dead_at = Some(time);
            }
        }
    }
    for MarkerSearch { record, cells_expiry, dead_at, .. } in searches {
        let record = &mut records[record];
        if cells_expiry.is_none() && dead_at == Some(now) {
            // The row has been deleted since the scan, unless the replicas disagree.
            let results = session.execute(&[probe(record, session.options(now))?]).await?;
            if results.iter().any(|rows| has_row(rows, record)) {
                let key = layout.format_key(&record.key);
                return Err(MigrateError::InconsistentReplicas { key });
            }
        } else if dead_at.is_none() || dead_at != cells_expiry {
            record.marker_expiry = Some(dead_at.map_or(NEVER, i64::from));
        }
    }
    // A cell that was written since the scan may be what kept a row alive.
    let may_have_cells = !layout.slots.is_empty();
    let marked: Vec<&mut Record> = records
        .iter_mut()
        .filter(|record| may_have_cells && record.marker_expiry.is_some())
        .collect();
    let keys = marked.iter().map(|record| &record.key);
    let options = session.options(now);
    let current = lookup(layout, session, keys, options).await?;
    for (record, current) in marked.into_iter().zip(current) {
        if current.and_then(|current| current.expiry()) >= record.marker_expiry {
            record.marker_expiry = None;
        }
    }
    Ok(())
}
