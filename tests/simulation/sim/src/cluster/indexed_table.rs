//! Model of a table with indexes: generates writes and filtered queries, and predicts the results.
//!
//! A table has one writer, whose timestamps increase. Unlike a reference scan, the model triggers
//! no read repair, so stale replicas stay stale.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use cql_lite::wire::Rows;
use helenus_platform::random::Random;
use helenus_storage::sstable::murmur3_token;

const COLUMNS: &str = "(p bigint, q bigint, c bigint, d bigint, s bigint static, t bigint static, \
     a bigint, b bigint, u bigint, w text, m map<bigint, bigint>, r bigint, x text, \
     e vector<float, 2>, PRIMARY KEY ((p, q), c, d)) WITH CLUSTERING ORDER BY (c ASC, d DESC)";
/// The indexes that come and go. `t` and `u` are never indexed, and `w` always is.
const INDEX_TARGETS: [&str; 9] =
    ["a", "b", "s", "q", "c", "d", "keys(m)", "values(m)", "entries(m)"];
/// The number of distinct values in each column, including the key columns.
const VALUES: u64 = 4;
/// The text of each value of `w`.
const WORDS: [&str; VALUES as usize] = ["ab", "abc", "bc", "cab"];
/// The text `x` for each value of `r`, with which it is always written. So is the vector `e`, which is
/// `[r, 0]`. The more `r`, the higher the score for `ab`.
const TEXTS: [&str; VALUES as usize] = ["cd ef gh", "ef, AB cd", "ab cd of ab", "Ab ab ab"];
/// Queries evaluate TTLs this far in the future. A cell that is live for a query is then live for
/// compaction too, whatever the clock skew.
const QUERY_TIME_OFFSET: i32 = 60;
/// The column name under which the model stores row markers.
const ROW_MARKER: &str = "";

/// A result row. Every selected column is a `bigint`.
pub type ResultRow = Vec<Option<u64>>;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct PartitionKey {
    token: i64,
    p: u64,
    q: u64,
}

impl PartitionKey {
    fn new(p: u64, q: u64) -> Self {
        let component = |value: u64| [&[0, 8][..], &value.to_be_bytes(), &[0]].concat();
        PartitionKey { token: murmur3_token(&[component(p), component(q)].concat()).0, p, q }
    }

    fn random(random: &dyn Random) -> Self {
        PartitionKey::new(random.below(VALUES), random.below(VALUES / 2))
    }
}

