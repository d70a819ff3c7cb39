//! `system.size_estimates` and `system.table_estimates`: how many partitions of each table lie in
//! the node's own token ranges, and how large they are.

use helenus_storage::model::Token;

use super::{LiveViews, signed};
use helenus_cluster::ring::TokenRange;
use helenus_schema::system::values::{bigint, text};
use helenus_schema::{Schema, TableSource};

/// What Cassandra calls the token below all others; as the end of a range, the end of the ring.
const MINIMUM: i64 = i64::MIN;

/// A range, or its two parts if it goes around the end of the ring.
fn unwrapped(range: &TokenRange) -> Vec<(i64, i64)> {
    match (range.start, range.end) {
        (start, end) if start < end || end == MINIMUM => vec![(start, end)],
        (start, end) => vec![(start, MINIMUM), (MINIMUM, end)],
    }
}

impl LiveViews {
    /// One row for each table, each kind of range, if there are kinds, and each of the node's
    /// ranges.
    pub(super) fn size_estimates(
        &self,
        schema: &Schema,
        range_types: &[Option<&str>],
        wanted: Option<&[&[u8]]>,
    ) -> Vec<Vec<Option<Vec<u8>>>> {
        let ring = self.metadata.state().ring.clone();
        let own = ring.index_of(&self.identity().host_id);
        let is_own = |range: &TokenRange| Some(range.owner) == own;
        let ranges: Vec<(i64, i64)> =
            ring.ranges().filter(is_own).flat_map(|range| unwrapped(&range)).collect();
        // The engine tells what lies up to a token: of a range, up to its end and not to its start.
        let last = |(_, end): &(i64, i64)| Token(if *end == MINIMUM { i64::MAX } else { *end });
        let mut tokens: Vec<Token> = ranges.iter().map(|(start, _)| Token(*start)).collect();
        tokens.extend(ranges.iter().map(last));
        let mut rows = Vec::new();
        for table in schema.tables().values() {
            let is_wanted = wanted.is_none_or(|names| names.contains(&table.keyspace.as_bytes()));
            if table.source != TableSource::Stored || !is_wanted {
                continue;
            }
            let Some(extents) = self.engine.extents(table.id, &tokens) else { continue };
            let (starts, ends) = extents.split_at(ranges.len());
            for range_type in range_types {
                for (((start, end), before), until) in ranges.iter().zip(starts).zip(ends) {
                    // Rounded first, so that all ranges together have as many as there are.
                    let partitions = until.partitions.round() - before.partitions.round();
                    let mean = (until.bytes - before.bytes) / partitions.max(1.0);
                    let mut row = vec![text(&table.keyspace), text(&table.name)];
                    row.extend(range_type.map(text));
                    row.extend([text(start.to_string()), text(end.to_string())]);
                    let mean = if partitions > 0.0 { mean } else { 0.0 };
                    row.extend([mean, partitions].map(|n| bigint(signed(n.max(0.0) as u64))));
                    rows.push(row);
                }
            }
        }
        rows
    }
}
