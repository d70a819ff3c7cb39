//! Cell paths for new list elements.
//!
//! Paths are timeuuids ordered by insertion time. For prepends, the time is mirrored around a fixed
//! past instant, so later prepends sort first.

use cql_lite::types::functions::time::timeuuid_at;
use cql_lite::types::key::path;

use super::write::WriteContext;
use helenus_common::error::Result;

/// Generates cell paths for the elements of one append or prepend.
pub(super) struct ListPaths {
    ticks: i64,
    index: u32,
    node: [u8; 4],
}

/// 2010-01-01, in 100 ns units since the Unix epoch. Every append is later than this.
const MIRROR_TICKS: i64 = 1_262_304_000 * 10_000_000;

impl ListPaths {
    /// Creates a generator for elements added at the current time.
    pub(super) fn new(context: &WriteContext<'_>, prepend: bool) -> ListPaths {
        let now_ticks = context.timestamps.next().wrapping_mul(10);
        let ticks =
            if prepend { MIRROR_TICKS.wrapping_mul(2).wrapping_sub(now_ticks) } else { now_ticks };
        let entropy = context.environment.random.next_u64();
        let node = [0, 8, 16, 24].map(|shift| (entropy >> shift) as u8);
        ListPaths { ticks, index: 0, node }
    }

    /// Returns the cell path of the next element.
    pub(super) fn next(&mut self) -> Result<Vec<u8>> {
        // The low half of a timeuuid sorts as signed bytes. Its first two bits hold the variant, so
        // the index starts at the second byte.
        let [b, c, d] = [16, 8, 0].map(|shift| (self.index >> shift) as u8 ^ 0x80);
        let [v, w, x, y] = self.node;
        self.index += 1;
        let uuid = timeuuid_at(self.ticks, [0, b, c, d, v, w, x, y]);
        Ok(path::list(&uuid)?)
    }
}
