//! Black-box tests of `helenus shell`: input from arguments, files and pipes, against a node or a
//! data directory; output and exit codes.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Command, Output, Stdio};

use helenus_launcher::{Node, TempDir};

use crate::admin::helenus_ok;

fn shell(arguments: &[&str], input: Option<&str>) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_helenus"));
    command.arg("shell").args(arguments).env_remove("NO_COLOR");
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    let mut stdin = child.stdin.take().unwrap();
    stdin.write_all(input.unwrap_or_default().as_bytes()).unwrap();
    drop(stdin);
    child.wait_with_output().unwrap()
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}

/// Asserts a zero exit code and returns stdout.
fn expect_success(output: &Output) -> String {
    assert_eq!(output.status.code(), Some(0), "{}", text(&output.stderr));
    text(&output.stdout)
}

const SCHEMA: &str = "CREATE KEYSPACE app WITH replication = \
    {'class': 'SimpleStrategy', 'replication_factor': 1};\n\
    CREATE TABLE app.users (id int PRIMARY KEY, name text, tags set<text>); -- with ; one\n\
    USE app;\n\
    INSERT INTO users (id, name, tags) VALUES (1, 'Ann', {'a', 'b'});\n\
    BEGIN BATCH\n INSERT INTO users (id, name) VALUES (2, 'semi;colon');\n\
    INSERT INTO users (id, name) VALUES (30, $$Zoë$$);\n APPLY BATCH;\n";

const TABLE: &str = "
 id | name       | tags
----+------------+------------
  1 |        Ann | {'a', 'b'}
  2 | semi;colon |       null
 30 |        Zoë |       null

(3 rows)
";

/// Sorts the rows of a printed table by their first column.
fn sort_rows(stdout: &str) -> String {
    let mut lines: Vec<&str> = stdout.lines().collect();
    let first_row = lines.iter().position(|line| line.contains("-+-")).unwrap() + 1;
    let end = first_row + lines[first_row..].iter().position(|line| line.is_empty()).unwrap();
    lines[first_row..end].sort_unstable();
    lines.join("\n") + "\n"
}

#[test]
fn reads_statements_from_pipes_files_and_arguments() {
    let dir = TempDir::new();
    let node = Node::start(dir.path(), &[]);
    let address = node.address.to_string();
    assert_eq!(expect_success(&shell(&[&address], Some(SCHEMA))), "");
    let select = "SELECT * FROM app.users";
    assert_eq!(sort_rows(&expect_success(&shell(&[&address, "-e", select], None))), TABLE);

    let file = dir.path().join("script.cql");
    std::fs::write(&file, format!("{select};\nEXPAND ON\n{select} WHERE id = 1;")).unwrap();
    let stdout = expect_success(&shell(&[&address, "-f", file.to_str().unwrap()], None));
    assert!(stdout.contains(" name | Ann\n"), "{stdout}");
    assert!(stdout.contains("@ Row 1\n"), "{stdout}");

    let stdout = expect_success(&shell(
        &[&address, "-k", "app", "--output", "json", "-e", "SELECT * FROM users WHERE id = 1"],
        None,
    ));
    assert_eq!(stdout, "{\"id\": 1, \"name\": \"Ann\", \"tags\": [\"a\", \"b\"]}\n");
    let stdout = expect_success(&shell(
        &[&address, "-k", "app", "--output", "csv", "-e", "SELECT * FROM users WHERE id = 1"],
        None,
    ));
    assert_eq!(stdout, "id,name,tags\n1,Ann,\"{'a', 'b'}\"\n");

    let stdout = expect_success(&shell(&[&address, "-e", "DESCRIBE TABLE app.users"], None));
    assert!(stdout.contains("CREATE TABLE app.users ("), "{stdout}");
    let stdout = expect_success(&shell(&[&address, "-k", "app", "-e", "DESCRIBE CLUSTER"], None));
    let range_ends = stdout.lines().filter_map(|line| line.strip_suffix("  [127.0.0.1]"));
    let range_ends: Vec<i64> = range_ends.map(|token| token.trim().parse().unwrap()).collect();
    assert!(range_ends.len() == 16 && range_ends.is_sorted(), "{stdout}");
    let stdout =
        expect_success(&shell(&[&address, "--protocol-version", "4", "-e", "SHOW VERSION"], None));
    assert!(stdout.contains("Native protocol v4 with LZ4]"), "{stdout}");
}

