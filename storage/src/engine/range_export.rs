//! Export of token ranges as a sequence of files, most of which are copied unchanged.
//!
//! An export covers a prefix of the requested spans, and reads one snapshot of the table. Its files
//! must be ingested together: one may hold data that a tombstone in another shadows, and that
//! tombstone may have been purged by the time of a second attempt.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use helenus_platform::encryption::active_key;
use minicbor::{Decode, Encode};

use super::cleanup::may_overlap;
use super::export::SsTableExport;
use super::scan::PinnedSources;
use super::{Engine, EngineInner, Table};
use crate::compaction::{CompactionPlanner, DataBounds};
use crate::error::{Result, table_not_found};
use crate::index::IndexFile;
use crate::model::{LogPosition, PartitionBound, SpanBound, SsTableId, TableId, TableSpan, Token};
use crate::read::Partitions;
use crate::sstable::SsTable;

/// Files below this fraction of `Options::cut_bytes_min` are cheaper to merge than to store singly.
const SMALL_FILE_DIVISOR: u64 = 64;
/// An export grows until the files that its end would split hold at most this fraction of it.
const SPLIT_BYTES_DIVISOR: u64 = 32;
/// Partitions are wide if they may take an export beyond its target by this fraction of it.
const WIDE_PARTITION_DIVISOR: u64 = 4;
const TRIAL_CHUNK_BYTES: usize = 256 << 10;

/// The purpose of an export, which determines whether it copies files and accepts incomplete ranges.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExportMode {
    /// The spans must be complete. SSTables that lie inside a span are copied, with their index
    /// files.
    RangeMovement,
    /// The spans may be incomplete. All data is merged and encoded.
    Repair,
}

/// How an exported file was produced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum ExportedFile {
    /// An SSTable that was encoded for the export. It has no bytes if there was no data.
    #[n(0)]
    Encoded,
    /// A copy of a stored SSTable.
    #[n(1)]
    Whole,
    /// A copy of the index file of the preceding SSTable.
    #[n(2)]
    Index,
}

/// The content of spans as a sequence of files that are produced chunk by chunk.
pub struct RangeExport {
    inner: Arc<EngineInner>,
    table: Arc<Table>,
    spans: Vec<TableSpan>,
    /// The checksum salt of the last encoded file.
    salt: SsTableId,
    encoded_bytes_max: u64,
    parts: VecDeque<Part>,
    /// The bytes of the first part that have been copied.
    offset: u64,
    buffer: Vec<u8>,
    resume_from: Option<SpanBound>,
    newest_log_position: LogPosition,
}

enum Part {
    /// All windows as one file, which is discarded. It finds an end inside a wide partition.
    Trial(Box<SsTableExport>),
    Unencoded(PinnedSources),
    Encoding(Box<SsTableExport>),
    Whole(Arc<SsTable>),
    Index(Arc<IndexFile>),
}

