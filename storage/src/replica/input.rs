//! Presents one replica's pages as a single stream of partitions, rows and range tombstone markers.
//! The stream stalls at the end of a limited page and resumes when the next is added.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use super::command::{PageRequest, PagingPosition};
use super::reader::{PageEnd, PageItem, PageReader, PlainRows};
use crate::error::{Error, Result};
use crate::model::{Deletion, PartitionHeader, PartitionKey, Slice};
use crate::read::{PartitionProgress, Partitions, ReadCommand};

/// The response stream of one replica.
#[derive(Clone)]
pub(super) struct ReplicaStream {
    pages: PageState,
    /// An extra page for the current partition, when the regular pages omit its remaining rows
    /// because of `rows_per_partition_max` or `distinct`.
    partition_page: Option<Box<PartitionPage>>,
    /// The next partition to enter, with its index in the command's list.
    next_partition: Option<(usize, PartitionHeader)>,
    partition_state: PartitionState,
    /// The next row or marker of the current partition, if loaded.
    pub(super) head: Option<PageItem>,
    /// The item after `head`, if loaded.
    lookahead: Option<PageItem>,
    /// The open range deletion in the current partition.
    pub(super) open_deletion: Deletion,
}

/// State of the regular pages, of which one is held at a time.
#[derive(Clone)]
enum PageState {
    /// Waiting for the page that starts here, or at the beginning if `None`.
    Needed(Option<PagingPosition>),
    Reading(PageReader),
    /// The last page has been consumed.
    Complete,
}

/// A page restricted to one partition.
#[derive(Clone)]
struct PartitionPage {
    page: PageReader,
    command: ReadCommand,
}

/// The replica's state with respect to the current partition.
#[derive(Clone, Debug, PartialEq, Eq)]
enum PartitionState {
    /// The replica does not have the partition, or has moved past it.
    Outside,
    Inside,
    /// All received data for the partition is consumed. `is_page_end` is set if the page ends there
    /// too.
    Ended {
        progress: PartitionProgress,
        is_page_end: bool,
    },
}

/// The result of peeking at a stream.
#[derive(Clone, Copy, Debug)]
pub(super) enum Peek<T> {
    Next(T),
    Exhausted,
    /// Another page is required.
    NeedsPage,
}

impl ReplicaStream {
    pub(super) fn new(from: Option<PagingPosition>) -> ReplicaStream {
        ReplicaStream {
            pages: PageState::Needed(from),
            partition_page: None,
            next_partition: None,
            partition_state: PartitionState::Outside,
            head: None,
            lookahead: None,
            open_deletion: Deletion::NONE,
        }
    }

    /// Returns the request for replica 0 of the page needed, if the stream is stalled. `current` is
    /// the partition being merged and the number of rows emitted from it.
    pub(super) fn needed_page(&self, current: Option<(&PartitionKey, u32)>) -> Option<PageRequest> {
        if let PartitionState::Ended { progress, is_page_end } = &self.partition_state
            && let Some((key, partition_rows)) = current
            && *progress != PartitionProgress::Complete
        {
            let from =
                PagingPosition { key: key.clone(), progress: progress.clone(), partition_rows };
            let only_partition = (!is_page_end).then(|| key.clone());
            return Some(PageRequest { replica: 0, from: Some(from), only_partition });
        }
        match &self.pages {
            PageState::Needed(from) if self.next_partition.is_none() => {
                Some(PageRequest { replica: 0, from: from.clone(), only_partition: None })
            }
            _ => None,
        }
    }

    /// Adds the page described by `needed_page`.
    pub(super) fn add_page(
        &mut self,
        page: Slice,
        command: &ReadCommand,
        current: Option<(&PartitionKey, u32)>,
    ) -> Result<()> {
        let Some(PageRequest { from, only_partition, .. }) = self.needed_page(current) else {
            return Err(Error::invalid("received a page that was not requested"));
        };
        let is_inside = matches!(self.partition_state, PartitionState::Ended { .. });
        if let Some(key) = only_partition {
            let command = command.for_partitions(Partitions::Single(key));
            let mut page = PageReader::new(page, &command, from.as_ref())?;
            if !matches!(page.next(&command)?, PageItem::Partition(_)) {
                self.complete_partition();
                return Ok(());
            }
            self.partition_page = Some(Box::new(PartitionPage { page, command: command.clone() }));
            return self.resume(&command);
        }
        self.pages = PageState::Reading(PageReader::new(page, command, from.as_ref())?);
        let (Some((key, _)), true) = (current, is_inside) else { return Ok(()) };
        self.load_next_partition(command)?;
        // The header was already merged. Treat any newer version as a write that arrived after the
        // read.
        if self.next_partition.take_if(|(_, header)| header.key == *key).is_none() {
            self.complete_partition();
            return Ok(());
        }
        self.resume(command)
    }

