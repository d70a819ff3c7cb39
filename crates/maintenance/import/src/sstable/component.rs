//! Sequential reads of a file that may be too large for memory.

use std::sync::Arc;

use helenus_platform::checksum::Crc32;
use helenus_platform::codec::Reader;
use helenus_platform::disk::{Disk, File};

use super::{Descriptor, Result};
use crate::error::SsTableError;

const READ_BYTES_MIN: u64 = 256 << 10;

/// A buffered, sequential reader of one of the SSTable's files.
pub(super) struct Component {
    name: &'static str,
    file: Arc<dyn File>,
    pub(super) length: u64,
    /// The offset of the next byte to return.
    pub(super) offset: u64,
    buffer: Vec<u8>,
    /// The index of that byte in `buffer`.
    start: usize,
}

impl Component {
    pub(super) fn open(
        disk: &dyn Disk,
        input: &Descriptor,
        name: &'static str,
    ) -> Result<Component> {
        let path = input.path(name).map_err(SsTableError::io(name))?;
        let file = disk.open_regular(&path).map_err(SsTableError::io(name))?;
        let length = file.len().map_err(SsTableError::io(name))?;
        Ok(Component { name, file, length, offset: 0, buffer: Vec::new(), start: 0 })
    }

    pub(super) fn remaining(&self) -> u64 {
        self.length - self.offset
    }

    /// Consumes the next `count` bytes. The caller bounds `count`.
    pub(super) fn read(&mut self, count: usize) -> Result<&[u8]> {
        if count as u64 > self.remaining() {
            return Err(SsTableError::corrupt(format!("{} ends too early", self.name)));
        }
        if self.buffer.len() - self.start < count {
            self.buffer.resize(self.remaining().min(READ_BYTES_MIN.max(count as u64)) as usize, 0);
            self.start = 0;
            let result = self.file.read_exact_at(self.offset, &mut self.buffer);
            result.map_err(SsTableError::io(self.name))?;
        }
        let start = self.start;
        self.start += count;
        self.offset += count as u64;
        Ok(Reader::new(self.buffer.split_at(start).1).bytes(count)?)
    }

    pub(super) fn u32(&mut self) -> Result<u32> {
        Ok(Reader::new(self.read(4)?).u32_be()?)
    }

    pub(super) fn u64(&mut self) -> Result<u64> {
        Ok(Reader::new(self.read(8)?).u64_be()?)
    }

    /// Reads a 16-bit length and that many bytes.
    pub(super) fn short_bytes(&mut self) -> Result<&[u8]> {
        let length = Reader::new(self.read(2)?).u16_be()?;
        self.read(length.into())
    }

    /// Makes this reader end after `count` more bytes, and returns a reader of the rest.
    pub(super) fn split_off(&mut self, count: u64) -> Result<Component> {
        if count > self.remaining() {
            return Err(SsTableError::corrupt(format!("{} ends too early", self.name)));
        }
        let offset = self.offset + count;
        let length = std::mem::replace(&mut self.length, offset);
        let file = self.file.clone();
        Ok(Component { name: self.name, file, length, offset, buffer: Vec::new(), start: 0 })
    }

    /// Returns the CRC-32 of the remaining bytes.
    pub(super) fn checksum(mut self) -> Result<u32> {
        let mut crc = Crc32::new();
        while self.remaining() > 0 {
            crc.update(self.read(self.remaining().min(READ_BYTES_MIN) as usize)?);
        }
        Ok(crc.finish())
    }
}
