//! Black-box tests of the encodings and formats that the shell reads and writes.

use std::io::Write;
use std::process::{Command, Stdio};

use helenus_launcher::{Node, TempDir};

/// A node with the table `k.t`, and a directory in which the shell runs.
pub(crate) struct Fixture {
    pub(crate) node: Node,
    pub(crate) dir: TempDir,
}

impl Fixture {
    pub(crate) fn new(table: &str) -> Self {
        let dir = TempDir::new();
        let fixture = Fixture { node: Node::start(dir.path(), &[]), dir };
        let replication = "{'class': 'SimpleStrategy', 'replication_factor': 1}";
        fixture.run(&format!("CREATE KEYSPACE k WITH replication = {replication}"));
        fixture.run(&format!("CREATE TABLE k.t {table}"));
        fixture
    }

    /// Returns whether the shell succeeded, its output and its error output.
    pub(crate) fn shell(&self, arguments: &[&str], input: &[u8]) -> (bool, String, String) {
        let mut command = Command::new(env!("CARGO_BIN_EXE_helenus"));
        command.args(["shell", &self.node.address.to_string(), "--output", "json"]).args(arguments);
        command.current_dir(self.dir.path());
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().unwrap();
        // The shell may stop reading after an error.
        drop(child.stdin.take().unwrap().write_all(input));
        let output = child.wait_with_output().unwrap();
        let text = |bytes| String::from_utf8(bytes).unwrap();
        (output.status.success(), text(output.stdout), text(output.stderr))
    }

    /// Runs statements that must succeed without a warning, and returns their output.
    pub(crate) fn run(&self, script: &str) -> String {
        let (is_success, out, errors) = self.shell(&[], format!("{script};").as_bytes());
        assert!(is_success && errors.is_empty(), "{script:.200}: {errors:.1000}");
        out
    }

    /// Runs statements that must succeed, and may only say how they read an ambiguous export.
    pub(crate) fn reimport(&self, script: &str) {
        let (is_success, _, errors) = self.shell(&[], format!("{script};").as_bytes());
        let notices = ["a pair of backslashes is read as one", "its first line mark a row"];
        let is_notice = |line: &str| notices.iter().any(|notice| line.contains(notice));
        assert!(is_success && errors.lines().all(is_notice), "{script:.200}: {errors:.1000}");
    }

    /// Runs a statement that must have the given outcome, and print `message` as an error or warning.
    pub(crate) fn expect(&self, statement: &str, succeeds: bool, message: &str) {
        let (is_success, _, errors) = self.shell(&["-e", statement], b"");
        assert!(is_success == succeeds && errors.contains(message), "{statement}: {errors}");
    }

    pub(crate) fn read(&self, name: &str) -> String {
        std::fs::read_to_string(self.dir.path().join(name)).unwrap()
    }

    pub(crate) fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        std::fs::write(self.dir.path().join(name), content).unwrap();
    }

    /// Empties the table, and returns the rows that it had as `key=value`.
    fn take_rows(&self) -> Vec<String> {
        let describe = |line: &str| {
            let row: serde_json::Value = serde_json::from_str(line).unwrap();
            format!("{}={}", row["k"].as_str().unwrap(), row["v"].as_str().unwrap_or("null"))
        };
        let output = self.run("SELECT * FROM k.t; TRUNCATE k.t");
        let mut rows: Vec<String> = output.lines().map(describe).collect();
        rows.sort();
        rows
    }
}

const TABLE: &str = "(k text PRIMARY KEY, v text)";

