//! Text and vector searches on one node, against an exhaustive model.

use std::collections::BTreeMap;

use helenus_platform::random::{Random, SeededRandom};
use helenus_storage::Options;

use super::column_scans::{flush, select};
use super::harness::TestNode;

const TABLE: &str = "CREATE TABLE t (k int, c int, s int STATIC, n int, u int, body text, \
    v vector<float, 2>, PRIMARY KEY (k, c))";
const WORDS: [&str; 8] = ["the", "red", "green", "blue", "fox", "dog", "runs", "sleeps"];
const PARTITIONS: u64 = 60;

fn node(statements: &[&str]) -> TestNode {
    // A file has several segments, and its vectors spill.
    let node =
        TestNode::with_engine(Options { index_segment_bytes: 6 << 10, ..Options::new("/e") });
    node.create_keyspace();
    for statement in [TABLE].iter().chain(statements) {
        node.run(statement).unwrap();
    }
    node
}

fn indexed_node() -> TestNode {
    node(&[
        "CREATE CUSTOM INDEX ON t (body) USING 'fulltext_index'",
        "CREATE CUSTOM INDEX ON t (v, n, s) USING 'vector_index' \
         WITH OPTIONS = {'similarity_function': 'euclidean'}",
    ])
}

fn rows(node: &TestNode, query: &str) -> String {
    let rows = select(node, query, 2).unwrap_or_else(|error| panic!("{query}: {error}"));
    rows.iter().map(|row| row.join(" ")).collect::<Vec<_>>().join("; ")
}

#[derive(Clone, Default)]
struct Row {
    n: Option<u64>,
    u: Option<u64>,
    body: Vec<&'static str>,
    /// The first component of the vector, which no other row has.
    v: Option<u64>,
}

#[derive(Default)]
struct Model {
    rows: BTreeMap<(u64, u64), Row>,
    statics: BTreeMap<u64, u64>,
    writes: u64,
}

type Rank<'a> = &'a dyn Fn(&Row) -> Option<u64>;
type Test = Box<dyn Fn((u64, u64), Option<u64>, &Row) -> bool>;

impl Model {
    /// Most writes set all columns, and the others one.
    fn write(&mut self, random: &SeededRandom) -> String {
        self.writes += 1;
        let key @ (k, c) = (random.below(PARTITIONS), random.below(8));
        let kind = random.below(20);
        if kind == 0 {
            self.rows.remove(&key);
            return format!("DELETE FROM t WHERE k = {k} AND c = {c}");
        }
        if kind == 1 {
            self.statics.insert(k, c);
            return format!("UPDATE t SET s = {c} WHERE k = {k}");
        }
        let row = self.rows.entry(key).or_default();
        let mut assignments = Vec::new();
        if kind == 2 || kind > 4 {
            let [n, u] = [random.below(1000), random.below(10)];
            (row.n, row.u) = (Some(n), Some(u));
            assignments.push(format!("n = {n}, u = {u}"));
        }
        if kind == 3 || kind > 4 {
            row.body = (0..random.below(6)).map(|_| WORDS[random.below(8) as usize]).collect();
            assignments.push(format!("body = '{}'", row.body.join(" ")));
        }
        if kind >= 4 {
            let v = self.writes * 7919 % 10_007;
            row.v = Some(v);
            assignments.push(format!("v = [{v}, 0]"));
        }
        format!("UPDATE t SET {} WHERE k = {k} AND c = {c}", assignments.join(", "))
    }

    fn matching(&self, test: &Test) -> Vec<((u64, u64), &Row)> {
        let rows = self.rows.iter().map(|(key, row)| (*key, row));
        rows.filter(|(key, row)| test(*key, self.statics.get(&key.0).copied(), row)).collect()
    }
}

