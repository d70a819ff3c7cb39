//! Emits the page of a single-partition read on which the replicas agree, without a merge.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use helenus_platform::codec::Reader;

use super::page::{COMPLETE, PARTITION_DELETION, PARTITION_END, STATIC_ROW};
use super::reader::PlainRows;
use super::reconcile::live_rows;
use crate::error::Result;
use crate::model::mutation::read_deletion;
use crate::model::{Deletion, PartitionHeader, Slice};
use crate::read::{Flow, LiveRowState, Partitions, ReadCommand, ReadStatus, Sink};

/// Emits the live rows of a page that several replicas have built for all of `command`.
///
/// Returns `None`, with nothing emitted, if the page needs a [`super::Reconciliation`]: it is
/// incomplete, has range tombstones, or may have several partitions.
///
/// # Errors
///
/// Fails if the page is truncated. It is not otherwise validated.
pub fn emit_plain_page(
    page: &[u8],
    command: &ReadCommand,
    sink: &mut dyn Sink,
) -> Result<Option<ReadStatus>> {
    let Partitions::Single(key) = &command.partitions else { return Ok(None) };
    let mut reader = Reader::new(page);
    let _version = reader.u8()?;
    let _table = reader.varint()?;
    let _flags = reader.u8()?;
    if reader.u8()? == COMPLETE {
        return Ok(Some(ReadStatus::Done));
    }
    let _token = reader.i64_be()?;
    let _key = reader.bytes_varint(usize::MAX)?;
    let flags = reader.u8()?;
    let mut header =
        PartitionHeader { key: key.clone(), deletion: Deletion::NONE, static_row: None };
    if flags & PARTITION_DELETION != 0 {
        header.deletion = read_deletion(&mut reader)?;
    }
    if flags & STATIC_ROW != 0 {
        header.static_row = Some(Slice::copy(reader.bytes_varint(usize::MAX)?));
    }
    let (rows, [PARTITION_END, COMPLETE]) = PlainRows::split(reader.rest())? else {
        return Ok(None);
    };
    let mut state = LiveRowState::default();
    let mut consumer = live_rows(&mut state, command, &command.columns, sink);
    if rows.emit(&header, &mut consumer)? == Flow::Stop {
        return Ok(Some(ReadStatus::Stopped));
    }
    Ok(Some(ReadStatus::Done))
}
