//! COPY keeps or computes the times of rows, and continues an unfinished import.

use std::process::{Child, Command, Stdio};
use std::time::Duration;

use helenus_launcher::binary;
use serde_json::{Value, json};

use crate::copy::Fixture;

fn only_row(fixture: &Fixture, select: &str) -> Value {
    serde_json::from_str(&fixture.run(select)).unwrap()
}

fn assert_near(ttl: &Value, expected: i64) {
    assert!(
        (expected - 300..=expected + 2).contains(&ttl.as_i64().unwrap()),
        "{ttl} for {expected}"
    );
}

#[test]
fn export_carries_the_times_of_each_value() {
    let columns = "(k int PRIMARY KEY, a text, b text, m map<int, text>)";
    let fixture = Fixture::new(columns);
    fixture.run(
        "INSERT INTO k.t (k, a, m) VALUES (1, 'a', {1: 'x'}) USING TIMESTAMP 1000 AND TTL 5000;
         UPDATE k.t USING TIMESTAMP 2000 SET b = 'b', m[2] = 'y' WHERE k = 1",
    );
    let parquet = cfg!(feature = "parquet").then_some("t.parquet");
    for file in ["t.csv", "t.jsonl"].into_iter().chain(parquet) {
        fixture.run(&format!(
            "COPY k.t TO '{file}' WITH PRESERVE = 'WRITETIME, TTL'; DROP TABLE IF EXISTS k.u; \
             CREATE TABLE k.u {columns} WITH default_time_to_live = 90000; COPY k.u FROM '{file}'"
        ));
        let times = "SELECT writetime(a) AS a, writetime(b) AS b, writetime(m) AS m FROM k.u";
        assert_eq!(only_row(&fixture, times), json!({"a": 1000, "b": 2000, "m": [1000, 2000]}));
        let ttls = only_row(&fixture, "SELECT ttl(a) AS a, ttl(b) AS b, ttl(m) AS m FROM k.u");
        assert_near(&ttls["a"], 5000);
        assert_near(&ttls["m"][0], 5000);
        assert!(ttls["b"].is_null() && ttls["m"][1].is_null(), "{ttls}");

        // The old file undoes neither a later write nor a deletion.
        fixture.run(&format!(
            "UPDATE k.u SET a = 'new', b = null WHERE k = 1; COPY k.u FROM '{file}'"
        ));
        assert_eq!(only_row(&fixture, "SELECT a, b FROM k.u"), json!({"a": "new", "b": null}));
    }
}

#[test]
fn values_that_expired_since_the_export_stay_expired() {
    let fixture = Fixture::new("(k int PRIMARY KEY, v text)");
    let an_hour_ago = (jiff::Timestamp::now().as_second() - 3600) * 1_000;
    let rows =
        format!("k,v,ttl(v),export_time()\n1,gone,60,{an_hour_ago}\n2,kept,9000,{an_hour_ago}\n");
    fixture.write("t.csv", rows);
    assert!(fixture.run("COPY k.t FROM 't.csv'").contains("1 row had already expired"));
    assert_near(&only_row(&fixture, "SELECT ttl(v) AS v FROM k.t")["v"], 5400);
}

#[test]
fn columns_and_times_are_computed_from_fields() {
    let fixture = Fixture::new("(day date, at timestamp, mm int, PRIMARY KEY (day, at))");
    let at =
        jiff::Timestamp::from_second(jiff::Timestamp::now().as_second() - 21 * 86_400).unwrap();
    fixture.write("t.csv", format!("at,cm\n{at},4\n2001-02-03T04:05:06Z,5\n{at},2147483647\n"));
    let copy = "COPY k.t (at, cm int) FROM 't.csv' SET day = to_date(at), mm = cm * 10 \
                USING TIMESTAMP at AND TTL at + 30d";
    fixture.expect(copy, false, "t.csv:4: mm: ");
    let row = only_row(&fixture, "SELECT day, mm, writetime(mm) AS w, ttl(mm) AS t FROM k.t");
    assert_eq!(row["day"], at.strftime("%F").to_string());
    assert_eq!((&row["mm"], &row["w"]), (&json!(40), &json!(at.as_microsecond())));
    assert_near(&row["t"], 9 * 86_400);

    fixture.expect("COPY k.t (at, cm) FROM 't.csv' SET mm = cm * 10", false, "gives it a type");
    fixture.expect("COPY k.t (at, mm) FROM 't.csv' SET day = to_date(ta)", false, "the field ta");
}

