//! A validating page decoder for untrusted input. The layout is documented in `replica/page.rs`.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use std::cmp::Ordering;

use helenus_platform::codec::Reader;

use super::command::PagingPosition;
use super::page::{
    COMPLETE, PAGE_BYTES_MAX, PAGE_VERSION, PARTITION, PARTITION_BEFORE_ROWS, PARTITION_DELETION,
    PARTITION_END, PARTITION_STOPPED, RANGE, RANGE_END, REVERSED, ROW, STATIC_ROW, STOPPED,
};
use super::page_batch::{BATCH_ROWS_MIN, emit_batches, takes_batches};
use crate::error::{Error, ErrorKind, Result};
use crate::model::mutation::{check_version, read_deletion};
use crate::model::{
    Deletion, MAX_KEY_BYTES, PartitionHeader, PartitionKey, PartitionKeyRef, PositionRange, RowRef,
    Slice, Token,
};
use crate::read::{
    Consumer, Flow, LiveRows, PartitionProgress, Partitions, ReadCommand, UnfilteredRow,
};

/// An item of a page.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PageItem {
    /// The start of a partition.
    Partition(PartitionHeader),
    /// A row of the current partition.
    Row {
        /// The clustering position.
        position: Slice,
        /// The validated row; see [`crate::model::RowRef`].
        row: Slice,
    },
    /// A range tombstone marker.
    Marker {
        /// The clustering position.
        position: Slice,
        /// The deletion open after the marker in read order, or `Deletion::NONE`.
        open_deletion: Deletion,
    },
    /// The end of the partition, with the part of it that was read.
    PartitionEnd(PartitionProgress),
    /// The end of the page. Repeated on further calls.
    End(PageEnd),
}

/// The reason a page ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PageEnd {
    /// The read is complete.
    Complete,
    /// A limit was reached at the end of the last partition.
    Stopped,
}

/// Decodes a page for one command. On any input, it either yields items in the order that the
/// format specifies or returns an error.
#[derive(Clone, Debug)]
pub struct PageReader {
    page: Slice,
    offset: usize,
    reversed: bool,
    /// The current partition, if one is open.
    open_partition: Option<OpenPartition>,
    /// The last partition and its index in the command's list. Initially the partition at which the
    /// page resumes.
    last_partition: Option<(usize, PartitionKey)>,
    /// Progress through the last partition.
    progress: PartitionProgress,
    /// The position at which the page was requested.
    resume_from: Option<PagingPosition>,
    has_partition: bool,
    end: Option<PageEnd>,
}

/// Ordering state within a partition.
#[derive(Clone, Debug, Default)]
struct OpenPartition {
    /// The last position, and whether it was a row.
    last_item: Option<(Slice, bool)>,
    open_deletion: Deletion,
}

/// Consecutive encoded rows of a partition, outside any range tombstone.
#[derive(Clone)]
pub(super) struct PlainRows<'a>(Reader<'a>);

impl<'a> PlainRows<'a> {
    /// Splits `items` into its leading rows and the other items.
    #[inline]
    pub(super) fn split(items: &'a [u8]) -> Result<(PlainRows<'a>, &'a [u8])> {
        let mut rows = PlainRows(Reader::new(items));
        while rows.next()?.is_some() {}
        let (_, rest) = items.split_at(rows.0.position());
        Ok((PlainRows(Reader::new(items)), rest))
    }

    /// Passes the whole partition to `consumer`.
    #[inline]
    pub(super) fn emit(
        mut self,
        header: &PartitionHeader,
        consumer: &mut LiveRows<'_>,
    ) -> Result<Flow> {
        let mut flow = consumer.partition(header, false)?;
        if flow == Flow::Continue && takes_batches(consumer, header) && self.has_many()? {
            flow = emit_batches(&mut self, header, consumer)?;
        }
        while flow == Flow::Continue
            && let Some((position, row)) = self.next()?
        {
            let row = RowRef::parse(row)?;
            let row = UnfilteredRow { position, row, covering: header.deletion, is_last: false };
            flow = consumer.row(header, row)?;
        }
        if flow == Flow::Stop {
            return Ok(flow);
        }
        Ok(consumer.end_partition(header))
    }

