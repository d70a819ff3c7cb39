//! Mutation fuzzing of every decoder. Malformed input may produce an error, but never a panic or an
//! allocation out of proportion to the input. Behind a checksum, every change must be rejected. Most
//! tests bypass the checksums so that the input reaches the decoders, which may then accept it.

use std::fmt::Debug;
use std::hint::black_box;
use std::sync::Arc;

use helenus_platform::codec::{CodecError, Reader};
use helenus_platform::random::{Random, SeededRandom};

use super::format::codec::Compressor;
use super::format::data_block::DataBlock;
use super::format::data_builder::DataBuilder;
use super::format::filter::{Filter, FilterBuilder};
use super::format::footer::{Section, decode_directory, encode_directory};
use super::format::frame::{self, BlockKind, Frame};
use super::format::header::Header;
use super::format::histogram::{HistogramBuilder, TombstoneHistogram};
use super::format::index_block::{IndexBlock, IndexBuilder, IndexEntry};
use super::format::murmur3::murmur3_token;
use super::format::split_block::{self, Part};
use super::format::stats::SsTableStats;
use super::format::summary::{PageEntry, Summary};
use super::format::top_index::TopIndex;
use super::run::Run;
use crate::model::{Cell, ColumnId, Deletion, PositionRange, RowBuilder, Slice, SsTableId, Token};
use crate::options::Compression;

const ITERATIONS: u64 = 20_000;

/// Returns a copy of `bytes` with one to three random mutations.
fn mutate(random: &SeededRandom, bytes: &[u8]) -> Vec<u8> {
    let mut out = bytes.to_vec();
    for _ in 0..1 + random.below(3) {
        let offset = random.below(out.len() as u64 + 1) as usize;
        match random.below(6) {
            0 => out.truncate(offset),
            1 => out.insert(offset, random.next_u64() as u8),
            // Extreme values for lengths and offsets.
            2 => out[offset..].iter_mut().take(4).for_each(|byte| *byte = 0xff),
            3 => out[offset..].iter_mut().take(9).for_each(|byte| *byte = 0),
            _ => out[offset..].iter_mut().take(1).for_each(|byte| *byte = random.next_u64() as u8),
        }
    }
    out
}

/// Decodes mutated copies of `bytes`, and passes each accepted copy and its value to `check`.
fn fuzz<T>(
    bytes: &[u8],
    decode: impl Fn(&[u8]) -> Result<T, CodecError>,
    check: impl Fn(&[u8], T),
) {
    assert!(decode(bytes).is_ok());
    assert!(decode(&[]).is_err());
    let random = SeededRandom::new(bytes.len() as u64);
    for _ in 0..ITERATIONS {
        let mutated = mutate(&random, bytes);
        if let Ok(value) = decode(&mutated) {
            check(&mutated, value);
        }
    }
}

/// Asserts that `decode` rejects every mutation that changes `bytes`.
fn fuzz_checksummed<T>(bytes: &[u8], decode: impl Fn(&[u8]) -> Result<T, CodecError>) {
    fuzz(bytes, decode, |accepted, _| assert_eq!(accepted, bytes));
}

/// Asserts that every value that `decode` accepts is unchanged when it is written and read again.
fn fuzz_round_trip<T: Debug>(
    value: &T,
    encode: impl Fn(&T, &mut Vec<u8>),
    decode: impl Fn(&[u8]) -> Result<T, CodecError>,
) {
    let to_bytes = |value: &T| {
        let mut out = Vec::new();
        encode(value, &mut out);
        out
    };
    fuzz(&to_bytes(value), &decode, |_, accepted| {
        let written = to_bytes(&accepted);
        assert_eq!(to_bytes(&decode(&written).unwrap()), written, "{accepted:?}");
    });
}

/// Asserts that reading a malformed block does not panic, and that its frame detects any change.
fn fuzz_block(kind: BlockKind, content: &[u8], read: impl Fn(&[u8]) -> Result<(), CodecError>) {
    fuzz(content, read, |_, ()| {});
    let id = SsTableId([1; 16]);
    let mut compressor = Compressor::new(Compression::None, 0, 1.0).unwrap();
    let mut framed = Vec::new();
    frame::encode(&mut framed, &id, None, 0, kind, &mut compressor, content);
    fuzz_checksummed(&framed, |stored| {
        Frame::parse(&mut stored.to_vec(), &id, None, 0)?.decompress()
    });
}

