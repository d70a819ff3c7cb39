//! Generated queries, whose answers must not depend on indexes, flushes, compactions or aliases.

use std::ops::Range;

use helenus_platform::random::{Random, SeededRandom};
use helenus_storage::{BlockLayout, Budget, JobKind, JobStep, Options};

use super::column_scans::{flush, pick, select};
use super::harness::TestNode;

const SEEDS: Range<u64> = 0..4;
const COLUMNS: &str = "(k int, j int, a int, b int, s int STATIC, v int, w text, \
    m map<int, int>, e set<int>, PRIMARY KEY ((k, j), a, b))";
const INDEX_TARGETS: [&str; 9] = ["j", "a", "b", "s", "v", "w", "KEYS(m)", "ENTRIES(m)", "e"];
const SCOPES: [&str; 8] = [
    "",
    "",
    "k = 0 AND j = 1",
    "k = 1 AND j = 0",
    "k = 2 AND j = 0",
    "k IN (0, 1, 3) AND j IN (0, 1)",
    "k IN (1, 2)",
    "token(k, j) > 0",
];

type Rows = Vec<Vec<String>>;

/// Tables with the same rows. The first has no index, the last has all, and the others have one.
struct Tables {
    node: TestNode,
    random: SeededRandom,
    names: Vec<String>,
}

impl Tables {
    fn new(seed: u64) -> Tables {
        let random = SeededRandom::new(seed);
        let is_columnar = seed.is_multiple_of(2);
        let block_layout = if is_columnar { BlockLayout::Columns } else { BlockLayout::Rows };
        let node = TestNode::with_engine(Options { block_layout, ..Options::new("/engine") });
        node.create_keyspace();
        let [a, b] = [(); 2].map(|()| pick(&random, &["ASC", "DESC"]));
        let mut index_sets = vec![&[][..]];
        index_sets.extend(INDEX_TARGETS.chunks(1));
        index_sets.push(&INDEX_TARGETS);
        let mut names = Vec::new();
        for (number, targets) in index_sets.into_iter().enumerate() {
            let name = format!("t{number}");
            let order = format!("CLUSTERING ORDER BY (a {a}, b {b})");
            node.run(&format!("CREATE TABLE {name} {COLUMNS} WITH {order}")).unwrap();
            for target in targets {
                let class = pick(&random, &["", "USING 'sai'"]);
                node.run(&format!("CREATE INDEX ON {name} ({target}) {class}")).unwrap();
            }
            names.push(name);
        }
        Tables { node, random, names }
    }

    fn write(&self, count: usize) {
        for _ in 0..count {
            let statement = random_write(&self.random);
            for name in &self.names {
                self.node.run(&statement.replace('$', name)).unwrap();
            }
        }
    }

    fn compact(&self) {
        let engine = self.node.services.replica.engine();
        let schema = self.node.services.metadata.schema();
        for name in &self.names {
            engine.compactions().compact(schema.table("ks", name).unwrap().id).unwrap();
        }
        let mut jobs = 0;
        while let Some(mut job) = engine.next_job(JobKind::Compaction) {
            while job.step(&mut Budget::new(1000)).unwrap() != JobStep::Done {}
            jobs += 1;
        }
        assert!(jobs >= self.names.len(), "{jobs} compactions");
    }

    /// Writes rows to SSTables and memtables. Calls `check` then, and after a flush and a compaction.
    fn at_each_stage(&self, mut check: impl FnMut(&str)) {
        self.write(120);
        flush(self.node.services.replica.engine());
        self.write(40);
        check("before the flush");
        flush(self.node.services.replica.engine());
        check("after the flush");
        self.compact();
        check("after the compaction");
    }

    /// Returns the rows of all pages. `$` stands for the table.
    fn select(&self, table: &str, query: &str) -> Result<Rows, String> {
        let query = format!("{} ALLOW FILTERING", query.replace('$', table));
        select(&self.node, &query, pick(&self.random, &[2, 7, 5000]))
    }
}

