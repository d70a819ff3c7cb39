//! A memtable or SSTable as the input of a read or compaction, iterated by partition and position.
//!
//! Operations are restartable: one that hits a missing block changes nothing and is retried after
//! the block is fetched.

use std::sync::Arc;

use super::blocks::BlockList;
use super::overwrite::Overwrite;
use crate::error::Result;
use crate::memtable::{MemIter, MemPartition, Memtable};
use crate::model::{
    Deletion, LogPosition, PartitionBound, PartitionHeader, PartitionKey, PositionRange,
    Unfiltered, UnfilteredRef,
};
use crate::sstable::{BlockAccess, ReadStop, SsTable, SsTableCursor};

/// Block access for a source, with the list that collects missing blocks.
pub(crate) struct SourceAccess<'a> {
    pub(crate) blocks: &'a dyn BlockAccess,
    pub(crate) missing: &'a mut BlockList,
}

/// The result of loading a source's next row or marker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FillStatus {
    Loaded,
    End,
    NeedsBlocks,
}

/// The next item of a source.
pub(crate) enum SourceItem<'a> {
    Item(UnfilteredRef<'a>),
    /// Like `Item`, and known to be the last. `End` may also follow a plain `Item`.
    Last(UnfilteredRef<'a>),
    End,
    NeedsBlocks,
}

/// The result of seeking to a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SeekStatus {
    Found,
    Absent,
    NeedsBlocks,
}

pub(crate) struct Source {
    kind: SourceKind,
    /// The current partition.
    pub(crate) partition: Option<PartitionHeader>,
    /// The next row or marker, if loaded.
    pub(crate) head: Option<Unfiltered>,
    /// The open range deletion after the last consumed marker.
    pub(crate) open_deletion: Deletion,
    /// In a single-row lookup, what this source overwrites, once its row has been read.
    pub(super) overwrite: Option<Overwrite>,
}

enum SourceKind {
    Memtable(MemtableSource),
    SsTable(Box<SsTableCursor>),
}

struct MemtableSource {
    memtable: Arc<Memtable>,
    partition: Option<MemPartition>,
    rows: Option<MemIter>,
    /// Snapshots of the next partitions, in reverse order. They were taken after the read began, so
    /// later writes need not be visible.
    prefetched: Vec<MemPartition>,
    /// Size of the last batch.
    batch_size: usize,
}

/// Maximum number of memtable partitions fetched at a time.
const BATCH_SIZE_MAX: usize = 64;

impl MemtableSource {
    fn new(memtable: Arc<Memtable>) -> MemtableSource {
        MemtableSource {
            memtable,
            partition: None,
            rows: None,
            prefetched: Vec::new(),
            batch_size: 0,
        }
    }

    /// Returns the partition after the current one, or the first after `start`.
    fn next(&mut self, start: &PartitionBound) -> Option<MemPartition> {
        if self.prefetched.is_empty() {
            // Grow the batch gradually, since many reads need only one partition.
            self.batch_size = (4 * self.batch_size).clamp(1, BATCH_SIZE_MAX);
            let current =
                self.partition.as_ref().map(|current| PartitionBound::AfterKey(current.key()));
            let bound = current.as_ref().unwrap_or(start);
            self.memtable.next_partitions(bound, &mut self.prefetched, self.batch_size);
        }
        self.prefetched.pop()
    }
}

impl Source {
    pub(crate) fn from_memtable(from_memtable: Arc<Memtable>) -> Source {
        Source::new(SourceKind::Memtable(MemtableSource::new(from_memtable)))
    }

    /// Creates a memtable source positioned on `partition`.
    pub(crate) fn from_memtable_partition(
        memtable: Arc<Memtable>,
        partition: MemPartition,
    ) -> Result<Source> {
        let header = partition.header()?;
        let kind = MemtableSource { partition: Some(partition), ..MemtableSource::new(memtable) };
        Ok(Source { partition: Some(header), ..Source::new(SourceKind::Memtable(kind)) })
    }

    pub(crate) fn from_sstable(from_sstable: &Arc<SsTable>) -> Source {
        Source::new(SourceKind::SsTable(Box::new(from_sstable.cursor())))
    }

    fn new(kind: SourceKind) -> Source {
        Source { kind, partition: None, head: None, open_deletion: Deletion::NONE, overwrite: None }
    }

    /// Returns the SSTable, if this source is one.
    pub(crate) fn sstable(&self) -> Option<&SsTable> {
        match &self.kind {
            SourceKind::Memtable(_) => None,
            SourceKind::SsTable(cursor) => Some(cursor.table()),
        }
    }

    /// Returns the key of the current partition.
    pub(crate) fn key(&self) -> Option<&PartitionKey> {
        self.partition.as_ref().map(|header| &header.key)
    }

    /// Returns the deletion of the current partition.
    pub(crate) fn deletion(&self) -> Deletion {
        self.partition.as_ref().map_or(Deletion::NONE, |header| header.deletion)
    }

