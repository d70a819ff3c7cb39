//! Serialized values for a statement's bind markers.

use crate::codec::RowWriter;
use crate::error::{Error, ErrorKind, Result};
use crate::{ColumnSpec, SerializeRow};

/// Initial buffer capacity, enough for a typical statement without reallocation.
const INITIAL_CAPACITY: usize = 128;

/// A sequence of native protocol \[value\]s.
#[derive(Clone, Debug, Default)]
pub(crate) struct BoundValues {
    count: u16,
    bytes: Vec<u8>,
}

impl BoundValues {
    pub(crate) fn new(markers: &[ColumnSpec], values: &impl SerializeRow) -> Result<Self> {
        let mut bytes = Vec::with_capacity(INITIAL_CAPACITY);
        RowWriter::write(values, markers, &mut bytes).map_err(Error::serialization)?;
        let count = u16::try_from(markers.len()).map_err(|_| {
            Error::new(ErrorKind::Invalid, "a statement can have at most 65535 values")
        })?;
        Ok(Self { count, bytes })
    }

    pub(crate) fn size_bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Returns the values in the form that the embedded node accepts.
    #[cfg(feature = "embedded")]
    pub(crate) fn values(&self) -> Result<cql_lite::wire::Values<'_>> {
        cql_lite::wire::Values::serialized(self.count, &self.bytes)
            .map_err(|error| Error::new(ErrorKind::Invalid, error.to_string()))
    }
}

/// Passes the already serialized values to the network driver unchanged.
#[cfg(feature = "cluster")]
impl scylla::serialize::row::SerializeRow for BoundValues {
    fn serialize(
        &self,
        _context: &scylla::serialize::row::RowSerializationContext<'_>,
        writer: &mut scylla::serialize::writers::RowWriter<'_>,
    ) -> std::result::Result<(), scylla::serialize::SerializationError> {
        use helenus_platform::codec::Reader;
        use scylla::serialize::SerializationError;

        let mut reader = Reader::new(&self.bytes);
        for _ in 0..self.count {
            let length = reader.i32_be().map_err(SerializationError::new)?;
            let cell = writer.make_cell_writer();
            match usize::try_from(length) {
                Ok(length) => {
                    let value = reader.bytes(length).map_err(SerializationError::new)?;
                    cell.set_value(value).map_err(SerializationError::new)?
                }
                Err(_) if length == crate::codec::wire::UNSET_LENGTH => cell.set_unset(),
                Err(_) => cell.set_null(),
            };
        }
        Ok(())
    }

    fn is_empty(&self) -> bool {
        self.count == 0
    }
}