fn random_filter(random: &SeededRandom) -> (String, Test) {
    let x = random.below(8);
    let n = [3, 30, 300, 990][random.below(4) as usize];
    let below = move |row: &Row| row.n.is_some_and(|value| value < n);
    let (first, second) =
        (WORDS[1 + random.below(7) as usize], WORDS[1 + random.below(7) as usize]);
    let has = |row: &Row, word| row.body.contains(&word);
    match random.below(11) {
        0 => (format!("n < {n}"), Box::new(move |_, _, row| below(row))),
        1 => {
            (format!("s = {x} AND n < {n}"), Box::new(move |_, s, row| s == Some(x) && below(row)))
        }
        2 => (format!("u = {x}"), Box::new(move |_, _, row| row.u == Some(x))),
        3 => (format!("c = {x}"), Box::new(move |(_, c), _, _| c == x)),
        4 => (format!("k IN ({x}, 20)"), Box::new(move |(k, _), _, _| k == x || k == 20)),
        5 => (
            format!("(s = {x} OR u = 1)"),
            Box::new(move |_, s, row| s == Some(x) || row.u == Some(1)),
        ),
        6 => (
            format!("s IN ({x}, 1) AND u IS NOT NULL"),
            Box::new(move |_, s, row| (s == Some(x) || s == Some(1)) && row.u.is_some()),
        ),
        7 => (
            format!("BM25(body, '{first} the {second}') > 0"),
            Box::new(move |_, _, row| has(row, first) || has(row, second)),
        ),
        8 => (
            format!("body : '{first} {second}' AND n < {n}"),
            Box::new(move |_, _, row| has(row, first) && has(row, second) && below(row)),
        ),
        9 => (
            format!("BM25(body, '\"{first} {second}\"') > 0"),
            Box::new(move |_, _, row| row.body.windows(2).any(|pair| pair == [first, second])),
        ),
        _ => ("c >= 0".to_owned(), Box::new(|_, _, _| true)),
    }
}