fn to_slice(bytes: &[u8]) -> Slice {
    Slice::from(Arc::<[u8]>::from(bytes))
}

fn data_content(has_derived_tokens: bool) -> Vec<u8> {
    let mut builder = DataBuilder::default();
    let token = |key: &[u8]| if has_derived_tokens { murmur3_token(key) } else { Token(5) };
    builder.continue_partition(token(b"a"), b"a");
    let open = Deletion::new(7, 8);
    for number in 0..40u8 {
        builder.add_row(
            &[0x30],
            &[0x30, number, 0x80],
            b"row",
            if number < 20 { open } else { Deletion::NONE },
        );
        if number == 19 {
            builder.add_marker(&[0x30, number, 0x80], &[0x30, number, 0xff], open, Deletion::NONE);
        }
    }
    builder.start_partition(token(b"b"), murmur3_token(b"b"), b"b", open, Some(b"static"));
    builder.start_partition(token(b"c"), murmur3_token(b"c"), b"c", Deletion::NONE, None);
    builder.add_row(&[], &[0x80], b"another row", Deletion::NONE);
    let mut content = Vec::new();
    builder.finish(true, &mut content);
    content
}

fn read_data(content: &[u8]) -> Result<(), CodecError> {
    let block = DataBlock::parse(to_slice(content))?;
    let mut run = Run::default();
    for partition in 0..block.partition_count() {
        let token = block.token(partition)?;
        block.find(token, b"b")?;
        let header = block.partition(partition)?;
        let _ = block.bytes(header.key);
        let runs = block.runs(partition, header.entries_start)?;
        block.find_run(&runs, &[0x30, 17, 0x80])?;
        for number in 0..runs.count() {
            let entries = block.run(&runs, number)?;
            run.decode(&block, entries, &PositionRange::full())?;
            (0..run.len()).for_each(|item| drop(run.item(item)));
        }
    }
    Ok(())
}

#[test]
fn fuzz_data_blocks() {
    fuzz_block(BlockKind::Data, &data_content(true), read_data);
    fuzz_block(BlockKind::Data, &data_content(false), read_data);
}

#[test]
fn fuzz_split_blocks() {
    let mut row = RowBuilder::new();
    row.cell(Cell::live(ColumnId(1), 1, b"small"));
    row.cell(Cell::live(ColumnId(2), 2, &[7; 70]));
    let row = row.finish().unwrap();
    let mut builder = DataBuilder::default();
    builder.start_partition(Token(5), murmur3_token(b"a"), b"a", Deletion::NONE, Some(&row));
    builder.add_row(&[], &[0x30, 1, 0x80], &row, Deletion::NONE);
    builder.add_marker(&[0x30, 1, 0x80], &[0x30, 1, 0xff], Deletion::NONE, Deletion::new(7, 8));
    let mut content = Vec::new();
    builder.finish(true, &mut content);
    let block = DataBlock::parse(to_slice(&content)).unwrap();
    let split = split_block::split(&block, 256).unwrap().unwrap();
    let values = split.parts.get(&ColumnId(2)).unwrap();
    let part = Part { column: ColumnId(2), stored_len: 100, content_len: values.len() as u32 };
    let head = split_block::encode_head(&[part], &split.rows);

    let join = |head: &[u8], values: &[u8]| {
        let (parts, rows) = split_block::decode_head(&to_slice(head))?;
        let parts: Vec<_> = parts.iter().map(|part| (part.column, to_slice(values))).collect();
        split_block::join(&rows, &parts)
    };
    assert_eq!(join(&head, values).unwrap(), content);
    fuzz_block(BlockKind::Head, &head, |head| read_data(&join(head, values)?));
    fuzz_block(BlockKind::Part, values, |values| read_data(&join(&head, values)?));
}