    /// Resumes the current partition where the previous page ended.
    fn resume(&mut self, command: &ReadCommand) -> Result<()> {
        let partition_state = std::mem::replace(&mut self.partition_state, PartitionState::Inside);
        let PartitionState::Ended { progress: PartitionProgress::UpTo(bound), .. } =
            partition_state
        else {
            return Ok(());
        };
        self.fill(command)?;
        match &self.head {
            // The new page continues the clipped range tombstone, or opens another at the same
            // bound.
            Some(PageItem::Marker { position, .. }) if *position == bound => {}
            _ if !self.open_deletion.is_none() => self.close_range(bound),
            _ => {}
        }
        Ok(())
    }

    /// Marks the current partition as complete.
    fn complete_partition(&mut self) {
        let partition_state =
            PartitionState::Ended { progress: PartitionProgress::Complete, is_page_end: false };
        let partition_state = std::mem::replace(&mut self.partition_state, partition_state);
        if let PartitionState::Ended { progress: PartitionProgress::UpTo(bound), .. } =
            partition_state
            && !self.open_deletion.is_none()
        {
            self.close_range(bound);
        }
    }

    /// Inserts a marker that closes the open range deletion before the next item.
    fn close_range(&mut self, position: Slice) {
        debug_assert!(self.lookahead.is_none(), "an inserted marker displaces no item");
        self.lookahead = self.head.take();
        self.head = Some(PageItem::Marker { position, open_deletion: Deletion::NONE });
    }

    /// Returns the next partition's index in the command's list and its key.
    pub(super) fn peek_partition(
        &mut self,
        command: &ReadCommand,
    ) -> Result<Peek<(usize, PartitionKey)>> {
        if self.next_partition.is_none() {
            self.load_next_partition(command)?;
        }
        Ok(match (&self.next_partition, &self.pages) {
            (Some((index, header)), _) => Peek::Next((*index, header.key.clone())),
            (None, PageState::Complete) => Peek::Exhausted,
            (None, _) => Peek::NeedsPage,
        })
    }

    /// Consumes the next partition, if it consists of [`PlainRows`] and is not `resumed`.
    pub(super) fn take_plain_partition(
        &mut self,
        command: &ReadCommand,
        resumed: Option<&PartitionKey>,
    ) -> Result<Option<(PartitionHeader, PlainRows<'_>)>> {
        if self.next_partition.is_none() {
            self.load_next_partition(command)?;
        }
        if self.next_partition.as_ref().is_none_or(|(_, header)| Some(&header.key) == resumed) {
            return Ok(None);
        }
        let PageState::Reading(page) = &mut self.pages else { return Ok(None) };
        let Some(rows) = page.take_plain_rows()? else { return Ok(None) };
        Ok(self.next_partition.take().map(|(_, header)| (header, rows)))
    }