#[test]
fn searches_agree_with_a_model_through_partial_updates_and_flushes() {
    let node = indexed_node();
    let random = SeededRandom::new(1);
    let mut model = Model::default();
    let (mut wanted, mut found) = (0, 0);
    for round in 0..8 {
        for _ in 0..if round == 0 { 900 } else { 60 } {
            node.run(&model.write(&random)).unwrap();
        }
        if round % 2 == 0 {
            flush(node.services.replica.engine());
        }
        for _ in 0..40 {
            let (filter, test) = random_filter(&random);
            let matching = model.matching(&test);
            let keys = |query: &str| -> Vec<(u64, u64)> {
                let rows =
                    select(&node, query, 7).unwrap_or_else(|error| panic!("{query}: {error}"));
                rows.iter().map(|row| (row[0].parse().unwrap(), row[1].parse().unwrap())).collect()
            };
            if filter.contains("body") {
                let mut keys = keys(&format!("SELECT k, c FROM t WHERE {filter}"));
                keys.sort_unstable();
                assert!(keys.iter().eq(matching.iter().map(|(key, _)| key)), "{filter}");
            }
            let search = |order| {
                keys(&format!(
                    "SELECT k, c FROM t WHERE {filter} ORDER BY {order} LIMIT 3 ALLOW FILTERING"
                ))
            };
            let target = random.below(10_000);
            let distance = |row: &Row| Some((4 * row.v?).abs_diff(4 * target + 1));
            // With one term, more occurrences and then fewer other terms score higher.
            let relevance = |row: &Row| {
                let count = row.body.iter().filter(|word| **word == "fox").count() as u64;
                let length = row.body.iter().filter(|word| **word != "the").count() as u64;
                (count > 0).then(|| 1000 * (7 + 10 * length) / count)
            };
            let orders: [(String, Rank<'_>); 2] = [
                (format!("v ANN OF [{target}.25, 0]"), &distance),
                ("BM25(body, 'Fox')".to_owned(), &relevance),
            ];
            for (order, rank) in orders {
                let ranks: BTreeMap<_, _> =
                    matching.iter().filter_map(|(key, row)| Some((*key, rank(row)?))).collect();
                let mut best: Vec<u64> = ranks.values().copied().collect();
                best.sort_unstable();
                best.truncate(3);
                let result = search(order.clone());
                assert_eq!(result.len(), best.len(), "{filter} {order}");
                wanted += best.len();
                found += result.iter().filter(|key| ranks[*key] <= best[best.len() - 1]).count();
            }
        }
    }
    assert!(found * 100 >= wanted * 99, "{found} of {wanted}");
}

#[test]
fn new_vectors_of_matching_rows_are_found_among_rows_without_the_filtered_column() {
    let node = indexed_node();
    let engine = node.services.replica.engine();
    for k in 0..100 {
        node.run(&format!("INSERT INTO t (k, c, n, v) VALUES ({k}, 0, 1, [{k}, 0])")).unwrap();
    }
    flush(engine);
    for k in 0..1000 {
        node.run(&format!("UPDATE t SET v = [{}, 0] WHERE k = {k} AND c = 0", (99 - k) * 3))
            .unwrap();
    }
    flush(engine);
    let query = "SELECT k FROM t WHERE n = 1 ORDER BY v ANN OF [1, 0] LIMIT 2";
    assert_eq!(rows(&node, query), "99; 98");
}

#[test]
fn scores_are_those_of_bm25() {
    let node = node(&["CREATE CUSTOM INDEX ON t (body) USING 'fulltext_index' \
        WITH OPTIONS = {'analyzer': 'english', 'positions': 'true'}"]);
    for (c, body) in
        ["Running dogs", "The king of dogs runs and runs", "A cat", ""].iter().enumerate()
    {
        node.run(&format!("INSERT INTO t (k, c, body) VALUES (1, {c}, '{body}')")).unwrap();
    }
    for _ in 0..2 {
        // ln(1.6) × 2.2 f / (f + 1.2 (0.25 + 0.75 length / (7 / 3))), for f and length 2 and 4, or 1 and 2.
        let query = "SELECT c, CAST(1000 * BM25(body, 'run') AS int) FROM t";
        assert_eq!(rows(&node, query), "0 499; 1 538; 2 0; 3 0");
        assert_eq!(
            rows(&node, &format!("{query} ORDER BY BM25(body, 'run') LIMIT 9")),
            "1 538; 0 499"
        );
        for (filter, expected) in [
            ("BM25(body, 'cats dog') > 0", "3"),
            ("body : 'dog king'", "1"),
            ("BM25(body, '\"king in dog\"') > 0", "1"),
            ("BM25(body, '\"king dog\" \"dogs running') > 0", "1"),
            ("BM25(body, '\"dogs king\"') > 0", "0"),
            ("BM25(body, 'the') > 0", "0"),
            ("body : '' AND body : 'cat'", "0"),
            ("body : 'dog' AND body = 'Running dogs' ALLOW FILTERING", "1"),
        ] {
            assert_eq!(
                rows(&node, &format!("SELECT count(*) FROM t WHERE {filter}")),
                expected,
                "{filter}"
            );
        }
        flush(node.services.replica.engine());
    }
}

#[test]
fn bad_searches_are_rejected_by_name() {
    let node = indexed_node();
    node.run("ALTER TABLE t ADD title text").unwrap();
    let create = "CREATE CUSTOM INDEX ON t (title) USING";
    let long_query = format!("SELECT k FROM t WHERE body : '{}'", "x ".repeat(1025));
    for (statement, message) in [
        (
            &*format!("{create} 'fulltext_index' WITH OPTIONS = {{'analyzer': 'elvish'}}"),
            "'elvish'",
        ),
        (&format!("{create} 'fulltext_index' WITH OPTIONS = {{'ascii': 'yes'}}"), "'ascii'"),
        (
            &format!("{create} 'fulltext_index' WITH OPTIONS = {{'normalize': 'true'}}"),
            "'normalize'",
        ),
        (&format!("{create} 'sai' WITH OPTIONS = {{'index_analyzer': '{{}}'}}"), "use one of"),
        ("CREATE CUSTOM INDEX ON t (u) USING 'fulltext_index'", "but u is not one"),
        (
            "CREATE INDEX ON t (body) USING 'sai' WITH OPTIONS = {'index_analyzer': 'simple'}",
            "already",
        ),
        ("SELECT k FROM t WHERE title : 'a'", "(title) USING 'fulltext_index'"),
        ("SELECT k FROM t WHERE BM25(body, 'a') > 1", "must be `> 0`"),
        ("SELECT k FROM t WHERE body : null", "null value"),
        ("SELECT k FROM t WHERE body : 'a' AND body = 'a'", "ALLOW FILTERING"),
        ("SELECT k FROM t WHERE u = 1 ORDER BY BM25(body, 'a') LIMIT 1", "ALLOW FILTERING"),
        ("SELECT k FROM t ORDER BY BM25(body, 'a')", "must have a limit"),
        ("SELECT k FROM t ORDER BY BM25(body, 'a') ASC LIMIT 1", "remove ASC"),
        ("SELECT max(BM25(body, 'a')) FROM t", "cannot be combined with aggregates"),
        ("DELETE FROM t WHERE k = 1 AND body : 'a'", "Non PRIMARY KEY"),
        (&long_query, "at most 1024 words"),
    ] {
        let error = node.run(statement).unwrap_err();
        assert!(error.message.contains(message), "{statement}: {error}");
    }
}
