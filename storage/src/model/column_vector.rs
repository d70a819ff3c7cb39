//! The values of one column in consecutive rows, and bounds on them.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use helenus_platform::codec::Put;
use smallvec::SmallVec;

/// The place of a value among the bytes of a vector.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ValueSpan {
    start: u32,
    len: u32,
}

const PADDING_BYTES: usize = 16;
/// Lies outside the bytes of every vector.
const NULL: ValueSpan = ValueSpan { start: u32::MAX, len: 0 };

/// A sequence of byte strings or nulls, of less than 4 GiB in all. Equal values may share bytes.
#[derive(Clone, Debug, Default)]
pub struct ColumnVector {
    bytes: Vec<u8>,
    spans: Vec<ValueSpan>,
}

impl ColumnVector {
    /// A vector without values, for which [`ColumnVector::get`] returns null in every row.
    pub(crate) const EMPTY: &ColumnVector = &ColumnVector { bytes: Vec::new(), spans: Vec::new() };

    /// Creates an empty vector with room for that many values and bytes.
    pub fn with_capacity(values: usize, bytes: usize) -> ColumnVector {
        ColumnVector { bytes: Vec::with_capacity(bytes), spans: Vec::with_capacity(values) }
    }

    /// Divides `bytes` into consecutive values.
    pub(crate) fn from_lengths(bytes: Vec<u8>, lengths: impl Iterator<Item = u32>) -> ColumnVector {
        let mut end = 0;
        let next_span = |len| {
            end += len;
            ValueSpan { start: end - len, len }
        };
        ColumnVector { bytes, spans: lengths.map(next_span).collect() }
    }

    /// Takes `count` values of `len` bytes, which start `stride` bytes apart.
    pub(crate) fn from_fixed(
        bytes: Vec<u8>,
        count: usize,
        stride: usize,
        len: usize,
    ) -> ColumnVector {
        let mut spans = vec![NULL; count];
        let mut start = 0;
        for span in &mut spans {
            *span = ValueSpan { start, len: len as u32 };
            start += stride as u32;
        }
        ColumnVector { bytes, spans }
    }

    /// Returns the values at `indexes`, or `None` if one of those is out of range.
    pub(crate) fn gather(self, indexes: &[i64]) -> Option<ColumnVector> {
        let mut is_valid = true;
        let span = |index: &i64| {
            self.spans.get(*index as usize).copied().unwrap_or_else(|| {
                is_valid = false;
                NULL
            })
        };
        let spans = indexes.iter().map(span).collect();
        is_valid.then_some(ColumnVector { bytes: self.bytes, spans })
    }

    /// Takes values of the given lengths, which start `stride` bytes apart.
    pub(crate) fn from_slots(
        bytes: Vec<u8>,
        stride: usize,
        lengths: impl Iterator<Item = usize>,
    ) -> ColumnVector {
        let span = |(index, len)| ValueSpan { start: (index * stride) as u32, len: len as u32 };
        ColumnVector { bytes, spans: lengths.enumerate().map(span).collect() }
    }

    /// Returns, for each of `rows`, the value that one of `vectors` has at some index.
    pub(crate) fn interleave(
        vectors: &[&ColumnVector],
        rows: impl Iterator<Item = (usize, usize)>,
    ) -> ColumnVector {
        let total: usize = vectors.iter().map(|vector| vector.bytes.len()).sum();
        let mut bytes = Vec::with_capacity(total + PADDING_BYTES);
        let mut parts = SmallVec::<(&[ValueSpan], u32), 8>::new();
        for vector in vectors {
            parts.push((&vector.spans, bytes.len() as u32));
            bytes.extend_from_slice(&vector.bytes);
        }
        bytes.extend_from_slice(&[0; PADDING_BYTES]);
        let parts = parts.as_slice();
        let span = |(vector, index): (usize, usize)| {
            let (spans, offset) = parts.get(vector)?;
            let span = spans.get(index)?;
            Some(ValueSpan { start: span.start.saturating_add(*offset), len: span.len })
        };
        ColumnVector { bytes, spans: rows.map(|row| span(row).unwrap_or(NULL)).collect() }
    }

    /// Moves the values to other rows. `arrange` receives their places, and that of a null.
    pub(crate) fn rearrange(
        &mut self,
        arrange: impl FnOnce(Vec<ValueSpan>, ValueSpan) -> Vec<ValueSpan>,
    ) {
        self.spans = arrange(std::mem::take(&mut self.spans), NULL);
    }

    /// Returns a copy in which `rows` are null.
    pub(crate) fn without(&self, rows: &[usize]) -> ColumnVector {
        let mut copy = self.clone();
        for row in rows {
            if let Some(span) = copy.spans.get_mut(*row) {
                *span = NULL;
            }
        }
        copy
    }

    /// Appends a value or a null.
    #[inline]
    pub fn push(&mut self, value: Option<&[u8]>) {
        let Some(value) = value else { return self.spans.push(NULL) };
        self.spans.push(ValueSpan { start: self.bytes.len() as u32, len: value.len() as u32 });
        // Copying a constant length needs no call.
        match *value {
            [] => {}
            [a, b, c, d] => self.bytes.extend_from_slice(&[a, b, c, d]),
            _ => self.bytes.extend_from_slice(value),
        }
    }

    /// Returns the value of a row, or `None` if it is null or beyond the end.
    #[inline(always)]
    pub fn get(&self, row: usize) -> Option<&[u8]> {
        self.value(*self.spans.get(row)?)
    }