impl Engine {
    /// Starts exporting about the first `bytes_target` of the union of `spans`. May block.
    ///
    /// Data that `mode` does not copy is encoded as one file per time window, with checksum salts
    /// derived from `salt`. The export exceeds the target rather than split large files.
    ///
    /// # Errors
    ///
    /// Fails if the table does not exist, or if data in the spans is unreadable, or is lost and
    /// `mode` needs it.
    pub fn export(
        &self,
        table: TableId,
        spans: &[TableSpan],
        mode: ExportMode,
        salt: SsTableId,
        bytes_target: u64,
    ) -> Result<RangeExport> {
        let table = self.inner.tables.get(table)?;
        let (view, may_read_incomplete) = self.inner.view_for_repair(&table);
        let mut spans = TableSpan::normalize(spans.iter().cloned());
        for span in &spans {
            let start = span.start.floor();
            let end = span.end.ceiling();
            if let Some(file) = view.unreadable.iter().find(|file| file.overlaps(&start, &end)) {
                return Err(file.error());
            }
            if let Err(error) = view.check_complete(&Partitions::Range { start, end })
                && (mode == ExportMode::RangeMovement || !may_read_incomplete)
            {
                return Err(error);
            }
        }
        let small_bytes = self.inner.options.cut_bytes_min / SMALL_FILE_DIVISOR;
        let is_encrypting = active_key(self.inner.disk()).is_some();
        let is_whole = |file: &SsTable, spans: &[TableSpan]| {
            let is_small = file.file_bytes() < small_bytes && file.header().shards <= 1;
            mode == ExportMode::RangeMovement
                && !is_small
                && (file.data_key().is_some() || !is_encrypting)
                && lies_inside(file, spans)
                && !table.corruption.contains(file.id())
        };
        let coverage =
            TokenCoverage::new(spans.iter().filter_map(TableSpan::token_range).collect());
        let mut files = view.sstables().to_vec();
        files.retain(|file| coverage.bytes_up_to(file, Token(i64::MAX)) > 0);
        let last_token = coverage.choose_end(&files, |file| is_whole(file, &spans), bytes_target);
        files.retain(|file| coverage.bytes_up_to(file, last_token) > 0);
        let end = SpanBound::from(PartitionBound::After(last_token));
        let is_partial = coverage.ranges.last().is_some_and(|(_, last)| last_token < *last);
        if is_partial {
            truncate_spans(&mut spans, &end);
        }

        // The memtables sort first, so that their memory is released soonest.
        let memtables = view.memtables().cloned().collect();
        let mut windows =
            BTreeMap::from([(None, PinnedSources { memtables, sstables: Vec::new() })]);
        let strategy = CompactionPlanner::new(&self.inner, &table).strategy();
        let mut copies = Vec::new();
        for file in files {
            if is_whole(&file, &spans) {
                let index = file.index_file().filter(|index| index.failure().is_none());
                copies.push(Part::Whole(file));
                copies.extend(index.map(Part::Index));
            } else {
                let window = strategy.time_window(file.stats().max_timestamp);
                windows.entry(window).or_default().sstables.push(file);
            }
        }
        let mut parts = VecDeque::new();
        if windows.len() > 1
            && copies.is_empty()
            && let Some(sources) = merge_if_wide(windows.values(), bytes_target)
        {
            let trial =
                SsTableExport::new(&self.inner, &table, sources, &spans, salt, bytes_target)?;
            parts.push_back(Part::Trial(Box::new(trial)));
        }
        parts.extend(windows.into_values().map(Part::Unencoded));
        parts.extend(copies);
        // All files must cover the same spans, so only a lone one may end early.
        let encoded_bytes_max = if parts.len() == 1 { bytes_target } else { u64::MAX };
        Ok(RangeExport {
            spans,
            salt,
            encoded_bytes_max,
            resume_from: is_partial.then_some(end),
            inner: self.inner.clone(),
            table,
            parts,
            offset: 0,
            buffer: Vec::new(),
            newest_log_position: LogPosition::START,
        })
    }

    /// Estimates a table's bytes in ascending, disjoint, inclusive token ranges. Does no I/O.
    ///
    /// The result is zero only if the ranges are certain to be empty and have lost no data.
    pub fn estimate_export(&self, table: TableId, tokens: &[(Token, Token)]) -> Result<u64> {
        let view = self.inner.tables.get(table)?.view.load_full();
        let coverage = TokenCoverage::new(tokens.to_vec());
        let mut bytes = coverage.total_bytes_up_to(view.sstables(), Token(i64::MAX));
        let fraction = coverage.tokens_before(i128::MAX) as f64 / 2f64.powi(64);
        for handle in view.handles() {
            if may_overlap(handle, tokens) {
                bytes += (handle.memtable.bytes() as f64 * fraction) as u64 + 1;
            }
        }
        let has_losses = !view.unreadable.is_empty() || !view.incomplete.is_empty();
        Ok(bytes.max(u64::from(has_losses)))
    }
}

