//! Conversion of a page into mutations, for streaming.

use super::command::PagingPosition;
use super::read_repair::MutationBatcher;
use super::reader::{PageItem, PageReader};
use crate::error::{Error, ErrorKind, Result};
use crate::model::{ColumnSet, Deletion, KeyspaceId, PartitionKey, RowRef};
use crate::read::{PartitionProgress, ReadCommand};

/// Converts a page into single-partition mutations of at most about `bytes_max` bytes each.
///
/// Also returns the start of the next page, unless this one is the last. `command` and `from` must
/// match the request sent to the replica.
///
/// # Errors
///
/// Fails if the page is corrupt or does not match the request, or if the command does not select
/// all columns.
pub fn page_mutations(
    page: Vec<u8>,
    command: &ReadCommand,
    from: Option<&PagingPosition>,
    keyspace: KeyspaceId,
    bytes_max: usize,
) -> Result<(Vec<Vec<u8>>, Option<PagingPosition>)> {
    if command.columns != ColumnSet::All {
        return Err(Error::invalid(
            "cannot convert a page to mutations unless all columns are selected",
        ));
    }
    let mut reader = PageReader::new(page, command, from)?;
    let mut batcher = MutationBatcher::new(keyspace, command.table, bytes_max);
    let mut partition: Option<PartitionKey> = None;
    loop {
        let item = reader.next(command)?;
        match (item, &partition) {
            (PageItem::Partition(header), _) => {
                if !header.deletion.is_none() {
                    batcher.add_partition_deletion(&header.key, header.deletion);
                }
                if let Some(row) = &header.static_row {
                    batcher.add_static_row(
                        &header.key,
                        RowRef::parse(row)?,
                        None,
                        &ColumnSet::All,
                    )?;
                }
                partition = Some(header.key);
            }
            (PageItem::Row { position, row }, Some(key)) => {
                batcher.add_row(key, &position, RowRef::parse(&row)?, None, &ColumnSet::All)?;
            }
            (PageItem::Marker { position, open_deletion }, Some(key)) => {
                batcher.set_range_deletion(key, &position, open_deletion, command.reversed);
            }
            (PageItem::PartitionEnd(progress), Some(key)) => {
                if let PartitionProgress::UpTo(bound) = progress {
                    batcher.set_range_deletion(key, &bound, Deletion::NONE, command.reversed);
                }
                batcher.end_partition()?;
                partition = None;
            }
            (PageItem::End(_), None) => {
                if batcher.is_incomplete {
                    let message = "a cell in the page exceeds the maximum mutation size";
                    return Err(Error::new(ErrorKind::TooLarge, message));
                }
                return Ok((batcher.take_finished(), reader.stopped_at()));
            }
            _ => return Err(Error::corrupt("page has an item outside a partition")),
        }
    }
}