#[test]
fn byte_order_mark_is_not_data() {
    let fixture = Fixture::new(TABLE);
    fixture.write("1.csv", "\u{feff}a,1\n");
    fixture.write("2.csv", "\u{feff}\"b\nb\",2");
    fixture.write("3.csv", "\u{feff}");
    fixture.run("COPY k.t FROM '?.csv' WITH CHUNKSIZE = 1");
    assert_eq!(fixture.take_rows(), ["a=1", "b\nb=2"]);

    fixture.write("h1.csv", "\u{feff}\"v\",k\r\n1,a\r\n");
    fixture.write("h2.csv", "\u{feff}v,k\r\n2,b\r\n");
    fixture.write("c.jsonl", "\u{feff}{\"k\": \"c\"}\n");
    fixture.run("COPY k.t FROM '3.csv, h1.csv, h2.csv' WITH HEADER = true");
    fixture.run("COPY k.t FROM 'c.jsonl'");
    let concatenated = "\u{feff}d,4\n\u{feff}e,5\n".as_bytes();
    assert!(fixture.shell(&["-e", "COPY k.t FROM STDIN"], concatenated).0);
    assert_eq!(fixture.take_rows(), ["a=1", "b=2", "c=null", "d=4", "e=5"]);

    // Within a statement, and in an exported value, the character is preserved.
    fixture.write("s.cql", "\u{feff}INSERT INTO k.t (k, v) VALUES ('\u{feff}s', '\n\u{feff}');");
    assert!(fixture.shell(&["-f", "s.cql"], b"").0);
    fixture.run("\u{feff}SOURCE 's.cql'; COPY k.t TO 'o.csv'; TRUNCATE k.t; COPY k.t FROM 'o.csv'");
    assert_eq!(fixture.take_rows(), ["\u{feff}s=\n\u{feff}"]);
}

#[test]
fn failed_rows_are_reported_with_their_file_and_line() {
    let fixture = Fixture::new(TABLE);
    fixture.write("1.csv", "k,v\nskipped\na,\"two\nlines\"\n\nbad\nb,1\nbad");
    fixture.write("2.csv", "k,v\n");
    fixture.write("3.csv", "\u{feff}k,v\r\nbad\r\nc,1\r\nbad\r\n");
    for size in [1, 2, 100] {
        let copy =
            format!("COPY k.t FROM '?.csv' WITH HEADER=true AND SKIPROWS=1 AND CHUNKSIZE={size}");
        let (_, _, errors) = fixture.shell(&["-e", &copy], b"");
        for place in ["1.csv:6", "1.csv:8", "3.csv:2", "3.csv:4"] {
            assert!(errors.contains(&format!("a row: {place}: expected 2 fields")), "{errors}");
        }
    }
    fixture.write("a.jsonl", "{\"k\": \"a\"}\n\n[]\n");
    fixture.expect("COPY k.t FROM 'a.jsonl'", false, "a.jsonl:3: the line is not a JSON object");
}

#[test]
fn rows_without_a_value_for_a_not_null_column_are_rejected() {
    let fixture = Fixture::new("(k text PRIMARY KEY, v text NOT NULL, w int CHECK w > 0)");
    let message = "Cannot insert null value for NOT NULL column 'v'";
    fixture.run("INSERT INTO k.t (k, v, w) VALUES ('a', 'old', 7)");
    fixture.write("t.csv", "a,1,\nb,,2\nc,\"\",3\n");
    fixture.expect("COPY k.t FROM 't.csv'", false, &format!("t.csv:2: {message}"));
    assert_eq!(fixture.read("import_k_t.err"), format!("#helenus: t.csv:2: {message}\nb,,2\n"));
    // An empty field of another column still deletes nothing.
    assert!(fixture.run("SELECT w FROM k.t WHERE k = 'a'").contains('7'));
    assert_eq!(fixture.take_rows(), ["a=1", "c="]);

    fixture.write("t.jsonl", "{\"k\": \"a\"}\n{\"k\": \"b\", \"v\": null}\n");
    fixture.expect("COPY k.t FROM 't.jsonl'", false, message);
    let omitted = "Column 'v' has to be specified";
    fixture.expect("COPY k.t FROM 't.csv' WITH SKIPCOLS = 'v'", false, omitted);
    fixture.write("pairs.csv", "a,\n");
    fixture.expect("COPY k.t (k, w) FROM 'pairs.csv'", false, omitted);
    if cfg!(feature = "parquet") {
        fixture.run("CREATE TABLE k.source (k text PRIMARY KEY, v text)");
        fixture.run("INSERT INTO k.source (k) VALUES ('a'); COPY k.source TO 't.parquet'");
        fixture.expect("COPY k.t FROM 't.parquet'", false, message);
    }
    assert!(fixture.take_rows().is_empty());

    fixture.write("triples.csv", "a,1,\n");
    for (table, definition) in [
        ("counts", "(k text PRIMARY KEY, c counter, v counter NOT NULL)"),
        ("dense", "(k text, c int, v text NOT NULL, PRIMARY KEY (k, c)) WITH COMPACT STORAGE"),
        ("sparse", "(k text PRIMARY KEY, c int, v text NOT NULL) WITH COMPACT STORAGE"),
        ("shared", "(k text, c int, v text STATIC CHECK NOT_NULL(), PRIMARY KEY (k, c))"),
    ] {
        fixture.run(&format!("CREATE TABLE k.{table} {definition}"));
        fixture.expect(&format!("COPY k.{table} (k, c, v) FROM 'triples.csv'"), false, message);
    }
}

