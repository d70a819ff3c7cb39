//! Bound values (§4.1.4): a count, then an optional name and a \[value\] for each.
//!
//! The list is validated once during decoding and then read in place, without allocation.

use helenus_platform::codec::{Put, Reader};

use super::error::{Result, WireError};
use super::notation::{PutNotation, ReadNotation};
use super::version::ProtocolVersion;

/// A bound value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BoundValue<'a> {
    /// Null.
    Null,
    /// Unset: the statement leaves the column unchanged (v4 and later).
    Unset,
    /// A serialized value.
    Bytes(&'a [u8]),
}

impl<'a> BoundValue<'a> {
    /// Returns the serialized value, or `None` for null and unset.
    pub fn bytes(self) -> Option<&'a [u8]> {
        match self {
            BoundValue::Bytes(bytes) => Some(bytes),
            BoundValue::Null | BoundValue::Unset => None,
        }
    }
}

/// The values of one statement.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Values<'a> {
    count: u16,
    named: bool,
    bytes: &'a [u8],
}

impl<'a> Values<'a> {
    /// The empty list.
    pub const EMPTY: Values<'static> = Values { count: 0, named: false, bytes: &[] };

    /// Wraps `count` consecutive, unnamed, already serialized \[value\]s.
    ///
    /// # Errors
    ///
    /// Fails if `bytes` is malformed or has trailing data.
    pub fn serialized(count: u16, bytes: &'a [u8]) -> Result<Self> {
        let mut reader = Reader::new(bytes);
        for _ in 0..count {
            check_value(&mut reader, ProtocolVersion::V5)?;
        }
        if !reader.is_empty() {
            return Err(WireError::malformed("trailing bytes after the last value"));
        }
        Ok(Values { count, named: false, bytes })
    }

    /// Validates and borrows a value list.
    pub(super) fn read(
        reader: &mut Reader<'a>,
        version: ProtocolVersion,
        named: bool,
    ) -> Result<Self> {
        let count = reader.u16_be()?;
        let rest = reader.rest();
        for _ in 0..count {
            if named {
                reader.string()?;
            }
            check_value(reader, version)?;
        }
        let bytes = rest.get(..rest.len() - reader.remaining()).unwrap_or_default();
        Ok(Values { count, named, bytes })
    }

    /// Appends the encoded list.
    pub(super) fn put(&self, out: &mut impl Put) {
        out.put_u16_be(self.count);
        out.put_bytes(self.bytes);
    }

    /// Returns the number of values.
    pub fn len(&self) -> usize {
        self.count.into()
    }

    /// Returns whether there are no values.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Returns whether each value carries the name of its marker.
    pub fn is_named(&self) -> bool {
        self.named
    }

    /// Iterates over the values in wire order.
    pub fn iter(&self) -> ValuesIter<'a> {
        ValuesIter { reader: Reader::new(self.bytes), remaining: self.count, named: self.named }
    }
}

/// Validates and skips one \[value\]. Before v4, negative lengths mean null, except that unset (-2)
/// is rejected.
#[inline(always)]
fn check_value(reader: &mut Reader<'_>, version: ProtocolVersion) -> Result<()> {
    let length = reader.i32_be()?;
    match usize::try_from(length) {
        Ok(length) => Ok(reader.skip(length)?),
        Err(_) if length < -2 && version >= ProtocolVersion::V4 => {
            Err(WireError::malformed(format!("Invalid ByteBuf length {length}")))
        }
        Err(_) if length == -2 && version < ProtocolVersion::V4 => {
            Err(WireError::malformed("unset values need protocol version 4"))
        }
        Err(_) => Ok(()),
    }
}

/// An iterator over [`Values`] that yields each optional name and value.
#[derive(Debug, Clone)]
pub struct ValuesIter<'a> {
    reader: Reader<'a>,
    remaining: u16,
    named: bool,
}

impl<'a> Iterator for ValuesIter<'a> {
    type Item = (Option<&'a str>, BoundValue<'a>);

