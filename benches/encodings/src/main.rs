//! Measures candidate encodings of column blocks, beside today's row blocks with LZ4.
//!
//! ```text
//! cargo xtask bench footprint --system helenus --export DIR
//! cargo xtask bench encodings DIR/*
//! ```
//!
//! Each argument is a directory with the uncompressed SSTables of one table. Every block is decoded
//! again and compared with its input. The candidates take turns, and a time is the lowest of five
//! rounds. A round passes over all blocks, so the code and the dictionaries are in the CPU's cache.

mod bytes;
mod columns;
mod integers;
mod rows;
mod scans;
mod strings;
mod text;

use std::hint::black_box;
use std::path::{Path, PathBuf};
use std::time::Duration;

use columns::ColumnBlock;
use rows::Row;
use text::{Codec, CodecKind};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const ROUNDS: usize = 5;
/// A block's frame and its entry in the index.
const BYTES_PER_BLOCK: f64 = 9.0 + 20.0;
const FILTER_BYTES_PER_PARTITION: f64 = 1.3;

const HEADINGS: [&str; 7] = [
    "Bytes per row",
    "Encode, ns per row",
    "One row, µs",
    "All rows, µs",
    "Training, ms",
    "Sum, ns per row",
    "Groups, ns per row",
];

/// A number for each of [`HEADINGS`], or 0 where it does not apply.
type Measurements = [f64; HEADINGS.len()];

/// The encodings that a block may use.
#[derive(Clone, Copy)]
pub struct Candidate {
    /// The size of the row block that a block corresponds to.
    block_bytes: usize,
    codec: CodecKind,
    delta: bool,
    outliers: bool,
    dictionary: bool,
    decimal: bool,
    /// Whether the crate `pco` encodes all integers.
    pco: bool,
}

const BASE: Candidate = Candidate {
    block_bytes: 16 << 10,
    codec: CodecKind::ZstdDictionary,
    delta: true,
    outliers: true,
    dictionary: true,
    decimal: true,
    pco: false,
};

const CANDIDATES: &[(&str, Candidate)] = &[
    ("Columns", BASE),
    ("without differences", Candidate { delta: false, ..BASE }),
    ("without outliers", Candidate { outliers: false, ..BASE }),
    ("without dictionaries of values", Candidate { dictionary: false, ..BASE }),
    ("without decimals", Candidate { decimal: false, ..BASE }),
    ("integers by `pco`", Candidate { pco: true, ..BASE }),
    ("Zstd without a dictionary", Candidate { codec: CodecKind::Zstd, ..BASE }),
    ("LZ4", Candidate { codec: CodecKind::Lz4, ..BASE }),
    ("LZ4 with a dictionary", Candidate { codec: CodecKind::Lz4Dictionary, ..BASE }),
    ("FSST", Candidate { codec: CodecKind::Fsst, ..BASE }),
    ("8 KiB of rows", Candidate { block_bytes: 8 << 10, ..BASE }),
    ("32 KiB of rows", Candidate { block_bytes: 32 << 10, ..BASE }),
];

fn cpu_time() -> Duration {
    rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime).try_into().unwrap()
}

/// Returns the CPU time of `action` on all `items`, in nanoseconds.
fn time<T, R>(items: &[T], mut action: impl FnMut(&T) -> R) -> f64 {
    let started_at = cpu_time();
    for item in items {
        black_box(action(item));
    }
    (cpu_time() - started_at).as_nanos() as f64
}

/// Cuts `rows` into blocks, and returns the rows and the content of each.
fn cut(mut rows: &[Row], block_bytes: usize) -> Vec<(&[Row], Vec<u8>)> {
    let mut blocks = Vec::new();
    while !rows.is_empty() {
        let (content, count) = rows::build_block(rows, block_bytes);
        blocks.push((&rows[..count], content));
        rows = &rows[count..];
    }
    blocks
}

/// Includes the frames, the index and the filter.
fn bytes_per_row(rows: &[Row], stored: &[Vec<u8>], dictionary_bytes: usize) -> f64 {
    let partitions = rows.chunk_by(|a, b| a.key == b.key).count() as f64;
    let content_bytes = stored.iter().map(Vec::len).sum::<usize>() + dictionary_bytes;
    let overhead = stored.len() as f64 * BYTES_PER_BLOCK + partitions * FILTER_BYTES_PER_PARTITION;
    (content_bytes as f64 + overhead) / rows.len() as f64
}