#[test]
fn export_of_a_view_includes_its_empty_key() {
    let fixture = Fixture::new(TABLE);
    fixture.run(
        "CREATE MATERIALIZED VIEW k.by_v AS SELECT * FROM k.t \
         WHERE k IS NOT NULL AND v IS NOT NULL PRIMARY KEY (v, k)",
    );
    fixture.write("t.csv", "a,\"\"\nb,\"\"\nc,1\n");
    fixture.run("COPY k.t FROM 't.csv'; COPY k.by_v (k, v) TO 'view.csv' WITH PAGESIZE = 1");
    fixture.run("TRUNCATE k.t; COPY k.t FROM 'view.csv'");
    assert_eq!(fixture.take_rows(), ["a=", "b=", "c=1"]);
}

#[test]
fn rows_of_select_json_are_encoded_once() {
    let fixture = Fixture::new(TABLE);
    fixture.run("INSERT INTO k.t (k, v) VALUES ('a', '\"1\"\n2')");
    fixture.run("COPY (SELECT JSON * FROM k.t) TO 't.json'");
    let content = std::fs::read_to_string(fixture.dir.path().join("t.json")).unwrap();
    assert_eq!(content.trim_end(), r#"{"k": "a", "v": "\"1\"\n2"}"#);
    fixture.run("TRUNCATE k.t; COPY k.t FROM 't.json'");

    // The name of a column does not make its text JSON.
    let alias = r#"COPY (SELECT k AS "[json]" FROM k.t) TO STDOUT WITH FORMAT = 'JSON'"#;
    assert_eq!(fixture.run(alias), "{\"[json]\": \"a\"}\n");
    assert_eq!(fixture.take_rows(), ["a=\"1\"\n2"]);
}

#[test]
fn empty_values_round_trip_in_csv() {
    let fixture = Fixture::new(
        "(k int PRIMARY KEY, a timestamp, b int, c boolean, d frozen<list<int>>, e text)",
    );
    let values = "blobAsTimestamp(0x), blobAsInt(0x), blobAsBoolean(0x), [blobAsInt(0x)], ''";
    fixture.run(&format!("INSERT INTO k.t (k, a, b, c, d, e) VALUES (1, {values})"));
    fixture.run("INSERT INTO k.t (k, e) VALUES (2, '0x')");
    let rows = fixture.run("SELECT * FROM k.t");
    let line = fixture.run("COPY (SELECT * FROM k.t WHERE k = 1) TO STDOUT");
    assert_eq!(line, "1,0x,0x,0x,[0x],\"\"\n");
    fixture.run("COPY k.t TO 't.csv'; TRUNCATE k.t; COPY k.t FROM 't.csv'");
    assert_eq!(fixture.run("SELECT * FROM k.t"), rows);
}

#[test]
fn one_row_is_reported_in_the_singular() {
    let fixture = Fixture::new(TABLE);
    let (_, out, errors) = fixture.shell(&["-e", "COPY k.t FROM STDIN"], b"a,1\nbad\n");
    assert!(out.starts_with("1 row imported") && out.contains("1 failed row was"), "{out}");
    assert!(errors.contains("STDIN:2: ") && errors.contains("1 row was not"), "{errors}");
    assert!(fixture.run("COPY k.t TO 'out.csv'").starts_with("1 row exported"));
}

#[test]
fn password_files_may_have_a_byte_order_mark() {
    let dir = TempDir::new();
    let file = dir.path().join("password").display().to_string();
    std::fs::write(&file, "\u{feff}a long secret\r\n").unwrap();
    let setting = format!("auth.superuser_password_file={file}");
    let node =
        Node::start(dir.path(), &["auth.authenticator=password", "auth.bcrypt_cost=4", &setting]);
    let fixture = Fixture { node, dir };
    fixture.write("plain", "a long secret");
    for file in ["plain", "password"] {
        let login = ["--username", "cassandra", "--password-file", file, "-e", "SHOW HOST"];
        let (is_success, _, errors) = fixture.shell(&login, b"");
        assert!(is_success, "{file}: {errors}");
    }
}

#[test]
fn denied_export_keeps_the_existing_file() {
    let dir = TempDir::new();
    let settings =
        ["auth.authenticator=password", "auth.bcrypt_cost=4", "auth.superuser_password=password"];
    let fixture = Fixture { node: Node::start(dir.path(), &settings), dir };
    fixture.write("password", "password");
    let run_as = |role: &str, script: &str| {
        fixture.shell(&["--username", role, "--password-file", "password", "-e", script], b"")
    };
    let setup = format!(
        "CREATE KEYSPACE k WITH replication = {{'class': 'SimpleStrategy', 'replication_factor': 1}}; \
         CREATE TABLE k.t {TABLE}; INSERT INTO k.t (k, v) VALUES ('a', '1'); \
         CREATE ROLE guest WITH LOGIN = true AND PASSWORD = 'password'; COPY k.t TO 'o.csv'"
    );
    let (is_success, _, errors) = run_as("cassandra", &setup);
    assert!(is_success, "{errors}");

    let (is_success, _, errors) = run_as("guest", "COPY k.t TO 'o.csv'");
    assert!(!is_success && errors.contains("no SELECT permission"), "{errors}");
    let content = std::fs::read_to_string(fixture.dir.path().join("o.csv")).unwrap();
    assert_eq!(content.trim_end(), "a,1");
}

#[test]
fn standard_csv_is_told_from_that_of_cqlsh() {
    let fixture = Fixture::new(TABLE);
    let expected = ["a=say \"hi\"", "b=C:\\dir\\new"];
    let standard = ["a,\"say \"\"hi\"\"\"\r\n", "b,C:\\dir\\new\r\n"];
    for line in standard {
        fixture.write("line.csv", line);
        fixture.run("COPY k.t FROM 'line.csv'");
        fixture.expect("COPY k.t FROM 'line.csv' WITH FORMAT = 'CSV'", false, "FORMAT = 'RFC4180'");
    }
    assert_eq!(fixture.take_rows(), expected);
    fixture.write("standard.csv", standard.concat());
    fixture.run("COPY k.t FROM 'standard.csv' WITH FORMAT = 'RFC4180'");
    let exported = fixture.run("COPY k.t TO STDOUT WITH FORMAT = rfc4180");
    let mut lines: Vec<&str> = exported.split_inclusive('\n').collect();
    lines.sort_unstable();
    assert_eq!(lines, standard);
    assert_eq!(fixture.take_rows(), expected);

    fixture.write("cqlsh.csv", "a,say \\\"hi\\\"\r\nb,C:\\\\dir\\\\new\r\n");
    fixture.run("COPY k.t FROM 'cqlsh.csv'");
    assert_eq!(fixture.take_rows(), expected);

    fixture.write("quoted.csv", "\"1\",\"\",\"\"\n");
    fixture.run("CREATE TABLE k.n (k int PRIMARY KEY, n int, t text); COPY k.n FROM 'quoted.csv'");
    assert_eq!(fixture.run("SELECT * FROM k.n"), "{\"k\": 1, \"n\": null, \"t\": \"\"}\n");
}

#[test]
fn other_formats_are_never_treated_as_csv() {
    let fixture = Fixture::new(TABLE);
    for name in ["x.avro", "x.tar.gz", "x.json.zst", "X.XLSX"] {
        fixture.expect(&format!("COPY k.t TO '{name}'"), false, "COPY does not support");
        assert!(!fixture.dir.path().join(name).exists());
        fixture.write(name, "a,1\n");
        fixture.expect(&format!("COPY k.t FROM '{name}'"), false, "COPY does not support");
    }
    fixture.expect("COPY k.t FROM 'x.*'", false, "COPY does not support");
    fixture.write("packed.csv", b"\x1f\x8b\x08\0");
    fixture.expect("COPY k.t FROM 'packed.csv'", false, "gzip");
    assert!(fixture.take_rows().is_empty());

    fixture.run("COPY k.t FROM 'x.avro' WITH FORMAT = 'CSV'; COPY k.t TO 'y.JSON'");
    let json = std::fs::read_to_string(fixture.dir.path().join("y.JSON")).unwrap();
    assert_eq!(json, "{\"k\": \"a\", \"v\": \"1\"}\n");
    fixture.expect("COPY k.t FROM 'y.JSON, packed.csv'", false, "separately");
}

#[test]
fn query_is_exported_in_its_order_across_pages() {
    let fixture = Fixture::new("(k text, c int, v text, PRIMARY KEY (k, c))");
    let insert = |c| format!("INSERT INTO k.t (k, c, v) VALUES ('a)', {c}, 'v,{c}');");
    let inserts: String = (0..25).map(insert).collect();
    fixture.run(&format!("{inserts} INSERT INTO k.t (k, c) VALUES ('b', 0)"));
    let read = |name: &str| std::fs::read_to_string(fixture.dir.path().join(name)).unwrap();

    let query = "(SELECT c AS n, v FROM t /* ) */ WHERE k IN ('a)') ORDER BY c DESC -- )\n)";
    let script = format!("USE k; COPY {query} TO 'x.csv' WITH PAGESIZE = 4 AND HEADER = true");
    assert!(fixture.run(&script).contains("25 rows exported"));
    let rows: String = (0..25).rev().map(|c| format!("{c},\"v,{c}\"\n")).collect();
    assert_eq!(read("x.csv"), format!("n,v\n{rows}"));

    let export = |rest: &str| fixture.run(&format!("USE k; copy {rest}"));
    let options = "PAGESIZE = 2 AND MAXROWS = 3 AND DELIMITER = '|'";
    let limited = export(&format!("{query} TO STDOUT WITH {options}"));
    assert_eq!(limited, "24|v,24\n23|v,23\n22|v,22\n");
    let count = export("(select max(c) AS c FROM t WHERE k = 'a)') TO STDOUT WITH FORMAT = 'JSON'");
    assert_eq!(count, "{\"c\": 24}\n");
    assert_eq!(export("(SELECT * FROM t WHERE k = 'z') TO STDOUT WITH HEADER = true"), "k,c,v\n");
    let sparse = "(SELECT c FROM t WHERE v = 'v,24' ALLOW FILTERING) TO STDOUT WITH PAGESIZE = 1";
    assert_eq!(export(sparse), "24\n");

    // A query that fails leaves the earlier file alone.
    fixture.expect("COPY (SELECT * FROM t) TO 'x.csv'", false, "keyspace");
    fixture.expect("COPY (SELECT absent FROM k.t) TO 'x.csv'", false, "absent");
    fixture.expect("COPY (TRUNCATE k.t) TO 'x.csv'", false, "expected SELECT");
    assert_eq!(read("x.csv"), format!("n,v\n{rows}"));
    let warned = "COPY (SELECT count(*) FROM k.t) TO 'count.csv'";
    fixture.expect(warned, true, "Warning: Aggregation query used without partition key");
    assert_eq!(read("count.csv"), "26\n");
    fixture.expect("COPY (SELECT c, c FROM k.t) TO 'x.json'", false, "two columns named c");
}

#[test]
#[cfg(not(feature = "parquet"))]
fn parquet_names_the_missing_feature() {
    let fixture = Fixture::new(TABLE);
    let remedy = "`cargo install --locked --path . --features parquet`";
    fixture.expect("COPY k.t TO 'x.parquet'", false, remedy);
    assert!(!fixture.dir.path().join("x.parquet").exists());
}

/// The output of `printf 'a,1\nb' | gzip -n; printf ',2\n' | gzip -n`.
const TWO_MEMBERS: &[u8] = b"\
    \x1f\x8b\x08\0\0\0\0\0\0\x03\x4b\xd4\x31\xe4\x4a\x02\0\x3f\xde\x6e\xf4\x05\0\0\0\
    \x1f\x8b\x08\0\0\0\0\0\0\x03\xd3\x31\xe2\x02\0\xf9\xdb\xb3\xc3\x03\0\0\0";

#[test]
fn gzip_files_round_trip() {
    let fixture = Fixture::new(TABLE);
    fixture.write("in.csv.gz", TWO_MEMBERS);
    fixture.write("in.csv", "c,3\n");
    fixture.run("COPY k.t FROM 'in.csv.gz, in.csv'");
    for (name, options) in [
        ("o.csv.gz", "WITH HEADER = true"),
        ("o.jsonl.GZ", ""),
        ("o.gz", "WITH FORMAT = 'RFC4180'"),
    ] {
        fixture.run(&format!("COPY k.t TO '{name}' {options}"));
        assert!(std::fs::read(fixture.dir.path().join(name)).unwrap().starts_with(b"\x1f\x8b"));
        assert_eq!(fixture.take_rows(), ["a=1", "b=2", "c=3"]);
        fixture.run(&format!("COPY k.t FROM '{name}' {options}"));
    }
    fixture.run("TRUNCATE k.t; COPY k.t FROM 'o.jsonl.GZ' WITH FORMAT = 'JSON' AND SKIPROWS = 1");
    assert_eq!(fixture.take_rows().len(), 2);
}

#[test]
fn damaged_gzip_files_import_nothing() {
    let fixture = Fixture::new(TABLE);
    fixture.write("good.csv", "c,3\n");
    let mut wrong_checksum = TWO_MEMBERS.to_vec();
    wrong_checksum[TWO_MEMBERS.len() - 5] ^= 1;
    let trailing_text = [TWO_MEMBERS, b"d,4\n"].concat();
    let truncated = &TWO_MEMBERS[..TWO_MEMBERS.len() - 1];
    for content in [truncated, &TWO_MEMBERS[..30], &wrong_checksum, &trailing_text, b"", b"a,1"] {
        fixture.write("bad.csv.gz", content);
        let copy = "COPY k.t FROM 'good.csv, bad.csv.gz' WITH CHUNKSIZE = 1";
        fixture.expect(copy, false, "bad.csv.gz: the file is truncated, corrupt");
    }
    assert!(fixture.take_rows().is_empty());
}

#[test]
fn options_that_do_not_match_the_input_are_reported() {
    let fixture = Fixture::new(TABLE);
    fixture.write("open.csv", "c,\"3\nd,4\n");
    fixture.expect("COPY k.t FROM 'open.csv'", false, "a quote is not closed");
    assert!(fixture.take_rows().is_empty());
    fixture.expect("COPY k.t TO STDOUT WITH SKIPCOLS = 'w'", true, "SKIPCOLS names w");
    fixture.expect("COPY k.t TO STDOUT WITH SKIPROWS = 1", true, "no effect");
    fixture.expect("COPY k.t TO STDOUT WITH BEGINTOKEN = 2 AND ENDTOKEN = 1", false, "greater");
}

#[test]
fn compact_tables_round_trip() {
    let fixture = Fixture::new(
        "(k int, a int, b 'CompositeType(Int32Type, UTF8Type)', c int, PRIMARY KEY (k, a, b, c)) \
         WITH COMPACT STORAGE",
    );
    fixture.run(
        "INSERT INTO k.t (k, a) VALUES (1, 1); INSERT INTO k.t (k, a, b) VALUES (1, 1, '2:x');
         INSERT INTO k.t (k, a, b, c) VALUES (1, 1, 0xffff00040000000300, 4);
         CREATE TABLE k.s (k int PRIMARY KEY, v text) WITH COMPACT STORAGE;
         INSERT INTO k.s (k, v) VALUES (1, 'x')",
    );
    for (table, row_count) in [("k.t", 3), ("k.s", 1)] {
        let select = format!("SELECT * FROM {table}");
        let rows = fixture.run(&select);
        assert_eq!(rows.lines().count(), row_count);
        for file in ["rows.csv", "rows.jsonl"] {
            fixture.run(&format!("COPY {table} TO '{file}'; TRUNCATE {table}"));
            fixture.run(&format!("COPY {table} FROM '{file}'"));
            assert_eq!(fixture.run(&select), rows, "{file}");
        }
    }
    fixture.write("gap.csv", "1,1,,4\n");
    fixture.expect("COPY k.t FROM 'gap.csv'", false, "null");
}