    #[inline(always)]
    fn next(&mut self) -> Option<Self::Item> {
        if self.remaining == 0 {
            return None;
        }
        self.remaining -= 1;
        let name = if self.named { Some(self.reader.string().ok()?) } else { None };
        let length = self.reader.i32_be().ok()?;
        let value = match usize::try_from(length) {
            Ok(length) => BoundValue::Bytes(self.reader.bytes(length).ok()?),
            Err(_) if length == -2 => BoundValue::Unset,
            Err(_) => BoundValue::Null,
        };
        Some((name, value))
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.remaining.into(), Some(self.remaining.into()))
    }
}

impl ExactSizeIterator for ValuesIter<'_> {}

/// Builds a value list on the client side.
#[derive(Debug, Clone, Default)]
pub struct ValuesBuilder {
    count: u16,
    named: bool,
    bytes: Vec<u8>,
}

impl ValuesBuilder {
    /// Creates a builder for positional values.
    pub fn positional() -> Self {
        ValuesBuilder::default()
    }

    /// Creates a builder for named values.
    pub fn named() -> Self {
        ValuesBuilder { named: true, ..ValuesBuilder::default() }
    }

    /// Appends a positional value.
    pub fn push(&mut self, value: BoundValue<'_>) -> Result<()> {
        debug_assert!(!self.named);
        self.append(value)
    }

    /// Appends a named value.
    pub fn push_named(&mut self, name: &str, value: BoundValue<'_>) -> Result<()> {
        debug_assert!(self.named);
        self.bytes.put_string(name);
        self.append(value)
    }

    fn append(&mut self, value: BoundValue<'_>) -> Result<()> {
        self.count = self
            .count
            .checked_add(1)
            .ok_or_else(|| WireError::malformed("a statement has at most 65535 values"))?;
        match value {
            BoundValue::Null => self.bytes.put_i32_be(-1),
            BoundValue::Unset => self.bytes.put_i32_be(-2),
            BoundValue::Bytes(bytes) => self.bytes.put_bytes_or_null(Some(bytes)),
        }
        Ok(())
    }

    /// Returns the list built so far.
    pub fn values(&self) -> Values<'_> {
        Values { count: self.count, named: self.named, bytes: &self.bytes }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_round_trip_in_order() {
        let mut builder = ValuesBuilder::named();
        builder.push_named("a", BoundValue::Bytes(b"1")).unwrap();
        builder.push_named("b", BoundValue::Null).unwrap();
        builder.push_named("c", BoundValue::Unset).unwrap();
        let mut out = Vec::new();
        builder.values().put(&mut out);
        let values = Values::read(&mut Reader::new(&out), ProtocolVersion::V4, true).unwrap();
        assert_eq!(values, builder.values());
        let expected = [
            (Some("a"), BoundValue::Bytes(&b"1"[..])),
            (Some("b"), BoundValue::Null),
            (Some("c"), BoundValue::Unset),
        ];
        assert_eq!(values.iter().collect::<Vec<_>>(), expected);
    }

    #[test]
    fn serialized_list_must_match_count() {
        let mut builder = ValuesBuilder::positional();
        builder.push(BoundValue::Bytes(b"1")).unwrap();
        builder.push(BoundValue::Unset).unwrap();
        let bytes = builder.values().bytes;
        assert_eq!(Values::serialized(2, bytes).unwrap(), builder.values());
        assert!(Values::serialized(1, bytes).is_err());
        assert!(Values::serialized(3, bytes).is_err());
        assert!(Values::serialized(2, &bytes[..bytes.len() - 1]).is_err());
    }

    #[test]
    fn lengths_below_unset_are_rejected() {
        let wire = b"\x00\x01\xff\xff\xff\xfd";
        for version in [ProtocolVersion::V4, ProtocolVersion::V5] {
            assert!(Values::read(&mut Reader::new(wire), version, false).is_err());
        }
        assert!(Values::read(&mut Reader::new(wire), ProtocolVersion::V3, false).is_ok());
    }
}
