//! Replica filtering protection (CASSANDRA-8272).
//!
//! Filtered pages that differ cannot be reconciled: a replica that omits a row may hold the update
//! or tombstone that makes it no longer match. They only identify the rows to request from every
//! replica, unfiltered.

use std::cmp::Ordering;
use std::sync::Arc;

use super::command::{PageRequest, PagingPosition};
use super::reader::{PageItem, PageReader};
use crate::error::Result;
use crate::model::{PartitionKey, PositionRange, Slice};
use crate::read::{PartitionProgress, ReadCommand, RowFilter, RowKey, RowList, RowSelection};

/// A partition's offset in the command's list, and its key. Sorts in read order.
type PartitionOrder = (usize, PartitionKey);

/// Decides which rows the replicas of a filtered read return.
///
/// Identical filtered pages can be used as they are. Once replicas diverge, each round of requests
/// must go through [`FilteringProtection::plan_round`].
pub struct FilteringProtection {
    /// The filter that replicas evaluate; see [`RowFilter::relax`].
    filter: Arc<dyn RowFilter>,
    is_relaxed: bool,
    /// The rows that match on any replica.
    rows: Option<Arc<RowList>>,
    /// While a round collects `rows`, the pages that the reconciliation is waiting for.
    postponed_pages: Option<Vec<PageRequest>>,
}

impl FilteringProtection {
    /// Returns the protection for a read from `replica_count` replicas, if it needs any.
    pub fn new(command: &ReadCommand, replica_count: usize) -> Option<FilteringProtection> {
        let RowSelection::Filter(filter) = &command.selection else { return None };
        (replica_count > 1).then(|| {
            let relaxed = filter.relax();
            let is_relaxed = relaxed.is_some();
            let filter = relaxed.unwrap_or_else(|| filter.clone());
            FilteringProtection { filter, is_relaxed, rows: None, postponed_pages: None }
        })
    }

    /// Returns whether replicas evaluate only a part of the read's filter.
    pub fn is_relaxed(&self) -> bool {
        self.is_relaxed
    }

    /// Returns the pages to request: `needed_pages`, or first a filtered page from every replica.
    pub fn plan_round(
        &mut self,
        needed_pages: Vec<PageRequest>,
        replica_count: usize,
    ) -> Vec<PageRequest> {
        let Some(first) = needed_pages.iter().find(|page| page.only_partition.is_none()) else {
            return needed_pages;
        };
        if self.rows.as_ref().is_some_and(|rows| !rows.ends_at(first.from.as_ref())) {
            return needed_pages;
        }
        let filtered_pages =
            (0..replica_count).map(|replica| PageRequest { replica, ..first.clone() }).collect();
        (self.rows, self.postponed_pages) = (None, Some(needed_pages));
        filtered_pages
    }

    /// Returns the selection to request for a page of the current round.
    pub fn selection(&self, page: &PageRequest) -> RowSelection {
        match &self.rows {
            _ if page.only_partition.is_some() => RowSelection::All,
            Some(rows) => RowSelection::Listed(rows.clone()),
            None => RowSelection::Filter(self.filter.clone()),
        }
    }

    /// Completes a round. After a round of filtered pages, records their rows and returns the
    /// postponed page requests. Otherwise returns `None`, and the caller reconciles the pages.
    ///
    /// # Errors
    ///
    /// Fails if a page is malformed.
    pub fn finish_round(
        &mut self,
        command: &ReadCommand,
        requests: &[PageRequest],
        pages: impl IntoIterator<Item = Slice>,
    ) -> Result<Option<Vec<PageRequest>>> {
        let Some(needed_pages) = self.postponed_pages.take() else { return Ok(None) };
        let from = requests.first().and_then(|request| request.from.as_ref());
        let rows = RowList::from_filtered_pages(command, &*self.filter, from, pages)?;
        self.rows = Some(Arc::new(rows));
        Ok(Some(needed_pages))
    }
}

impl RowList {
    /// Lists the rows in any of `pages`, up to the end of the shortest. Each page is one replica's
    /// response to `command` with `filter`, starting at `from`.
    fn from_filtered_pages(
        command: &ReadCommand,
        filter: &dyn RowFilter,
        from: Option<&PagingPosition>,
        pages: impl IntoIterator<Item = Slice>,
    ) -> Result<RowList> {
        let lists_rows = filter.has_row_predicates() || filter.ranking().is_some();
        let mut rows: Vec<(PartitionOrder, Slice)> = Vec::new();
        let mut ends: Vec<(PartitionOrder, PartitionProgress)> = Vec::new();
        for page in pages {
            let mut reader = PageReader::new(page, command, from)?;
            let mut partition = None;
            loop {
                match reader.next(command)? {
                    PageItem::Partition(header) => {
                        let order = (reader.partition_index(), header.key);
                        rows.extend((!lists_rows).then(|| (order.clone(), Slice::default())));
                        partition = Some(order);
                    }
                    PageItem::Row { position, .. } if lists_rows => {
                        rows.extend(partition.clone().map(|order| (order, position)));
                    }
                    PageItem::End(_) => break,
                    _ => {}
                }
            }
            ends.extend(partition.zip(reader.stopped_at()).map(|(order, end)| {
                (order, if lists_rows { end.progress } else { PartitionProgress::Complete })
            }));
        }
        // Of two ends in one partition, the earlier leaves more of it unread.
        let unread = |progress: &PartitionProgress| {
            progress.remaining_slice(&PositionRange::full(), command.reversed)
        };
        let end = ends.into_iter().min_by(|(a, a_progress), (b, b_progress)| {
            let a_rest = unread(a_progress);
            let b_rest = unread(b_progress);
            let by_rest = (a_rest.is_empty(), &a_rest.start, &b_rest.end);
            a.cmp(b).then(by_rest.cmp(&(b_rest.is_empty(), &b_rest.start, &a_rest.end)))
        });
        if let Some((last, progress)) = &end {
            let rest = unread(progress);
            rows.retain(|(order, position)| match order.cmp(last) {
                Ordering::Equal => !rest.contains(position),
                order => order.is_lt(),
            });
        }
        let to_key = |((_, partition), position)| RowKey { partition, position };
        let mut rows: Vec<RowKey> = rows.into_iter().map(to_key).collect();
        rows.sort();
        rows.dedup();
        let end =
            end.map(|((_, key), progress)| PagingPosition { key, progress, partition_rows: 0 });
        Ok(RowList { rows, end })
    }

    /// Returns whether a page that starts at `from` lies beyond the list.
    fn ends_at(&self, from: Option<&PagingPosition>) -> bool {
        self.end.as_ref().zip(from).is_some_and(|(end, from)| {
            from.key == end.key
                && (from.progress == end.progress || from.progress == PartitionProgress::Complete)
        })
    }
}
