//! Copies one token range.
//!
//! Most cells are written with their original timestamps, which is idempotent. Counter increments
//! and list appends are not, so they are never repeated blindly: the target is read, the difference
//! to the source is written, and the target is read again until both agree.

use std::sync::atomic::Ordering;
use std::time::Duration;

use cql_lite::types::serialization::CollectionBuilder;
use cql_lite::wire::{BoundValue, Consistency, QueryOptions};
use helenus_client::terminal::errln;
use helenus_client::{BoundStatement, Call, bind};
use helenus_platform::clock::Clock;
use helenus_platform::runtime::Runtime;
use helenus_schema::MAX_TTL_SECONDS;

use super::checkpoint::{Checkpoint, Position};
use super::layout::{
    Cell, Layout, NEVER, Record, Slot, SlotKind, UNKNOWN_EXPIRY, UNKNOWN_TIMESTAMP, fixed,
    key_values,
};
use super::scan::{Page, RecordScanner, lookup};
use super::schema::alter_table;
use super::{Job, MigrateError, Result, Sessions};

/// Time for a write with an unknown outcome to be applied or dropped: the longest default write
/// timeout, which is that of counters.
pub(super) const SETTLE_TIME: Duration = Duration::from_secs(5);
const RECONCILE_ROUNDS_MAX: u32 = 12;
/// A row with more data, or with more distinct write times, is split over several requests.
pub(super) const BATCH_BYTES_MAX: usize = 256 << 10;
const BATCH_STATEMENTS_MAX: usize = 100;
/// The remedy in the target's rejection of a timestamp that is far in the future.
const ALLOW_FUTURE: &str = "allow_future_timestamps = true";

/// Copies the part of `range` that the checkpoint does not cover.
pub(super) async fn copy_range(job: &Job<'_>, range: u16, checkpoint: &Checkpoint) -> Result<()> {
    let layout = job.layout;
    let sessions = job.migration.sessions;
    let mut scanner = RecordScanner::new(layout, range);
    match checkpoint.position(layout, range) {
        Position::Start => {}
        Position::After(paging_state) => scanner.rows.resume(paging_state),
        Position::End => return Ok(()),
    }
    while let Some(page) = scanner.next(job, &sessions.source).await? {
        match copy_page(job, &page).await {
            // Only the target knows whether its dialect, level and clock allow a timestamp.
            Err(error @ MigrateError::Target(_)) if error.to_string().contains(ALLOW_FUTURE) => {
                alter_table(&sessions.target, &layout.table, &format!("WITH {ALLOW_FUTURE}"))
                    .await?;
                errln!("Set {ALLOW_FUTURE} on {}, which has such timestamps.", layout.table);
                copy_page(job, &page).await?;
            }
            result => result?,
        }
        let unknown = page.records.iter().filter(|row| row.marker_expiry == Some(UNKNOWN_EXPIRY));
        job.unknown_markers.fetch_add(unknown.count() as u64, Ordering::Relaxed);
        let now = job.migration.clock.monotonic();
        checkpoint.advance(layout, range, scanner.rows.paging_state(), now)?;
        if !job.advance(page.records.len()).await {
            break;
        }
    }
    Ok(())
}

async fn copy_page(job: &Job<'_>, page: &Page) -> Result<()> {
    let target = &job.migration.sessions.target;
    target.execute(&idempotent_writes(job.layout, page, target.options(page.now))?).await?;
    if job.layout.needs_reconciliation() {
        reconcile(job, page).await?;
    }
    Ok(())
}

/// Returns the TTL that yields `expiry` when it is written as of `now`.
fn ttl(layout: &Layout, expiry: i64, now: i32) -> i32 {
    match expiry {
        NEVER => 0,
        UNKNOWN_EXPIRY => layout.default_ttl,
        _ => (expiry - i64::from(now)).clamp(1, i64::from(MAX_TTL_SECONDS)) as i32,
    }
}

fn has_same_times(a: &&Cell, b: &&Cell) -> bool {
    (a.timestamp, a.expiry) == (b.timestamp, b.expiry)
}

/// Ignores the expiries, since a source without `now_in_seconds` cannot repeat a read's TTLs.
fn has_same_writes(a: &Record, b: &Record) -> bool {
    fn write(cell: &Cell) -> (usize, &[u8], &[u8], i64) {
        (cell.slot, &cell.key, &cell.value, cell.timestamp)
    }
    a.cells.iter().map(write).eq(b.cells.iter().map(write))
}

