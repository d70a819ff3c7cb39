//! Checks the worked example in `docs/format/commit-log.md` against the writer and the reader.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::fmt::Write as _;

use helenus_platform::disk::{Disk as _, FaultyDisk};
use helenus_storage::log::{LogOptions, inspect};
use helenus_storage::model::TableId;

use crate::log_fixture::{LogFixture, dir, disk, files, records};

const DOCUMENT: &str = include_str!("../../../docs/format/commit-log.md");

fn options() -> LogOptions {
    LogOptions { segment_bytes: 1024, ..LogOptions::default() }
}

/// Length of the example, including the seal.
const EXAMPLE_BYTES: usize = 197;

/// Returns the lines of the document's code block tagged `kind`.
fn code_block(kind: &str) -> Vec<&'static str> {
    let opening = format!("```{kind}");
    let lines = DOCUMENT.lines().skip_while(|line| *line != opening).skip(1);
    lines.take_while(|line| *line != "```").collect()
}

/// Parses the document's hex dump: sixteen bytes per line, between the offset and `|`.
fn example_bytes() -> Vec<u8> {
    let mut bytes = Vec::new();
    for line in code_block("hex") {
        let (offset, rest) = line.split_once("  ").unwrap();
        assert_eq!(usize::from_str_radix(offset, 16).unwrap(), bytes.len(), "{line}");
        let digits = rest.split('|').next().unwrap().split_whitespace();
        bytes.extend(digits.map(|digits| u8::from_str_radix(digits, 16).unwrap()));
    }
    bytes
}

fn hex_dump(bytes: &[u8]) -> String {
    let mut out = String::new();
    for (line, chunk) in bytes.chunks(16).enumerate() {
        let hex: Vec<String> = chunk.iter().map(|byte| format!("{byte:02x}")).collect();
        let _ = writeln!(out, "{:04x}  {}", line * 16, hex.join(" "));
    }
    out
}

/// Writes the log that the document describes.
fn example_log() -> FaultyDisk {
    let disk = disk(1);
    let (fixture, _) = LogFixture::open(&disk, &options()).unwrap();
    fixture.log.append(&[b"hello"], &[TableId(3)], |_| ()).unwrap();
    fixture.run_until_idle();
    fixture.log.append(&[b"abc", b"de"], &[TableId(3), TableId(300)], |_| ()).unwrap();
    fixture.log.close().unwrap();
    disk
}

#[test]
fn writer_output_matches_example() {
    let disk = example_log();
    let file = disk.open(&files(&disk)[0]).unwrap();
    let mut bytes = vec![0; EXAMPLE_BYTES];
    file.read_exact_at(0, &mut bytes).unwrap();
    assert_eq!(example_bytes(), bytes, "the document should show:\n{}", hex_dump(&bytes));
}

#[test]
fn example_decodes_as_documented() {
    let disk = disk(1);
    let path = dir().join("segment-0000000000000000.log");
    let file = disk.create(&path).unwrap();
    file.write_all_at(0, &example_bytes()).unwrap();
    file.set_len(1024).unwrap();
    let mut lines = Vec::new();
    inspect(&disk, &path, &mut |line| lines.push(line.to_owned())).unwrap();
    assert_eq!(code_block("text"), lines, "the document should show:\n{}", lines.join("\n"));
    let (_, replay) = LogFixture::open(&disk, &options()).unwrap();
    let records = records(replay).unwrap();
    assert_eq!(&*records[0].mutations[0], b"hello");
    assert_eq!(records[1].tables, [TableId(3), TableId(300)]);
    assert_eq!(records.len(), 2);
}