impl RangeExport {
    /// Returns up to `bytes_max` further bytes of the current file and, if they are its last, its
    /// kind. A chunk may be empty. Blocks on disk I/O.
    ///
    /// # Errors
    ///
    /// See [`super::SpanScanner::step`]. Also fails if another SSTable was written over a copied
    /// one. Any other corruption of a copied file is left for the receiver to detect.
    pub fn next_chunk(&mut self, bytes_max: usize) -> Result<(&[u8], Option<ExportedFile>)> {
        if self.table.is_dropped() {
            return Err(table_not_found(self.table.id));
        }
        let ended = match self.parts.front_mut() {
            None => return Ok((&[], None)),
            Some(Part::Trial(trial)) => {
                trial.next_chunk(TRIAL_CHUNK_BYTES)?;
                if trial.is_finished() {
                    if let Some(end) = &trial.resume_from {
                        truncate_spans(&mut self.spans, end);
                        self.resume_from = Some(end.clone());
                    }
                    self.parts.pop_front();
                }
                return Ok((&[], None));
            }
            Some(Part::Unencoded(sources)) => {
                let sources = std::mem::take(sources);
                self.parts[0] = Part::Encoding(Box::new(self.start_encoding(sources)?));
                return self.next_chunk(bytes_max);
            }
            Some(Part::Encoding(file)) => {
                file.next_chunk(bytes_max)?.clone_into(&mut self.buffer);
                let position = file.scanner.newest_log_position();
                self.newest_log_position = self.newest_log_position.max(position);
                if let Some(bound) = &file.resume_from {
                    self.resume_from = Some(bound.clone());
                }
                file.is_finished().then_some(ExportedFile::Encoded)
            }
            Some(Part::Whole(file)) => {
                let result = file.read_for_copy(self.offset, bytes_max, &mut self.buffer);
                result.map_err(|error| self.table.report_error(error))?;
                self.offset += self.buffer.len() as u64;
                (self.offset == file.file_bytes()).then_some(ExportedFile::Whole)
            }
            Some(Part::Index(index)) => {
                let file = &index.sstable;
                if let Err(error) = file.read_for_copy(self.offset, bytes_max, &mut self.buffer) {
                    if error.kind().is_shortage() {
                        return Err(error);
                    }
                    // The receiver rejects the truncated file, and both nodes rebuild it.
                    index.fail(error);
                    self.buffer.clear();
                    self.offset = file.file_bytes();
                }
                self.offset += self.buffer.len() as u64;
                (self.offset == file.file_bytes()).then_some(ExportedFile::Index)
            }
        };
        if ended.is_some() {
            self.parts.pop_front();
            self.offset = 0;
        }
        Ok((&self.buffer, ended))
    }

    fn start_encoding(&mut self, sources: PinnedSources) -> Result<SsTableExport> {
        // This changes the random half of the id, so the salt differs from the receiver's other ids.
        self.salt = SsTableId(u128::from_le_bytes(self.salt.0).wrapping_add(1).to_le_bytes());
        let RangeExport { inner, table, spans, salt, encoded_bytes_max, .. } = self;
        SsTableExport::new(inner, table, sources, spans, *salt, *encoded_bytes_max)
    }

    /// Returns whether all files have been returned.
    pub fn is_finished(&self) -> bool {
        self.parts.is_empty()
    }

    /// Returns the bound at which the finished export ends, unless it covers all spans.
    pub fn resume_from(&self) -> Option<&SpanBound> {
        self.resume_from.as_ref()
    }

    /// See [`super::SpanScanner::newest_log_position`]. The files must not be committed elsewhere
    /// before [`crate::LogHandle::acknowledged_position`] reaches it.
    pub fn newest_log_position(&self) -> LogPosition {
        self.newest_log_position
    }
}

/// Removes everything from `end` onwards from the normalized `spans`.
fn truncate_spans(spans: &mut Vec<TableSpan>, end: &SpanBound) {
    spans.retain(|span| span.start < *end);
    if let Some(span) = spans.last_mut()
        && span.end > *end
    {
        span.end = end.clone();
    }
}

/// Returns the sources of all `windows`, if a partition in them may be wide.
fn merge_if_wide<'a>(
    windows: impl Iterator<Item = &'a PinnedSources>,
    bytes_target: u64,
) -> Option<PinnedSources> {
    let mut merged = PinnedSources::default();
    for window in windows {
        merged.memtables.extend_from_slice(&window.memtables);
        merged.sstables.extend_from_slice(&window.sstables);
    }
    let largest = merged.sstables.iter().map(|file| file.stats().largest_partition_bytes);
    let partition_bytes_max = largest.fold(0, u64::saturating_add);
    (partition_bytes_max > bytes_target / WIDE_PARTITION_DIVISOR).then_some(merged)
}

