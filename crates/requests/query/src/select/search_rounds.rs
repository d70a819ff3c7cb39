//! Repeats a ranked search of several replicas until its best rows are certain.
//!
//! The filtered cells and the ranked value of a row may be current on different replicas, so no
//! replica can both filter and rank. There are two exact ways to read instead:
//!
//! - The replicas *rank*, and the coordinator filters. That is complete once `LIMIT` matches reach
//!   [`Read::score_bound`], which takes few rows if many match.
//! - The replicas *filter*, and the coordinator ranks all matches. That takes few rows if few match.
//!
//! The search alternates between them with a growing number of rows, so it costs a small multiple of
//! the cheaper one. Each round starts afresh, and only the last one yields the result.

use std::sync::Arc;
use std::task::Poll;

use helenus_coordinator::read::{Read, is_finished};
use helenus_filter::BoundFilter;
use helenus_storage::read::RowFilter;
use helenus_storage::{ReadStatus, RowSelection};

use super::sink::SelectProgress;

/// The factor by which the rows of the rounds grow.
const GROWTH: usize = 4;
/// Fewer rows would not be worth the messages of another round.
const ROWS_MIN: usize = 32;
/// The highest limit of a ranking that replicas accept.
const RANKED_ROWS_MAX: usize = u16::MAX as usize;

/// The current round of a search.
#[derive(Debug, Clone, Copy, Default)]
pub(super) enum SearchRound {
    /// The query's own read. Only one that has a score bound needs another round.
    #[default]
    First,
    /// Each replica proposes this many rows.
    Ranking(usize),
    /// The read is abandoned once the query has read `rows_read_max` rows, in favour of ranking `rows`.
    Filtering { rows: usize, rows_read_max: u64 },
    /// All matches are read, however many there are.
    Last,
}

impl SearchRound {
    /// Returns the round that must replace this one, now that its `read` has returned `status`.
    pub(super) fn next(
        self,
        read: &Read,
        status: &Poll<ReadStatus>,
        progress: &SelectProgress,
    ) -> Option<SearchRound> {
        let limit = progress.sorter.limit();
        let ranked_rows = match self {
            SearchRound::First => limit,
            SearchRound::Ranking(rows) => rows,
            SearchRound::Filtering { rows, rows_read_max } => {
                let is_too_long = !is_finished(status) && progress.rows_read >= rows_read_max;
                return is_too_long.then_some(SearchRound::Ranking(rows));
            }
            SearchRound::Last => return None,
        };
        let bound = read.score_bound().filter(|_| is_finished(status))?;
        let certain_rows = progress.sorter.count_scores_from(bound);
        if certain_rows >= limit || bound == f32::NEG_INFINITY {
            return None;
        }
        let rows = ROWS_MIN.max(GROWTH * ranked_rows);
        if rows > RANKED_ROWS_MAX {
            return Some(SearchRound::Last);
        }
        // Without an index, filtering scans the table however few rows match.
        let is_indexed =
            progress.filter.as_ref().is_some_and(|filter| !filter.lookups().is_empty());
        let may_ranking_suffice = certain_rows * rows >= limit * ranked_rows;
        if !is_indexed || may_ranking_suffice {
            return Some(SearchRound::Ranking(rows));
        }
        // A match costs less than a proposal, for which replicas search and read the row twice.
        let rows_read_max = progress.rows_read + (GROWTH * rows) as u64;
        Some(SearchRound::Filtering { rows, rows_read_max })
    }

    /// Returns the rows that replicas select in this round. `filter` is that of the first.
    pub(super) fn selection(self, filter: &BoundFilter) -> RowSelection {
        let mut filter = filter.clone();
        filter.set_ranking_limit(match self {
            SearchRound::First => unreachable!("the query opens its first read itself"),
            SearchRound::Ranking(rows) => Some(rows),
            SearchRound::Filtering { .. } | SearchRound::Last => None,
        });
        RowSelection::Filter(Arc::new(filter))
    }

    /// Returns the number of rows that the round is expected to read.
    pub(super) fn rows_hint(self) -> u64 {
        match self {
            SearchRound::Filtering { rows, .. } => (GROWTH * rows) as u64,
            _ => u64::MAX,
        }
    }
}
