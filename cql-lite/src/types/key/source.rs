//! A bounds-checked reader of key components that undoes the inversion of descending columns.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use crate::types::error::{Result, ValueError};

/// A cursor over the unread bytes of a key.
#[derive(Clone, Debug)]
pub struct KeyReader<'a> {
    rest: &'a [u8],
    mask: u8,
}

fn truncated() -> ValueError {
    ValueError::corrupt("key is truncated inside a component")
}

impl<'a> KeyReader<'a> {
    /// Creates a reader at the start of a component of an ascending or descending column.
    pub fn new(bytes: &'a [u8], descending: bool) -> KeyReader<'a> {
        KeyReader { rest: bytes, mask: if descending { 0xff } else { 0 } }
    }

    /// Returns the unread bytes, as stored.
    pub fn rest(&self) -> &'a [u8] {
        self.rest
    }

    /// Toggles the inversion if `reversed`, to enter or leave a reversed component of a composite.
    pub(super) fn invert_if(&mut self, reversed: bool) {
        if reversed {
            self.mask = !self.mask;
        }
    }

    /// Reads one byte.
    pub(super) fn byte(&mut self) -> Result<u8> {
        let (first, rest) = self.rest.split_first().ok_or_else(truncated)?;
        self.rest = rest;
        Ok(first ^ self.mask)
    }

    /// Returns the next byte without consuming it.
    pub(super) fn peek(&self) -> Result<u8> {
        self.rest.first().map(|byte| byte ^ self.mask).ok_or_else(truncated)
    }

    /// Reads `N` bytes.
    pub(super) fn array<const N: usize>(&mut self) -> Result<[u8; N]> {
        let (head, rest) = self.rest.split_first_chunk::<N>().ok_or_else(truncated)?;
        self.rest = rest;
        Ok(head.map(|byte| byte ^ self.mask))
    }

    /// Appends the next `count` bytes to `out`.
    pub(super) fn copy(&mut self, count: usize, out: &mut Vec<u8>) -> Result<()> {
        let (head, rest) = self.rest.split_at_checked(count).ok_or_else(truncated)?;
        self.rest = rest;
        self.append(head, out);
        Ok(())
    }

    /// Appends the bytes up to the next 00, which is consumed but not appended.
    pub(super) fn copy_until_zero(&mut self, out: &mut Vec<u8>) -> Result<()> {
        let zero = self.mask;
        let length = self.rest.iter().position(|byte| *byte == zero).ok_or_else(truncated)?;
        self.copy(length, out)?;
        self.byte().map(|_| ())
    }

    fn append(&self, bytes: &[u8], out: &mut Vec<u8>) {
        if self.mask == 0 {
            out.extend_from_slice(bytes);
        } else {
            out.extend(bytes.iter().map(|byte| byte ^ self.mask));
        }
    }
}
