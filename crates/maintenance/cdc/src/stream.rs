//! A stream: the part of a change log that one publisher writes, with dense offsets from 0.
//!
//! A stream is never resumed after a restart or an abandoned write. An offset therefore has only
//! one possible content, without any durable state on the node.
//!
//! The end offset is written to two partitions. In the one that consumers poll, it expires after
//! the stream's last row, which *retires* the stream. The other keeps it, so that a consumer that
//! was stopped can tell whether it has missed a row.

use cql_lite::types::functions::time::timeuuid_at;
use cql_lite::types::key::clustering::{self, KeyColumn};
use cql_lite::types::{CqlType, partition_key};
use helenus_gossip::HostId;
use helenus_platform::murmur3;
use helenus_schema::cdc::{SEGMENT_OFFSETS, StreamColumn};
use helenus_storage::model::{
    Cell, ColumnId, MutationBuilder, PartitionKeyRef, RowBuilder, TableId, Token,
};

use crate::encoder::{Encoder, LogSchema};
use crate::error::Result;

/// Rows are packed into mutations that fit in the CPU cache. A larger row has one of its own.
const MUTATION_BYTES: usize = 64 << 10;
/// An upper bound for the position and the lengths that a mutation stores with a row.
const ROW_OVERHEAD_BYTES: usize = 32;
/// The partition of a streams table with the streams that are not retired.
const CURRENT_BUCKET: i32 = 0;
/// The partition with all streams.
const HISTORY_BUCKET: i32 = 1;
/// The time from the expiry of a stream's last row to its retirement.
const RETIREMENT_DELAY_SECONDS: u32 = 5;

/// The mutations that append rows to a stream.
#[derive(Default)]
pub(crate) struct Append {
    pub(crate) rows: Vec<Vec<u8>>,
    /// These may be written only after `rows` are acknowledged.
    pub(crate) end_offset: Vec<Vec<u8>>,
}

#[derive(Clone, Copy)]
pub(crate) struct Stream {
    /// The log table that the stream belongs to.
    pub(crate) log: TableId,
    /// A stream has one retention, so that its rows expire in offset order.
    pub(crate) ttl: u32,
    id: [u8; 16],
    end_offset: u64,
}

impl Stream {
    pub(crate) fn new(schema: &LogSchema, now_micros: i64, random: u64) -> Stream {
        let id = timeuuid_at(now_micros.saturating_mul(10), random.to_be_bytes());
        Stream { log: schema.log.id, ttl: schema.ttl(), id, end_offset: 0 }
    }

    /// Assigns offsets to the rows of `encoder`. Those of one mutation take at most its
    /// `row_bytes_max`.
    pub(crate) fn append(
        &mut self,
        encoder: &Encoder<'_>,
        generation: u64,
        host: HostId,
    ) -> Result<Append> {
        let Encoder { schema, expiry, row_bytes_max, .. } = *encoder;
        let bytes_max = row_bytes_max.min(MUTATION_BYTES);
        let mut append = Append::default();
        let rows = encoder.rows.iter().filter_map(|range| encoder.bytes.get(range.clone()));
        let mut rows = rows.peekable();
        while rows.peek().is_some() {
            let segment = self.end_offset / SEGMENT_OFFSETS;
            let key = partition_key::compose(&[&self.id, &segment.to_be_bytes()])?;
            let mut mutation = MutationBuilder::new(schema.keyspace, partition(&key));
            let update = mutation.table(self.log);
            let mut bytes = 0;
            while self.end_offset / SEGMENT_OFFSETS == segment
                && let Some(row) = rows.next_if(|r| bytes == 0 || bytes + r.len() <= bytes_max)
            {
                update.row(&position(&CqlType::Bigint, &self.end_offset.to_be_bytes())?, row);
                self.end_offset += 1;
                bytes += row.len() + ROW_OVERHEAD_BYTES;
            }
            append.rows.push(mutation.finish()?);
        }
        // The offset serves as the timestamp, so the highest one wins whatever the clock says.
        let timestamp = self.end_offset.cast_signed();
        let ttl = self.ttl + RETIREMENT_DELAY_SECONDS;
        let retired_at = expiry + i64::from(RETIREMENT_DELAY_SECONDS);
        let mut current = RowBuilder::new();
        let mut history = RowBuilder::new();
        for (column, value) in [
            (StreamColumn::EndOffset, &self.end_offset.to_be_bytes()[..]),
            (StreamColumn::Generation, &schema.encode_generation(generation)),
            (StreamColumn::HostId, &host.0),
        ] {
            let column = ColumnId(column as u32);
            current.cell(Cell::expiring(column, timestamp, ttl, retired_at, value));
            history.cell(Cell::live(column, timestamp, value));
        }
        for (bucket, row) in [(CURRENT_BUCKET, current), (HISTORY_BUCKET, history)] {
            append.end_offset.push(MutationBuilder::single_row(
                schema.keyspace,
                partition(&bucket.to_be_bytes()),
                schema.streams,
                &position(&CqlType::Timeuuid, &self.id)?,
                &row.finish()?,
            )?);
        }
        Ok(append)
    }
}

fn partition(key: &[u8]) -> PartitionKeyRef<'_> {
    PartitionKeyRef { token: Token(murmur3::token(key)), key }
}

fn position(ty: &CqlType, value: &[u8]) -> Result<Vec<u8>> {
    Ok(clustering::row(&[KeyColumn { ty, descending: false }], &[Some(value)])?)
}