#[test]
fn fuzz_index_blocks() {
    let mut builder = IndexBuilder::default();
    for number in 0..50u8 {
        let (stored, rows) = (1000, 10);
        let offset = 100 + u64::from(number) * 1000;
        let entry = IndexEntry {
            offset,
            stored_len: stored,
            parts_len: 0,
            rows_before: u64::from(number) * 10,
            rows,
        };
        builder.add(&[b'k', b'e', b'y', number / 10, 0, 0, 0, 0, 0, 0, 0, number], entry);
    }
    let mut content = Vec::new();
    builder.finish(&mut content);
    fuzz_block(BlockKind::Index, &content, |content| {
        let block = IndexBlock::parse(to_slice(content))?;
        let mut separator = Vec::new();
        for target in [&b""[..], b"key", b"key\x02\0\0\0\0\0\0\0\x18", b"l"] {
            let (index, _) = block.search(target)?;
            block.entry(index, &mut separator)?;
        }
        block.entry(block.count() - 1, &mut separator).map(|_| ())
    });
}

#[test]
fn fuzz_metadata_sections() {
    let mut top = TopIndex::default();
    (0..20u8).for_each(|n| top.add(&[b's', n], (u64::from(n) * 100, 50), u64::from(n), 3));
    fuzz_round_trip(&top, TopIndex::encode, |bytes| {
        let top = TopIndex::decode(bytes)?;
        let index = top.search(b"s\x07");
        black_box((top.separator(index), top.entries.get(index)));
        Ok(top)
    });

    let page = |n| PageEntry { first_token: Token(n), keys: 3000, offset: 77, stored_len: 4000 };
    let summary = Summary { pages: (0..10).map(page).collect(), index: top };
    fuzz_round_trip(&summary, Summary::encode, |bytes| {
        let summary = Summary::decode(bytes)?;
        black_box(summary.page(Token(5)));
        Ok(summary)
    });

    let mut builder = FilterBuilder::new(0.01);
    (0..200).for_each(|token| builder.add(Token(token)));
    builder.finish_segment();
    fuzz_round_trip(&builder.take_segments(), Filter::encode, |bytes| {
        let filter = Filter::decode(bytes)?;
        let matches = (-300..300).filter(|token| filter.may_contain(Token(*token))).count();
        black_box((matches, filter.describe().count()));
        Ok(filter)
    });

    let mut drop_times = HistogramBuilder::default();
    (0..500).for_each(|time| drop_times.add(time * 1000, 2));
    let stats = SsTableStats { drop_times: drop_times.finish(), ..SsTableStats::default() };
    fuzz_round_trip(&stats, SsTableStats::encode, SsTableStats::decode);
    fuzz_round_trip(&stats.drop_times, TombstoneHistogram::encode, |bytes| {
        let times = TombstoneHistogram::decode(&mut Reader::new(bytes))?;
        black_box((times.count_before(1000), times.total(), times.bins().count()));
        Ok(times)
    });

    let sections: Vec<_> = (0..4u64)
        .map(|n| Section {
            name: format!("section {n}").into(),
            required: n % 2 == 0,
            has_block_checksums: n == 0,
            offset: n * 10,
            length: 10,
            crc: if n == 0 { 0 } else { 77 },
        })
        .collect();
    fuzz_round_trip(
        &sections,
        |sections, out| *out = encode_directory(sections),
        |bytes| decode_directory(bytes, 0, 40),
    );
}

#[test]
fn fuzz_headers() {
    let header = Header {
        id: SsTableId([1; 16]),
        origin: [2; 16],
        table: crate::model::TableId(3),
        compression: Compression::None,
        shards: 0,
        written_at: 0,
        repaired_at: 0,
        pending_session: None,
        encryption: None,
        log_intervals: vec![(crate::model::LogPosition(1), crate::model::LogPosition(2))],
    };
    fuzz_checksummed(&header.encode(), Header::decode);
    let encode_without_crc = |header: &Header, out: &mut Vec<u8>| {
        *out = header.encode();
        out.truncate(out.len() - 4);
    };
    fuzz_round_trip(&header, encode_without_crc, |content| {
        let mut with_crc = content.to_vec();
        let crc = helenus_platform::checksum::crc32(content);
        helenus_platform::codec::Put::put_u32_le(&mut with_crc, crc);
        Header::length(&with_crc)?;
        Header::decode(&with_crc)
    });
}

#[test]
fn mutated_column_blocks_are_harmless() {
    let random = SeededRandom::new(1);
    let samples = super::sample_column_blocks();
    assert!(samples.len() > 50);
    for sample in samples.iter().cycle().take(5 * ITERATIONS as usize) {
        super::decode_column_block(&mutate(&random, sample));
    }
}