/// Starts a slow import, and returns once it has saved its position after some rows.
fn start_slow_import(fixture: &Fixture) -> Child {
    let mut command = Command::new(binary());
    let copy = "COPY k.t FROM 't.csv' WITH INGESTRATE = 100";
    command.args(["shell", &fixture.node.address.to_string(), "-e", copy]);
    let mut shell = command.current_dir(fixture.dir.path()).stdout(Stdio::null()).spawn().unwrap();
    let has_progress = |entry: std::io::Result<std::fs::DirEntry>| {
        let path = entry.unwrap().path();
        path.extension().is_some_and(|extension| extension == "resume")
            && std::fs::read_to_string(path).is_ok_and(|saved| !saved.contains("\"done\":0"))
    };
    while !std::fs::read_dir(fixture.dir.path()).unwrap().any(has_progress) {
        assert!(shell.try_wait().unwrap().is_none(), "the import saved no position");
        std::thread::sleep(Duration::from_millis(10));
    }
    shell
}

fn kill(mut shell: Child) {
    shell.kill().unwrap();
    shell.wait().unwrap();
}

const SLOW_ROWS: u64 = 6_000;

fn numbered_rows() -> String {
    (0..SLOW_ROWS).map(|k| format!("{k},1\n")).collect()
}

#[test]
fn killed_import_resumes() {
    let fixture = Fixture::new("(k int PRIMARY KEY, v int)");
    fixture.write("t.csv", numbered_rows());
    kill(start_slow_import(&fixture));
    fixture.run("UPDATE k.t SET v = 2 WHERE k = 0; COPY k.t FROM 't.csv' WITH RESUME = true");
    let rows = fixture.run("COPY k.t TO STDOUT");
    assert_eq!(rows.lines().count() as u64, SLOW_ROWS);
    assert!(rows.lines().any(|line| line == "0,2"));

    kill(start_slow_import(&fixture));
    fixture.write("t.csv", "1,1\n");
    fixture.expect("COPY k.t FROM 't.csv' WITH RESUME = true", false, "have changed");
}

#[test]
fn increments_are_never_sent_twice() {
    let fixture = Fixture::new("(k int PRIMARY KEY, n counter)");
    fixture.write("t.csv", numbered_rows());
    kill(start_slow_import(&fixture));
    fixture.expect("COPY k.t FROM 't.csv'", false, "count them twice");
    fixture.shell(&["-e", "COPY k.t FROM 't.csv' WITH RESUME = true"], b"");
    let counted = fixture.run("COPY k.t TO STDOUT");
    assert!(counted.lines().all(|line| line.ends_with(",1")));
    let doubtful = std::fs::read_to_string(fixture.dir.path().join("import_k_t.err"));
    let doubtful = doubtful.unwrap_or_default();
    let known: std::collections::HashSet<&str> = counted.lines().chain(doubtful.lines()).collect();
    assert!(numbered_rows().lines().all(|line| known.contains(line)));
    assert!(doubtful.lines().count() < 100, "{doubtful}");
}

#[test]
fn elements_with_their_own_ttls_replace_the_collection() {
    let fixture = Fixture::new(
        "(k int, c int, l list<int>, s set<int>, z list<int> STATIC, PRIMARY KEY (k, c))",
    );
    fixture.run(
        "INSERT INTO k.t (k, c, l, s, z) VALUES (1, 1, [1], {1}, [1]); INSERT INTO k.t (k, c) VALUES (1, 2);
         UPDATE k.t USING TTL 9000 SET l = l + [2], s = s + {2}, z = z + [2] WHERE k = 1 AND c = 1",
    );
    let rows = fixture.run("SELECT * FROM k.t");
    fixture.run("COPY k.t TO 't.csv' WITH PRESERVE = 'TTL'");
    fixture.run("UPDATE k.t SET s = {99} WHERE k = 1 AND c = 1; COPY k.t FROM 't.csv'");
    assert_eq!(fixture.run("SELECT * FROM k.t"), rows);
    assert_near(&only_row(&fixture, "SELECT ttl(l) AS l FROM k.t LIMIT 1")["l"][1], 9000);
}

#[test]
fn later_line_wins_among_equal_write_times() {
    let fixture = Fixture::new(
        "(k int, c int, v text, s text STATIC, l list<int> STATIC, PRIMARY KEY (k, c))",
    );
    let lines = "1,1,z,z,[1],5\n1,2,z,a,[2],5\n1,3,z,a,[2],5\n\
                 2,1,z,,,5\n2,1,y,,,5\n2,1,a,,,6\n3,1,a,,,6\n3,1,z,,,5\n3,1,y,,,5\n";
    fixture.write("t.csv", lines);
    for _ in 0..2 {
        fixture.run("COPY k.t (k, c, v, s, l, w bigint) FROM 't.csv' USING TIMESTAMP w");
        let statics = "SELECT s, l, writetime(v) AS w FROM k.t WHERE k = 1 AND c = 3";
        assert_eq!(only_row(&fixture, statics), json!({"s": "a", "l": [2], "w": 5}));
        assert_eq!(fixture.run("COPY (SELECT v FROM k.t WHERE k IN (2, 3)) TO STDOUT"), "a\na\n");
    }
}
