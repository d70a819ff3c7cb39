//! Random rows of every type come back exactly from every format and set of options.

use helenus_platform::random::{Random, SeededRandom};

use crate::copy::Fixture;

const ROWS: u64 = 60;
const SCALARS: [&str; 19] = [
    "ascii",
    "bigint",
    "blob",
    "boolean",
    "date",
    "decimal",
    "double",
    "duration",
    "float",
    "inet",
    "int",
    "smallint",
    "text",
    "time",
    "timestamp",
    "timeuuid",
    "tinyint",
    "uuid",
    "varint",
];
/// Pieces of text that mean something in one of the formats.
const AWKWARD: [&str; 36] = [
    "\"",
    "'",
    "\\",
    "\\\\",
    "\\n",
    "\\N",
    "\\.",
    ",",
    ";",
    "\t",
    "|",
    "\n",
    "\r",
    "\r\n",
    " ",
    "=1+1",
    "+47",
    "-",
    "@",
    "007",
    "null",
    "None",
    "n/a",
    "[",
    "]",
    "{",
    "}",
    "(",
    ")",
    ": ",
    "0x",
    "a",
    "#helenus: ",
    "é",
    "\u{feff}",
    "😀",
];
/// The name of a file, and the options of both directions.
const CASES: [(&str, &str); 16] = [
    ("plain.csv", ""),
    ("plain.tsv", ""),
    ("packed.csv.gz", "HEADER = true"),
    ("chosen.csv", "FORMAT = 'CSV' AND NULL = 'n/a' AND BOOLSTYLE = 'ja,nein'"),
    ("quotes.csv", "QUOTE = '''' AND ESCAPE = '|' AND DELIMITER = ';'"),
    ("doubled.csv", "ESCAPE = '\"'"),
    ("marker.tsv", "NULL = '\\N'"),
    ("german.csv", "DELIMITER = ';' AND DECIMALSEP = ',' AND THOUSANDSSEP = '.'"),
    ("groups.csv", "THOUSANDSSEP = ',' AND DATETIMEFORMAT = '%d/%m/%Y %H:%M:%S.%f'"),
    ("wide.csv", "ENCODING = 'utf-16'"),
    ("standard.csv", "FORMAT = 'RFC4180'"),
    ("standard.tsv", "FORMAT = 'RFC4180' AND HEADER = true AND NULL = 'null'"),
    ("sheet.csv", "FORMAT = 'SPREADSHEET'"),
    ("times.csv", "PRESERVE = 'WRITETIME, TTL'"),
    ("lines.jsonl", ""),
    ("times.jsonl", "PRESERVE = 'WRITETIME, TTL'"),
];

/// Makes CQL literals.
struct Literals(SeededRandom);

impl Literals {
    /// Returns a number of up to `bits` bits, whose magnitude is spread over all sizes.
    fn integer(&self, bits: u64) -> i64 {
        self.0.next_u64() as i64 >> (64 - bits + self.0.below(bits))
    }

