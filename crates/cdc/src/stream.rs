//! A stream: the part of a change log that one publisher writes, with dense offsets from 0.
//!
//! A stream is never resumed after a restart or an abandoned write. An offset therefore has only
//! one possible content, without any durable state on the node.

use cql_lite::types::functions::time::timeuuid_at;
use cql_lite::types::key::clustering::{self, KeyColumn};
use cql_lite::types::{CqlType, partition_key};
use helenus_common::HostId;
use helenus_platform::murmur3;
use helenus_schema::cdc::{SEGMENT_OFFSETS, StreamColumn};
use helenus_storage::model::{
    Cell, ColumnId, MutationBuilder, PartitionKeyRef, RowBuilder, TableId, Token,
};

use crate::encoder::LogSchema;
use crate::error::Result;

/// Rows are packed into mutations that fit in the CPU cache. A larger row has one of its own.
const MUTATION_BYTES: usize = 64 << 10;
/// The only partition of a streams table.
const BUCKET: [u8; 4] = [0; 4];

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

    /// Assigns offsets to `rows` and returns their mutations, followed by the one that raises the
    /// stream's end offset. That one may be written only after the others are acknowledged.
    pub(crate) fn append(
        &mut self,
        schema: &LogSchema,
        rows: &[&[u8]],
        generation: u64,
        host: HostId,
    ) -> Result<Vec<Vec<u8>>> {
        let (mut mutations, mut rows) = (Vec::new(), rows.iter().peekable());
        while rows.peek().is_some() {
            let segment = self.end_offset / SEGMENT_OFFSETS;
            let key = partition_key::compose(&[&self.id, &segment.to_be_bytes()])?;
            let mut mutation = MutationBuilder::new(schema.keyspace, partition(&key));
            let (update, mut bytes) = (mutation.table(self.log), 0);
            while self.end_offset / SEGMENT_OFFSETS == segment
                && let Some(row) = rows.next_if(|r| bytes == 0 || bytes + r.len() <= MUTATION_BYTES)
            {
                update.row(&position(&CqlType::Bigint, &self.end_offset.to_be_bytes())?, row);
                self.end_offset += 1;
                bytes += row.len();
            }
            mutations.push(mutation.finish()?);
        }
        let mut row = RowBuilder::new();
        for (column, value) in [
            (StreamColumn::EndOffset, &self.end_offset.to_be_bytes()[..]),
            (StreamColumn::Generation, &schema.encode_generation(generation)),
            (StreamColumn::HostId, &host.0),
        ] {
            // The offset serves as the timestamp, so the highest one wins whatever the clock says.
            row.cell(Cell::live(ColumnId(column as u32), self.end_offset.cast_signed(), value));
        }
        mutations.push(MutationBuilder::single_row(
            schema.keyspace,
            partition(&BUCKET),
            schema.streams,
            &position(&CqlType::Timeuuid, &self.id)?,
            &row.finish()?,
        )?);
        Ok(mutations)
    }
}

fn partition(key: &[u8]) -> PartitionKeyRef<'_> {
    PartitionKeyRef { token: Token(murmur3::token(key)), key }
}

fn position(ty: &CqlType, value: &[u8]) -> Result<Vec<u8>> {
    Ok(clustering::row(&[KeyColumn { ty, descending: false }], &[Some(value)])?)
}