/// The values of `c` and `d`, or `None` for the static row.
type Clustering = Option<(u64, Reverse<u64>)>;
/// A column's name, and the map key or zero.
type CellName = (&'static str, u64);
/// The live values of a row, including its keys and static cells.
type Row = BTreeMap<CellName, u64>;
type Predicate = Box<dyn Fn(&Row) -> bool + Send>;

/// An idempotent write.
#[derive(Clone, Debug)]
pub struct Write {
    /// The statement.
    pub cql: String,
    /// The timestamp to execute it with.
    pub timestamp: i64,
    /// The time at which its TTL starts.
    pub now_in_seconds: i32,
}

/// A `SELECT` and its expected result.
#[derive(Clone, Debug)]
pub struct Query {
    /// The statement.
    pub cql: String,
    /// The page size, usually small.
    pub page_size: i32,
    /// The time at which TTLs are evaluated.
    pub now_in_seconds: i32,
    /// The result over all writes so far.
    pub expected: Vec<ResultRow>,
}

/// The expected contents of a table.
#[derive(Debug)]
pub struct IndexedTable {
    /// Whether queries also use `OR` and `IS [NOT] NULL`.
    pub uses_extended_filters: bool,
    keyspace: &'static str,
    name: String,
    /// Without indexes, `LIKE` is invalid. With them, `ORDER BY` and `IN` on the partition key are.
    has_indexes: bool,
    /// The value and expiration time of each cell.
    cells: BTreeMap<(PartitionKey, Clustering, CellName), (u64, i32)>,
    timestamp: i64,
}

fn pick<T: Copy>(random: &dyn Random, choices: &[T]) -> T {
    choices[random.below(choices.len() as u64) as usize]
}

/// Decodes a page of a [`Query`].
pub fn result_rows(page: &Rows) -> impl Iterator<Item = ResultRow> {
    page.iter().map(|row| row.into_iter().map(super::workload::bigint).collect())
}

impl IndexedTable {
    /// Creates the model of an empty table. Every third `number` has no indexes.
    #[must_use]
    pub fn new(keyspace: &'static str, number: u64) -> Self {
        let (name, has_indexes) = (format!("indexed{number}"), number % 3 != 2);
        IndexedTable {
            uses_extended_filters: false,
            keyspace,
            name,
            has_indexes,
            cells: BTreeMap::new(),
            timestamp: 0,
        }
    }

    /// Returns the statements that create the table and most of its indexes.
    pub fn create(&self, random: &dyn Random) -> Vec<String> {
        let table = format!("{}.{}", self.keyspace, self.name);
        let mut statements = vec![format!("CREATE TABLE {table} {COLUMNS}")];
        if self.has_indexes {
            statements.push(format!(
                "CREATE CUSTOM INDEX ON {table} (w) USING \
                 'org.apache.cassandra.index.sasi.SASIIndex' WITH OPTIONS = {{'mode': 'CONTAINS'}}"
            ));
            let options = "WITH OPTIONS = {'similarity_function': 'euclidean'}";
            statements.push(format!("CREATE INDEX ON {table} (e) USING 'sai' {options}"));
            statements.push(format!("CREATE CUSTOM INDEX ON {table} (x) USING 'fulltext_index'"));
            let initial = (0..INDEX_TARGETS.len()).filter(|_| random.next_bool(0.7));
            statements.extend(initial.map(|index| self.create_index(index)));
        }
        statements
    }

    fn create_index(&self, index: usize) -> String {
        let (Self { keyspace, name, .. }, target) = (self, INDEX_TARGETS[index]);
        format!(
            "CREATE INDEX IF NOT EXISTS {name}_{index} ON {keyspace}.{name} ({target}) USING 'sai'"
        )
    }

    /// Returns a statement that creates or drops an index. Queries stay valid either way.
    pub fn change_index(&self, random: &dyn Random) -> Option<String> {
        let index = random.below(INDEX_TARGETS.len() as u64) as usize;
        self.has_indexes.then(|| {
            if random.next_bool(0.7) {
                self.create_index(index)
            } else {
                format!("DROP INDEX IF EXISTS {}.{}_{index}", self.keyspace, self.name)
            }
        })
    }

    /// Generates a write and applies it to the model.
    pub fn write(&mut self, random: &dyn Random, now_in_seconds: i32) -> Write {
        // Replacing a map deletes it at the preceding timestamp.
        self.timestamp += 2;
        let cql = if random.next_bool(0.15) {
            self.delete(random)
        } else {
            self.update(random, now_in_seconds)
        };
        Write { cql, timestamp: self.timestamp, now_in_seconds }
    }

    fn delete(&mut self, random: &dyn Random) -> String {
        let key @ PartitionKey { p, q, .. } = PartitionKey::random(random);
        let (c, d) = (random.below(VALUES), random.below(VALUES));
        let (clause, range) = match random.below(10) {
            0 => (String::new(), None..=Some((VALUES, Reverse(0)))),
            1 => {
                (format!(" AND c >= {c}"), Some((c, Reverse(VALUES)))..=Some((VALUES, Reverse(0))))
            }
            2..5 => (
                format!(" AND c = {c} AND d <= {d}"),
                Some((c, Reverse(d)))..=Some((c, Reverse(0))),
            ),
            _ => {
                (format!(" AND c = {c} AND d = {d}"), Some((c, Reverse(d)))..=Some((c, Reverse(d))))
            }
        };
        self.cells.retain(|(other, row, _), _| *other != key || !range.contains(row));
        format!("DELETE FROM {}.{} WHERE p = {p} AND q = {q}{clause}", self.keyspace, self.name)
    }

    fn update(&mut self, random: &dyn Random, now: i32) -> String {
        let table = format!("{}.{}", self.keyspace, self.name);
        let key @ PartitionKey { p, q, .. } = PartitionKey::random(random);
        let [c, d, element] = [(); 3].map(|()| random.below(VALUES));
        let ttl = match random.below(10) {
            0 => 1 + random.below(3) as i32,
            1 | 2 => QUERY_TIME_OFFSET + 1 + random.below(4) as i32,
            _ => 0,
        };
        let (mut row, mut clause) = (Some((c, Reverse(d))), format!(" AND c = {c} AND d = {d}"));
        let [a, b, u, w, r] = [(); 5].map(|()| random.below(VALUES));
        let value = random.next_bool(0.85).then_some(a);
        let literal = value.map_or_else(|| "null".to_owned(), |value| value.to_string());
        let word = WORDS[w as usize];
        let text = TEXTS[r as usize];
        let (assignment, cells) =
            match pick(random, &["s", "t", "a", "b", "u", "w", "r", "m", "m", "", ""]) {
                ROW_MARKER => {
                    let cells = [(ROW_MARKER, 0), ("a", a), ("b", b), ("u", u), ("w", w), ("r", r)];
                    (None, cells.map(|(column, value)| ((column, 0), Some(value))).to_vec())
                }
                "w" => (Some(format!("w = '{word}'")), vec![(("w", 0), Some(w))]),
                "r" => {
                    let assignment = format!("r = {r}, x = '{text}', e = [{r}, 0]");
                    (Some(assignment), vec![(("r", 0), Some(r))])
                }
                "m" if random.next_bool(0.3) => {
                    let cell = |other| (("m", other), (other == element).then_some(a));
                    (Some(format!("m = {{{element}: {a}}}")), (0..VALUES).map(cell).collect())
                }
                "m" => (Some(format!("m[{element}] = {literal}")), vec![(("m", element), value)]),
                column => {
                    if matches!(column, "s" | "t") {
                        (row, clause) = (None, String::new());
                    }
                    (Some(format!("{column} = {literal}")), vec![((column, 0), value)])
                }
            };
        let expiration = if ttl == 0 { i32::MAX } else { now + ttl };
        for (name, value) in cells {
            self.cells.remove(&(key, row, name));
            self.cells.extend(value.map(|value| ((key, row, name), (value, expiration))));
        }
        match assignment {
            Some(assignment) => format!(
                "UPDATE {table} USING TTL {ttl} SET {assignment} WHERE p = {p} AND q = {q}{clause}"
            ),
            None => format!(
                "INSERT INTO {table} (p, q, c, d, a, b, u, w, r, x, e) VALUES ({p}, {q}, {c}, {d}, \
                 {a}, {b}, {u}, '{word}', {r}, '{text}', [{r}, 0]) USING TTL {ttl}"
            ),
        }
    }

    /// Returns the live rows of each partition. A partition with only static cells has one row,
    /// without clustering values.
    fn scan(&self, now: i32) -> Vec<(PartitionKey, Vec<Row>)> {
        let mut partitions = BTreeMap::<_, BTreeMap<Clustering, Row>>::new();
        for ((key, row, name), (value, _)) in self.cells.iter().filter(|(_, cell)| now < cell.1) {
            partitions.entry(*key).or_default().entry(*row).or_default().insert(*name, *value);
        }
        let partition = |(key, mut rows): (PartitionKey, BTreeMap<Clustering, Row>)| {
            let mut shared = rows.remove(&None).unwrap_or_default();
            shared.extend([(("p", 0), key.p), (("q", 0), key.q)]);
            let complete = |(clustering, mut row): (Clustering, Row)| {
                let (c, Reverse(d)) = clustering.unwrap_or_default();
                row.extend(shared.clone().into_iter().chain([(("c", 0), c), (("d", 0), d)]));
                row
            };
            let rows: Vec<Row> = rows.into_iter().map(complete).collect();
            (key, if rows.is_empty() { vec![shared] } else { rows })
        };
        partitions.into_iter().map(partition).collect()
    }

    /// Restricts `partitions` at random, and returns the relation, if any.
    fn restrict_partitions(
        &self,
        random: &dyn Random,
        partitions: &mut Vec<(PartitionKey, Vec<Row>)>,
    ) -> Option<String> {
        let [first, second] = [(); 2].map(|()| PartitionKey::random(random));
        let PartitionKey { p, q, .. } = first;
        match random.below(10) {
            0..2 => {
                partitions.retain(|(key, _)| *key == first);
                Some(format!("p = {p} AND q = {q}"))
            }
            2..4 if !self.has_indexes => {
                partitions.retain(|(key, _)| [p, second.p].contains(&key.p));
                partitions.sort_by_key(|(key, _)| (key.p, key.q));
                Some(format!("p IN ({p}, {}) AND q IN (0, 1)", second.p))
            }
            4 | 5 => {
                let (start, end) = (first.min(second).token, first.max(second).token);
                partitions.retain(|(key, _)| start < key.token && key.token <= end);
                Some(format!("token(p, q) > {start} AND token(p, q) <= {end}"))
            }
            6 => {
                partitions.retain(|(key, _)| key.q == q);
                Some(format!("q = {q}"))
            }
            _ => None,
        }
    }

    /// Generates a search for the best rows by `ANN OF` or `BM25`, if the table has such indexes. It
    /// selects only `r`, in which tied rows agree.
    pub fn ranked_query(&self, random: &dyn Random, now_in_seconds: i32) -> Option<Query> {
        let now_in_seconds = now_in_seconds + QUERY_TIME_OFFSET;
        let mut partitions = self.scan(now_in_seconds);
        let mut relations = Vec::from_iter(self.restrict_partitions(random, &mut partitions));
        let mut columns = vec!["s", "t", "a", "b", "u", "c", "d", "m", "w"];
        columns.extend(self.has_indexes.then_some("r"));
        for _ in 0..random.below(3) {
            let column = columns.swap_remove(random.below(columns.len() as u64) as usize);
            let (relation, matches) = predicate(random, column);
            relations.push(relation);
            partitions.iter_mut().for_each(|(_, rows)| rows.retain(&matches));
        }
        let is_text = self.has_indexes && random.next_bool(0.5);
        let rows = partitions.iter().flat_map(|(_, rows)| rows);
        let mut ranks: Vec<u64> = rows.filter_map(|row| row.get(&("r", 0)).copied()).collect();
        ranks.retain(|r| *r > 0 || !is_text);
        ranks.sort_unstable_by_key(|r| Reverse(*r));
        let limit = 1 + random.below(6);
        let cql = format!(
            "SELECT r FROM {}.{}{}{} ORDER BY {} LIMIT {limit} ALLOW FILTERING",
            self.keyspace,
            self.name,
            if relations.is_empty() { "" } else { " WHERE " },
            relations.join(" AND "),
            if is_text { "BM25(x, 'ab')" } else { "e ANN OF [9, 0]" },
        );
        let expected = ranks.into_iter().take(limit as usize).map(|r| vec![Some(r)]).collect();
        self.has_indexes.then_some(Query { cql, page_size: 5_000, now_in_seconds, expected })
    }

    /// Generates a query, usually with one to three predicates.
    pub fn query(&self, random: &dyn Random, now_in_seconds: i32) -> Query {
        let now_in_seconds = now_in_seconds + QUERY_TIME_OFFSET;
        let mut partitions = self.scan(now_in_seconds);
        let mut relations = Vec::from_iter(self.restrict_partitions(random, &mut partitions));
        let is_single_partition = relations.iter().any(|relation| relation.starts_with("p = "));
        let is_distinct = random.next_bool(0.1);
        let mut columns = vec!["s", "t"];
        if !is_distinct {
            columns.extend(["a", "b", "u", "c", "d", "m", "m"]);
            columns.extend(self.has_indexes.then_some("w"));
            columns.extend(self.has_indexes.then_some("r"));
        }
        let all_columns = columns.clone();
        let count = pick(random, &[1, 1, 1, 1, 2, 2, 2, 3]).min(columns.len());
        for _ in 0..if random.next_bool(0.01) { 0 } else { count } {
            let column = columns.swap_remove(random.below(columns.len() as u64) as usize);
            let (relation, matches) = if self.uses_extended_filters && random.next_bool(0.3) {
                let columns = [column, pick(random, &all_columns), pick(random, &all_columns)];
                extended_predicate(random, columns)
            } else {
                predicate(random, column)
            };
            relations.push(relation);
            partitions.iter_mut().for_each(|(_, rows)| rows.retain(&matches));
        }

        let mut suffix = String::new();
        if is_single_partition && !self.has_indexes && !is_distinct && random.next_bool(0.6) {
            suffix += " ORDER BY c DESC, d ASC";
            partitions.iter_mut().for_each(|(_, rows)| rows.reverse());
        }
        let is_count = !is_distinct && random.next_bool(0.1);
        let mut limit = |clause: &str, max: u64| {
            let limit = (!is_count && random.next_bool(0.25)).then(|| 1 + random.below(max));
            suffix.extend(limit.map(|limit| format!(" {clause} {limit}")));
            limit.map_or(usize::MAX, |limit| limit as usize)
        };
        let per_partition = if is_distinct { 1 } else { limit("PER PARTITION LIMIT", 3) };
        let rows = partitions.iter().flat_map(|(_, rows)| rows.iter().take(per_partition));
        let rows = rows.take(limit("LIMIT", 6));
        let selection = if is_distinct {
            "p, q, s"
        } else {
            pick(random, &["p, q, c, d", "p, q, c, d, s, t, a, b, u"])
        };
        let project =
            |row: &Row| selection.split(", ").map(|name| row.get(&(name, 0)).copied()).collect();
        let (selection, expected) = if is_count {
            ("count(*)", vec![vec![Some(rows.count() as u64)]])
        } else {
            (selection, rows.map(project).collect())
        };
        let cql = format!(
            "SELECT {}{selection} FROM {}.{}{}{}{suffix} ALLOW FILTERING",
            if is_distinct { "DISTINCT " } else { "" },
            self.keyspace,
            self.name,
            if relations.is_empty() { "" } else { " WHERE " },
            relations.join(" AND "),
        );
        Query { cql, page_size: pick(random, &[1, 2, 3, 7, 5_000]), now_in_seconds, expected }
    }
}

/// Returns a random test for null or disjunction on a prefix of `columns`, and its evaluation.
fn extended_predicate(random: &dyn Random, columns: [&'static str; 3]) -> (String, Predicate) {
    let [(a, matches_a), (b, matches_b), (c, matches_c)] = columns.map(|column| {
        if random.next_bool(0.3) { null_test(random, column) } else { predicate(random, column) }
    });
    match 1 + random.below(3) {
        1 => null_test(random, columns[0]),
        2 => (format!("({a} OR {b})"), Box::new(move |row| matches_a(row) || matches_b(row))),
        _ => (
            format!("({a} OR {b} AND {c})"),
            Box::new(move |row| matches_a(row) || (matches_b(row) && matches_c(row))),
        ),
    }
}

fn null_test(random: &dyn Random, column: &'static str) -> (String, Predicate) {
    let (test, has_value) = pick(random, &[("IS NULL", false), ("IS NOT NULL", true)]);
    let matches = move |row: &Row| row.keys().any(|(name, _)| *name == column) == has_value;
    (format!("{column} {test}"), Box::new(matches))
}

/// Returns a random relation on `column`, and its evaluation.
fn predicate(random: &dyn Random, column: &'static str) -> (String, Predicate) {
    let (x, y) = (random.below(VALUES), random.below(VALUES));
    // Each test receives a cell's map key and value.
    type Test = fn((u64, u64), (u64, u64)) -> bool;
    let (relation, test): (String, Test) = match (column, random.below(6)) {
        ("m", 0 | 1) => (format!("m CONTAINS {x}"), |(_, value), (x, _)| value == x),
        ("m", 2 | 3) => (format!("m CONTAINS KEY {x}"), |(key, _), (x, _)| key == x),
        ("m", _) => (format!("m[{x}] = {y}"), |entry, operands| entry == operands),
        ("w", 0 | 1) => {
            ("w LIKE 'ab%'".to_owned(), |(_, w), _| WORDS[w as usize].starts_with("ab"))
        }
        ("w", 2 | 3) => ("w LIKE '%ab'".to_owned(), |(_, w), _| WORDS[w as usize].ends_with("ab")),
        ("w", _) => ("w LIKE '%c%'".to_owned(), |(_, w), _| WORDS[w as usize].contains('c')),
        ("r", 0 | 1) => ("BM25(x, 'ef zz gh') > 0".to_owned(), |(_, r), _| r < 2),
        ("r", 2 | 3) => ("x : 'cd ab'".to_owned(), |(_, r), _| r == 1 || r == 2),
        ("r", _) => ("BM25(x, '\"ab ab\" gh') > 0".to_owned(), |(_, r), _| r == 0 || r == 3),
        (_, 0) => (format!("{column} >= {x}"), |(_, value), (x, _)| value >= x),
        (_, 1) => (format!("{column} < {x}"), |(_, value), (x, _)| value < x),
        (_, 2) => (format!("{column} > {x} AND {column} <= {}", x + 2), |(_, value), (x, _)| {
            x < value && value <= x + 2
        }),
        _ => (format!("{column} = {x}"), |(_, value), (x, _)| value == x),
    };
    let matches = move |row: &Row| {
        row.iter().any(|((name, key), value)| *name == column && test((*key, *value), (x, y)))
    };
    (relation, Box::new(matches))
}
