//! The ROWS result (§4.2.5.2): metadata, a row count, then each row's cells as \[bytes\].
//!
//! A server appends cells directly to its output as it reads them. The row count precedes the cells
//! and is patched in at the end. The paging state precedes the columns and is inserted at the end,
//! which moves the page's bytes once.

use bytes::{Bytes, BytesMut};
use helenus_platform::codec::{Put, Reader};

use super::metadata::{EncodedColumns, RowsMetadata, metadata_flag};
use super::result_kind;
use crate::wire::error::{Result, WireError};
use crate::wire::notation::{PutNotation, ReadNotation, insert, patch_u32};

/// Appends rows to an output buffer. Offsets are relative to the frame start, so a partial response
/// can move to another buffer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RowsEncoder {
    /// Offset of the metadata flags.
    flags_offset: usize,
    /// Offset at which a paging state is inserted.
    paging_state_offset: usize,
    /// Offset of the row count.
    count_offset: usize,
    rows: u32,
}

impl RowsEncoder {
    /// Appends the result kind and metadata to the frame at offset `start` of `out`.
    ///
    /// `skip_metadata` omits the column specs, unless `new_metadata_id` marks the client's copy as
    /// stale.
    pub fn begin(
        out: &mut BytesMut,
        start: usize,
        columns: &EncodedColumns,
        skip_metadata: bool,
        new_metadata_id: Option<&[u8]>,
    ) -> Self {
        debug_assert!(start <= out.len());
        out.put_u32_be(result_kind::ROWS);
        let flags_offset = out.len() - start;
        let skip = skip_metadata && new_metadata_id.is_none();
        let state_offset = columns.put_rows_metadata(skip, new_metadata_id, out);
        let count_offset = out.len() - start;
        out.put_u32_be(0);
        RowsEncoder {
            flags_offset,
            paging_state_offset: flags_offset + state_offset,
            count_offset,
            rows: 0,
        }
    }

    /// Completes the current row.
    #[inline]
    pub fn end_row(&mut self) {
        self.rows += 1;
    }

    /// Returns the number of completed rows.
    pub fn rows(&self) -> u32 {
        self.rows
    }

    /// Fills in the count, and the paging state if more pages follow.
    pub fn finish(self, out: &mut BytesMut, start: usize, paging_state: Option<&[u8]>) {
        patch_u32(out, start + self.count_offset, self.rows);
        let Some(state) = paging_state else { return };
        let mut bytes = Vec::with_capacity(4 + state.len());
        bytes.put_bytes_or_null(Some(state));
        insert(out, start + self.paging_state_offset, &bytes);
        // The flag is in the lowest byte of the big-endian flags.
        if let Some(flags) = out.get_mut(start + self.flags_offset + 3) {
            *flags |= metadata_flag::HAS_MORE_PAGES as u8;
        }
    }
}

/// A decoded ROWS result.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Rows {
    /// The result metadata.
    pub metadata: RowsMetadata,
    count: usize,
    /// The validated, encoded cells.
    cells: Bytes,
}

impl Rows {
    /// Decodes rows. If `shared` is the buffer behind `reader`, the cells are not copied.
    pub(super) fn read(reader: &mut Reader<'_>, shared: Option<&Bytes>) -> Result<Self> {
        let metadata = RowsMetadata::read(reader)?;
        let count = reader.u32_be()? as usize;
        let rest = reader.rest();
        let columns = metadata.column_count;
        // Each cell takes at least four bytes, so an inflated count soon fails. Rows without
        // columns take no bytes and need an explicit check.
        if columns == 0 && count > 0 {
            return Err(WireError::malformed(format!("{count} rows without columns")));
        }
        for _ in 0..count.saturating_mul(columns) {
            reader.bytes_or_null()?;
        }
        let cells = rest.get(..rest.len() - reader.remaining()).unwrap_or_default();
        let cells =
            shared.map_or_else(|| Bytes::copy_from_slice(cells), |buffer| buffer.slice_ref(cells));
        Ok(Rows { metadata, count, cells })
    }

    /// Returns the metadata, the row count and the validated cells, as \[bytes\] in row order.
    pub fn into_parts(self) -> (RowsMetadata, usize, Bytes) {
        (self.metadata, self.count, self.cells)
    }

    /// Returns the number of rows.
    pub fn len(&self) -> usize {
        self.count
    }

    /// Returns whether there are no rows.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Iterates over the rows. Each has one value per column; `None` is null.
    pub fn iter(&self) -> impl Iterator<Item = Vec<Option<&[u8]>>> {
        let mut reader = Reader::new(&self.cells);
        let columns = self.metadata.column_count;
        (0..self.count).map(move |_| {
            (0..columns).map(|_| reader.bytes_or_null().unwrap_or_default()).collect()
        })
    }

    pub(super) fn put(&self, out: &mut BytesMut, version: crate::wire::ProtocolVersion) {
        let columns = self.metadata.columns.as_deref();
        let mut encoded = EncodedColumns::new(columns.unwrap_or_default(), version);
        if columns.is_none() {
            encoded.count = self.metadata.column_count as u32;
        }
        let id = self.metadata.new_metadata_id.as_deref();
        let start = out.len();
        let mut encoder = RowsEncoder::begin(out, start, &encoded, columns.is_none(), id);
        out.put_bytes(&self.cells);
        encoder.rows = self.count as u32;
        encoder.finish(out, start, self.metadata.paging_state.as_deref());
    }
}