    fn pick<'a>(&self, choices: &[&'a str]) -> &'a str {
        choices[self.0.below(choices.len() as u64) as usize]
    }

    fn hex(&self, bytes: u64) -> String {
        (0..bytes).map(|_| format!("{:02x}", self.0.below(256))).collect()
    }

    fn text(&self, choices: &[&str]) -> String {
        let text: String = (0..self.0.below(4)).map(|_| self.pick(choices)).collect();
        format!("'{}'", text.replace('\'', "''"))
    }

    fn scalar(&self, ty: &str) -> String {
        let random = &self.0;
        let uuid = |version| {
            let [a, b, c, d, e] = [4, 2, 2, 2, 6].map(|bytes| self.hex(bytes));
            format!("{a}-{b}-{version}{}-{d}-{e}", &c[1..])
        };
        match ty {
            "ascii" => self.text(&AWKWARD[..33]),
            "text" => self.text(&AWKWARD),
            "blob" => format!("0x{}", self.hex(random.below(4))),
            "boolean" => random.next_bool(0.5).to_string(),
            "tinyint" => self.integer(8).to_string(),
            "smallint" => self.integer(16).to_string(),
            "int" => self.integer(32).to_string(),
            "bigint" | "timestamp" => self.integer(64).to_string(),
            "varint" => format!("{}{}", self.integer(64), random.below(1 << 40)),
            "decimal" => format!("{}.5E{}", self.integer(64), self.integer(6)),
            "float" | "double" if random.next_bool(0.2) => {
                self.pick(&["NaN", "Infinity", "-Infinity", "-0.0", "1234567.5"]).to_owned()
            }
            "float" => format!("{}.5E{}", self.integer(30), self.integer(5)),
            "double" => format!("{}.5E{}", self.integer(60), self.integer(9)),
            "date" => ((1_i64 << 31) + self.integer(32)).to_string(),
            "time" => random.below(86_400_000_000_000).to_string(),
            "duration" => {
                let [months, days, nanos] = [12, 12, 60].map(|bits| self.integer(bits).abs());
                format!("{}{months}mo{days}d{nanos}ns", self.pick(&["", "-"]))
            }
            "inet" if random.next_bool(0.5) => format!("'10.0.{}.1'", random.below(256)),
            "inet" => format!("'2001:{}::{}'", self.hex(2), self.hex(2)),
            "timeuuid" => uuid(1),
            "uuid" => uuid(4),
            _ => unreachable!("{ty}"),
        }
    }

    fn several(&self, minimum: u64, item: impl Fn() -> String) -> String {
        Vec::from_iter((0..minimum + self.0.below(3)).map(|_| item())).join(", ")
    }

    fn or_null(&self, literal: String) -> String {
        if self.0.next_bool(0.15) { "null".to_owned() } else { literal }
    }

    /// Returns the name, the type and a value of each column.
    fn row(&self) -> Vec<(String, String, String)> {
        let mut row = Vec::new();
        for ty in SCALARS {
            let value = || self.scalar(ty);
            row.push((format!("v_{ty}"), ty.to_owned(), value()));
            let list = format!("[{}]", self.several(1, value));
            row.push((format!("l_{ty}"), format!("list<{ty}>"), list));
            if ty != "duration" {
                let map = self.several(1, || format!("{}: {}", value(), self.scalar("text")));
                row.push((format!("m_{ty}"), format!("map<{ty}, text>"), format!("{{{map}}}")));
            }
        }
        let [text, double] = ["text", "double"].map(|ty| move || self.or_null(self.scalar(ty)));
        let set = || format!("{{{}}}", self.several(0, || self.scalar("text")));
        let pair = || format!("{{\"Label\": {}, size: {}}}", text(), double());
        for (name, ty, value) in [
            ("s", "set<text>", set()),
            ("nested", "frozen<list<set<text>>>", format!("[{}]", self.several(0, set))),
            (
                "t",
                "tuple<text, double, frozen<set<text>>>",
                format!("({}, {}, {})", text(), double(), set()),
            ),
            ("u", "pair", pair()),
            ("lu", "list<frozen<pair>>", format!("[{}]", self.several(1, pair))),
            (
                "x",
                "vector<float, 2>",
                format!("[{}, {}]", self.scalar("float"), self.scalar("float")),
            ),
        ] {
            row.push((name.to_owned(), ty.to_owned(), value));
        }
        row
    }
}

fn assert_round_trips(seed: u64) {
    let literals = Literals(SeededRandom::new(seed));
    let fixture = Fixture::new("(k int PRIMARY KEY)");
    let columns =
        Vec::from_iter(literals.row().into_iter().map(|(name, ty, _)| format!("{name} {ty}")));
    let definition = format!("(p int, c text, {}, PRIMARY KEY (p, c))", columns.join(", "));
    let mut script = format!(
        "CREATE TYPE k.pair (\"Label\" text, size double); CREATE TABLE k.original {definition}; \
         CREATE TABLE k.copied {definition}"
    );
    for number in 0..ROWS {
        let (names, values): (Vec<_>, Vec<_>) = literals
            .row()
            .into_iter()
            .map(|(name, _, value)| (name, literals.or_null(value)))
            .unzip();
        let (names, values, key) = (names.join(", "), values.join(", "), literals.scalar("text"));
        script += &format!(
            ";\nINSERT INTO k.original (p, c, {names}) VALUES ({number}, {key}, {values})"
        );
    }
    fixture.run(&script);
    let expected = fixture.run("SELECT * FROM k.original");
    assert_eq!(expected.lines().count(), ROWS as usize);
    let parquet = cfg!(feature = "parquet").then_some(("columns.parquet", ""));
    for (file, options) in CASES.into_iter().chain(parquet) {
        let with = if options.is_empty() { String::new() } else { format!("WITH {options}") };
        fixture.reimport(&format!(
            "DROP TABLE k.copied; CREATE TABLE k.copied {definition}; \
             COPY k.original TO '{file}' {with}; COPY k.copied FROM '{file}' {with}"
        ));
        let copied = fixture.run("SELECT * FROM k.copied");
        let difference = copied.split(", \"").zip(expected.split(", \"")).find(|(a, b)| a != b);
        assert!(copied == expected, "seed {seed}, {file}: {difference:?}");
    }
}

#[test]
fn random_rows_return_exactly() {
    assert_round_trips(0);
}

#[test]
#[ignore = "run `cargo xtask ci seeds`"]
fn more_seeds_of_random_rows_return_exactly() {
    for seed in 1..=4 {
        assert_round_trips(seed);
    }
}