fn cell_bytes(cell: &&Cell) -> usize {
    cell.key.len() + cell.value.len()
}

/// Splits `cells` into runs that end once they reach [`BATCH_BYTES_MAX`].
fn split_by_size<'a>(cells: &'a [&'a Cell]) -> impl Iterator<Item = &'a [&'a Cell]> {
    let mut bytes = 0;
    cells.split_inclusive(move |cell| {
        bytes = if bytes >= BATCH_BYTES_MAX { 0 } else { bytes } + cell_bytes(cell);
        bytes >= BATCH_BYTES_MAX
    })
}

/// Binds the `update` statement to cells that are ordered by slot and have the same times.
fn bind_update<'a>(
    layout: &'a Layout,
    record: &Record,
    cells: &[&Cell],
    now: i32,
) -> Result<BoundStatement<'a>> {
    // Cassandra 5.0 fails to append an unset list.
    let no_cells = |slot: &Slot| (slot.kind == SlotKind::List).then(|| serialize(layout, &[]));
    let mut values: Vec<_> = layout.slots.iter().map(no_cells).collect();
    for cells in cells.chunk_by(|a, b| a.slot == b.slot) {
        values[cells[0].slot] = Some(serialize(layout, cells));
    }
    let timestamp = cells[0].timestamp.to_be_bytes();
    let ttl = ttl(layout, cells[0].expiry, now).to_be_bytes();
    let using = [BoundValue::Bytes(&timestamp), BoundValue::Bytes(&ttl)];
    let using = using.into_iter().filter(|_| !layout.is_counter);
    let values = using.chain(values.iter().map(or_unset)).chain(key_values(&record.key));
    Ok(bind(&layout.statements(&record.key).update, values)?)
}

/// Unlike null, an unset value writes no tombstone.
fn or_unset(value: &Option<Vec<u8>>) -> BoundValue<'_> {
    value.as_deref().map_or(BoundValue::Unset, BoundValue::Bytes)
}

/// Serializes cells of the same slot. No cells are an empty collection.
fn serialize(layout: &Layout, cells: &[&Cell]) -> Vec<u8> {
    let mut collection = CollectionBuilder::new();
    for cell in cells {
        match layout.slots[cell.slot].kind {
            SlotKind::Single | SlotKind::Counter => return cell.value.clone(),
            SlotKind::Map => collection.entry(&cell.key, &cell.value),
            SlotKind::Set | SlotKind::List => collection.element(&cell.value),
        }
    }
    collection.finish()
}

/// Returns the writes of the row markers, and of all cells except counters and list elements.
fn idempotent_writes<'a>(
    layout: &'a Layout,
    page: &Page,
    options: QueryOptions<'a>,
) -> Result<Vec<Call<'a>>> {
    let mut calls = Vec::new();
    for record in &page.records {
        let mut statements = Vec::new();
        let mut bytes = 0;
        if let Some(expiry) = record.marker_expiry {
            let timestamp = UNKNOWN_TIMESTAMP.to_be_bytes();
            let ttl = ttl(layout, expiry, page.now).to_be_bytes();
            let using = [BoundValue::Bytes(&timestamp), BoundValue::Bytes(&ttl)];
            let insert = &layout.statements(&record.key).insert_marker;
            statements.push(bind(insert, key_values(&record.key).chain(using))?);
        }
        let mut cells: Vec<&Cell> =
            record.cells.iter().filter(|cell| !layout.is_reconciled(cell.slot)).collect();
        cells.sort_by_key(|cell| (cell.timestamp, cell.expiry));
        for group in cells.chunk_by(has_same_times).flat_map(split_by_size) {
            statements.push(bind_update(layout, record, group, page.now)?);
            bytes += group.iter().map(cell_bytes).sum::<usize>();
            if bytes >= BATCH_BYTES_MAX || statements.len() >= BATCH_STATEMENTS_MAX {
                calls.push(Call { statements: std::mem::take(&mut statements), options });
                bytes = 0;
            }
        }
        if !statements.is_empty() {
            calls.push(Call { statements, options });
        }
    }
    Ok(calls)
}