#[test]
fn errors_show_position_and_set_exit_code() {
    let dir = TempDir::new();
    let node = Node::start(dir.path(), &[]);
    let address = node.address.to_string();
    expect_success(&shell(&[&address], Some(SCHEMA)));

    let output = shell(
        &[&address, "-k", "app", "-e", "SELECT nmae FROM users; SELECT id FROM users WHERE id = 2"],
        None,
    );
    assert_eq!(output.status.code(), Some(2));
    let stderr = text(&output.stderr);
    assert!(stderr.contains("Undefined column name nmae"), "{stderr}");
    assert!(stderr.contains("       ^^^^ did you mean name?\n"), "{stderr}");
    assert_eq!(stderr.matches("you mean").count(), 1, "{stderr}");

    let output =
        shell(&[&address, "--continue-on-error"], Some("SELECT 1;\nSELECT *\nFORM app.users;"));
    let stderr = text(&output.stderr);
    assert!(stderr.contains("<stdin>:2:SyntaxException: line 2:0"), "{stderr}");
    assert!(stderr.contains("  FORM app.users\n  ^^^^ did you mean FROM?\n"), "{stderr}");

    let truncated = shell(&[&address], Some("DELETE FROM app.users WHERE id = 1"));
    assert_eq!(truncated.status.code(), Some(2));
    assert!(text(&truncated.stderr).contains("Incomplete statement at end of file"));
    let stdout = expect_success(&shell(&[&address, "-e", "SELECT count(*) FROM app.users"], None));
    assert!(stdout.contains("     3\n"), "{stdout}");

    assert_eq!(shell(&[&address, "--no-such-option"], None).status.code(), Some(2));
    assert_eq!(shell(&[&address, "-f", "/no/such/file"], None).status.code(), Some(1));
    drop(node);
    let unreachable = shell(&[&address, "-e", "SELECT 1"], None);
    assert_eq!(unreachable.status.code(), Some(1));
    assert!(
        text(&unreachable.stderr).contains("cannot connect to"),
        "{}",
        text(&unreachable.stderr)
    );
}

#[test]
fn scripts_stop_at_the_first_error_unless_told_otherwise() {
    let dir = TempDir::new();
    let node = Node::start(dir.path(), &[]);
    let address = node.address.to_string();
    let valid = "SELECT key FROM system.local;";
    let script = format!("SELEC 1;\n{valid}\n");
    let file = dir.path().join("script.cql").display().to_string();
    std::fs::write(&file, &script).unwrap();
    let source = format!("SOURCE '{file}'\n{valid}");
    for (arguments, input) in [
        (&[][..], Some(script.as_str())),
        (&["-e", &script], None),
        (&["-e", "SELEC 1", "-e", valid], None),
        (&["-f", &file], None),
        (&["-e", &source], None),
    ] {
        for (flag, continues) in
            [("--no-color", false), ("--continue-on-error", true), ("--as-cqlsh", true)]
        {
            let output = shell(&[&[address.as_str(), flag], arguments].concat(), input);
            assert_eq!(output.status.code(), Some(2));
            assert_eq!(
                text(&output.stdout).contains("(1 rows)"),
                continues,
                "{flag} {arguments:?}"
            );
        }
    }
}

#[test]
fn backslash_commands_list_and_describe() {
    let dir = TempDir::new();
    let node = Node::start(dir.path(), &[]);
    let address = node.address.to_string();
    let run = |script: &str| expect_success(&shell(&[&address], Some(script)));
    run(&format!(
        "{SCHEMA} CREATE TYPE place (street text); CREATE INDEX by_tag ON users (tags);
         CREATE MATERIALIZED VIEW by_name AS SELECT * FROM users
         WHERE name IS NOT NULL AND id IS NOT NULL PRIMARY KEY (name, id);"
    ));
    for (command, name) in [
        (r"\d", "users"),
        (r"\dt APP;", "users"),
        (r"\dv", "by_name"),
        (r"\di", "by_tag"),
        (r"\dT", "place"),
    ] {
        let stdout = run(command);
        assert!(stdout.ends_with(&format!(" app | {name}\n\n(1 rows)\n")), "{command}: {stdout}");
    }
    assert_eq!(run("\\c app\n\\d users\n\\q\nSELEC 1;"), run("DESCRIBE app.users"));
    assert_eq!(run(r"\l"), run("DESCRIBE KEYSPACES"));
    assert!(run("\\x\nSELECT * FROM app.users;").contains("@ Row 1"));
    for (command, expected) in [
        (r"\z", r"Unknown command \z"),
        (r"\l x", r"Improper \l"),
        (r"\dt nowhere", "Keyspace 'nowhere' does not exist"),
        (r"\d app.usres", "did you mean users?"),
    ] {
        let output = shell(&[&address, "-e", command], None);
        assert_eq!(output.status.code(), Some(2));
        assert!(text(&output.stderr).contains(expected), "{}", text(&output.stderr));
    }
}