/// Partitions with `k = 3` never have rows, and those with `k = 4` no static row.
fn random_write(random: &SeededRandom) -> String {
    let number = || random.below(3);
    let partition = format!("k = {} AND j = {}", pick(random, &[0, 1, 2, 4]), random.below(2));
    let row = format!("{partition} AND a = {} AND b = {}", number(), number());
    let (v, w) = (number(), number());
    match random.below(24) {
        0 => format!("DELETE FROM $ WHERE {partition} AND a >= {}", number()),
        1 => format!("DELETE FROM $ WHERE {row}"),
        2 => format!("DELETE {} FROM $ WHERE {row}", pick(random, &["v", "w", "m", "e"])),
        3 => format!("DELETE s FROM $ WHERE {partition}"),
        4 => format!("UPDATE $ SET s = {v} WHERE k = 3 AND j = {}", random.below(2)),
        5..8 => format!("UPDATE $ SET s = {v} WHERE k = {} AND j = {w}", random.below(4)),
        8..11 => format!("UPDATE $ SET v = {v} WHERE {row}"),
        11..14 => format!("UPDATE $ SET m[{v}] = {w}, e += {{{v}}} WHERE {row}"),
        _ => format!(
            "UPDATE $ SET v = {v}, w = '{w}', m = {{{w}: {v}}}, e = {{{}}} WHERE {row}",
            number()
        ),
    }
}

fn random_relation(random: &SeededRandom) -> String {
    let column = pick(random, &["j", "a", "b", "s", "s", "v", "v", "w"]);
    let value = || match (column, random.below(3)) {
        ("w", number) => format!("'{number}'"),
        (_, number) => number.to_string(),
    };
    let key = random.below(3);
    match random.below(16) {
        0 => format!("{column} IS NULL"),
        1 => format!("{column} IS NOT NULL"),
        2 => format!("{column} IN ({}, {})", value(), value()),
        3 => format!("m CONTAINS KEY {key}"),
        4 => format!("m[{key}] = {}", random.below(3)),
        5 => format!("e {}CONTAINS {key}", pick(random, &["", "", "NOT "])),
        6..9 => format!("{column} {} {}", pick(random, &["<", "<=", ">", ">=", "!="]), value()),
        _ => format!("{column} = {}", value()),
    }
}

fn random_condition(random: &SeededRandom) -> String {
    let first = random_relation(random);
    match random.below(8) {
        0 => format!("({first} OR {})", random_relation(random)),
        1 | 2 => format!("{first} AND {}", random_relation(random)),
        _ => first,
    }
}

fn where_clause(scope: &str, condition: &str) -> String {
    if scope.is_empty() {
        return format!("WHERE {condition}");
    }
    format!("WHERE {scope} AND {condition}")
}

/// A query in whose clauses `#n` stands for the selector at that index.
struct Query {
    is_distinct: bool,
    selectors: &'static [&'static str],
    clauses: String,
}

impl Query {
    fn random(random: &SeededRandom) -> Query {
        const ROWS: &[&str] = &["k", "j", "a", "b", "s", "v", "w", "v + b"];
        const GROUPS: &[&str] = &["k", "j", "a", "b", "s", "v", "count(*)", "sum(v)"];
        let direction = || pick(random, &["ASC", "DESC"]);
        let order = match random.below(8) {
            0 | 1 => String::new(),
            2..5 => format!("ORDER BY #2 {}", direction()),
            5 => format!("ORDER BY #2 {}, #3 {}", direction(), direction()),
            _ => format!("ORDER BY #{} {}", 3 + random.below(5), direction()),
        };
        let limit = pick(random, &["", "LIMIT 1", "LIMIT 4"]);
        let filter = where_clause(pick(random, &SCOPES), &random_condition(random));
        let (is_distinct, selectors, rest) = match random.below(12) {
            0 => (true, &["k", "j", "s"][..], String::new()),
            1 => (false, &["count(*)", "max(s)", "sum(v)"][..], String::new()),
            2..6 => {
                let key = pick(random, &["#0, #1", "#0, #1, #2", "#0, #1, #2", "#2", "#5, #4"]);
                let having = pick(random, &["", "", "HAVING #6 > 1"]);
                (false, GROUPS, format!("GROUP BY {key} {having} {order}"))
            }
            6 => (false, ROWS, format!("{order} PER PARTITION LIMIT 2")),
            _ => (false, ROWS, order),
        };
        Query { is_distinct, selectors, clauses: format!("{filter} {rest} {limit}") }
    }

    fn text(&self, has_aliases: bool) -> String {
        let mut selection = Vec::new();
        let mut clauses = self.clauses.clone();
        for (index, selector) in self.selectors.iter().enumerate() {
            let mut name = (*selector).to_owned();
            if has_aliases {
                name = format!("x{index}");
                selection.push(format!("{selector} AS {name}"));
            } else {
                selection.push(name.clone());
            }
            clauses = clauses.replace(&format!("#{index}"), &name);
        }
        let distinct = if self.is_distinct { "DISTINCT" } else { "" };
        format!("SELECT {distinct} {} FROM $ {clauses}", selection.join(", "))
    }
}

