//! `system.size_estimates` and `system.table_estimates`: partition counts and mean sizes for each
//! table in the node's primary token ranges.

use helenus_cluster::ring::TokenRange;
use helenus_schema::system::values::text;
use helenus_schema::{Schema, TableSource, ViewMapping};
use helenus_storage::model::Token;

use super::{NodeVirtualTables, number};

/// Cassandra's minimum token. As a range start or end, it means that end of the ring.
const MIN_TOKEN: i64 = i64::MIN;

/// Splits a wraparound range into two non-wrapping ranges.
fn unwrap_range(range: &TokenRange) -> Vec<(i64, i64)> {
    match (range.start, range.end) {
        (start, end) if start < end || end == MIN_TOKEN => vec![(start, end)],
        (start, end) => vec![(start, MIN_TOKEN), (MIN_TOKEN, end)],
    }
}

impl NodeVirtualTables {
    /// Returns how much larger the rows that a read of a view visits are than its pointers.
    fn view_scale(&self, mapping: &ViewMapping) -> f64 {
        let engine = self.replica.engine();
        let base_bytes = engine.statistics().mean_row_bytes(mapping.base.id);
        let pointer_bytes = engine.statistics().mean_row_bytes(mapping.view.id);
        base_bytes.zip(pointer_bytes).map_or(1.0, |(base, pointer)| base / pointer)
    }

    /// Returns one row per table, range type and local token range.
    pub(super) fn size_estimates(
        &self,
        schema: &Schema,
        range_types: &[Option<&str>],
        keyspaces: Option<&[&[u8]]>,
    ) -> Vec<Vec<Option<Vec<u8>>>> {
        let ring = self.metadata.state().ring.clone();
        let local_index = ring.index_of(&self.identity.get().host_id);
        let is_local = |range: &TokenRange| Some(range.owner) == local_index;
        let ranges: Vec<(i64, i64)> =
            ring.ranges().filter(is_local).flat_map(|range| unwrap_range(&range)).collect();
        // The engine reports cumulative totals up to a token, so a range is the difference between
        // its ends.
        let end_token =
            |(_, end): &(i64, i64)| Token(if *end == MIN_TOKEN { i64::MAX } else { *end });
        let mut tokens: Vec<Token> = ranges.iter().map(|(start, _)| Token(*start)).collect();
        tokens.extend(ranges.iter().map(end_token));
        let mut rows = Vec::new();
        for table in schema.tables().values() {
            let is_selected =
                keyspaces.is_none_or(|names| names.contains(&table.keyspace.as_bytes()));
            if table.source != TableSource::Stored || !is_selected {
                continue;
            }
            let Some(extents) =
                self.replica.engine().statistics().size_estimates(table.id, &tokens)
            else {
                continue;
            };
            let scale = schema.view_mapping(table.id).map_or(1.0, |view| self.view_scale(view));
            let (starts, ends) = extents.split_at(ranges.len());
            for range_type in range_types {
                for (((start, end), start_totals), end_totals) in
                    ranges.iter().zip(starts).zip(ends)
                {
                    // The first range includes the empty key of a view.
                    let (partitions_before, bytes_before) = match *start {
                        MIN_TOKEN => (0.0, 0.0),
                        _ => (start_totals.partitions, start_totals.bytes),
                    };
                    // Round before subtracting, so that the ranges add up to the total.
                    let partitions = end_totals.partitions.round() - partitions_before.round();
                    let mean_bytes =
                        scale * (end_totals.bytes - bytes_before) / partitions.max(1.0);
                    let mut row = vec![text(&table.keyspace), text(&table.name)];
                    row.extend(range_type.map(text));
                    row.extend([text(start.to_string()), text(end.to_string())]);
                    let mean_bytes = if partitions > 0.0 { mean_bytes } else { 0.0 };
                    row.extend([mean_bytes, partitions].map(|n| number(n.max(0.0) as u64)));
                    rows.push(row);
                }
            }
        }
        rows
    }
}