#[test]
fn describe_omits_defaults_and_still_recreates_the_table() {
    let dir = TempDir::new();
    let node = Node::start(dir.path(), &[]);
    let address = node.address.to_string();
    let run = |script: &str| expect_success(&shell(&[&address, "-e", script], None));
    run(SCHEMA);
    assert!(run("DESCRIBE app.users").ends_with("    tags set<text>\n);\n"));
    let default = "gc_grace_seconds = 864000";
    for complete in ["DESCRIBE SCHEMA", "DESCRIBE KEYSPACE app", "DESC app", r"\d+ app.users"] {
        assert!(run(complete).contains(default), "{complete}");
    }
    let cqlsh = shell(&[&address, "--as-cqlsh", "-e", "DESCRIBE app.users"], None);
    assert!(expect_success(&cqlsh).contains(default));

    for options in [
        "CLUSTERING ORDER BY (c DESC) AND default_time_to_live = 5",
        "comment = ';\n    AND cdc = false\n    AND '",
        "compaction = {'class': 'LeveledCompactionStrategy'} AND bloom_filter_fp_chance = 0.01",
    ] {
        run(&format!("CREATE TABLE app.t (k int, c int, PRIMARY KEY (k, c)) WITH {options}"));
        let dump = run("DESCRIBE SCHEMA");
        let short = run("DESCRIBE TABLE app.t; DROP TABLE app.t");
        assert!(!short.contains(default), "{short}");
        assert_eq!(run(&format!("{short} DESCRIBE SCHEMA; DROP TABLE app.t")), dump);
    }
}

#[test]
fn shell_commands_affect_later_statements() {
    let dir = TempDir::new();
    let node = Node::start(dir.path(), &[]);
    let address = node.address.to_string();
    expect_success(&shell(&[&address], Some(SCHEMA)));
    let capture_path = dir.path().join("captured.txt");
    let source = dir.path().join("source.cql");
    std::fs::write(&source, "SELECT name FROM app.users WHERE id = 1;\n").unwrap();
    let script = format!(
        "CONSISTENCY quorum\nSERIAL CONSISTENCY LOCAL_SERIAL\nPAGING 2\nSELECT id FROM app.users;\n\
         CAPTURE '{}'\nSOURCE '{}'\nCAPTURE OFF\nOUTPUT json\nSOURCE '{}'\nHELP select\nEXIT\nSELECT 1;",
        capture_path.display(),
        source.display(),
        source.display()
    );
    let stdout = expect_success(&shell(&[&address], Some(&script)));
    for expected in [
        "Consistency level set to QUORUM.\n",
        "Serial consistency level set to LOCAL_SERIAL.\n",
        "Query paging is enabled. Page size: 2\n",
        "(3 rows)\n",
        "{\"name\": \"Ann\"}\n",
        "[ALLOW FILTERING]",
    ] {
        assert!(stdout.contains(expected), "{expected} is not in {stdout}");
    }
    let captured = std::fs::read_to_string(&capture_path).unwrap();
    assert_eq!(captured, "\n name\n------\n  Ann\n\n(1 rows)\n");
}

#[test]
fn embedded_mode_needs_no_server() {
    let dir = TempDir::new();
    let data = dir.path().join("data");
    let data = data.to_str().unwrap();
    assert_eq!(expect_success(&shell(&["--embedded", data], Some(SCHEMA))), "");
    let select = "SELECT * FROM app.users";
    assert_eq!(
        sort_rows(&expect_success(&shell(&["--embedded", data, "-e", select], None))),
        TABLE
    );
    // A server can serve the shell's data, and locks the shell out while it runs.
    let node = Node::start(Path::new(dir.path()), &[]);
    let address = node.address.to_string();
    assert_eq!(sort_rows(&expect_success(&shell(&[&address, "-e", select], None))), TABLE);
    let locked_out = shell(&["--embedded", data, "-e", select], None);
    assert_eq!(locked_out.status.code(), Some(1), "{}", text(&locked_out.stderr));
}

fn rows_of_error_file(path: &str) -> String {
    let content = std::fs::read_to_string(path).unwrap();
    content.split_inclusive('\n').filter(|line| !line.starts_with("#helenus: ")).collect()
}