/// Makes the counters and lists of the page's records equal in the target.
async fn reconcile(job: &Job<'_>, page: &Page) -> Result<()> {
    let layout = job.layout;
    let Sessions { source, target } = job.migration.sessions;
    // A write that failed may have reached any one replica, and would spread from there.
    let options = QueryOptions { consistency: Consistency::All, ..target.options(page.now) };
    let mut pending: Vec<&Record> = page.records.iter().collect();
    for round in 0..RECONCILE_ROUNDS_MAX {
        if round >= 2 {
            // A row that has changed since the scan is left to the copy with paused writers.
            let keys = pending.iter().map(|record| &record.key);
            let options = source.options(page.now);
            let mut current = lookup(layout, source, keys, options).await?.into_iter();
            pending.retain(|record| {
                current.next().flatten().is_some_and(|now| has_same_writes(&now, record))
            });
        }
        let keys = pending.iter().map(|record| &record.key);
        let copies = match lookup(layout, target, keys, options).await {
            Err(error) if error.is_transient() => {
                return Err(MigrateError::NeedsAllReplicas(Box::new(error)));
            }
            copies => copies?,
        };
        let mut calls = Vec::new();
        let mut differing = Vec::new();
        for (record, copy) in pending.into_iter().zip(copies) {
            let copied = copy.as_ref().map_or(&[][..], |copy| &copy.cells);
            let statements = if layout.is_counter {
                counter_corrections(layout, record, copied)?
            } else {
                list_corrections(layout, record, copied, page.now)?
            };
            if !statements.is_empty() {
                calls.push(Call { statements, options });
                differing.push(record);
            }
        }
        pending = differing;
        if pending.is_empty() {
            return Ok(());
        }
        match target.execute_once(&calls).await {
            Ok(_) => {}
            Err(failure) if failure.is_transient() => {
                errln!("helenus: {failure}; comparing again in {SETTLE_TIME:?}");
                job.migration.runtime.sleep(SETTLE_TIME).await;
            }
            Err(failure) => return Err(failure),
        }
    }
    let key = layout.format_key(&pending[0].key);
    Err(MigrateError::NotReconciled { key, attempts: RECONCILE_ROUNDS_MAX })
}

/// Returns the statement that adds the difference between the source's and the copied counters.
fn counter_corrections<'a>(
    layout: &'a Layout,
    record: &Record,
    copied: &[Cell],
) -> Result<Vec<BoundStatement<'a>>> {
    let count = |cell: &Cell| fixed(Some(&cell.value)).map(i64::from_be_bytes);
    let mut deltas = Vec::new();
    for cell in &record.cells {
        let current = copied.iter().find(|copy| copy.slot == cell.slot).map(count).transpose()?;
        if current != Some(count(cell)?) {
            let delta = count(cell)?.wrapping_sub(current.unwrap_or(0));
            deltas.push(Cell { value: delta.to_be_bytes().to_vec(), ..cell.clone() });
        }
    }
    if deltas.is_empty() {
        return Ok(Vec::new());
    }
    Ok(vec![bind_update(layout, record, &deltas.iter().collect::<Vec<_>>(), 0)?])
}

/// Returns the statements that replace each copied list that differs from the source's.
///
/// The old elements are removed individually. A collection tombstone that covered them would also
/// shadow the new elements, which have the same timestamps.
fn list_corrections<'a>(
    layout: &'a Layout,
    record: &Record,
    copied: &[Cell],
    now: i32,
) -> Result<Vec<BoundStatement<'a>>> {
    let mut removals = Vec::new();
    let mut appends = Vec::new();
    let mut removal_timestamp = None;
    for slot in (0..layout.slots.len()).filter(|slot| layout.is_reconciled(*slot)) {
        let [wanted, current] = [&*record.cells, copied]
            .map(|cells| cells.iter().filter(|cell| cell.slot == slot).collect::<Vec<_>>());
        let is_same = |(a, b)| has_same_times(a, b) && layout.has_same_value(a, b);
        if wanted.len() == current.len() && wanted.iter().zip(&current).all(is_same) {
            removals.push(None);
            continue;
        }
        removal_timestamp = removal_timestamp.max(current.iter().map(|cell| cell.timestamp).max());
        removals.push((!current.is_empty()).then(|| serialize(layout, &current)));
        for run in wanted.chunk_by(has_same_times) {
            appends.push(bind_update(layout, record, run, now)?);
        }
    }
    if let Some(timestamp) = removal_timestamp.map(i64::to_be_bytes) {
        let values = [BoundValue::Bytes(&timestamp)].into_iter();
        let values = values.chain(removals.iter().map(or_unset)).chain(key_values(&record.key));
        appends.insert(0, bind(&layout.remove_elements, values)?);
    }
    Ok(appends)
}
