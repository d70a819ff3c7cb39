//! Splits the token ring into ranges, and pages through them.

use cql_lite::wire::{BoundValue, QueryOptions, ResultBody, Rows};
use helenus_platform::runtime::BoxFuture;

use crate::{Call, Pool, PoolError, bind};

/// A range of Murmur3 tokens that does not wrap around.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TokenRange {
    /// The exclusive start. The minimum token means the start of the ring, and excludes nothing.
    pub start: i64,
    /// The inclusive end.
    pub end: i64,
}

impl TokenRange {
    /// The whole ring.
    pub const RING: TokenRange = TokenRange { start: i64::MIN, end: i64::MAX };

    /// Returns part `index` of `count` equal parts, where `index < count`. It may be empty.
    ///
    /// The bounds must not change: the checkpoints of `helenus migrate` refer to parts by index.
    pub fn part(self, index: usize, count: usize) -> TokenRange {
        debug_assert!(index < count);
        let width = if self.is_empty() { 0 } else { self.end.abs_diff(self.start) };
        let bound = |index: usize| {
            let offset = (u128::from(width) * index as u128).div_ceil(count as u128);
            self.start.saturating_add_unsigned(offset as u64)
        };
        TokenRange { start: bound(index), end: bound(index + 1) }
    }

    /// Splits the range into at most `count` equal parts, none of which is empty.
    pub fn split(self, count: usize) -> Vec<TokenRange> {
        let parts = (0..count).map(|index| self.part(index, count));
        parts.filter(|part| !part.is_empty()).collect()
    }

    fn is_empty(self) -> bool {
        self.start >= self.end
    }
}

/// Pages through a token range of a table, or through all of it.
#[derive(Clone)]
pub struct RangeScanner<'a> {
    select: &'a str,
    range: Option<TokenRange>,
    paging_state: Option<Vec<u8>>,
    is_exhausted: bool,
}

impl<'a> RangeScanner<'a> {
    /// Starts a scan. With a `range`, `select` has two bind markers: for its start and its end.
    pub fn new(select: &'a str, range: Option<TokenRange>) -> Self {
        RangeScanner { select, range, paging_state: None, is_exhausted: false }
    }

    /// Continues at the [`paging_state`](Self::paging_state) of an earlier, identical scan.
    pub fn resume(&mut self, paging_state: Vec<u8>) {
        self.paging_state = Some(paging_state);
    }

    /// Returns the position after the last page, or `None` at the start and at the end.
    pub fn paging_state(&self) -> Option<&[u8]> {
        self.paging_state.as_deref()
    }

    /// Returns the next page, which may be empty, or `None` at the end of the range.
    ///
    /// # Errors
    ///
    /// A failure leaves the position unchanged, so the next call retries the page.
    pub fn next_page<'s>(
        &'s mut self,
        pool: &'s Pool,
        options: QueryOptions<'static>,
    ) -> BoxFuture<'s, Result<Option<Rows>, PoolError>> {
        Box::pin(async move {
            if self.is_exhausted {
                return Ok(None);
            }
            let ResultBody::Rows(mut rows) = self.fetch(pool, options).await? else {
                return Err(PoolError::NotRows);
            };
            self.paging_state = rows.metadata.paging_state.take();
            self.is_exhausted = self.paging_state.is_none();
            Ok(Some(rows))
        })
    }

    async fn fetch(&self, pool: &Pool, options: QueryOptions<'_>) -> Result<ResultBody, PoolError> {
        let options = QueryOptions { paging_state: self.paging_state(), ..options };
        let Some(range) = self.range else {
            return pool.query(self.select, options).await;
        };
        let start = range.start.to_be_bytes();
        let end = range.end.to_be_bytes();
        let statement = bind(self.select, [BoundValue::Bytes(&start), BoundValue::Bytes(&end)])?;
        let call = Call { statements: vec![statement], options };
        pool.execute_window(&[call]).await?.pop().ok_or(PoolError::NotRows)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_cover_the_ring_without_overlap() {
        for count in [1, 24, 32] {
            let parts = TokenRange::RING.split(count);
            assert_eq!(parts[0].start, i64::MIN);
            assert_eq!(parts[count - 1].end, i64::MAX);
            assert!(parts.windows(2).all(|pair| pair[0].end == pair[1].start));
        }
        let range = |start, end| TokenRange { start, end };
        assert_eq!(range(5, 7).split(32), [range(5, 6), range(6, 7)]);
        assert!(range(7, 5).split(32).is_empty());
    }

    #[test]
    fn bounds_match_existing_migration_checkpoints() {
        for index in 0..256 {
            assert_eq!(TokenRange::RING.part(index, 256).start, (index as i64 - 128) << 56);
        }
    }
}