#[test]
fn copy_round_trips_and_error_file_can_be_retried() {
    let dir = TempDir::new();
    let node = Node::start(dir.path(), &[]);
    let address = node.address.to_string();
    expect_success(&shell(&[&address], Some(SCHEMA)));
    let path_to = |name: &str| dir.path().join(name).display().to_string();
    let run = |statement: &str| shell(&[&address, "-k", "app", "-e", statement], None);
    let csv_rows: String = (100..20_100).map(|id| format!("{id},\"name, {id}\",\n")).collect();
    std::fs::write(path_to("many.csv"), csv_rows).unwrap();
    let summary = expect_success(&run(&format!(
        "COPY users (id, name, tags) FROM '{}'",
        path_to("many.csv")
    )));
    assert!(summary.starts_with("20000 rows imported"), "{summary}");

    let select = "SELECT count(*) FROM users";
    for (file, options) in
        [("out.csv", "WITH HEADER = true AND DELIMITER = '|'"), ("out.jsonl", "")]
    {
        let file = path_to(file);
        let summary = expect_success(&run(&format!("COPY users TO '{file}' {options}")));
        assert!(summary.starts_with("20003 rows exported"), "{summary}");
        expect_success(&run("TRUNCATE users"));
        let summary = expect_success(&run(&format!("COPY users FROM '{file}' {options}")));
        assert!(summary.starts_with("20003 rows imported"), "{summary}");
        assert!(expect_success(&run(select)).contains(" 20003\n"));
        let select = "SELECT * FROM users WHERE id IN (1, 2, 30)";
        assert_eq!(sort_rows(&expect_success(&run(select))), TABLE);
    }

    let error_file = path_to("failed.err");
    std::fs::write(path_to("bad.csv"), "1,Bob,{'x'}\nzwei,Zwei,\n3,Drei,{broken\n4,Vier\n")
        .unwrap();
    let copy = format!("COPY users FROM '{}' WITH ERRFILE = '{error_file}'", path_to("bad.csv"));
    let output = run(&copy);
    assert_eq!(output.status.code(), Some(1));
    assert!(text(&output.stdout).starts_with("1 row imported"), "{}", text(&output.stdout));
    assert!(text(&output.stderr).contains("id: 'zwei' is not a valid int"));
    let failed_rows = rows_of_error_file(&error_file);
    assert_eq!(failed_rows, "zwei,Zwei,\n3,Drei,{broken\n4,Vier\n");
    // Retrying the unmodified error file fails again and rotates the old file.
    let output = run(&format!("COPY users FROM '{error_file}' WITH ERRFILE = '{error_file}'"));
    assert!(text(&output.stdout).starts_with("0 rows imported"), "{}", text(&output.stdout));
    assert!(text(&output.stderr).contains("failed.err.1\n"), "{}", text(&output.stderr));
    for file in [path_to("failed.err"), path_to("failed.err.1")] {
        assert_eq!(rows_of_error_file(&file), failed_rows);
    }
    let fixed_rows =
        failed_rows.replace("zwei", "2").replace("{broken", "").replace("Vier", "Vier,");
    std::fs::write(path_to("fixed.csv"), fixed_rows).unwrap();
    let summary = expect_success(&run(&format!("COPY users FROM '{}'", path_to("fixed.csv"))));
    assert!(summary.starts_with("3 rows imported"), "{summary}");
}

#[test]
fn rejected_row_does_not_fail_its_batch() {
    let dir = TempDir::new();
    let node = Node::start(dir.path(), &["guardrails.column_value_size_fail_threshold=1KiB"]);
    let address = node.address.to_string();
    expect_success(&shell(&[&address], Some(SCHEMA)));
    let path_to = |name: &str| dir.path().join(name).display().to_string();
    let long_value = "x".repeat(2000);
    let name = |id| if id == 105 { long_value.as_str() } else { "short" };
    let rows: String = (100..120).map(|id| format!("{id},{},\n", name(id))).collect();
    std::fs::write(path_to("rows.csv"), rows).unwrap();
    let (file, errors) = (path_to("rows.csv"), path_to("rows.err"));
    let copy = format!("COPY app.users (id, name, tags) FROM '{file}' WITH ERRFILE = '{errors}'");
    let output = shell(&[&address, "-e", &copy], None);
    assert_eq!(output.status.code(), Some(1));
    assert!(text(&output.stdout).starts_with("19 rows imported"), "{}", text(&output.stdout));
    assert!(text(&output.stderr).contains("rows.csv:6: InvalidRequest"));
    assert_eq!(rows_of_error_file(&errors), format!("105,{long_value},\n"));
}