/// Compares each query on each table with its first answer on the table without indexes.
fn check_equal_answers(seed: u64, has_aliases: bool) {
    let tables = Tables::new(seed);
    let queries: Vec<Query> = (0..100).map(|_| Query::random(&tables.random)).collect();
    let mut answers = Vec::new();
    let mut failures = Vec::new();
    tables.at_each_stage(|stage| {
        for (index, query) in queries.iter().enumerate() {
            if answers.len() == index {
                answers.push(tables.select(&tables.names[0], &query.text(false)));
            }
            let text = query.text(has_aliases);
            let expected = &answers[index];
            for table in &tables.names {
                let answer = tables.select(table, &text);
                // An error may quote an alias.
                if answer.as_ref().ok() != expected.as_ref().ok() {
                    failures.push(format!("{table} {stage}: {text}\n{answer:?}\n{expected:?}"));
                    break;
                }
            }
        }
    });
    assert!(failures.is_empty(), "seed {seed}, actual and expected:\n{}", failures.join("\n\n"));
    let with_rows = answers.iter().flatten().filter(|rows| !rows.is_empty()).count();
    assert!(with_rows > 30, "seed {seed}: {with_rows} answers have rows");
    assert!(tables.node.services.replica.engine().metrics().index_searches.get() > 0);
}

#[test]
fn indexes_flushes_and_compactions_do_not_change_answers() {
    for seed in SEEDS {
        check_equal_answers(seed, false);
    }
}

#[test]
fn aliases_do_not_change_answers() {
    for seed in SEEDS {
        check_equal_answers(SEEDS.end + seed, true);
    }
}

/// Checks that `left OR right` has the rows of either, and returns how many of them are static rows.
fn check_union(tables: &Tables, stage: &str, left: &str, right: &str) -> usize {
    let table = &tables.names[pick(&tables.random, &[0, tables.names.len() - 1])];
    let scope = pick(&tables.random, &SCOPES);
    let select = |selection: &str, condition: &str| {
        let filter = where_clause(scope, condition);
        tables.select(table, &format!("SELECT {selection} FROM $ {filter}"))
    };
    let rows = |condition: &str| select("k, j, a, b, s, v", condition);
    // Outside `OR`, some relations on one column cannot be combined.
    let (Ok(left_rows), Ok(right_rows)) = (rows(left), rows(right)) else { return 0 };
    let mut expected = rows("k IS NOT NULL").unwrap();
    expected.retain(|row| left_rows.contains(row) || right_rows.contains(row));
    let union = format!("({left} OR {right})");
    let context = format!("{table} {stage}: {}", where_clause(scope, &union));
    assert_eq!(rows(&union).unwrap(), expected, "{context}");
    assert_eq!(select("count(*)", &union).unwrap(), [[expected.len().to_string()]], "{context}");
    expected.iter().filter(|row| row[2] == "null").count()
}

#[test]
fn or_is_the_union_of_its_operands() {
    let mut static_rows = 0;
    for seed in SEEDS {
        let tables = Tables::new(seed);
        tables.at_each_stage(|stage| {
            for _ in 0..60 {
                let left = random_condition(&tables.random);
                let right = random_condition(&tables.random);
                static_rows +=
                    check_union(&tables, &format!("{stage}, seed {seed}"), &left, &right);
            }
        });
    }
    assert!(static_rows > 50, "{static_rows}");
}

#[test]
fn null_tests_divide_the_rows_by_the_values_that_they_show() {
    for seed in SEEDS {
        let tables = Tables::new(seed);
        tables.at_each_stage(|stage| {
            for table in [&tables.names[0], &tables.names[tables.names.len() - 1]] {
                let query = "SELECT k, j, a, b, s, v, m FROM $";
                for (index, column) in [(2, "a"), (3, "b"), (4, "s"), (5, "v"), (6, "m")] {
                    let scope = pick(&tables.random, &["j >= 0", "s = 1", "k = 3 AND j = 0"]);
                    let all = tables.select(table, &format!("{query} WHERE {scope}")).unwrap();
                    let (nulls, values): (Rows, Rows) =
                        all.into_iter().partition(|row| row[index] == "null");
                    for (test, expected) in [("IS NULL", nulls), ("IS NOT NULL", values)] {
                        let query = format!("{query} WHERE {scope} AND {column} {test}");
                        let rows = tables.select(table, &query).unwrap();
                        assert_eq!(rows, expected, "seed {seed}, {table} {stage}: {query}");
                    }
                }
            }
        });
    }
}
