//! `COPY FROM` reads files as people have them, or names what is ambiguous.

use std::io::Write;
use std::process::{Command, Stdio};

use helenus_launcher::binary;

use crate::copy::Fixture;

const TABLE: &str = "(id int PRIMARY KEY, name text, qty int)";
const ROWS: &str = "{\"id\": 1, \"name\": \"Åse\", \"qty\": 7}\n\
                    {\"id\": 2, \"name\": \"Bo\", \"qty\": null}\n";
const TAKE_ROWS: &str = "SELECT * FROM k.t WHERE id IN (1, 2); SELECT id FROM k.t WHERE id > 2 \
                         ALLOW FILTERING; TRUNCATE k.t";

fn copy(file: &str, options: &str) -> String {
    format!("COPY k.t FROM '{file}' {} {options}", if options.is_empty() { "" } else { "WITH" })
}

#[test]
fn ordinary_files_give_the_rows_of_a_clean_one() {
    let fixture = Fixture::new(TABLE);
    let clean = "id,name,qty\n1,Åse,7\n2,Bo,\n";
    let wide: Vec<u8> = clean.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let objects = [r#"{"id": 1, "name": "Åse", "qty": 7}"#, r#"{"ID": "2", "Name": "Bo"}"#];
    let cases: &[(&str, Vec<u8>, &str)] = &[
        ("clean.csv", clean.into(), ""),
        ("announced.csv", clean.into(), "HEADER = true"),
        ("headless.csv", "1,Åse,7\n2,Bo,".into(), ""),
        ("cr.csv", clean.replace('\n', "\r").into(), "HEADER = true"),
        ("cr-cr-lf.csv", clean.replace('\n', "\r\r\n").into(), ""),
        ("semicolons.csv", clean.replace(',', ";").into(), ""),
        ("headless-pipes.csv", "1|Åse|7\n2|Bo|\n".into(), ""),
        ("excel.csv", format!("sep=;\r\n{}", clean.replace(',', ";")).into(), ""),
        ("tabs.tsv", clean.replace(',', "\t").into(), ""),
        ("padded.csv", clean.replace(',', ", ").into(), ""),
        ("order.csv", "QTY,Name,Id\n7,Åse,1\n,Bo,2\n".into(), ""),
        ("title.csv", format!("Stock in May,,\n\n{clean},,\n,,\n").into(), "HEADER = true"),
        ("index.csv", ",id,name,qty\n0,1,Åse,7.0\n1,2,Bo,\n".into(), ""),
        (
            "quoted.csv",
            format!("\"{}", clean.replace(',', "\",\"").replace('\n', "\"\n\""))
                .trim_end_matches('"')
                .into(),
            "",
        ),
        ("trailing.csv", clean.replace('\n', ",\n").into(), ""),
        ("extra.csv", "id,note,name,qty\n1,x,Åse,7\n2,y,Bo,\n".into(), "SKIPCOLS = 'note'"),
        ("joined.csv", "id,name,qty\n1,Åse,7\nid,name,qty\n2,Bo,\n".into(), ""),
        ("marked.csv", [b"\xff\xfe", wide.as_slice()].concat(), ""),
        ("wide.csv", wide.clone(), "ENCODING = 'utf-16le'"),
        ("western.csv", b"1,\xc5se,7\n2,Bo,\n".into(), "ENCODING = 'cp1252'"),
        ("null.tsv", "1\tÅse\t7\n2\tBo\t\\N\n".into(), "NULL = '\\N'"),
        ("blank.csv", "1,Åse,7\n2,Bo,\n".into(), "NULL = 'N/A'"),
        ("dump.txt", "1\tÅse\t7\n2\tBo\t\\N\n".into(), "FORMAT = 'TEXT'"),
        ("lines.jsonl", objects.join("\r\n\r\n").into(), ""),
        ("array.json", format!("[\n{}\n]\n", objects.join(",\n")).into(), ""),
        ("one-line.json", format!("[{}]", objects.join(",")).into(), ""),
        ("indented.json", format!("[{}]", objects.join(",")).replace(", ", ",\n  ").into(), ""),
    ];
    for (name, content, options) in cases {
        fixture.write(name, content);
        let script = format!("{}; {TAKE_ROWS}", copy(name, options));
        let (is_success, out, errors) = fixture.shell(&["-e", &script], b"");
        assert!(is_success && out.starts_with("2 rows imported"), "{name}: {out}{errors}");
        assert_eq!(out.split_once('\n').unwrap().1, ROWS, "{name}");
    }
}

#[test]
fn ambiguous_files_store_nothing_and_name_the_cause() {
    let fixture = Fixture::new(TABLE);
    let cases: &[(&str, &[u8], &str, &str)] = &[
        ("western.csv", b"1,\xc5se,7\n", "", "ENCODING = 'windows-1252'"),
        ("wide.csv", b"1\0,\0a\0,\x007\0\n\0", "", "ENCODING = 'UTF-16LE'"),
        ("null.csv", b"ID,NAME,QTY\n1,\\N,7\n", "", "NULL = '\\N'"),
        ("share.csv", b"ID;NAME;QTY\n1;\\\\host;7\n", "", "FORMAT = 'RFC4180'"),
        ("dump.tsv", b"1\ta\\nb\t7\n", "", "FORMAT = 'TEXT'"),
        ("extra.csv", b"id,name,qyt\n1,a,7\n", "", "SKIPCOLS"),
        ("twice.csv", b"id,name,Name\n1,a,b\n", "", "twice"),
        ("partly.csv", b"Id,Navn,Antall\n1,a,7\n", "", "HEADER = true"),
        ("comma.csv", b"1,Lee, Ann,7\n", "", "in quotes"),
        ("chosen.csv", b"1;a;7\n", "DELIMITER = ','", "DELIMITER"),
        ("objects.csv", b"{\"id\": 1, \"qty\": 7}\n", "", "FORMAT = 'JSON'"),
        ("columns.json", b"{\"id\": {\"0\": 1}, \"qty\": {\"0\": 7}}", "", "orient='records'"),
        ("twice.jsonl", b"{\"id\": 1, \"qty\": 7, \"qty\": 8}", "", "twice"),
    ];
    for (name, content, options, cause) in cases {
        fixture.write(name, content);
        fixture.expect(&copy(name, options), false, cause);
    }
    assert_eq!(fixture.run("SELECT * FROM k.t"), "");
}

#[test]
fn header_decides_the_order_of_the_listed_columns() {
    let fixture = Fixture::new("(id int PRIMARY KEY, first text, last text)");
    fixture.write("a.csv", "Id,Last,First\n1,Berg,Åse\n");
    let copy = "COPY k.t (id, first, last) FROM 'a.csv' WITH HEADER = true";
    fixture.expect(copy, true, "the header's order applies");
    // A list also renames the columns of a header.
    fixture.write("b.csv", "nr,fornavn,etternavn\n2,Bo,Lund\n");
    fixture.run(&copy.replace("a.csv", "b.csv"));
    let firsts = fixture.run("SELECT first FROM k.t WHERE id IN (1, 2)");
    assert_eq!(firsts, "{\"first\": \"Åse\"}\n{\"first\": \"Bo\"}\n");
}

#[test]
fn lines_with_one_key_apply_in_order() {
    let fixture = Fixture::new("(p int, c int, l list<int>, v text, PRIMARY KEY (p, c))");
    // A later value is smaller, so it would lose a tie.
    let line = |n: usize| format!("{},{},[{n}],v{n:04}\n", n % 2, n % 3);
    fixture.write("t.csv", (0..3_000).rev().map(line).collect::<String>());
    for options in ["", "CHUNKSIZE = 20", "CHUNKSIZE = 1000"] {
        fixture.run(&format!("TRUNCATE k.t; {}", copy("t.csv", options)));
        let exported = fixture.run("COPY k.t TO STDOUT");
        let mut lines: Vec<&str> = exported.split_inclusive('\n').collect();
        lines.sort_by_key(|line| &line[4..]);
        assert_eq!(lines, (0..6).map(line).collect::<Vec<_>>());
    }
    // The write times of the lines do not lie in the future.
    let update =
        "UPDATE k.t SET v = 'a' WHERE p = 0 AND c = 0; SELECT v FROM k.t WHERE p = 0 AND c = 0";
    assert!(fixture.run(&format!("{}; {update}", copy("t.csv", ""))).ends_with("{\"v\": \"a\"}\n"));
}

#[test]
fn null_deletes_only_on_request() {
    let fixture = Fixture::new(TABLE);
    fixture.write("t.csv", "1,,8\n");
    fixture.write("t.jsonl", "{\"id\": 1, \"qty\": null}\n");
    let import = |file, options| {
        let script =
            format!("INSERT INTO k.t (id, name, qty) VALUES (1, 'a', 7); {}", copy(file, options));
        fixture.run(&script);
        fixture.run("COPY k.t TO STDOUT")
    };
    assert_eq!(import("t.csv", ""), "1,a,8\n");
    assert_eq!(import("t.csv", "DELETENULLS = true"), "1,,8\n");
    assert_eq!(import("t.jsonl", "DELETENULLS = true"), "1,a,\n");
}

#[test]
fn directory_is_read_with_the_header_of_each_file() {
    let fixture = Fixture::new(TABLE);
    std::fs::create_dir(fixture.dir.path().join("parts")).unwrap();
    fixture.write("parts/part-1.csv", "id,name,qty\n1,Åse,7\n");
    fixture.write("parts/part-2.csv", "name;id\nBo;2\n");
    fixture.write("parts/_SUCCESS", "");
    fixture.write("parts/.part-1.csv.crc", b"crc\0\xff");
    fixture.run("COPY k.t FROM 'parts'");
    assert_eq!(fixture.run(TAKE_ROWS), ROWS);
}

#[test]
fn error_file_has_the_reasons_and_can_be_imported() {
    let fixture = Fixture::new(TABLE);
    fixture.write("t.csv", "name;id;qty\nÅse;1;seven\nBo;2;\n");
    fixture.expect("COPY k.t FROM 't.csv'", false, "1 row was not imported");
    let errors = fixture.read("import_k_t.err");
    assert!(errors.contains("t.csv:2: qty: 'seven' is not a valid int"), "{errors}");
    fixture.write("import_k_t.err", errors.replace(";seven", ";7"));
    fixture.run("COPY k.t FROM 'import_k_t.err'");
    assert_eq!(fixture.run(TAKE_ROWS), ROWS);

    fixture.write("t.json", r#"[{"id": 1, "name": "Åse", "qty": "x"}, {"id": 2, "name": "Bo"}]"#);
    fixture.expect("COPY k.t FROM 't.json'", false, "1 row was not imported");
    fixture.write("import_k_t.err", fixture.read("import_k_t.err").replace("\"x\"", "7"));
    fixture.run("COPY k.t FROM 'import_k_t.err'");
    assert_eq!(fixture.run(TAKE_ROWS), ROWS);
}

#[test]
fn endless_records_are_refused_early() {
    let fixture = Fixture::new(TABLE);
    for (format, start, filler) in [
        ("HEADER = false", "1,", "x"),
        ("HEADER = false", "1,\"open\n", "2,b,3\n"),
        ("HEADER = true", "", "1,a,7,"),
        ("FORMAT = 'JSON'", "[{\"name\": \"", "x"),
    ] {
        let mut command = Command::new(binary());
        let copy = format!("COPY k.t FROM STDIN WITH {format}");
        command.args(["shell", &fixture.node.address.to_string(), "-e", &copy]);
        command.current_dir(fixture.dir.path()).stdin(Stdio::piped()).stderr(Stdio::piped());
        let mut shell = command.stdout(Stdio::null()).spawn().unwrap();
        let mut input = shell.stdin.take().unwrap();
        input.write_all(start.as_bytes()).unwrap();
        let mebibyte = filler.repeat((1 << 20) / filler.len());
        let accepted =
            (0..200).take_while(|_| input.write_all(mebibyte.as_bytes()).is_ok()).count();
        drop(input);
        let errors = String::from_utf8(shell.wait_with_output().unwrap().stderr).unwrap();
        assert!(
            accepted < 50 && errors.contains("unclosed quote"),
            "{accepted} MiB: {errors:.300}"
        );
    }
}

#[test]
fn scripts_have_rows_comments_and_pasted_spaces() {
    let fixture = Fixture::new(TABLE);
    let script = "# Don't lose the next line\r\nCOPY k.t FROM STDIN;\r\n1,Åse,7\r\n\\.\r\n\
                  INSERT\u{a0}INTO k.t (id, name)\u{a0}VALUES (2, 'Bo');\r\n";
    let wide: Vec<u8> = script.encode_utf16().flat_map(u16::to_le_bytes).collect();
    fixture.write("plain.cql", script);
    fixture.write("mac.cql", script.replace('\n', ""));
    fixture.write("wide.cql", [b"\xff\xfe", wide.as_slice()].concat());
    for (arguments, input) in [
        (&["-f", "plain.cql"][..], ""),
        (&["-f", "wide.cql"], ""),
        (&["-f", "mac.cql"], ""),
        (&[], script),
    ] {
        let (is_success, _, errors) = fixture.shell(arguments, input.as_bytes());
        assert!(is_success, "{arguments:?}: {errors}");
        assert_eq!(fixture.run(TAKE_ROWS), ROWS);
    }
    fixture.run("INSERT INTO k.t (id, name) VALUES (3, '#\u{a0}\n# kept')");
    assert_eq!(fixture.run("SELECT name FROM k.t"), "{\"name\": \"#\u{a0}\\n# kept\"}\n");
}

#[test]
fn quoted_empty_text_is_null_only_if_everything_is_quoted() {
    let fixture = Fixture::new("(id int, c text, v text, PRIMARY KEY (id, c))");
    for (content, expected) in [
        ("\"id\",\"c\",\"v\"\n\"1\",\"\",\"\"\n", "1,\"\",\n"),
        // PostgreSQL and R write these, and have other spellings for null.
        ("id,c,v\n\"1\",\"\",\"\"\n", "1,\"\",\"\"\n"),
        ("\"id\",\"c\",\"v\"\n1,\"\",\"\"\n", "1,\"\",\"\"\n"),
    ] {
        fixture.write("t.csv", content);
        fixture.run("TRUNCATE k.t; COPY k.t FROM 't.csv'");
        assert_eq!(fixture.run("COPY k.t TO STDOUT"), expected, "{content}");
    }
}

#[test]
fn point_is_doubtful_in_a_file_with_decimal_commas() {
    let fixture = Fixture::new("(id int PRIMARY KEY, amount decimal)");
    fixture.write("t.csv", "id;amount\n1;1.000\n2;12,5\n");
    fixture.expect("COPY k.t FROM 't.csv'", false, "2 rows were not imported");
    fixture.run("COPY k.t FROM 't.csv' WITH THOUSANDSSEP = '.' AND DECIMALSEP = ','");
    assert_eq!(
        fixture.run("COPY (SELECT * FROM k.t WHERE id IN (1, 2)) TO STDOUT"),
        "1,1000\n2,12.5\n"
    );
}

#[test]
fn error_files_keep_the_layout_of_their_sources() {
    let fixture = Fixture::new("(id int PRIMARY KEY, day date, note text)");
    fixture.write("1.csv", "1;2025-01-01;a\n2;05/06/2025;a,b,c\n");
    fixture.write("2.csv", "3,2025-01-01,a,\n4,05/06/2025,b,\n");
    fixture.write("3.csv", "day,id\n05/06/2025,5\n");
    let (_, out, _) = fixture.shell(&["-e", "COPY k.t FROM '?.csv'"], b"");
    for name in ["import_k_t.err", "import_k_t.2.err", "import_k_t.3.err"] {
        assert!(out.contains(&format!("1 failed row was written to {name}\n")), "{out}");
    }
    fixture.expect("COPY k.t FROM '*.err' WITH SKIPROWS = 1", false, "remove SKIPROWS");
    fixture.run("COPY k.t FROM '*.err' WITH DATEFORMAT = '%d/%m/%Y'");
    let rows = fixture.run("COPY (SELECT * FROM k.t WHERE id IN (2, 4, 5)) TO STDOUT");
    assert_eq!(rows, "2,2025-06-05,\"a,b,c\"\n4,2025-06-05,b\n5,2025-06-05,\n");
}

#[test]
fn text_that_fits_two_delimiters_is_refused() {
    let fixture = Fixture::new("(k text PRIMARY KEY, v text)");
    for content in ["a\tLee,Ann\nb\tBerg,Bo\n", "a|Lee, Ann\nb|Berg, Bo\n"] {
        fixture.write("t.txt", content);
        fixture.expect("COPY k.t FROM 't.txt'", false, "split in two ways");
    }
    fixture.write("t.txt", "a,red|blue\nb,green|blue\n");
    fixture.run("COPY k.t FROM 't.txt'");
    assert_eq!(fixture.run("SELECT v FROM k.t WHERE k = 'a'"), "{\"v\": \"red|blue\"}\n");
}

#[test]
fn exported_row_that_resembles_a_header_stays_a_row() {
    let fixture = Fixture::new("(k text PRIMARY KEY, n int, v text)");
    let names = ["'k', 'v'", "'K', null", "'v', 'k'", "'k', 'a'", "'a', 'v'", "'k ', 'v'"];
    // The lines of these values would be records after another delimiter, or another escape.
    let lines = ["'a', 'x\nk|v\n1|2\n3|4'", "'a', 'x\n1;2;3\n4;5;6\n7;8;9'", "'a\"\nk,v\n', 'b'"];
    for values in names.into_iter().chain(lines) {
        for columns in ["", "(k, v)"] {
            fixture.run(&format!("TRUNCATE k.t; INSERT INTO k.t (k, v) VALUES ({values})"));
            let rows = fixture.run("SELECT * FROM k.t");
            let (to, from) = ("TO 't.csv'", "FROM 't.csv'");
            fixture.reimport(&format!(
                "COPY k.t {columns} {to}; TRUNCATE k.t; COPY k.t {columns} {from}"
            ));
            assert_eq!(fixture.run("SELECT * FROM k.t"), rows, "{values} {columns}");
        }
    }
    fixture.run("TRUNCATE k.t; INSERT INTO k.t (k) VALUES ('k'); COPY k.t (k) TO 't.csv'");
    fixture.expect("TRUNCATE k.t; COPY k.t (k) FROM 't.csv'", true, "HEADER = true");
    assert_eq!(fixture.run("SELECT k FROM k.t"), "{\"k\": \"k\"}\n");
}

#[test]
fn first_line_with_some_names_is_a_row_only_if_a_value_shows_it() {
    let fixture = Fixture::new("(k text PRIMARY KEY, n int, v text)");
    for (columns, content) in
        [("(k, v)", "k,value\na,b\n"), ("(k, v)", "code,v\na,b\n"), ("", "k,count,value\na,1,b\n")]
    {
        fixture.write("t.csv", content);
        fixture.expect(&format!("COPY k.t {columns} FROM 't.csv'"), false, "HEADER = true");
    }
    fixture.write("t.csv", "value,k\nb,a\n");
    fixture.expect("COPY k.t (k, v) FROM 't.csv'", false, "HEADER = true");
    fixture.write("t.csv", "Title\nk,v\na,b\n");
    fixture.expect("COPY k.t (k, v) FROM 't.csv' WITH SKIPROWS = 1", false, "remove SKIPROWS");
    assert_eq!(fixture.run("SELECT * FROM k.t"), "");
    fixture.write("t.csv", "k,1,v\n");
    fixture.run("COPY k.t FROM 't.csv'");
    assert_eq!(fixture.run("COPY k.t TO STDOUT"), "k,1,v\n");
}

#[test]
fn backslashes_are_read_as_their_writer_meant_them() {
    let fixture = Fixture::new("(id int PRIMARY KEY, v text)");
    let export = "COPY (SELECT v FROM k.t WHERE id IN (1, 2, 3, 4)) TO STDOUT \
                  WITH FORMAT = 'RFC4180'; TRUNCATE k.t";
    // As DSBulk 1.11 writes them. Each order of the lines leaves the dialect open for another while.
    let mut lines = [r"1,C:\temp", r#"2,"C:\\temp, x""#, r#"3,"say \"hi\" \\""#, r"4,\\nas01"];
    let values = [r"C:\temp", r#""C:\temp, x""#, r#""say ""hi"" \""#, r"\\nas01", ""].join("\r\n");
    for _ in 0..lines.len() {
        lines.rotate_left(1);
        fixture.write("t.csv", lines.join("\n"));
        fixture.run("COPY k.t FROM 't.csv'");
        assert_eq!(fixture.run(export), values, "{lines:?}");
    }
    // Nothing shows whether these pairs are escapes.
    for (content, option, values) in [
        ("4,\\\\nas01\n", "FORMAT = 'RFC4180'", "\\\\nas01\r\n"),
        ("1,a\\x\n2,\"a\\\\b,\"\n", "SOURCE = 'DSBULK'", "a\\x\r\n\"a\\b,\"\r\n"),
    ] {
        fixture.write("t.csv", content);
        fixture.expect("COPY k.t FROM 't.csv'", false, option);
        fixture.run(&copy("t.csv", option));
        assert_eq!(fixture.run(export), values);
    }
}
