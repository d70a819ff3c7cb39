//! Today's data blocks, as docs/format/sstable.md describes them, without deletions or static rows.

use std::path::Path;

use crate::bytes::{Reader, put_string, put_varint};

const FOOTER_BYTES: usize = 64;
const TRAILER_BYTES: usize = 9;
const UNCOMPRESSED_DATA_BLOCK: u8 = 0x10;
const RUN_ENTRIES: usize = 16;
const RUN_START: u8 = 0x02;

pub struct Row {
    pub key: Vec<u8>,
    pub position: Vec<u8>,
    pub bytes: Vec<u8>,
}

/// Appends the rows of an SSTable that is neither compressed nor encrypted.
pub fn read_sstable(path: &Path, rows: &mut Vec<Row>) {
    let file = std::fs::read(path).unwrap();
    let directory_offset = u64::from_le_bytes(Reader(&file[file.len() - FOOTER_BYTES..]).array());
    let mut directory = Reader(&file[directory_offset as usize..]);
    directory.varint();
    assert_eq!(directory.string(), b"blocks");
    directory.u8();
    let [offset, len] = [(); 2].map(|()| u64::from_le_bytes(directory.array()) as usize);
    let mut frames = Reader(&file[offset..offset + len]);
    while !frames.0.is_empty() {
        let tag = frames.u8();
        assert_eq!(tag & 0x0f, 0, "{} is compressed", path.display());
        let len = u32::from_le_bytes(frames.array());
        let content = frames.take(len as usize);
        let _checksum = frames.take(4);
        if tag == UNCOMPRESSED_DATA_BLOCK {
            read_block(content, rows);
        }
    }
}

fn read_block(content: &[u8], rows: &mut Vec<Row>) {
    let trailer_offset = content.len() - TRAILER_BYTES;
    let mut trailer = Reader(&content[trailer_offset..]);
    let [partitions, runs] = [(); 2].map(|()| u32::from_le_bytes(trailer.array()) as usize);
    let entries_end = trailer_offset - 2 * (partitions + runs);
    let mut offsets = Reader(&content[entries_end..]);
    let mut bounds: Vec<usize> =
        (0..partitions).map(|_| u16::from_le_bytes(offsets.array()).into()).collect();
    bounds.push(entries_end);
    for bounds in bounds.windows(2) {
        let mut reader = Reader(&content[bounds[0]..bounds[1]]);
        assert_eq!(reader.u8() & 0x03, 0, "a partition has a deletion or a static row");
        let key = reader.string();
        let mut position = Vec::new();
        while !reader.0.is_empty() {
            let flags = reader.u8();
            assert_eq!(flags & !RUN_START, 0, "a partition has a range deletion");
            position.truncate(if flags == RUN_START { 0 } else { reader.length() });
            position.extend_from_slice(reader.string());
            let bytes = reader.string().to_vec();
            rows.push(Row { key: key.to_vec(), position: position.clone(), bytes });
        }
    }
}

/// Builds the content of a row block.
#[derive(Default)]
pub struct RowBlockBuilder<'a> {
    pub bytes: Vec<u8>,
    starts: Vec<u16>,
    runs: Vec<u16>,
    entries: usize,
    last_position: &'a [u8],
}

impl<'a> RowBlockBuilder<'a> {
    #[inline]
    pub fn start_partition(&mut self, key: &[u8]) {
        self.starts.push(self.bytes.len() as u16);
        self.entries = 0;
        self.bytes.push(0);
        put_string(&mut self.bytes, key);
    }

    /// Writes an entry up to the length of its row.
    #[inline]
    pub fn start_row(&mut self, position: &'a [u8]) {
        let mut shared = 0;
        if self.entries.is_multiple_of(RUN_ENTRIES) {
            if self.entries > 0 {
                self.runs.push(self.bytes.len() as u16);
            }
            self.bytes.push(RUN_START);
        } else {
            shared = position.iter().zip(self.last_position).take_while(|(a, b)| a == b).count();
            self.bytes.push(0);
            put_varint(&mut self.bytes, shared as u64);
        }
        put_string(&mut self.bytes, &position[shared..]);
        self.last_position = position;
        self.entries += 1;
    }

    pub fn finish(mut self) -> Vec<u8> {
        for offset in self.starts.iter().chain(&self.runs) {
            self.bytes.extend(offset.to_le_bytes());
        }
        self.bytes.extend((self.starts.len() as u32).to_le_bytes());
        self.bytes.extend((self.runs.len() as u32).to_le_bytes());
        self.bytes.push(0);
        self.bytes
    }
}

/// Returns a row block of about `bytes` with the first of `rows`, and the number of rows in it.
pub fn build_block(rows: &[Row], bytes: usize) -> (Vec<u8>, usize) {
    let mut builder = RowBlockBuilder::default();
    let mut count = 0;
    while count < rows.len() && builder.bytes.len() < bytes {
        let row = &rows[count];
        if count == 0 || rows[count - 1].key != row.key {
            builder.start_partition(&row.key);
        }
        builder.start_row(&row.position);
        put_string(&mut builder.bytes, &row.bytes);
        count += 1;
    }
    (builder.finish(), count)
}
