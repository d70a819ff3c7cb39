//! `Data.db` as a stream of bytes. Each chunk is verified before any of it is returned.

use helenus_jobs::task::Task;
use helenus_platform::checksum::{Crc32, crc32};
use helenus_platform::codec::Reader;
use helenus_platform::disk::Disk;

use super::component::Component;
use super::compression::CompressionInfo;
use super::{CHUNK_CHECKSUMS, COMPRESSION_INFO, DATA, DIGEST, Descriptor, Result, Version, vint};
use crate::error::SsTableError;

/// Maximum uncompressed size of a chunk. Cassandra's defaults are 16 and 64 KiB.
const CHUNK_BYTES_MAX: usize = 128 << 20;
const CHECKSUM_BYTES: usize = 4;

/// How the data file is divided into chunks.
enum Framing {
    /// `CRC.db` lists the checksums.
    Uncompressed { checksums: Component },
    /// `CompressionInfo.db` lists the offsets, and each chunk ends with its checksum.
    Compressed(CompressionInfo),
}

pub(super) struct DataStream<'a> {
    data: Component,
    framing: Framing,
    chunk_bytes: usize,
    /// Uncompressed bytes that are not yet in `buffer`.
    unread_bytes: u64,
    buffer: Vec<u8>,
    /// The index in `buffer` of the next byte to return.
    start: usize,
    /// The checksum of the stored bytes so far, and the contents of `Digest.crc32`.
    digest: Crc32,
    expected_digest: Option<Vec<u8>>,
    task: &'a Task,
}