#[test]
fn copy_reads_stdin_and_multiple_files() {
    let dir = TempDir::new();
    let node = Node::start(dir.path(), &[]);
    let address = node.address.to_string();
    expect_success(&shell(&[&address], Some(SCHEMA)));
    let script = "TRUNCATE app.users;\nCOPY app.users (id, name) FROM STDIN;\n7,x\n8,y\n";
    let summary = expect_success(&shell(&[&address], Some(script)));
    assert!(summary.starts_with("2 rows imported"), "{summary}");

    let path_to = |name: &str| dir.path().join(name).display().to_string();
    let names = ["a.csv", "b.csv", "c.csv"].map(path_to);
    for (name, rows) in names.iter().zip(["1,one", "", "2,two\n3,three\n"]) {
        std::fs::write(name, format!("id,name\n{rows}")).unwrap();
    }
    let copy = format!("COPY app.users FROM '{}' WITH HEADER = true", names.join(","));
    let summary = expect_success(&shell(&[&address, "-e", &copy], None));
    assert!(summary.starts_with("3 rows imported"), "{summary}");
    let stdout = expect_success(&shell(&[&address, "-e", "SELECT id, name FROM app.users"], None));
    let expected = "
 id | name
----+-------
  1 |   one
  2 |   two
  3 | three
  7 |     x
  8 |     y

(5 rows)
";
    assert_eq!(sort_rows(&stdout), expected);
}

#[test]
fn copy_round_trips_special_values() {
    let dir = TempDir::new();
    let node = Node::start(dir.path(), &[]);
    let address = node.address.to_string();
    expect_success(&shell(&[&address], Some(SCHEMA)));
    let run = |text: &str| expect_success(&shell(&[&address, "-k", "app"], Some(text)));
    run("CREATE TYPE place (street text, tags frozen<list<text>>);
         CREATE TABLE odd (id int PRIMARY KEY, number double, home place, word text);
         INSERT INTO odd (id, number, word) VALUES (1, NaN, '\\N');
         INSERT INTO odd (id, number, home) VALUES (2, Infinity, {street: 'x', tags: null});
         INSERT INTO odd (id, number, home) VALUES (3, -Infinity, {street: null, tags: ['a']});
         INSERT INTO odd (id, word) VALUES (4, 'ends\r');
         INSERT INTO odd (id, word) VALUES (5, '5\" pipe');");
    let select = "SELECT * FROM odd;";
    let expected_rows = run(select);
    assert!(expected_rows.contains("ends\\r"), "{expected_rows}");
    for (file, options) in [("odd.csv", ""), ("null.csv", "WITH NULL = '\\N'"), ("odd.jsonl", "")] {
        let file = dir.path().join(file).display().to_string();
        run(&format!("COPY odd TO '{file}' {options};"));
        run("TRUNCATE odd;");
        run(&format!("COPY odd FROM '{file}' {options};"));
        assert_eq!(run(select), expected_rows, "{}", std::fs::read_to_string(file).unwrap());
    }
}

#[test]
fn null_elements_print_in_every_output_format() {
    let dir = TempDir::new();
    let node = Node::start(dir.path(), &[]);
    let address = node.address.to_string();
    expect_success(&shell(&[&address], Some(SCHEMA)));
    for format in ["table", "json", "csv"] {
        let select = "SELECT ttl(tags) FROM app.users WHERE id = 1";
        let stdout = expect_success(&shell(&[&address, "--output", format, "-e", select], None));
        assert!(stdout.contains("[null, null]"), "{format}: {stdout}");
    }
}

#[test]
fn reconnects_before_it_sends_a_statement_on_a_closed_connection() {
    let dir = TempDir::new();
    let node = Node::start(dir.path(), &[]);
    let address = node.address.to_string();
    let mut command = Command::new(env!("CARGO_BIN_EXE_helenus"));
    command.args(["shell", &address]).stdin(Stdio::piped());
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut stdin = child.stdin.take().unwrap();
    writeln!(stdin, "{SCHEMA}SELECT name FROM users WHERE id = 1;").unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines().map(Result::unwrap);
    assert!(lines.any(|line| line.contains("Ann")));
    helenus_ok(dir.path(), &["disablebinary"]);
    helenus_ok(dir.path(), &["enablebinary"]);
    writeln!(stdin, "SELECT name FROM users WHERE id = 30;").unwrap();
    drop(stdin);
    let rest: String = lines.collect();
    expect_success(&child.wait_with_output().unwrap());
    assert!(rest.contains("Zoë"), "{rest}");
}