    /// Consumes the next rows of the current partition, unless one has been peeked at.
    pub(super) fn take_leading_rows(&mut self) -> Result<Option<PlainRows<'_>>> {
        match (&mut self.pages, &self.partition_state, &self.head, &self.partition_page) {
            (PageState::Reading(page), PartitionState::Inside, None, None) => {
                page.take_leading_rows()
            }
            _ => Ok(None),
        }
    }

    /// Enters the next partition if it has this key, and returns its header.
    pub(super) fn enter_partition(&mut self, key: &PartitionKey) -> Option<PartitionHeader> {
        debug_assert_eq!(self.partition_state, PartitionState::Outside);
        debug_assert!(self.head.is_none(), "no item is carried into the next partition");
        debug_assert!(self.partition_page.is_none(), "an extra page ends with its partition");
        self.open_deletion = Deletion::NONE;
        let (_, header) = self.next_partition.take_if(|(_, header)| header.key == *key)?;
        self.partition_state = PartitionState::Inside;
        Some(header)
    }

    /// Returns the next row or marker of the current partition.
    pub(super) fn peek(&mut self, command: &ReadCommand) -> Result<Peek<&PageItem>> {
        self.fill(command)?;
        Ok(match (&self.head, &self.partition_state) {
            (Some(item), _) => Peek::Next(item),
            (None, PartitionState::Ended { progress, .. })
                if *progress != PartitionProgress::Complete =>
            {
                Peek::NeedsPage
            }
            (None, _) => Peek::Exhausted,
        })
    }

    /// Consumes the loaded item if it is the row at `position`.
    pub(super) fn take_row(&mut self, position: &Slice) -> Option<Slice> {
        if matches!(&self.head, Some(PageItem::Row { position: head, .. }) if head == position)
            && let Some(PageItem::Row { row, .. }) = self.take()
        {
            return Some(row);
        }
        None
    }

    /// Consumes the loaded item.
    pub(super) fn take(&mut self) -> Option<PageItem> {
        std::mem::replace(&mut self.head, self.lookahead.take())
    }

    /// Returns the progress through the current partition, once its received data is consumed.
    pub(super) fn progress(&self) -> Option<&PartitionProgress> {
        match &self.partition_state {
            PartitionState::Ended { progress, .. } => Some(progress),
            PartitionState::Inside | PartitionState::Outside => None,
        }
    }

    /// Skips the rest of the current partition.
    pub(super) fn skip_partition(&mut self, command: &ReadCommand) -> Result<()> {
        if self.partition_page.take().is_some() {
            // The regular pages are already past this partition.
            self.partition_state = PartitionState::Outside;
        }
        while self.partition_state == PartitionState::Inside {
            (self.head, self.lookahead) = (None, None);
            self.fill(command)?;
        }
        (self.head, self.lookahead) = (None, None);
        if let (
            PartitionState::Ended { is_page_end: true, .. },
            PageState::Needed(Some(paging_position)),
        ) = (&self.partition_state, &mut self.pages)
        {
            paging_position.progress = PartitionProgress::Complete;
        }
        self.partition_state = PartitionState::Outside;
        Ok(())
    }

    /// Loads the next row or marker of the current partition.
    fn fill(&mut self, command: &ReadCommand) -> Result<()> {
        if self.head.is_some() || self.partition_state != PartitionState::Inside {
            return Ok(());
        }
        let item = match (&mut self.partition_page, &mut self.pages) {
            (Some(partition_page), _) => partition_page.page.next(&partition_page.command)?,
            (None, PageState::Reading(page)) => page.next(command)?,
            (None, _) => return Ok(()),
        };
        match item {
            PageItem::Row { .. } | PageItem::Marker { .. } => self.head = Some(item),
            PageItem::PartitionEnd(progress) => {
                let mut is_page_end = false;
                match self.partition_page.take() {
                    Some(mut partition_page) => {
                        partition_page.page.next(&partition_page.command)?;
                    }
                    None => {
                        self.load_next_partition(command)?;
                        is_page_end = matches!(self.pages, PageState::Needed(_));
                    }
                }
                self.partition_state = PartitionState::Ended { progress, is_page_end };
            }
            // The reader never yields these inside a partition.
            PageItem::Partition(_) | PageItem::End(_) => {
                return Err(Error::corrupt("page ends inside a partition"));
            }
        }
        Ok(())
    }

    /// Advances to the next partition or the end of the page.
    fn load_next_partition(&mut self, command: &ReadCommand) -> Result<()> {
        let PageState::Reading(page) = &mut self.pages else { return Ok(()) };
        debug_assert!(self.next_partition.is_none(), "no partition is skipped");
        match page.next(command)? {
            PageItem::Partition(header) => {
                self.next_partition = Some((page.partition_index(), header))
            }
            PageItem::End(PageEnd::Complete) => self.pages = PageState::Complete,
            PageItem::End(PageEnd::Stopped) => self.pages = PageState::Needed(page.stopped_at()),
            _ => return Err(Error::corrupt("page has a row outside a partition")),
        }
        Ok(())
    }
}