    /// Returns the newest log position in the current partition, or the start of the log for an
    /// SSTable.
    pub(crate) fn newest_log_position(&self) -> LogPosition {
        match &self.kind {
            SourceKind::Memtable(source) => source
                .partition
                .as_ref()
                .map_or(LogPosition::START, MemPartition::newest_log_position),
            SourceKind::SsTable(..) => LogPosition::START,
        }
    }

    /// Seeks to the partition for which the source was selected. A memtable source is already
    /// positioned on it.
    #[inline]
    pub(crate) fn seek(
        &mut self,
        key: &PartitionKey,
        access: &mut SourceAccess<'_>,
    ) -> Result<SeekStatus> {
        let SourceKind::SsTable(cursor) = &mut self.kind else { return Ok(SeekStatus::Found) };
        let result = cursor.seek_without_filter(access.blocks, key);
        Ok(match access.unwrap_or_record_miss(cursor, result)? {
            Some(header) => self.set_partition(header),
            None => SeekStatus::NeedsBlocks,
        })
    }

    /// Advances to the next partition, or to the first after `start` if there is no current one.
    pub(crate) fn seek_next(
        &mut self,
        start: &PartitionBound,
        access: &mut SourceAccess<'_>,
    ) -> Result<SeekStatus> {
        let header = match &mut self.kind {
            SourceKind::Memtable(source) => {
                source.partition = source.next(start);
                source.partition.as_ref().map(MemPartition::header).transpose()?
            }
            SourceKind::SsTable(cursor) => {
                let result = match self.partition {
                    Some(_) => cursor.advance_partition(access.blocks),
                    None => cursor.next_partition(access.blocks, start),
                };
                match access.unwrap_or_record_miss(cursor, result)? {
                    Some(header) => header,
                    None => return Ok(SeekStatus::NeedsBlocks),
                }
            }
        };
        Ok(self.set_partition(header))
    }

    fn set_partition(&mut self, header: Option<PartitionHeader>) -> SeekStatus {
        self.partition = header;
        self.head = None;
        self.open_deletion = Deletion::NONE;
        if self.partition.is_some() { SeekStatus::Found } else { SeekStatus::Absent }
    }

    /// Starts a slice of the current partition.
    pub(crate) fn start_slice(&mut self, range: &PositionRange, reversed: bool) {
        self.head = None;
        self.open_deletion = Deletion::NONE;
        match &mut self.kind {
            SourceKind::Memtable(source) => {
                source.rows = source.partition.as_ref().map(|p| p.iter(range, reversed));
            }
            SourceKind::SsTable(cursor) => cursor.slice(range, reversed),
        }
    }

    /// Loads the next row or marker into `head`.
    pub(crate) fn fill(&mut self, access: &mut SourceAccess<'_>) -> Result<FillStatus> {
        let next = match &mut self.kind {
            SourceKind::Memtable(source) => {
                source.rows.as_mut().and_then(MemIter::next).transpose()?
            }
            SourceKind::SsTable(cursor) => {
                let next = cursor.next(access.blocks);
                match access.unwrap_or_record_miss(cursor, next)? {
                    Some(next) => next,
                    None => return Ok(FillStatus::NeedsBlocks),
                }
            }
        };
        self.head = next;
        Ok(if self.head.is_some() { FillStatus::Loaded } else { FillStatus::End })
    }

    /// Borrows the next row or marker, for single-source reads. Does not maintain `head` or
    /// `open_deletion`.
    #[inline]
    pub(crate) fn next(&mut self, access: &mut SourceAccess<'_>) -> Result<SourceItem<'_>> {
        let next = match &mut self.kind {
            SourceKind::Memtable(source) => match &mut source.rows {
                Some(rows) => rows.next_ref(&mut self.head)?,
                None => None,
            },
            SourceKind::SsTable(cursor) => {
                let result = cursor.advance(access.blocks);
                if access.unwrap_or_record_miss(cursor, result)?.is_none() {
                    return Ok(SourceItem::NeedsBlocks);
                }
                cursor.current()
            }
        };
        Ok(match next {
            Some((item, false)) => SourceItem::Item(item),
            Some((item, true)) => SourceItem::Last(item),
            None => SourceItem::End,
        })
    }
}

impl SourceAccess<'_> {
    /// Unwraps a cursor result. Returns `None` after recording a missing block.
    fn unwrap_or_record_miss<T>(
        &mut self,
        cursor: &SsTableCursor,
        result: std::result::Result<T, ReadStop>,
    ) -> Result<Option<T>> {
        match result {
            Ok(value) => Ok(Some(value)),
            Err(ReadStop::Error(error)) => Err(error),
            Err(ReadStop::Missing(block)) => {
                self.missing.push(cursor.table(), block);
                Ok(None)
            }
        }
    }
}