    /// Returns a number that stands for a row's value in every vector, if that is null or has at most
    /// 7 bytes.
    #[inline(always)]
    pub fn short_value(&self, row: usize) -> Option<u64> {
        if let Some((padded, len @ ..8)) = self.get_padded::<8>(row) {
            let end_marker = 1 << (8 * len);
            return Some(u64::from_le_bytes(*padded) & (end_marker - 1) | end_marker);
        }
        let Some(value) = self.get(row) else { return Some(0) };
        (value.len() < 8)
            .then(|| value.iter().rev().fold(1, |bits, byte| bits << 8 | u64::from(*byte)))
    }

    /// Returns a number that is lower for a row than for another only if its value is. Null is lowest.
    #[inline(always)]
    pub(crate) fn sort_prefix(&self, row: usize) -> u128 {
        match self.get_padded::<16>(row) {
            Some((padded, len @ 1..)) => {
                u128::from_be_bytes(*padded) & u128::MAX << (128 - 8 * len)
            }
            _ => sort_prefix(self.get(row).unwrap_or_default()),
        }
    }

    #[inline(always)]
    fn value(&self, span: ValueSpan) -> Option<&[u8]> {
        self.bytes.get(span.start as usize..span.start as usize + span.len as usize)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = Option<&[u8]>> {
        self.spans.iter().map(|span| self.value(*span))
    }

    pub(crate) fn last(&self) -> Option<&[u8]> {
        self.value(*self.spans.last()?)
    }

    pub(crate) fn len(&self) -> usize {
        self.spans.len()
    }

    pub(crate) fn clear(&mut self) {
        self.bytes.clear();
        self.spans.clear();
    }

    /// Appends nulls up to `row`, and then `value`.
    #[inline]
    pub fn push_at(&mut self, row: usize, value: &[u8]) {
        if self.spans.len() != row {
            self.spans.resize(row, NULL);
        }
        self.push(Some(value));
    }

    /// Like [`ColumnVector::push_at`] for the first `len` of `bytes`, but without a call to copy them.
    #[inline(always)]
    pub fn push_prefix_at<const N: usize>(&mut self, row: usize, bytes: &[u8; N], len: usize) {
        debug_assert!(len <= N, "the value is a prefix");
        if self.spans.len() != row {
            self.spans.resize(row, NULL);
        }
        self.spans.push(ValueSpan { start: self.bytes.len() as u32, len: len as u32 });
        self.bytes.extend_from_slice(bytes);
    }

    /// Returns the size of the buffer, in which shared values count once.
    pub fn stored_bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Returns the sum of the lengths of all values.
    pub(crate) fn total_len(&self) -> usize {
        self.spans.iter().map(|span| span.len as usize).sum()
    }

    /// Appends the length of a row's value as a varint, and then the value.
    #[inline(always)]
    pub(crate) fn put_with_length(&self, row: usize, out: &mut Vec<u8>) {
        let Some((padded, len)) = self.get_padded::<PADDING_BYTES>(row) else {
            return out.put_bytes_varint(self.get(row).unwrap_or_default());
        };
        out.push(len);
        let end = out.len() + usize::from(len);
        out.extend_from_slice(padded);
        out.truncate(end);
    }

    /// Returns `N` bytes that begin with a row's value, and its length, if it is that short. Copying
    /// a constant length needs no call.
    #[inline(always)]
    pub(crate) fn get_padded<const N: usize>(&self, row: usize) -> Option<(&[u8; N], u8)> {
        let span = self.spans.get(row).filter(|span| span.len as usize <= N)?;
        Some((self.value(ValueSpan { len: N as u32, ..*span })?.first_chunk()?, span.len as u8))
    }

    /// Lets [`ColumnVector::get_padded`] return the last values too, if few are shared by many rows.
    pub(crate) fn pad(&mut self) {
        if self.bytes.len() < 4 * self.spans.len() {
            self.bytes.extend_from_slice(&[0; PADDING_BYTES]);
        }
    }
}

/// See [`ColumnVector::sort_prefix`].
pub(crate) fn sort_prefix(value: &[u8]) -> u128 {
    let mut padded = [0; 16];
    for (to, from) in padded.iter_mut().zip(value) {
        *to = *from;
    }
    u128::from_be_bytes(padded)
}

/// The lowest and the highest non-null value of a column in one block.
///
/// Storage knows no types, so it offers the bounds in each order in which they hold, and the reader
/// asks for that of its type. All of the values have the same length as the bounds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ValueBounds {
    min: [u8; 8],
    max: [u8; 8],
    len: usize,
    is_float: bool,
}

/// An order of values of one length.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ValueOrder {
    /// As big-endian integers in two's complement.
    Signed,
    /// Byte by byte.
    Unsigned,
    /// As IEEE 754 numbers, with -0 below 0 and every NaN above infinity.
    Float,
}

impl ValueBounds {
    /// Takes the bits of the bounds, sign-extended from `len` bytes. They are in the signed order
    /// or, if `is_float`, bound finite floating-point values.
    pub(crate) fn new(min: i64, max: i64, len: usize, is_float: bool) -> ValueBounds {
        ValueBounds { min: min.to_be_bytes(), max: max.to_be_bytes(), len, is_float }
    }

    /// Returns the length of every value, in bytes.
    pub fn value_len(&self) -> usize {
        self.len
    }

    /// Returns the lowest and the highest value in `order`, if they are known.
    pub fn in_order(&self, order: ValueOrder) -> Option<(&[u8], &[u8])> {
        // If no value has its highest bit set, the three orders are the same.
        let is_known = i64::from_be_bytes(self.min) >= 0
            || match order {
                ValueOrder::Signed => !self.is_float,
                ValueOrder::Unsigned => !self.is_float && i64::from_be_bytes(self.max) < 0,
                ValueOrder::Float => self.is_float,
            };
        if !is_known {
            return None;
        }
        let start = self.min.len().checked_sub(self.len)?;
        Some((self.min.get(start..)?, self.max.get(start..)?))
    }
}