impl<'a> DataStream<'a> {
    pub(super) fn open(
        disk: &dyn Disk,
        input: &Descriptor,
        version: Version,
        task: &'a Task,
    ) -> Result<DataStream<'a>> {
        let data = Component::open(disk, input, DATA)?;
        let exists = |name| input.has(disk, name).map_err(SsTableError::io(name));
        let (framing, chunk_bytes, unread_bytes) = if exists(COMPRESSION_INFO)? {
            let file = Component::open(disk, input, COMPRESSION_INFO)?;
            let info = CompressionInfo::read(file, version)?;
            let CompressionInfo { chunk_bytes, total_bytes, .. } = info;
            (Framing::Compressed(info), chunk_bytes, total_bytes)
        } else if exists(CHUNK_CHECKSUMS)? {
            let mut checksums = Component::open(disk, input, CHUNK_CHECKSUMS)?;
            let chunk_bytes = checksums.u32()? as usize;
            (Framing::Uncompressed { checksums }, chunk_bytes, data.length)
        } else {
            let detail = format!("it has neither {COMPRESSION_INFO} nor {CHUNK_CHECKSUMS}");
            return Err(SsTableError::Corrupt(detail));
        };
        if !(1..=CHUNK_BYTES_MAX).contains(&chunk_bytes) {
            return Err(SsTableError::corrupt(format!("its chunks have {chunk_bytes} bytes")));
        }
        let expected_digest = input.read_optional(disk, DIGEST);
        Ok(DataStream {
            data,
            framing,
            chunk_bytes,
            unread_bytes,
            buffer: Vec::new(),
            start: 0,
            digest: Crc32::new(),
            expected_digest: expected_digest.map_err(SsTableError::io(DIGEST))?,
            task,
        })
    }

    /// Returns the number of uncompressed bytes that have not been consumed.
    pub(super) fn remaining(&self) -> u64 {
        self.unread_bytes.saturating_add((self.buffer.len() - self.start) as u64)
    }

    /// Consumes `count` bytes. The caller bounds `count`.
    pub(super) fn bytes(&mut self, count: usize) -> Result<&[u8]> {
        if count as u64 > self.remaining() {
            return Err(SsTableError::corrupt(format!("{DATA} ends within a partition")));
        }
        self.fill(count)?;
        let start = self.start;
        self.start += count;
        Ok(Reader::new(self.buffer.split_at(start).1).bytes(count)?)
    }

    /// Consumes `count` bytes and returns a reader of them.
    pub(super) fn reader(&mut self, count: usize) -> Result<Reader<'_>> {
        self.bytes(count).map(Reader::new)
    }

    pub(super) fn u8(&mut self) -> Result<u8> {
        Ok(self.reader(1)?.u8()?)
    }

    pub(super) fn vint(&mut self) -> Result<u64> {
        self.fill(vint::BYTES_MAX)?;
        let mut reader = Reader::new(self.buffer.split_at(self.start).1);
        let value = vint::read(&mut reader)?;
        self.start += reader.position();
        Ok(value)
    }

    /// Buffers at least `count` bytes, or all that remain.
    fn fill(&mut self, count: usize) -> Result<()> {
        while self.buffer.len() - self.start < count && self.unread_bytes > 0 {
            self.buffer.drain(..self.start);
            self.start = 0;
            self.read_chunk()?;
        }
        Ok(())
    }

    /// Appends the next chunk to the buffer.
    fn read_chunk(&mut self) -> Result<()> {
        if self.task.is_cancelled() {
            return Err(SsTableError::Cancelled);
        }
        let offset = self.data.offset;
        let corrupt =
            |what: &str| SsTableError::corrupt(format!("the chunk at byte {offset} {what}"));
        let length = self.unread_bytes.min(self.chunk_bytes as u64) as usize;
        match &mut self.framing {
            Framing::Uncompressed { checksums } => {
                let chunk = self.data.read(length)?;
                self.digest.update(chunk);
                if crc32(chunk) != checksums.u32()? {
                    return Err(corrupt("fails its checksum"));
                }
                self.buffer.extend_from_slice(chunk);
            }
            Framing::Compressed(CompressionInfo { offsets, codec, raw_bytes_min, .. }) => {
                let end = if offsets.remaining() > 0 { offsets.u64()? } else { self.data.length };
                // No codec expands its input by this much.
                let sizes = CHECKSUM_BYTES as u64..=2 * self.chunk_bytes as u64 + 1024;
                let size = end.checked_sub(offset).filter(|size| sizes.contains(size));
                let size = size.ok_or_else(|| corrupt("has an invalid size"))? as usize;
                let chunk = self.data.read(size)?;
                self.digest.update(chunk);
                let (stored, checksum) = chunk.split_at(size - CHECKSUM_BYTES);
                if crc32(stored).to_be_bytes() != checksum {
                    return Err(corrupt("fails its checksum"));
                }
                if stored.len() >= *raw_bytes_min {
                    // The last chunk is padded to that size with zeros.
                    let parts = stored.split_at_checked(length);
                    let parts = parts.filter(|(_, padding)| padding.iter().all(|byte| *byte == 0));
                    let (content, _) = parts.ok_or_else(|| corrupt("lacks its recorded size"))?;
                    self.buffer.extend_from_slice(content);
                } else {
                    let buffered = self.buffer.len();
                    self.buffer.resize(buffered + length, 0);
                    let (_, content) = self.buffer.split_at_mut(buffered);
                    if codec.decompress(stored, content) != Some(length) {
                        return Err(corrupt("does not decompress to its recorded size"));
                    }
                }
            }
        }
        self.unread_bytes -= length as u64;
        self.task.advance(self.data.offset - offset);
        self.task.add_bytes(self.data.offset - offset);
        Ok(())
    }

    /// Checks that the file ends with the consumed bytes, and that it matches its digest.
    pub(super) fn finish(mut self) -> Result<()> {
        // A compaction may end the file with an empty chunk.
        while self.data.remaining() > 0 {
            self.read_chunk()?;
        }
        let lists_more_chunks = match &mut self.framing {
            Framing::Compressed(info) => info.offsets.remaining() > 0,
            Framing::Uncompressed { checksums } => {
                // The checksum of an empty chunk is zero.
                let mut has_more = false;
                while checksums.remaining() > 0 {
                    has_more |= checksums.u32()? != 0;
                }
                has_more
            }
        };
        if lists_more_chunks {
            return Err(SsTableError::corrupt(format!("{DATA} lacks its last chunks")));
        }
        let digest = self.digest.finish().to_string();
        if self.expected_digest.is_some_and(|expected| expected.trim_ascii() != digest.as_bytes()) {
            return Err(SsTableError::corrupt(format!("{DATA} does not match {DIGEST}")));
        }
        Ok(())
    }
}