    /// Returns whether there are enough rows to repay the setup of a batch.
    fn has_many(&self) -> Result<bool> {
        let mut rows = self.clone();
        for _ in 1..BATCH_ROWS_MIN {
            rows.next()?;
        }
        Ok(rows.next()?.is_some())
    }

    /// Returns the next position and row, without validating either.
    #[inline(always)]
    pub(super) fn next(&mut self) -> Result<Option<(&'a [u8], &'a [u8])>> {
        if self.0.clone().u8()? != ROW {
            return Ok(None);
        }
        self.0.skip(1)?;
        let position = self.0.bytes_varint(usize::MAX)?;
        let row = self.0.bytes_varint(usize::MAX)?;
        Ok(Some((position, row)))
    }
}

impl PageReader {
    /// Creates a reader for a page returned for `command`, starting at `from`.
    pub fn new(
        page: impl Into<Slice>,
        command: &ReadCommand,
        from: Option<&PagingPosition>,
    ) -> Result<PageReader> {
        let page = page.into();
        if page.len() > PAGE_BYTES_MAX {
            let message =
                format!("page of {} bytes exceeds the maximum of {PAGE_BYTES_MAX}", page.len());
            return Err(Error::new(ErrorKind::TooLarge, message));
        }
        let mut reader = Reader::new(&page);
        check_version("page", reader.u8()?, PAGE_VERSION)?;
        let table = reader.varint()?;
        if table != u64::from(command.table.0) {
            return Err(Error::corrupt(format!(
                "page is for table {table}, expected table {}",
                command.table.0
            )));
        }
        let flags = reader.u8()?;
        if flags != if command.reversed { REVERSED } else { 0 } {
            return Err(Error::corrupt(format!("page flags {flags:#04x} do not match the read")));
        }
        let offset = reader.position();
        let index_of = |from: &PagingPosition| {
            let keys = command.partitions.keys();
            (keys.iter().position(|key| *key == from.key).unwrap_or(keys.len()), from.key.clone())
        };
        Ok(PageReader {
            page,
            offset,
            reversed: command.reversed,
            open_partition: None,
            last_partition: from.map(index_of),
            progress: from.map_or(PartitionProgress::Complete, |from| from.progress.clone()),
            resume_from: from.cloned(),
            has_partition: false,
            end: None,
        })
    }

    /// Returns the position at which a limited page stopped, once its end has been read.
    pub fn stopped_at(&self) -> Option<PagingPosition> {
        let (_, key) =
            self.last_partition.as_ref().filter(|_| self.end == Some(PageEnd::Stopped))?;
        Some(PagingPosition {
            key: key.clone(),
            progress: self.progress.clone(),
            partition_rows: 0,
        })
    }

    /// Returns the last partition's index in the command's list, or 0 for a range.
    pub(super) fn partition_index(&self) -> usize {
        self.last_partition.as_ref().map_or(0, |(index, _)| *index)
    }

    /// Returns the next item. `command` must be the one passed to `new`. The reader must not be
    /// used after an error.
    pub fn next(&mut self, command: &ReadCommand) -> Result<PageItem> {
        if let Some(end) = self.end {
            return Ok(PageItem::End(end));
        }
        let page = self.page.clone();
        let mut reader = Reader::new(&page);
        reader.skip(self.offset)?;
        let tag = reader.u8()?;
        let item = match (&self.open_partition, tag) {
            (None, PARTITION) => self.read_partition_header(&mut reader, command)?,
            (None, COMPLETE | STOPPED) => self.read_page_end(tag, &reader)?,
            (Some(_), ROW) => self.read_row(&mut reader, command)?,
            (Some(_), RANGE | RANGE_END) => self.read_marker(tag, &mut reader, command)?,
            (Some(_), PARTITION_END | PARTITION_STOPPED | PARTITION_BEFORE_ROWS) => {
                self.read_partition_end(tag, &mut reader)?
            }
            _ => return Err(reader.error("unexpected page item tag").into()),
        };
        self.offset = reader.position();
        Ok(item)
    }

