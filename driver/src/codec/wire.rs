//! Length prefixes and variable-length integers of the native protocol.

use super::{ColumnType, ConversionError, Result, SerializeValue, Serialized};

pub(crate) const NULL_LENGTH: i32 = -1;
pub(crate) const UNSET_LENGTH: i32 = -2;

#[inline]
pub(crate) fn checked_length(length: usize) -> Result<i32> {
    i32::try_from(length).map_err(|_| ConversionError::new("the value is larger than 2 GiB"))
}

/// Appends `value` with its length prefix.
pub(super) fn put_cell(
    value: &(impl SerializeValue + ?Sized),
    ty: &ColumnType,
    out: &mut Vec<u8>,
) -> Result<Serialized> {
    let prefix = out.len()..out.len() + 4;
    out.extend_from_slice(&[0; 4]);
    let serialized = value.serialize_value(ty, out)?;
    let length = match serialized {
        Serialized::Value => checked_length(out.len() - prefix.end)?,
        Serialized::Null => NULL_LENGTH,
        Serialized::Unset => UNSET_LENGTH,
    };
    out[prefix].copy_from_slice(&length.to_be_bytes());
    Ok(serialized)
}

/// Appends a part of a collection, tuple or user-defined type.
pub(super) fn put_element(
    value: &(impl SerializeValue + ?Sized),
    ty: &ColumnType,
    out: &mut Vec<u8>,
) -> Result<()> {
    // A node would take it for null, and delete what the caller wants to keep.
    if put_cell(value, ty, out)? == Serialized::Unset {
        return Err(ConversionError::new("only a whole column can be unset"));
    }
    Ok(())
}

#[inline]
pub(super) fn exactly<const N: usize>(bytes: &[u8]) -> Result<[u8; N]> {
    bytes.try_into().map_err(|_| ConversionError::malformed())
}

#[inline]
pub(super) fn take<'a>(input: &mut &'a [u8], length: usize) -> Result<&'a [u8]> {
    input.split_off(..length).ok_or_else(ConversionError::malformed)
}

#[inline]
pub(super) fn take_i32(input: &mut &[u8]) -> Result<i32> {
    exactly(take(input, 4)?).map(i32::from_be_bytes)
}

/// Takes a value with a length prefix. `None` is null.
#[inline]
pub(super) fn take_cell<'a>(input: &mut &'a [u8]) -> Result<Option<&'a [u8]>> {
    match usize::try_from(take_i32(input)?) {
        Ok(length) => take(input, length).map(Some),
        Err(_) => Ok(None),
    }
}

/// Takes a field of a tuple or user-defined type, whose trailing null fields may be absent.
#[inline]
pub(super) fn take_field<'a>(input: &mut &'a [u8]) -> Result<Option<&'a [u8]>> {
    if input.is_empty() { Ok(None) } else { take_cell(input) }
}

/// Appends an \[unsigned vint\], whose first byte has a leading one for each further byte.
pub(super) fn put_vint(number: u64, out: &mut Vec<u8>) {
    let extra_bytes = ((number | 1).ilog2() as usize / 7).min(8);
    let start = out.len();
    out.extend_from_slice(&u128::from(number).to_be_bytes()[15 - extra_bytes..]);
    out[start] |= (0xff00_u16 >> extra_bytes) as u8;
}

pub(super) fn take_vint(input: &mut &[u8]) -> Result<u64> {
    let first = take(input, 1)?[0];
    let extra_bytes = first.leading_ones() as usize;
    let mut number = u64::from(first) & (0xff >> extra_bytes);
    for &byte in take(input, extra_bytes)? {
        number = (number << 8) | u64::from(byte);
    }
    Ok(number)
}

pub(super) fn put_signed_vint(number: i64, out: &mut Vec<u8>) {
    put_vint(((number << 1) ^ (number >> 63)).cast_unsigned(), out);
}

pub(super) fn take_signed_vint<T: TryFrom<i64>>(input: &mut &[u8]) -> Result<T> {
    let zigzag = take_vint(input)?;
    let number = (zigzag >> 1).cast_signed() ^ -(zigzag & 1).cast_signed();
    number.try_into().map_err(|_| ConversionError::malformed())
}