/// Returns whether one of the normalized `spans` contains all partitions of `file`.
fn lies_inside(file: &SsTable, spans: &[TableSpan]) -> bool {
    let Some((first, last)) = &file.stats().keys else { return false };
    let index = spans.partition_point(|span| span.end.cmp_key(last.as_ref()).is_le());
    spans.get(index).is_some_and(|span| span.start.cmp_key(first.as_ref()).is_lt())
}

/// Estimates the bytes of files in token ranges, assuming that tokens are uniformly distributed.
struct TokenCoverage {
    /// Inclusive and ascending. Neighbors may share a token.
    ranges: Vec<(Token, Token)>,
    /// For each range, the number of tokens in the earlier ones.
    offsets: Vec<i128>,
}

impl TokenCoverage {
    fn new(ranges: Vec<(Token, Token)>) -> TokenCoverage {
        let mut offsets = Vec::with_capacity(ranges.len());
        let mut total = 0;
        for (first, last) in &ranges {
            offsets.push(total);
            total += i128::from(last.0.abs_diff(first.0)) + 1;
        }
        TokenCoverage { ranges, offsets }
    }

    fn tokens_before(&self, token: i128) -> i128 {
        let count = self.ranges.partition_point(|(first, _)| i128::from(first.0) < token);
        let Some(index) = count.checked_sub(1) else { return 0 };
        let (first, last) = self.ranges[index];
        self.offsets[index] + token.min(i128::from(last.0) + 1) - i128::from(first.0)
    }

    /// The result is zero only if the file overlaps no range up to and including `end`.
    fn bytes_up_to(&self, file: &SsTable, end: Token) -> u64 {
        let DataBounds { token_min, token_max, .. } = DataBounds::from_sstable(file);
        let covered = self.tokens_before(i128::from(token_max.min(end).0) + 1)
            - self.tokens_before(token_min.0.into());
        let fraction = covered as f64 / (token_max.0.abs_diff(token_min.0) as f64 + 1.0);
        (file.file_bytes() as f64 * fraction.clamp(0.0, 1.0)).ceil() as u64
    }

    fn total_bytes_up_to(&self, files: &[Arc<SsTable>], end: Token) -> u64 {
        files.iter().map(|file| self.bytes_up_to(file, end)).sum()
    }

    /// Returns the last token of an export that holds at least `bytes_target`, and splits few of
    /// the files that could be sent whole.
    fn choose_end(
        &self,
        files: &[Arc<SsTable>],
        is_whole: impl Fn(&SsTable) -> bool,
        bytes_target: u64,
    ) -> Token {
        // Each file's estimate is rounded up.
        let bytes_target = bytes_target.saturating_add(files.len() as u64);
        let mut low = i64::MIN;
        let mut end = Token(i64::MAX);
        while low < end.0 {
            let middle = low.wrapping_add_unsigned(end.0.abs_diff(low) / 2);
            if self.total_bytes_up_to(files, Token(middle)) > bytes_target {
                end = Token(middle);
            } else {
                low = middle + 1;
            }
        }
        loop {
            let mut split_bytes = 0;
            let mut next_end = Token(i64::MAX);
            let mut is_at_file_end = false;
            for file in files {
                let DataBounds { token_min, token_max, .. } = DataBounds::from_sstable(file);
                is_at_file_end |= token_max == end;
                if token_min <= end && end < token_max && is_whole(file) {
                    split_bytes += file.file_bytes();
                    next_end = next_end.min(token_max);
                }
            }
            let split_bytes_max = self.total_bytes_up_to(files, end) / SPLIT_BYTES_DIVISOR;
            if split_bytes == 0 || is_at_file_end && split_bytes <= split_bytes_max {
                return end;
            }
            end = next_end;
        }
    }
}
