//! Replica read commands and paging positions.

use std::borrow::Cow;

use crate::model::position::ROW;
use crate::model::{PartitionBound, PartitionKey, PositionRange, Slice};
use crate::read::{PartitionProgress, Partitions, ReadCommand, RowKey};

/// A read sent to one replica.
#[derive(Clone, Debug)]
pub struct ReplicaCommand {
    /// The underlying read. Unselected columns are returned without values, so that the coordinator
    /// can still determine whether a row exists.
    pub read: ReadCommand,
    /// The position at which the previous page ended, or `None` for the first page.
    pub resume_from: Option<PagingPosition>,
    /// Maximum live rows per page. A partition with only a live static row counts as one, and
    /// tombstones do not count.
    pub rows_max: u64,
    /// Size at which the page ends. It may be exceeded by one row or range tombstone, plus the
    /// partition header if that item is the partition's first.
    pub bytes_max: usize,
    /// Work after which the page ends, in the units of a `Budget`. Tombstones and rows that the
    /// page omits count too, so it may end before it holds any row.
    pub work_max: u64,
    /// If set, the page is only the [digest of a scan](crate::Cursor::digest) in 8 bytes, big-endian, or
    /// empty if `work_max` did not suffice.
    pub digest_until: Option<DigestEnd>,
}

/// The end of the data that a digest covers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DigestEnd {
    /// The end of the read.
    Read,
    /// Just before this position in the read's last partition.
    Position(RowKey),
}

impl ReplicaCommand {
    /// Creates a command that returns all of `read` in one page.
    pub fn new(read: ReadCommand) -> ReplicaCommand {
        ReplicaCommand {
            read,
            resume_from: None,
            rows_max: u64::MAX,
            bytes_max: usize::MAX,
            work_max: u64::MAX,
            digest_until: None,
        }
    }

    /// Creates the command for the digest of a range, from `resume_from` up to `end` or to its own end.
    pub fn for_digest(
        mut read: ReadCommand,
        resume_from: Option<PagingPosition>,
        end: Option<PagingPosition>,
    ) -> ReplicaCommand {
        let mut until = DigestEnd::Read;
        if let (Some(PagingPosition { key, progress, .. }), Partitions::Range { end, .. }) =
            (end, &mut read.partitions)
        {
            *end = PartitionBound::AfterKey(key.clone());
            until = match progress {
                PartitionProgress::Complete => DigestEnd::Read,
                PartitionProgress::BeforeRows => DigestEnd::Position(RowKey::for_partition(key)),
                PartitionProgress::UpTo(position) => {
                    DigestEnd::Position(RowKey { partition: key, position })
                }
            };
        }
        ReplicaCommand { resume_from, digest_until: Some(until), ..ReplicaCommand::new(read) }
    }
}

/// The position at which a paged read resumes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PagingPosition {
    /// The partition key.
    pub key: PartitionKey,
    /// The part of the partition already read.
    pub progress: PartitionProgress,
    /// Live rows already read from the partition, for `rows_per_partition_max`.
    pub partition_rows: u32,
}

impl PagingPosition {
    /// Creates the position after the row at `position`, or after the whole partition if that is
    /// `None`. `partition_rows` includes that row.
    pub fn after_row(
        key: PartitionKey,
        position: Option<&Slice>,
        reversed: bool,
        partition_rows: u32,
    ) -> PagingPosition {
        let progress = match position {
            None => PartitionProgress::Complete,
            Some(position) => PartitionProgress::after_row(position, reversed),
        };
        PagingPosition { key, progress, partition_rows }
    }

    /// Returns a position for [`PagingPosition::after_row`] that leaves the same rows unread, or
    /// `None` if the partition is complete. There need not be a row at that position.
    pub fn last_position(&self, reversed: bool) -> Option<Slice> {
        let bound = match &self.progress {
            PartitionProgress::Complete => return None,
            PartitionProgress::UpTo(bound) => bound.clone(),
            PartitionProgress::BeforeRows if reversed => PositionRange::full().end,
            PartitionProgress::BeforeRows => PositionRange::full().start,
        };
        match bound.split_last() {
            // A row at the bound is unread. No component begins with the next lower byte.
            Some((&ROW, components)) if !reversed => {
                Some(Slice::from([components, &[ROW - 1]].concat()))
            }
            _ => Some(bound),
        }
    }
}

/// A page that a reconciliation needs from a replica.
#[derive(Clone, Debug, PartialEq)]
pub struct PageRequest {
    /// Index of the replica.
    pub replica: usize,
    /// The position at which the page starts, or `None` for the start of the read.
    pub from: Option<PagingPosition>,
    /// Restricts the page to this partition, to fetch rows that the regular pages omitted because
    /// of `rows_per_partition_max` or `distinct`.
    pub only_partition: Option<PartitionKey>,
}

impl PageRequest {
    /// Builds the command for the replica, with the limits of `base`.
    pub fn command(&self, base: &ReplicaCommand) -> ReplicaCommand {
        let mut command = ReplicaCommand { resume_from: self.from.clone(), ..base.clone() };
        if let Some(key) = &self.only_partition {
            command.read.partitions = Partitions::Single(key.clone());
        }
        command
    }

    /// Like [`PageRequest::command`], but borrows `base` if it already describes this page.
    pub fn borrow_command<'a>(&self, base: &'a ReplicaCommand) -> Cow<'a, ReplicaCommand> {
        if self.only_partition.is_none() && self.from == base.resume_from {
            Cow::Borrowed(base)
        } else {
            Cow::Owned(self.command(base))
        }
    }
}
