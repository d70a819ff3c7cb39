//! Digests of spans: the nodes of repair's Merkle trees.
//!
//! A span's digest is the wrapping sum of the hashes of its items in canonical form, so it depends
//! neither on the file layout nor on where the span is divided:
//!
//! - A partition's deletion and static row count in the span that contains the partition's start.
//! - A range tombstone counts as the hash of its end minus the hash of its start. The terms that
//!   clipping adds on both sides of a bound cancel.

use helenus_platform::codec::Put;
use minicbor::{Decode, Encode};
use twox_hash::XxHash3_128;

use super::Engine;
use super::scan::{ScanOptions, SpanScanner, SpanSink};
use crate::error::Result;
use crate::model::{
    Deletion, PartitionBound, PartitionHeader, PartitionKey, Slice, SpanBound, TableId, TableSpan,
};
use crate::read::Budget;

const HEADER: u8 = 1;
const ROW: u8 = 2;
const RANGE_BOUND: u8 = 3;
/// A node that ends inside a partition is at least this many times as large as its bound.
const BOUND_SIZE_RATIO: u64 = 4;

/// A summary of the data in a span.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Digest {
    /// Equal on replicas that hold the same data.
    #[n(0)]
    pub hash: u64,
    /// The approximate uncompressed size. Zero only if the span is empty.
    #[n(1)]
    pub bytes: u64,
}

/// A resumable computation of the digests of spans. Blocks on disk I/O.
pub struct SpanDigester {
    scanner: SpanScanner,
    sink: DigestSink,
    is_complete: bool,
}

impl Engine {
    /// Starts computing the digests of `spans`, dividing each into nodes of about `node_bytes`.
    /// With `u64::MAX`, there is one node per span.
    ///
    /// # Errors
    ///
    /// See [`Engine::scan`].
    pub fn digest(
        &self,
        table: TableId,
        spans: &[TableSpan],
        options: ScanOptions,
        node_bytes: u64,
    ) -> Result<SpanDigester> {
        let sink = DigestSink {
            current: spans.first().cloned(),
            spans: spans.to_vec(),
            node_bytes: node_bytes.max(1),
            ..DigestSink::default()
        };
        Ok(SpanDigester { scanner: self.scan(table, spans, options)?, sink, is_complete: false })
    }

    /// Makes all earlier writes durable, in any commit log mode. Blocks on disk I/O.
    ///
    /// # Errors
    ///
    /// Fails if the engine is closed or the commit log has failed.
    pub fn sync_log(&self) -> Result<()> {
        let _close_guard = self.inner.lifecycle.keep_open()?;
        self.inner.log.sync().map(drop)
    }
}

impl SpanDigester {
    /// Scans until `budget` is spent. Returns `true` once all spans have been scanned.
    ///
    /// # Errors
    ///
    /// See [`SpanScanner::step`].
    pub fn step(&mut self, budget: &mut Budget) -> Result<bool> {
        self.is_complete = self.scanner.step(&mut self.sink, budget)?;
        Ok(self.is_complete)
    }

    /// Returns the number of completed nodes.
    pub fn node_count(&self) -> usize {
        self.sink.nodes.len()
    }

    /// Returns the size of the items hashed so far.
    pub fn bytes(&self) -> u64 {
        self.sink.bytes_hashed
    }

    /// Returns the nodes in order. If the scan is unfinished, they cover a non-empty prefix of the
    /// spans.
    ///
    /// # Errors
    ///
    /// See [`SpanScanner::step`]. A few more items may have to be scanned to reach a bound.
    pub fn finish(mut self) -> Result<Vec<(TableSpan, Digest)>> {
        while !self.is_complete {
            let start = self.sink.current.as_ref().map(|span| &span.start);
            if let Some(bound) = self.scanner.position().filter(|bound| Some(bound) > start) {
                return Ok(self.sink.finish(&bound));
            }
            self.step(&mut Budget::new(1))?;
        }
        Ok(self.sink.finish(&TableSpan::ALL.end))
    }
}

#[derive(Default)]
struct DigestSink {
    spans: Vec<TableSpan>,
    node_bytes: u64,
    nodes: Vec<(TableSpan, Digest)>,
    /// Index of the current span.
    index: usize,
    /// The part of the current span that follows the last node, and its digest so far.
    current: Option<TableSpan>,
    digest: Digest,
    bytes_hashed: u64,
    /// The current or most recent partition.
    key: Option<PartitionKey>,
    key_hash: u64,
    open_deletion: Deletion,
    scratch: Vec<u8>,
}

