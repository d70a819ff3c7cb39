//! Incremental comparison: digests of recent data select the spans that are compared in full.
//!
//! If all replicas have the same digest of a span's recent data, each holds everything that the
//! others have received there since the last repair. Any other span is narrowed to the partitions
//! with recent data, and those are compared and transferred as in a full repair. Old data and old
//! tombstones therefore take part in every transfer.

use futures_util::future::try_join_all;
use helenus_storage::model::{Token, TokenRanges};
use helenus_storage::{ScanOptions, SpanBound, TableSpan, UnrepairedData};

use super::{BATCH_SPANS, Comparison, LEVEL_BYTES, LevelCursor, Mismatch};
use crate::error::{RepairError, Result};
use crate::job::{Tokens, intersection};
use crate::message::{Request, Response};

/// Reading this much data between two partitions costs about as much as seeking past it.
const SEEK_BYTES: f64 = 32_768.0;

impl Comparison<'_> {
    /// Compares the part of the ranges that some replica has reported as unrepaired.
    pub(crate) async fn run_unrepaired(
        &self,
        tokens: &[Tokens],
        unrepaired: &UnrepairedData,
    ) -> Result<()> {
        let mut late_tokens = Vec::new();
        let mut late_since = i64::MAX;
        for &(first, last, timestamp) in &unrepaired.late {
            if unrepaired.since.is_none_or(|since| timestamp < since) {
                late_tokens
                    .extend(tokens.iter().filter_map(|range| intersection(*range, (first, last))));
                late_since = late_since.min(timestamp);
            }
        }
        Comparison { counts_ranges: false, ..*self }.run_since(&late_tokens, late_since).await?;
        if let Some(since) = unrepaired.since {
            return self.run_since(tokens, since).await;
        }
        if self.counts_ranges {
            self.task.advance(tokens.len() as u64);
        }
        Ok(())
    }

    async fn run_since(&self, tokens: &[Tokens], since: i64) -> Result<()> {
        if since == i64::MIN {
            return self.run(tokens).await;
        }
        // No tombstone may be omitted, since the data that would reveal its absence is not read.
        let options = ScanOptions { since, gc_before: i64::MIN, ..self.options };
        let recent = Comparison { options, ..*self };
        let mut cursor = self.top_level(tokens);
        while let Some(batch) = recent.next_batch(&mut cursor).await? {
            for leaves in recent.expand_together(batch).await?.chunks(BATCH_SPANS) {
                let spans = recent.narrow(leaves).await?.into_iter().map(with_deleted_rows);
                let mut cursor = LevelCursor::new(LEVEL_BYTES[0], spans);
                while let Some(batch) = self.next_batch(&mut cursor).await? {
                    self.resolve(&batch).await?;
                }
            }
        }
        Ok(())
    }

    /// Descends to the leaves in which any replica differs.
    ///
    /// Every level includes all peers. Otherwise a write that reaches this node between two levels
    /// would hide that a peer which matched before lacks it.
    async fn expand_together(&self, batch: Vec<Vec<Mismatch>>) -> Result<Vec<TableSpan>> {
        let mut nodes = batch.concat();
        for node_bytes in LEVEL_BYTES.into_iter().skip(1) {
            let parents =
                nodes.extract_if(.., |node| !node.is_leaf() && node.needs_level(node_bytes));
            let mut cursor = LevelCursor::new(node_bytes, parents.map(|node| node.span));
            while !cursor.remaining.is_empty() {
                let segment = self.compare_next(&mut cursor, self.peers).await?;
                nodes.extend(segment.mismatches.into_iter().flatten());
            }
        }
        Ok(TableSpan::normalize(nodes.into_iter().map(|node| node.span)))
    }

    /// Returns the parts of `leaves` in which some replica has recent data. A leaf of sparse recent
    /// data may span much old data.
    async fn narrow(&self, leaves: &[TableSpan]) -> Result<Vec<TableSpan>> {
        let local_host = self.service.host_id();
        let hosts: Vec<_> = self.peers.iter().chain([&local_host]).collect();
        let request =
            Request::Locate { table: self.table.id, options: self.options, spans: leaves.to_vec() };
        let start = self.service.clock().monotonic();
        let responses =
            try_join_all(hosts.iter().map(|host| self.call(host, request.clone()))).await?;
        let mut located = Vec::new();
        let mut bytes_read_max = 0;
        for (host, response) in hosts.into_iter().zip(responses) {
            let Response::Located { tokens, bytes_read } = response else {
                return Err(RepairError::UnexpectedResponse(self.service.describe(host)));
            };
            if *host == local_host {
                self.summary.lock().bytes_read += bytes_read;
            }
            bytes_read_max = bytes_read_max.max(bytes_read);
            located.extend(tokens);
        }
        self.throttle(start, bytes_read_max).await?;
        let mut spans = Vec::new();
        for range in self.join_neighbors(TokenRanges::new(&located)).await?.spans() {
            let first = leaves.partition_point(|leaf| leaf.end <= range.start);
            for leaf in leaves.iter().skip(first).take_while(|leaf| leaf.start < range.end) {
                let start = leaf.start.clone().max(range.start.clone());
                let end = leaf.end.clone().min(range.end.clone());
                spans.push(TableSpan { start, end });
            }
        }
        Ok(spans)
    }

    /// Joins ranges that have little local data between them.
    async fn join_neighbors(&self, ranges: TokenRanges) -> Result<TokenRanges> {
        let [(first, _), .., (_, last)] = ranges[..] else { return Ok(ranges) };
        let estimate = self.service.estimate_bytes(self.table.id, (first, last));
        let bytes = self.guard(estimate).await?.ok_or(RepairError::TableDropped)?;
        let distance = |from: Token, to: Token| to.0.abs_diff(from.0) as f64;
        let bytes_per_token = bytes / distance(first, last);
        let mut joined = ranges.to_vec();
        joined.dedup_by(|next, previous| {
            let is_near = distance(previous.1, next.0) * bytes_per_token < SEEK_BYTES;
            if is_near {
                previous.1 = next.1;
            }
            is_near
        });
        Ok(TokenRanges::new(&joined))
    }
}

/// Extends a span that contains the start of a partition to its end. A full comparison notices an
/// old partition deletion only by the rows that it shadows.
fn with_deleted_rows(mut span: TableSpan) -> TableSpan {
    if matches!(&span.end, SpanBound::Position(key, _) if span.start.cmp_key(key.as_ref()).is_lt())
    {
        span.end = span.end.ceiling().into();
    }
    span
}
