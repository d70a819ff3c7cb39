//! An export is private and complete, has real values, and is harmless in a spreadsheet.

use std::os::unix::fs::PermissionsExt;

use helenus_launcher::{Node, TempDir};

use crate::copy::Fixture;

const TABLE: &str = "(k int PRIMARY KEY, v text)";

#[test]
fn written_files_are_private() {
    let fixture = Fixture::new(TABLE);
    fixture.write("bad.csv", "x,secret\n");
    fixture.expect("COPY k.t FROM 'bad.csv'", false, "not imported");
    fixture.run("COPY k.t TO 'out.csv'; CAPTURE 'captured'");
    for name in ["out.csv", "import_k_t.err", "captured"] {
        let mode = fixture.dir.path().join(name).metadata().unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600, "{name}");
    }
}

#[test]
fn failed_export_leaves_the_previous_file() {
    let fixture = Fixture::new(TABLE);
    fixture.run("INSERT INTO k.t (k, v) VALUES (1, 'é'); COPY k.t TO 'out.csv'");
    fixture.run("INSERT INTO k.t (k, v) VALUES (2, '語')");
    let count_files = || std::fs::read_dir(fixture.dir.path()).unwrap().count();
    let files = count_files();
    fixture.expect("COPY k.t TO 'out.csv' WITH ENCODING = 'latin1'", false, "export it as UTF-8");
    fixture.expect("CONSISTENCY THREE; COPY k.t TO 'out.csv' WITH MAXATTEMPTS = 1", false, "THREE");
    assert_eq!(fixture.read("out.csv"), "1,é\n");
    assert_eq!(count_files(), files);
}

#[test]
fn masked_values_are_exported_only_on_request() {
    let dir = TempDir::new();
    let settings =
        ["auth.authenticator=password", "auth.bcrypt_cost=4", "auth.superuser_password=password"];
    let fixture = Fixture { node: Node::start(dir.path(), &settings), dir };
    let run_as = |role: &str, script: &str| {
        fixture.shell(&["-u", role, "-p", "password", "-e", script], b"")
    };
    let (_, out, errors) = run_as(
        "cassandra",
        "CREATE KEYSPACE k; CREATE TABLE k.t (k int PRIMARY KEY, v text MASKED WITH DEFAULT);
         INSERT INTO k.t (k, v) VALUES (1, 'real');
         CREATE ROLE guest WITH LOGIN = true AND PASSWORD = 'password';
         GRANT SELECT ON k.t TO guest;
         COPY k.t TO STDOUT",
    );
    assert_eq!(out, "1,real\n", "{errors}");
    for subject in ["k.t", "(SELECT k, v AS w FROM k.t)"] {
        let (is_success, out, errors) = run_as("guest", &format!("COPY {subject} TO STDOUT"));
        assert!(!is_success && out.is_empty() && errors.contains("masked columns v,"), "{errors}");
    }
    assert_eq!(run_as("guest", "COPY k.t (k) TO STDOUT").1, "1\n");
    assert_eq!(run_as("guest", "COPY k.t TO STDOUT WITH MASKED = true").1, "1,****\n");
}

#[test]
fn spreadsheet_format_keeps_text_as_text() {
    let fixture = Fixture::new("(k int, c int, v text, PRIMARY KEY (k, c))");
    let texts = ["=1+1", "+4712345678", "00123", "@a", "-x", "'a", "1/2", "\t=1"];
    let rows: String = (0..).zip(texts).map(|(c, text)| format!("0,{c},{text}\n")).collect();
    fixture.write("in.csv", &rows);
    fixture.run("COPY k.t FROM 'in.csv'; COPY k.t TO 'out.csv' WITH FORMAT = 'SPREADSHEET'");
    let sheet = fixture.read("out.csv");
    for text in texts {
        assert!(sheet.contains(&format!("'{text}")), "{text}: {sheet}");
    }
    fixture.run("TRUNCATE k.t; COPY k.t FROM 'out.csv'");
    assert_eq!(
        fixture.run("COPY k.t TO STDOUT WITH FORMAT = 'RFC4180'"),
        rows.replace('\n', "\r\n")
    );
}
