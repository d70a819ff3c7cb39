//! Reads of a partition whose block is known, without the index.

use helenus_platform::codec::CodecError;

use super::access::{BlockAccess, ReadStop};
use super::table::SsTable;
use crate::model::Slice;

impl SsTable {
    /// Returns the static row of the partition that
    /// [`write_isolated`](super::SsTableWriter::write_isolated) stored at a location.
    ///
    /// # Errors
    ///
    /// Reports corruption if that partition does not have the key `key`.
    #[inline]
    pub(crate) fn read_isolated(
        &self,
        access: &dyn BlockAccess,
        (offset, stored_len): (u64, u32),
        key: &[u8],
    ) -> Result<Slice, ReadStop> {
        let block_ref = self.block_ref(offset, stored_len);
        let block = access.block(self, block_ref)?;
        let row = block.data().and_then(|data| {
            data.prefetch_directory();
            let partition = data.partition(0)?;
            match partition.static_row {
                Some(row) if data.bytes(partition.key) == key => Ok(data.content().subslice(row)),
                _ => Err(CodecError { offset: 0, expected: "partition at its recorded location" }),
            }
        });
        row.map_err(|error| self.block_error(block_ref, error).into())
    }
}
