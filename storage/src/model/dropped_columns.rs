//! Dropped columns, whose cells are filtered out by reads and purged by compaction.

use std::sync::Arc;

use crate::model::{ColumnId, Entry};

/// The latest drop of one column.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ColumnDrop {
    /// The column, which keeps its id if it is added again.
    pub column: ColumnId,
    /// Cells and tombstones up to and including this timestamp are deleted.
    pub timestamp: i64,
    /// Whether the column exists again. Until it does, newer cells are stored but not visible.
    pub is_readded: bool,
}

/// The dropped columns of a table. Cheap to clone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DroppedColumns(Option<Arc<[ColumnDrop]>>);

impl DroppedColumns {
    /// No dropped columns.
    pub const NONE: DroppedColumns = DroppedColumns(None);

    /// Collects at most one drop per column, in any order.
    pub fn new(drops: impl IntoIterator<Item = ColumnDrop>) -> DroppedColumns {
        let mut drops: Vec<ColumnDrop> = drops.into_iter().collect();
        drops.sort_by_key(|drop| drop.column);
        DroppedColumns((!drops.is_empty()).then(|| drops.into()))
    }

    /// Returns the filter for compaction and streaming. It keeps cells newer than the drop, because
    /// they become visible if the column is added again.
    pub(crate) fn purgeable(&self) -> DroppedColumns {
        let drops = self.0.as_deref().unwrap_or_default();
        DroppedColumns::new(drops.iter().map(|drop| ColumnDrop { is_readded: true, ..*drop }))
    }

    /// Returns whether the column has ever been dropped.
    pub(crate) fn contains(&self, column: ColumnId) -> bool {
        self.hidden_until(column).is_some()
    }

    /// Returns the highest timestamp of the column's cells that are hidden, if it has been dropped.
    #[inline(always)]
    pub(crate) fn hidden_until(&self, column: ColumnId) -> Option<i64> {
        let drops = self.0.as_deref()?;
        let drop = drops.get(drops.binary_search_by_key(&column, |drop| drop.column).ok()?)?;
        Some(if drop.is_readded { drop.timestamp } else { i64::MAX })
    }

    #[inline(always)]
    pub(crate) fn hides(&self, entry: &Entry<'_>) -> bool {
        self.hidden_until(entry.column()).is_some_and(|newest| entry.timestamp() <= newest)
    }
}