    /// Consumes the partition whose header has just been read, if it consists of [`PlainRows`].
    pub(super) fn take_plain_rows(&mut self) -> Result<Option<PlainRows<'_>>> {
        let rest = self.page.get(self.offset..).unwrap_or_default();
        let (rows, [PARTITION_END, rest @ ..]) = PlainRows::split(rest)? else { return Ok(None) };
        self.offset = self.page.len() - rest.len();
        self.open_partition = None;
        self.progress = PartitionProgress::Complete;
        Ok(Some(rows))
    }

    /// Consumes the next items of the open partition as far as they are rows, if there are any.
    pub(super) fn take_leading_rows(&mut self) -> Result<Option<PlainRows<'_>>> {
        let rows = PlainRows(Reader::new(self.page.get(self.offset..).unwrap_or_default()));
        let mut end = rows.clone();
        let mut last = None;
        while let Some((position, _)) = end.next()? {
            last = Some(position);
        }
        let (Some(last), Some(partition)) = (last, &mut self.open_partition) else {
            return Ok(None);
        };
        partition.last_item = Some((self.page.slice_ref(last), true));
        self.offset += end.0.position();
        Ok(Some(rows))
    }

    fn read_partition_header(
        &mut self,
        reader: &mut Reader<'_>,
        command: &ReadCommand,
    ) -> Result<PageItem> {
        let token = Token(reader.i64_be()?);
        let key = self.page.slice_ref(reader.bytes_varint(MAX_KEY_BYTES)?);
        let key = PartitionKey { token, key };
        let index = self
            .key_index(key.as_ref(), command)
            .ok_or_else(|| reader.error("partition is out of order or was not requested"))?;
        let flags = reader.u8()?;
        if flags & !(PARTITION_DELETION | STATIC_ROW) != 0 {
            return Err(reader.error("unknown partition flags").into());
        }
        let mut header = PartitionHeader { key, deletion: Deletion::NONE, static_row: None };
        if flags & PARTITION_DELETION != 0 {
            header.deletion = read_deletion(reader)?;
        }
        if flags & STATIC_ROW != 0 {
            header.static_row = Some(self.read_validated_row(reader)?);
        }
        self.open_partition = Some(OpenPartition {
            last_item: self.resume_bound(&header.key),
            open_deletion: Deletion::NONE,
        });
        self.last_partition = Some((index, header.key.clone()));
        self.has_partition = true;
        Ok(PageItem::Partition(header))
    }

    /// Returns the bound that rows must follow if the page resumes this partition.
    fn resume_bound(&self, key: &PartitionKey) -> Option<(Slice, bool)> {
        let from = self.resume_from.as_ref().filter(|from| from.key == *key)?;
        let PartitionProgress::UpTo(bound) = &from.progress else { return None };
        Some((bound.clone(), false))
    }

    /// Returns the key's index in the command's list, or `None` if it was not requested or is out
    /// of order.
    fn key_index(&self, key: PartitionKeyRef<'_>, command: &ReadCommand) -> Option<usize> {
        let may_repeat = !self.has_partition && self.progress != PartitionProgress::Complete;
        match &command.partitions {
            Partitions::Range { start, end } => {
                let is_next = self.last_partition.as_ref().is_none_or(|(_, last)| {
                    last.as_ref() < key || may_repeat && last.as_ref() == key
                });
                (is_next && start.is_before(key) && !end.is_before(key)).then_some(0)
            }
            partitions => {
                let step = usize::from(!may_repeat);
                let first_index = self.last_partition.as_ref().map_or(0, |(index, _)| index + step);
                let keys = partitions.keys().get(first_index..)?;
                keys.iter()
                    .position(|listed_key| listed_key.as_ref() == key)
                    .map(|index| first_index + index)
            }
        }
    }

    fn read_row(&mut self, reader: &mut Reader<'_>, command: &ReadCommand) -> Result<PageItem> {
        let position = self.page.slice_ref(reader.bytes_varint(usize::MAX)?);
        if !is_in_slices(&position, command, true) || !self.is_in_order(&position, true) {
            return Err(reader.error("row is out of order or outside the slices").into());
        }
        let row = self.read_validated_row(reader)?;
        if let Some(open_partition) = &mut self.open_partition {
            open_partition.last_item = Some((position.clone(), true));
        }
        Ok(PageItem::Row { position, row })
    }

    fn read_validated_row(&self, reader: &mut Reader<'_>) -> Result<Slice> {
        let bytes = reader.bytes_varint(usize::MAX)?;
        let row = RowRef::parse(bytes)?;
        row.validate()?;
        if row.is_empty() {
            return Err(reader.error("empty row in page").into());
        }
        Ok(self.page.slice_ref(bytes))
    }

    fn read_marker(
        &mut self,
        tag: u8,
        reader: &mut Reader<'_>,
        command: &ReadCommand,
    ) -> Result<PageItem> {
        let position = self.page.slice_ref(reader.bytes_varint(usize::MAX)?);
        if !is_in_slices(&position, command, false) || !self.is_in_order(&position, false) {
            return Err(reader.error("marker is out of order or outside the slices").into());
        }
        let open_deletion = if tag == RANGE { read_deletion(reader)? } else { Deletion::NONE };
        if let Some(open_partition) = &mut self.open_partition {
            if open_partition.open_deletion == open_deletion {
                return Err(reader.error("marker does not change the range deletion").into());
            }
            open_partition.open_deletion = open_deletion;
            open_partition.last_item = Some((position.clone(), false));
        }
        Ok(PageItem::Marker { position, open_deletion })
    }

    /// Returns whether a row or marker at `position` may follow the last item.
    fn is_in_order(&self, position: &Slice, is_row: bool) -> bool {
        let Some((last, last_is_row)) =
            self.open_partition.as_ref().and_then(|open| open.last_item.as_ref())
        else {
            return true;
        };
        let order = if self.reversed { last.cmp(position) } else { position.cmp(last) };
        match order {
            Ordering::Less => false,
            Ordering::Greater => true,
            Ordering::Equal if is_row => !last_is_row && !self.reversed,
            Ordering::Equal => !last_is_row || self.reversed,
        }
    }

    fn read_partition_end(&mut self, tag: u8, reader: &mut Reader<'_>) -> Result<PageItem> {
        let open_partition = self.open_partition.take().unwrap_or_default();
        let progress = match tag {
            PARTITION_END if open_partition.open_deletion.is_none() => PartitionProgress::Complete,
            PARTITION_BEFORE_ROWS if open_partition.last_item.is_none() => {
                PartitionProgress::BeforeRows
            }
            PARTITION_STOPPED => {
                let bound = self.page.slice_ref(reader.bytes_varint(usize::MAX)?);
                let is_after_last =
                    open_partition.last_item.as_ref().is_none_or(|(last, is_row)| {
                        match (self.reversed, is_row) {
                            (false, true) => bound > *last,
                            (false, false) => bound >= *last,
                            (true, _) => bound <= *last,
                        }
                    });
                if !is_after_last {
                    return Err(reader.error("partition ends before its last item").into());
                }
                PartitionProgress::UpTo(bound)
            }
            _ => return Err(reader.error("partition end does not match its contents").into()),
        };
        self.progress = progress.clone();
        Ok(PageItem::PartitionEnd(progress))
    }

    fn read_page_end(&mut self, tag: u8, reader: &Reader<'_>) -> Result<PageItem> {
        if !reader.is_empty() {
            return Err(reader.error("trailing bytes in page").into());
        }
        let end = if tag == COMPLETE { PageEnd::Complete } else { PageEnd::Stopped };
        let made_progress = self.has_partition
            && self.resume_from.as_ref().is_none_or(|from| {
                from.progress != self.progress
                    || self.last_partition.as_ref().map(|(_, key)| key) != Some(&from.key)
            });
        if end == PageEnd::Stopped && !made_progress {
            return Err(reader.error("page stopped without making progress").into());
        }
        self.end = Some(end);
        Ok(PageItem::End(end))
    }
}

/// Returns whether a slice can contain a row or marker at `position`.
fn is_in_slices(position: &[u8], command: &ReadCommand, is_row: bool) -> bool {
    let is_before = |slice: &PositionRange| {
        if is_row { slice.end.as_bytes() <= position } else { slice.end.as_bytes() < position }
    };
    let index = command.slices.partition_point(is_before);
    command.slices.get(index).is_some_and(|slice| slice.start.as_bytes() <= position)
}
