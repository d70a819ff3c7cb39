//! Scripts to begin with, and other ones made of them. A changed byte mostly makes a syntax error,
//! which the target `parser` is for; changed words and clauses reach the planner.

use std::sync::LazyLock;

use bytes::BytesMut;
use cql_lite::wire::compression::compress_frame;
use cql_lite::wire::frame::{Direction, begin_frame, end_frame};
use cql_lite::wire::segment::{SegmentMode, wrap_envelopes};
use helenus_platform::random::{Random, SeededRandom};

use super::wire::DIALECTS;
use super::{STATEMENTS_MAX, parts};

macro_rules! cases {
    ($($name:literal)*) => {
        [$(include_str!(concat!("../../../tests/conformance/cases/", $name, ".txt"))),*]
    };
}

/// The conformance cases that seed the corpus.
const CASES: [&str; 12] = cases! {
    "basics" "cell_info" "collections" "counters" "ddl" "describe" "functions" "lwt" "modify"
    "restrictions" "select" "types"
};

/// Values at the ends of their types.
const EXTREMES: &str = "0 -1 127 -128 32767 65536 2147483647 -2147483648 630720000 \
    9223372036854775807 -9223372036854775808 99999999999999999999999 1e308 1e-320 -0.0 1.00 \
    1e2147483647 1e-2147483647 NaN -Infinity '' 'é' '0' '-1' 'NaN' '9223372036854775807' 0x 0x80 \
    null [] {} () (null) [null] 2147483647mo -2147483647d 9223372036854775807ns \
    '+5881580-07-11' '0001-01-01' blobAsInt(0x) \"\" \"a\"\"b\" \"select\" \"int\"";
const TYPES: &str = "ascii bigint blob boolean counter date decimal double duration float inet int \
    smallint text time timestamp timeuuid tinyint uuid varint list<int> set<text> map<text,int> \
    frozen<list<int>> frozen<set<decimal>> tuple<int,text> vector<float,2> vector<text,1>";
/// Changes that are tried until one is still CQL.
const TRIES: usize = 20;

static KNOWN: LazyLock<Vec<String>> =
    LazyLock::new(|| CASES.into_iter().flat_map(statements).collect());

fn statements(case: &str) -> Vec<String> {
    let lines = case.lines().filter_map(|line| line.strip_prefix("cql "));
    lines.map(|statement| statement.replace("$ks", "ks")).collect()
}

/// Words, and each other character by itself, with the spaces that follow.
fn words(line: &str) -> Vec<&str> {
    let in_word = |c: char| c.is_alphanumeric() || "_'\"".contains(c);
    let (mut words, mut rest) = (Vec::new(), line);
    while let Some(first) = rest.chars().next() {
        let end = rest.find(|c| !in_word(c)).unwrap_or(rest.len()).max(first.len_utf8());
        let (word, after) = rest.split_at(rest.len() - rest[end..].trim_start().len());
        words.push(word);
        rest = after;
    }
    words
}

struct Dice(SeededRandom);

impl Dice {
    fn below(&self, bound: usize) -> usize {
        self.0.below(bound.max(1) as u64) as usize
    }

    fn one_of<T: Clone>(&self, all: &[T]) -> T {
        all[self.below(all.len())].clone()
    }
}

/// An input with one statement more, less, or changed; none where bytes are to be changed instead.
pub fn reword(data: &[u8], seed: u32) -> Option<Vec<u8>> {
    let dice = Dice(SeededRandom::new(seed.into()));
    let (mut mode, script, raw) = parts(data)?;
    let mut lines: Vec<String> = str::from_utf8(script).ok()?.lines().map(str::to_owned).collect();
    if lines.is_empty() || dice.below(10) < if raw.is_empty() { 1 } else { 9 } {
        return None;
    }
    lines.truncate(STATEMENTS_MAX);
    // A node is dearer than a statement: each is shown several new ones.
    for _ in 0..=dice.below(4) {
        let at = dice.below(lines.len());
        let other = dice.one_of(if dice.below(2) == 0 { &lines } else { &KNOWN });
        match dice.below(12) {
            0 => mode = dice.below(256) as u8,
            1 => lines.insert(at + 1, other),
            2 if lines.len() > 1 => drop(lines.remove(at)),
            _ => {
                let mut tries = (0..TRIES).map(|_| changed(&dice, &lines[at], &other));
                if let Some(line) = tries.find(|line| cql_lite::parse(line).is_ok()) {
                    lines[at] = line;
                }
            }
        }
    }
    Some([&[mode], lines.join("\n").as_bytes(), raw].concat())
}

/// `line` with an extreme, another type, or some words of `other` in it.
fn changed(dice: &Dice, line: &str, other: &str) -> String {
    let (own, other) = (words(line), words(other));
    let at = dice.below(own.len() + 1);
    let from = dice.below(other.len());
    let listed = |list: &'static str| dice.one_of(&list.split(' ').collect::<Vec<_>>()).to_owned();
    let is_type = own.get(at).is_some_and(|word| TYPES.split(' ').any(|ty| ty == word.trim()));
    let (new, replaced) = match dice.below(4) {
        _ if is_type => (listed(TYPES), 1),
        0 => (listed(EXTREMES), 1),
        1 => (other[from..].concat(), dice.below(2) * own.len()),
        _ => (other[from..].iter().take(dice.below(9)).copied().collect(), dice.below(5)),
    };
    let behind = own.get(at + replaced..).unwrap_or_default();
    format!("{} {} {}", own[..at].concat().trim_end(), new.trim(), behind.concat())
}

/// Runs of statements of the tests, each after what makes and fills its tables; and every kind of
/// request in every dialect.
pub(crate) fn seeds() -> Vec<Vec<u8>> {
    const RUN: usize = 16;
    let mut seeds = Vec::new();
    for all in CASES.map(statements) {
        for (number, run) in all.chunks(RUN).enumerate() {
            let named: Vec<&str> = run.iter().flat_map(|line| words(line)).map(str::trim).collect();
            let is_needed = |line: &&String| {
                line.starts_with("CREATE TYPE")
                    || (line.starts_with("CREATE") || line.starts_with("INSERT"))
                        && words(line).get(2).is_some_and(|name| named.contains(&name.trim()))
            };
            let before = all[..number * RUN].iter().filter(is_needed).take(STATEMENTS_MAX - RUN);
            let lines: Vec<&str> = before.chain(run).map(String::as_str).collect();
            seeds.push([&[0x40 + seeds.len() as u8 % 32], lines.join("\n").as_bytes()].concat());
        }
    }
    for (mode, (version, compression)) in DIALECTS.into_iter().enumerate() {
        let mut seed = BytesMut::from(&[mode as u8][..]);
        seed.extend_from_slice(b"CREATE TABLE t (a text PRIMARY KEY)\0");
        for (opcode, body) in crate::seeds::requests(version) {
            let mut frame = BytesMut::new();
            begin_frame(&mut frame, version, Direction::Request, 1, opcode);
            frame.extend_from_slice(&body);
            end_frame(&mut frame, 0);
            if version.has_segments() {
                let mode = compression.map_or(SegmentMode::Plain, |_| SegmentMode::Lz4);
                wrap_envelopes(&frame, mode, &mut seed);
            } else {
                compression.inspect(|compression| compress_frame(*compression, &mut frame, 0));
                seed.extend_from_slice(&frame);
            }
        }
        seeds.push(seed.to_vec());
    }
    seeds
}
