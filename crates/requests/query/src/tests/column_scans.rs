//! Filters and aggregates give the same results on column blocks as on rows.

use cql_lite::wire::QueryOptions;
use helenus_platform::random::{Random, SeededRandom};
use helenus_storage::{BlockLayout, Budget, Engine, JobKind, JobStep, Options};

use super::harness::TestNode;

const TABLE: &str = "CREATE TABLE t (k int, c int, s int STATIC, i int, b bigint, d double, \
    f float, t text, y tinyint, e date, m decimal, l set<int>, PRIMARY KEY (k, c))";
const COLUMNS: [&str; 9] = ["i", "b", "d", "f", "t", "y", "e", "m", "l"];

/// A selection, and the clauses that follow the filter.
const QUERIES: [(&str, &str); 24] = [
    ("k, c, s, i, d, t, l", ""),
    ("k, c", "PER PARTITION LIMIT 2"),
    ("count(*)", ""),
    ("k, c, t, count(i), avg(i), min(i), max(b), min(y), avg(b)", ""),
    ("sum(i)", ""),
    ("sum(f), min(d), max(d), max(t), min(e), approx_count_distinct(t)", ""),
    ("avg(m), count(l)", ""),
    ("sum(s), max(c), min(k), max(writetime(i))", ""),
    ("t, k, c, count(*), max(i)", "GROUP BY t"),
    ("d, count(*)", "GROUP BY d"),
    ("m, count(*)", "GROUP BY m"),
    ("y, k, t, avg(b)", "GROUP BY y, k, t"),
    ("k, s, c, count(*), sum(i)", "GROUP BY k"),
    ("k, count(*)", "GROUP BY k HAVING max(i) > 0 LIMIT 7"),
    ("k, c, max(i)", "GROUP BY k, c PER PARTITION LIMIT 3"),
    ("sum(m), min(m), max(m), sum(m * (1 - m)), avg(m + i), count(m / 3)", ""),
    (
        "count(*), max(i * i), min(b - y), max(d * f), min(f + i), max(CAST(m AS double)), max(-i)",
        "",
    ),
    ("sum(CAST(i AS bigint) * c), count(100 / y), min(t + 'x'), max(token(k))", ""),
    ("c / 8, s, k % 3, count(*), sum(m)", "GROUP BY c / 8, s, k % 3"),
    ("floor(to_timestamp(e), 900d), count(*)", "GROUP BY floor(to_timestamp(e), 900d)"),
    ("k, c, count(*), max(s)", "GROUP BY k, c LIMIT 50"),
    ("k, c, s, i, l", "ORDER BY i DESC LIMIT 10"),
    ("k, c, writetime(t)", "ORDER BY t, m DESC, c LIMIT 25"),
    ("k, c, d * 2 AS twice", "ORDER BY s DESC, twice, -c, (i + 1) * 2, token(k)"),
];

pub(super) fn pick<T: Copy>(random: &SeededRandom, choices: &[T]) -> T {
    choices[random.below(choices.len() as u64) as usize]
}

/// Returns a literal for `column` that is usually close to `level`, from -50 to 50.
fn literal(random: &SeededRandom, column: &str, level: i64) -> String {
    let number = level + random.below(3) as i64;
    match (column, random.next_bool(0.02)) {
        ("i", true) => pick(random, &["blob_as_int(0x)", "2147483647", "-2147483648"]).into(),
        ("b", true) => pick(random, &[i64::MIN, i64::MAX]).to_string(),
        ("d", true) => pick(random, &["NaN", "-0.0", "-Infinity", "-0.1234567891"]).into(),
        ("t", true) => "''".into(),
        ("d" | "f", _) => format!("{number}.25"),
        ("t", _) => format!("'{}'", number / 8),
        ("e", _) => format!("'{}-01-01'", 1970 + number),
        ("m", _) => format!("{}.{}", number / 8, pick(random, &["0", "00"])),
        ("l", _) => format!("{{{number}}}"),
        _ => number.to_string(),
    }
}

fn predicate(random: &SeededRandom) -> String {
    let column = pick(random, &["i", "i", "b", "d", "d", "f", "t", "y", "e", "m", "s", "c"]);
    let value = || literal(random, column, random.below(100) as i64 - 50);
    match random.below(12) {
        0 if column != "c" => format!("{column} IS {}NULL", pick(random, &["", "NOT "])),
        1 => format!("{column} IN ({}, {})", value(), value()),
        2 | 3 => format!("({} OR {})", predicate(random), predicate(random)),
        4 => format!("l CONTAINS {}", random.below(50)),
        _ => format!("{column} {} {}", pick(random, &["<", "<=", "=", ">=", ">"]), value()),
    }
}

