//! Counts the rows and tombstones that a `SELECT` reads.

use std::task::Poll;

use helenus_coordinator::read::{Read, is_finished};
use helenus_storage::ReadStatus;
use helenus_storage::model::Token;
use minicbor::{Decode, Encode};

use super::SelectPlan;

/// Aggregates are computed in one request, but their tombstones are counted per internal page. This
/// is the size of that page unless the client sets one.
pub(super) const AGGREGATE_PAGE_ROWS: u64 = 10_000;

/// The work of one or more reads.
#[derive(Debug, Clone, Copy, Default, Encode, Decode)]
pub(super) struct ReadStats {
    #[n(0)]
    pub(super) rows: u64,
    #[n(1)]
    pub(super) tombstones: u64,
    /// The highest tombstone count of any page.
    #[n(2)]
    pub(super) max_page_tombstones: u64,
    /// The token of the last partition.
    #[n(3)]
    pub(super) token: Option<Token>,
}

impl ReadStats {
    pub(super) fn add(&mut self, later: ReadStats) {
        self.rows = self.rows.saturating_add(later.rows);
        self.tombstones = self.tombstones.saturating_add(later.tombstones);
        self.max_page_tombstones = self.max_page_tombstones.max(later.max_page_tombstones);
        self.token = later.token.or(self.token);
    }
}

/// Divides a read into internal pages, each with its own tombstone count.
#[derive(Debug)]
pub(super) struct InternalPages {
    /// The size of an internal page, in rows.
    page_rows: u64,
    /// The rows read before the current page.
    earlier_rows: u64,
    max_page_tombstones: u64,
}

impl InternalPages {
    pub(super) fn new(page_rows: u64) -> InternalPages {
        InternalPages { page_rows, earlier_rows: 0, max_page_tombstones: 0 }
    }

    /// Starts a new page if the current one has reached `page_rows` rows.
    #[inline]
    fn update(&mut self, read: &mut Read, rows_read: u64) {
        if self.page_rows == u64::MAX {
            self.max_page_tombstones = self.max_page_tombstones.max(read.tombstones());
        } else {
            self.update_paged(read, rows_read);
        }
    }

    fn update_paged(&mut self, read: &mut Read, rows_read: u64) {
        let rows = rows_read - self.earlier_rows;
        // A replica stops at the last row of a page. A local read goes on, so its last page may
        // have only tombstones.
        let pages = if read.is_local() {
            rows / self.page_rows.max(1) + 1
        } else {
            rows.div_ceil(self.page_rows.max(1)).max(1)
        };
        // One turn can read several pages. At least one of them has their average count.
        let tombstones = read.tombstones() / pages;
        self.max_page_tombstones = self.max_page_tombstones.max(tombstones);
        if rows >= self.page_rows {
            self.earlier_rows = rows_read;
            read.begin_page();
        }
    }

    /// Ends a turn of `read`, which has returned `status`. Returns whether the query has exceeded the
    /// failure threshold for tombstones.
    ///
    /// Replicas apply that threshold, unless they [read past](SelectPlan::reads_past_limit) the
    /// `PER PARTITION LIMIT`. A replica's page then counts only once the sink has consumed it, and only
    /// while no partition has reached the limit.
    #[inline(always)]
    pub(super) fn end_turn(
        &mut self,
        plan: &SelectPlan,
        read: &mut Read,
        status: &Poll<ReadStatus>,
        rows_read: u64,
        has_reached_limit: bool,
        tombstones_max: u64,
    ) -> bool {
        if !plan.reads_past_limit() {
            self.update(read, rows_read);
            return matches!(status, Poll::Ready(ReadStatus::TombstoneLimit));
        }
        // A view counts the tombstones among its pointers before it reads their rows.
        let is_consumed = is_finished(status) || (read.has_continued() && !plan.table.is_view());
        if !read.is_direct() && (has_reached_limit || !is_consumed) {
            return false;
        }
        self.update(read, rows_read);
        self.max_page_tombstones.max(read.replica_page_tombstones()) > tombstones_max
    }

    /// Returns the work of `read`, which has passed `rows_read` rows to its sink.
    pub(super) fn stats(&self, read: &Read, rows_read: u64) -> ReadStats {
        let scanned = read.scanned();
        ReadStats {
            rows: rows_read.max(scanned.rows),
            tombstones: scanned.tombstones,
            max_page_tombstones: self.max_page_tombstones,
            token: read.token(),
        }
    }
}