impl DigestSink {
    fn hash(&mut self, kind: u8, position: &[u8], deletion: Deletion, row: &[u8]) -> u64 {
        let input = &mut self.scratch;
        input.clear();
        input.put_u64_le(self.key_hash);
        input.put_u8(kind);
        input.put_bytes_varint(position);
        if kind != ROW {
            input.put_i64_le(deletion.timestamp);
            input.put_i64_le(deletion.local_deletion_time);
        }
        input.put_bytes(row);
        XxHash3_128::oneshot(input) as u64
    }

    fn add(&mut self, kind: u8, position: &[u8], deletion: Deletion, row: &[u8]) {
        let hash = self.hash(kind, position, deletion, row);
        self.digest.hash = self.digest.hash.wrapping_add(hash);
        let bytes = (self.scratch.len() - size_of_val(&self.key_hash)) as u64;
        self.digest.bytes += bytes;
        self.bytes_hashed += bytes;
    }

    /// Closes the open range tombstone at `position`, and opens `after` there.
    fn set_open_deletion(&mut self, position: &[u8], after: Deletion) {
        let before = std::mem::replace(&mut self.open_deletion, after);
        if !before.is_none() {
            self.add(RANGE_BOUND, position, before, &[]);
        }
        if !after.is_none() {
            let hash = self.hash(RANGE_BOUND, position, after, &[]);
            self.digest.hash = self.digest.hash.wrapping_sub(hash);
        }
    }

    /// Ends the current node at `bound`, if that lies inside it.
    fn cut(&mut self, bound: SpanBound) {
        let Some(TableSpan { start, end }) = self.current.clone() else { return };
        if bound <= start || bound >= end {
            return;
        }
        let open_deletion = self.open_deletion;
        if let SpanBound::Position(_, position) = &bound {
            self.set_open_deletion(position, Deletion::NONE);
        }
        self.nodes
            .push((TableSpan { start, end: bound.clone() }, std::mem::take(&mut self.digest)));
        if let SpanBound::Position(_, position) = &bound {
            self.set_open_deletion(position, open_deletion);
        }
        self.current = Some(TableSpan { start: bound, end });
    }

    fn cut_if_full(&mut self, position: &[u8]) {
        let Some(key) = &self.key else { return };
        let bound_bytes = (key.key.len() + position.len()) as u64;
        if self.digest.bytes >= self.node_bytes.max(BOUND_SIZE_RATIO * bound_bytes) {
            // Copy, so that the node does not keep a block alive.
            self.cut(SpanBound::Position(key.as_ref().to_key(), Slice::copy(position)));
        }
    }

    fn end_span(&mut self) {
        let digest = std::mem::take(&mut self.digest);
        self.nodes.extend(self.current.take().map(|span| (span, digest)));
        self.index += 1;
        self.current = self.spans.get(self.index).cloned();
    }

    /// Returns the nodes up to `bound`, which follows every item received.
    fn finish(mut self, bound: &SpanBound) -> Vec<(TableSpan, Digest)> {
        while let Some(span) = self.current.as_ref().filter(|span| span.end <= *bound) {
            if let SpanBound::Position(_, position) = span.end.clone() {
                self.set_open_deletion(&position, Deletion::NONE);
            }
            self.end_span();
        }
        self.cut(bound.clone());
        self.nodes
    }
}

impl SpanSink for DigestSink {
    fn partition(&mut self, span: usize, header: &PartitionHeader) -> Result<()> {
        while self.index < span {
            self.end_span();
        }
        let key = header.key.as_ref();
        if self.digest.bytes >= self.node_bytes {
            // A token is the shortest bound.
            self.cut(if self.key.as_ref().is_some_and(|last| last.token == key.token) {
                PartitionBound::AtKey(key.to_key()).into()
            } else {
                PartitionBound::Before(key.token).into()
            });
        }
        self.key = Some(header.key.clone());
        self.key_hash = XxHash3_128::oneshot(key.key) as u64 ^ key.token.0.cast_unsigned();
        let has_start = self.spans.get(span).is_some_and(|span| span.start.cmp_key(key).is_lt());
        if has_start && (header.static_row.is_some() || !header.deletion.is_none()) {
            self.add(HEADER, &[], header.deletion, header.static_row.as_deref().unwrap_or(&[]));
        }
        Ok(())
    }

    fn row(&mut self, position: &[u8], row: &[u8]) -> Result<()> {
        self.cut_if_full(position);
        self.add(ROW, position, Deletion::NONE, row);
        Ok(())
    }

    fn marker(&mut self, position: &[u8], _before: Deletion, after: Deletion) -> Result<()> {
        self.cut_if_full(position);
        self.set_open_deletion(position, after);
        Ok(())
    }

    fn end_partition(&mut self) -> Result<()> {
        self.digest.bytes += self.key.as_ref().map_or(0, |key| key.key.len() as u64);
        Ok(())
    }
}