fn measure_row_blocks(rows: &[Row]) -> Measurements {
    let blocks = cut(rows, BASE.block_bytes);
    let compress = |(_, content): &(_, Vec<u8>)| lz4_flex::block::compress_prepend_size(content);
    let stored: Vec<Vec<u8>> = blocks.iter().map(compress).collect();
    let encode = time(&blocks, compress) / rows.len() as f64;
    let decode = time(&stored, |block| {
        (crc32fast::hash(block), lz4_flex::block::decompress_size_prepended(block).unwrap())
    });
    let decode = decode / 1000.0 / stored.len() as f64;
    let size = bytes_per_row(rows, &stored, 0);
    [size, encode, decode, decode, 0.0, 0.0, 0.0]
}

fn measure_candidate(
    title: &str,
    candidate: &Candidate,
    rows: &[Row],
    is_flights: bool,
) -> Measurements {
    let mut long_values = Vec::new();
    for row in rows {
        columns::split_row(&row.bytes, |_, value| {
            if value.len() > strings::FIXED_LEN_MAX {
                long_values.push(value);
            }
        });
    }
    let started_at = cpu_time();
    let (codec, dictionary_bytes) = Codec::train(candidate.codec, &long_values);
    let training_ms = (cpu_time() - started_at).as_millis() as f64;

    let blocks = cut(rows, candidate.block_bytes);
    let encode = |(rows, _): &(&[Row], _)| columns::encode(candidate, &codec, rows);
    let stored: Vec<Vec<u8>> = blocks.iter().map(encode).collect();
    let stored_blocks: Vec<&[u8]> = stored.iter().map(Vec::as_slice).collect();
    let parse = |block| {
        black_box(crc32fast::hash(block));
        ColumnBlock::parse(candidate, &codec, block)
    };
    for (block, (rows, content)) in stored.iter().zip(&blocks) {
        let middle = &rows[rows.len() / 2];
        let mut values = Vec::new();
        let timestamp = columns::split_row(&middle.bytes, |_, value| values.push(value.to_vec()));
        let expected = (middle.key.clone(), middle.position.clone(), timestamp, values);
        assert_eq!(parse(block).row(rows.len() / 2), expected, "{title}");
        assert!(parse(block).to_row_block(candidate.block_bytes) == *content, "{title}");
    }
    let per_row = |nanoseconds: f64| nanoseconds / rows.len() as f64;
    let per_block = |nanoseconds: f64| nanoseconds / 1000.0 / stored.len() as f64;
    let size = bytes_per_row(rows, &stored, dictionary_bytes);
    let encode = per_row(time(&blocks, encode));
    let one_row = per_block(time(&stored_blocks, |block| {
        let block = parse(block);
        block.row(block.shapes.len() / 2)
    }));
    let to_rows =
        per_block(time(&stored_blocks, |block| parse(block).to_row_block(candidate.block_bytes)));
    if !is_flights {
        return [size, encode, one_row, to_rows, training_ms, 0.0, 0.0];
    }
    let mut sum = 0;
    let mut groups = scans::Groups::new();
    let summing = time(&stored_blocks, |block| sum += scans::filtered_sum(&parse(block)));
    let grouping = time(&stored_blocks, |block| scans::group(&parse(block), &mut groups));
    assert!(sum > 0 && (sum, groups) == scans::expected(rows), "{title}");
    [size, encode, one_row, to_rows, training_ms, per_row(summing), per_row(grouping)]
}

fn measure_table(directory: &Path) {
    let entries = std::fs::read_dir(directory).unwrap();
    let mut paths: Vec<PathBuf> = entries.map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    let mut rows = Vec::new();
    for path in paths {
        rows::read_sstable(&path, &mut rows);
    }
    let mut lowest = [[f64::MAX; HEADINGS.len()]; 1 + CANDIDATES.len()];
    for _ in 0..ROUNDS {
        let mut round = vec![measure_row_blocks(&rows)];
        for (title, candidate) in CANDIDATES {
            round.push(measure_candidate(title, candidate, &rows, directory.ends_with("flights")));
        }
        for (lowest, number) in lowest.as_flattened_mut().iter_mut().zip(round.as_flattened()) {
            *lowest = lowest.min(*number);
        }
    }
    println!("\n{}: {} rows\n", directory.display(), rows.len());
    println!("| Block | {} |", HEADINGS.join(" | "));
    println!("|{}", " --- |".repeat(1 + HEADINGS.len()));
    let titles = ["Rows with LZ4"].into_iter().chain(CANDIDATES.iter().map(|(title, _)| *title));
    for (title, numbers) in titles.zip(lowest) {
        let cell = |number: f64| if number > 0.0 { format!("{number:.1}") } else { String::new() };
        println!("| {title} | {} |", numbers.map(cell).join(" | "));
    }
}

fn main() {
    for directory in std::env::args_os().skip(1) {
        measure_table(Path::new(&directory));
    }
}
