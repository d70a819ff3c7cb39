//! Merges the versions of a large collection without decoding its elements.

use std::cmp::Ordering;

use smallvec::SmallVec;

use super::{INLINE_ROWS, Reconciler, RowCursor};
use crate::error::Result;
use crate::model::row::{ElementCursor, Entry, RowWriter, RunLimits};
use crate::model::{Cell, ColumnId, Deletion, position};

/// Rows with less than this left to merge do not repay the setup.
pub(super) const BYTES_MIN: usize = 256;

/// After this many elements in a row from one version, the rest of its run is copied at once.
const STREAK_MIN: u32 = 16;

/// Merges elements from `path` of `column` on, which is the smallest entry of `sources`.
///
/// May stop anywhere. It leaves each version's last element, counters, and ties that timestamps do
/// not decide to the `reconciler`.
#[inline(never)]
pub(super) fn merge_elements<'a>(
    sources: &mut [RowCursor<'a>],
    column: ColumnId,
    path: &[u8],
    reconciler: &mut Reconciler<'_, 'a>,
) -> Result<()> {
    let next = Entry::Cell(Cell::live(column, 0, &[]).with_path(path));
    if reconciler.pending.is_some_and(|pending| pending.cmp_sort_key(&next).is_ge()) {
        return Ok(());
    }
    let mut versions = SmallVec::<_, INLINE_ROWS>::new();
    for source in sources {
        let Some(entries) = &source.remaining_entries else { continue };
        if source.current.is_some_and(|entry| entry.column() == column) {
            let Some(cursor) = ElementCursor::new(source.from_current, entries) else {
                return Ok(());
            };
            versions.push((source, cursor));
        }
    }
    reconciler.flush()?;
    let deletion = reconciler.shadow_filter.deletion_of(column);
    let mut cursors: SmallVec<_, INLINE_ROWS> =
        versions.iter_mut().map(|(_, cursor)| cursor).collect();
    for index in (0..cursors.len()).rev() {
        sink_first(cursors.get_mut(index..).unwrap_or_default());
    }
    merge_cursors(&mut cursors, column, deletion, &mut reconciler.writer);
    drop(cursors);
    for (source, cursor) in &mut versions {
        if source.remaining_entries.as_mut().is_some_and(|entries| entries.seek(cursor)) {
            source.advance()?;
        }
    }
    Ok(())
}

/// Writes the elements that `deletion` does not shadow. `cursors` are sorted by their heads.
fn merge_cursors(
    cursors: &mut [&mut ElementCursor<'_>],
    column: ColumnId,
    deletion: Deletion,
    writer: &mut RowWriter<'_, '_>,
) {
    let mut streak = 0;
    while let [first, others @ ..] = cursors {
        if let [second, ..] = others
            && position::compare(first.head.path, second.head.path).is_eq()
        {
            match first.head.timestamp.cmp(&second.head.timestamp) {
                Ordering::Less => {}
                Ordering::Greater => std::mem::swap(first, second),
                Ordering::Equal if first.head.has_same_content(&second.head) => {}
                Ordering::Equal => return,
            }
            if first.pop().is_none() {
                return;
            }
        } else {
            let Some(element) = first.pop() else { return };
            if !deletion.deletes(element.timestamp) {
                writer.push_element(column, &element);
                streak += 1;
            }
            if streak == STREAK_MIN {
                streak = 0;
                let end = others.first().map(|second| second.head.path);
                if let Some(run) = first.pop_run(RunLimits { now: i64::MIN, deletion, end }) {
                    writer.push_run(run);
                }
            }
        }
        if sink_first(cursors) {
            streak = 0;
        }
    }
}

/// Moves the first cursor to its place among the others, which are sorted. Returns whether it moved.
#[inline(always)]
fn sink_first(mut cursors: &mut [&mut ElementCursor<'_>]) -> bool {
    let mut has_moved = false;
    while let [first, second, ..] = cursors
        && position::compare(first.head.path, second.head.path).is_gt()
    {
        std::mem::swap(first, second);
        cursors = cursors.get_mut(1..).unwrap_or_default();
        has_moved = true;
    }
    has_moved
}
