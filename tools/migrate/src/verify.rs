//! Compares one token range of both clusters by merging their scans.

use std::cmp::Ordering;
use std::collections::VecDeque;
use std::sync::atomic::{self, AtomicU64};
use std::time::Duration;

use helenus_client::terminal::outln;
use helenus_platform::runtime::Runtime;

use super::layout::{Cell, Layout, Record};
use super::scan::{RecordScanner, find_row_markers, lookup};
use super::session::Session;
use super::{Job, Result};

/// The two clusters compute the expiry of a dual write independently.
const EXPIRY_TOLERANCE_SECONDS: u64 = 2;
/// Further differences of a table are counted, but neither read again nor printed.
pub(super) const REPORTED_MAX: u64 = 20;
/// Time for a dual write that has reached one cluster to reach the other.
const RECHECK_DELAY: Duration = Duration::from_millis(200);

/// Adds the number of rows that differ in `range` to `differences`, and prints the first ones.
pub(super) async fn verify_range(job: &Job<'_>, range: u16, differences: &AtomicU64) -> Result<()> {
    let layout = job.layout;
    let sessions = job.migration.sessions;
    let mut source_scan = RecordScanner::new(layout, range);
    let mut target_scan = RecordScanner::new(layout, range);
    let mut originals = VecDeque::new();
    let mut copies = VecDeque::new();
    loop {
        while originals.is_empty()
            && let Some(page) = source_scan.next(job, &sessions.source).await?
        {
            if !job.advance(page.records.len()).await {
                return Ok(());
            }
            originals = page.records.into();
        }
        while copies.is_empty()
            && let Some(page) = target_scan.next(job, &sessions.target).await?
        {
            copies = page.records.into();
        }
        let order = match (originals.front(), copies.front()) {
            (Some(original), Some(copy)) => layout.compare_keys(original, copy),
            (Some(_), None) => Ordering::Less,
            (None, _) => Ordering::Greater,
        };
        let original = originals.pop_front_if(|_| order.is_le());
        let copy = copies.pop_front_if(|_| order.is_ge());
        let Some(Record { key, .. }) = original.as_ref().or(copy.as_ref()) else { return Ok(()) };
        if difference(layout, original.as_ref(), copy.as_ref(), job.migration.now()).is_none() {
            continue;
        }
        if differences.load(atomic::Ordering::Relaxed) < REPORTED_MAX {
            // The two pages were read at different times, so the row may have changed in between.
            job.migration.runtime.sleep(RECHECK_DELAY).await;
            let now = job.migration.now();
            let original = read(layout, &sessions.source, key, now).await?;
            let copy = read(layout, &sessions.target, key, now).await?;
            let Some(text) = difference(layout, original.as_ref(), copy.as_ref(), now) else {
                continue;
            };
            outln!("{} WHERE {}: {text}", layout.label, layout.format_key(key));
        }
        differences.fetch_add(1, atomic::Ordering::Relaxed);
    }
}

async fn read(
    layout: &Layout,
    session: &Session,
    key: &Vec<Vec<u8>>,
    now: i32,
) -> Result<Option<Record>> {
    let options = session.options(now);
    let mut record = lookup(layout, session, [key].into_iter(), options).await?.pop().flatten();
    find_row_markers(layout, session, record.as_mut_slice(), now).await?;
    Ok(record)
}

/// Describes the first difference between two versions of a row, without revealing values.
/// Whatever expires within the tolerance of `now` may be missing on either side.
fn difference(
    layout: &Layout,
    original: Option<&Record>,
    copy: Option<&Record>,
    now: i32,
) -> Option<String> {
    let is_expiring = |expiry| expiry <= i64::from(now) + EXPIRY_TOLERANCE_SECONDS as i64;
    let is_close = |a: i64, b: i64| a.abs_diff(b) <= EXPIRY_TOLERANCE_SECONDS;
    let [original_expiry, copy_expiry] = [original, copy].map(|row| row.and_then(Record::expiry));
    let (original, copy) = match (original.zip(original_expiry), copy.zip(copy_expiry)) {
        (Some((original, _)), Some((copy, _))) => (original, copy),
        (Some((_, expiry)), None) if !is_expiring(expiry) => {
            return Some("the row is missing in the target".to_owned());
        }
        (None, Some((_, expiry))) if !is_expiring(expiry) => {
            return Some("the row exists only in the target".to_owned());
        }
        _ => return None,
    };
    let mismatch = |a: &Cell, b: &Cell| match () {
        () if !layout.has_same_value(a, b) => Some("value"),
        () if a.timestamp != b.timestamp => Some("write time"),
        () if !is_close(a.expiry, b.expiry) => Some("expiry"),
        () => None,
    };
    let mut left = &*original.cells;
    let mut right = &*copy.cells;
    loop {
        match (left, right) {
            ([a, ..], [b, ..]) if mismatch(a, b).is_none() => {
                (left, right) = (&left[1..], &right[1..]);
            }
            ([a, rest @ ..], _) if is_expiring(a.expiry) => left = rest,
            (_, [b, rest @ ..]) if is_expiring(b.expiry) => right = rest,
            _ => break,
        }
    }
    let left = left.first();
    let right = right.first();
    if let Some(slot) = left.iter().chain(&right).map(|cell| cell.slot).min() {
        let aspect = left.zip(right).and_then(|(a, b)| mismatch(a, b)).unwrap_or("value");
        return Some(format!("the {aspect} of {} differs", layout.slots[slot].name));
    }
    let (a, b) = original_expiry.zip(copy_expiry)?;
    let is_equal = is_close(a, b) || is_expiring(a.max(b));
    (!is_equal).then(|| "the expiry of the row differs".to_owned())
}