fn writes(random: &SeededRandom, partition: u64) -> Vec<String> {
    let level = random.below(100) as i64 - 50;
    let row_count = if partition.is_multiple_of(4) { 40 } else { 2 };
    let statement = |_| {
        let row = random.below(row_count);
        let value = |column| {
            if random.next_bool(0.05) { "null".to_owned() } else { literal(random, column, level) }
        };
        match random.below(100) {
            0 => format!("DELETE FROM t WHERE k = {partition} AND c > {row} AND c < {}", row + 4),
            1 => format!("DELETE FROM t WHERE k = {partition} AND c = {row}"),
            2 | 3 => format!("UPDATE t SET s = {level} WHERE k = {partition}"),
            4..10 => format!("UPDATE t SET i = {} WHERE k = {partition} AND c = {row}", value("i")),
            _ => {
                let values = COLUMNS.map(value).join(", ");
                format!(
                    "INSERT INTO t (k, c, {}) VALUES ({partition}, {row}, {values})",
                    COLUMNS.join(", ")
                )
            }
        }
    };
    (0..row_count).map(statement).collect()
}

pub(super) fn flush(engine: &Engine) {
    engine.flush(None).unwrap();
    while let Some(mut job) = engine.next_job(JobKind::Flush) {
        while job.step(&mut Budget::new(1000)).unwrap() != JobStep::Done {}
    }
}

/// Returns the rows of all pages, or the error.
pub(super) fn select(
    node: &TestNode,
    query: &str,
    page_size: i32,
) -> Result<Vec<Vec<String>>, String> {
    let prepared = node.prepare(query).map_err(|error| error.message)?;
    let mut rows = Vec::new();
    let mut paging_state = None;
    loop {
        let options = QueryOptions {
            page_size: Some(page_size),
            paging_state: paging_state.as_deref(),
            ..QueryOptions::default()
        };
        let result = node.execute(&prepared, &options).map_err(|error| error.message)?;
        rows.extend(result.literals());
        paging_state = result.rows().unwrap().metadata.paging_state.clone();
        if paging_state.is_none() {
            return Ok(rows);
        }
    }
}

#[test]
fn results_do_not_depend_on_the_layout() {
    let random = SeededRandom::new(1);
    let nodes = [BlockLayout::Rows, BlockLayout::Columns].map(|block_layout| {
        let node = TestNode::with_engine(Options { block_layout, ..Options::new("/engine") });
        node.create_keyspace();
        let compression = "{'class': 'LZ4Compressor', 'chunk_length_in_kb': 2}";
        node.run(&format!("{TABLE} WITH compression = {compression}")).unwrap();
        node
    });
    // The clocks of the nodes advance with their work, which differs.
    let mut timestamps = 1..;
    let mut run = |statement: &str| {
        let options = QueryOptions { timestamp: timestamps.next(), ..QueryOptions::default() };
        for node in &nodes {
            node.execute(&node.prepare(statement).unwrap(), &options).unwrap();
        }
    };
    let mut answered = 0;
    let mut overflows = 0;
    for round in 0..4 {
        for partition in (0..48).filter(|_| round == 0 || random.next_bool(0.2)) {
            writes(&random, partition).iter().for_each(|statement| run(statement));
        }
        match round {
            0 | 1 => nodes.iter().for_each(|node| flush(node.services.replica.engine())),
            2 => {}
            _ => ["ALTER TABLE t DROP y", "ALTER TABLE t ADD y tinyint"]
                .into_iter()
                .for_each(&mut run),
        }
        for (selection, clauses) in QUERIES.repeat(10) {
            let filter = match random.below(5) {
                0 => String::new(),
                1 => format!("WHERE {} AND {}", predicate(&random), predicate(&random)),
                _ => format!("WHERE {}", predicate(&random)),
            };
            let partitions = pick(&random, &["", "", "", "k = 4", "k IN (0, 1, 8, 12)"]);
            let filter = match filter.strip_prefix("WHERE ") {
                _ if partitions.is_empty() => filter,
                Some(filter) => format!("WHERE {partitions} AND {filter}"),
                None => format!("WHERE {partitions}"),
            };
            let query = format!("SELECT {selection} FROM t {filter} {clauses} ALLOW FILTERING");
            let page_size = pick(&random, &[5, 5000]);
            let by_columns = select(&nodes[1], &query, page_size);
            let by_rows = if selection.contains("count(") || selection.contains("sum(") {
                // With an aggregate of a collection, all inputs are evaluated row by row.
                let query = query.replace(" FROM t ", ", count(l) FROM t ");
                let without_last = |row: Vec<String>| row[..row.len() - 1].to_vec();
                let rows = select(&nodes[0], &query, page_size);
                rows.map(|rows| rows.into_iter().map(without_last).collect())
            } else {
                select(&nodes[0], &query, page_size)
            };
            assert_eq!(by_columns, by_rows, "{query}");
            answered += usize::from(by_rows.is_ok());
            overflows += usize::from(by_rows.is_err_and(|error| error.contains("overflows")));
        }
    }
    assert!(answered > 800 && overflows > 0, "{answered}, {overflows}");
    let skipped = nodes[1].services.replica.engine().metrics().column_blocks_skipped.get();
    assert!(skipped > 500, "{skipped}");
}
