//! Filtered searches by `ANN OF` and `BM25`, compared with an exact model.

use std::collections::BTreeMap;
use std::ops::Range;

use cql_lite::wire::Consistency::{self, All, LocalQuorum, One, Quorum};
use cql_lite::wire::QueryOptions;
use helenus_platform::random::Random;
use helenus_sim::SimCluster;

use super::{Behavior, ReadCluster};
use crate::node::{compact, flush};
use crate::seeded_tests;

/// All texts have this many words, so a score depends only on how often a word occurs.
const TEXT_WORDS: u64 = 8;
const WORDS: u64 = 4;
const TAGS: u64 = 2;
const PARTITION_ROWS: u64 = 4;

/// The values that searches rank a row by.
#[derive(Clone, Copy, Debug)]
struct Content {
    word: u64,
    occurrences: u64,
    vector: [u64; 2],
}

impl Content {
    fn random(random: &dyn Random, occurrences: Range<u64>) -> Content {
        Content {
            word: random.below(WORDS),
            occurrences: occurrences.start + random.below(occurrences.end - occurrences.start),
            vector: [random.below(1000), random.below(1000)],
        }
    }

    fn assignments(&self) -> String {
        let word = format!("w{} ", self.word).repeat(self.occurrences as usize);
        let filler = "x ".repeat((TEXT_WORDS - self.occurrences) as usize);
        format!("body = '{word}{filler}', v = {:?}", self.vector)
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct Row {
    shop: Option<u64>,
    /// Null in most rows.
    tag: Option<u64>,
    content: Option<Content>,
}

#[derive(Clone, Copy, Debug)]
enum Filter {
    None,
    Shop(u64),
    Tag(u64),
    Both(u64, u64),
}

#[derive(Clone, Copy, Debug)]
struct Search {
    filter: Filter,
    target: Content,
    is_text: bool,
    limit: usize,
}

impl Search {
    fn cql(&self) -> String {
        let clause = match self.filter {
            Filter::None => String::new(),
            Filter::Shop(shop) => format!("WHERE shop = {shop}"),
            Filter::Tag(tag) => format!("WHERE tag = {tag}"),
            Filter::Both(shop, tag) => format!("WHERE shop = {shop} AND tag = {tag}"),
        };
        let order = if self.is_text {
            format!("BM25(body, 'w{}')", self.target.word)
        } else {
            format!("v ANN OF {:?}", self.target.vector)
        };
        format!("SELECT c, padding FROM k.items {clause} ORDER BY {order} LIMIT {}", self.limit)
    }

    /// Returns a number that is lower for better rows, or `None` if `row` does not match.
    fn rank(&self, row: &Row) -> Option<u64> {
        let matches = match self.filter {
            Filter::None => true,
            Filter::Shop(shop) => row.shop == Some(shop),
            Filter::Tag(tag) => row.tag == Some(tag),
            Filter::Both(shop, tag) => row.shop == Some(shop) && row.tag == Some(tag),
        };
        let content = row.content.filter(|_| matches)?;
        if self.is_text {
            return (content.word == self.target.word).then(|| TEXT_WORDS - content.occurrences);
        }
        let components = content.vector.iter().zip(self.target.vector);
        Some(components.map(|(a, b)| a.abs_diff(b).pow(2)).sum())
    }
}

struct Model {
    rows: BTreeMap<u64, Row>,
    shops: u64,
}

impl Model {
    fn create(cluster: &SimCluster, shops: u64, read_repair: &str) -> Model {
        cluster.ddl(&format!(
            "CREATE TABLE k.items (p bigint, c bigint, shop bigint, tag bigint, body text, \
             v vector<float, 2>, padding text, PRIMARY KEY (p, c)) WITH read_repair = '{read_repair}'"
        ));
        cluster.ddl("CREATE CUSTOM INDEX ON k.items (body) USING 'fulltext_index'");
        cluster.ddl(
            "CREATE CUSTOM INDEX ON k.items (v, shop, tag) USING 'vector_index' \
             WITH OPTIONS = {'similarity_function': 'euclidean'}",
        );
        Model { rows: BTreeMap::new(), shops }
    }

    /// Returns the statement that writes a whole row.
    fn insert(&mut self, random: &dyn Random, key: u64, padding: &str) -> String {
        let shop = random.below(self.shops);
        let tag = random.next_bool(0.08).then(|| random.below(TAGS));
        let content = Content::random(random, 1..5);
        self.rows.insert(key, Row { shop: Some(shop), tag, content: Some(content) });
        let tag = tag.map_or("null".to_owned(), |tag| tag.to_string());
        let content = content.assignments();
        update(key, &format!("shop = {shop}, tag = {tag}, padding = '{padding}', {content}"))
    }

    /// Returns a statement that changes a part of a row, or deletes it. `other_share` of them leave
    /// the content as it is. A new text outranks all inserted ones.
    fn change(&mut self, random: &dyn Random, key: u64, other_share: f64) -> String {
        let mut row = self.rows.remove(&key).unwrap_or_default();
        let kind = random.next_bool(other_share).then(|| random.below(3));
        let assignments = match kind {
            None => row.content.insert(Content::random(random, 5..TEXT_WORDS + 1)).assignments(),
            Some(0) => format!("shop = {}", row.shop.insert(random.below(self.shops))),
            Some(1) => format!("tag = {}", row.tag.insert(random.below(TAGS))),
            Some(_) => return format!("DELETE FROM k.items WHERE {}", key_relations(key)),
        };
        self.rows.insert(key, row);
        update(key, &assignments)
    }

    /// Returns a search for the content of a row, which passes the filter as far as it has values.
    fn search_for(&self, random: &dyn Random, key: u64, limit: usize) -> Search {
        let row = self.rows.get(&key).copied().unwrap_or_default();
        let shop = row.shop.unwrap_or(0);
        let filter = match (row.tag, random.below(4)) {
            (Some(tag), 0) => Filter::Both(shop, tag),
            (Some(tag), _) => Filter::Tag(tag),
            (None, 0) => Filter::None,
            (None, _) => Filter::Shop(shop),
        };
        let target = row.content.unwrap_or_else(|| Content::random(random, 1..2));
        Search { filter, target, is_text: random.next_bool(0.5), limit }
    }

    /// Runs a search, and returns whether it has found the best rows. Only a vector search may
    /// miss one, and it too must fill its limit with matching rows in their order.
    fn check(
        &self,
        cluster: &SimCluster,
        node: usize,
        search: &Search,
        level: Consistency,
    ) -> bool {
        let mut expected = Vec::from_iter(self.rows.values().filter_map(|row| search.rank(row)));
        expected.sort_unstable();
        expected.truncate(search.limit);
        let cql = search.cql();
        let page = cluster.execute(node, &cql, level);
        let page = page.unwrap_or_else(|error| panic!("{cql}: {error:?}"));
        let mut ranks = Vec::new();
        for row in page.iter() {
            let key = row.into_iter().next().unwrap().unwrap();
            let key = u64::from_be_bytes(key.try_into().unwrap());
            let rank = self.rows.get(&key).and_then(|row| search.rank(row));
            ranks.push(rank.unwrap_or_else(|| panic!("{cql} returns the outdated row {key}")));
        }
        let is_approximation =
            !search.is_text && ranks.is_sorted() && ranks.len() == expected.len();
        assert!(ranks == expected || is_approximation, "{cql}: {ranks:?}, not {expected:?}");
        ranks == expected
    }
}

fn key_relations(key: u64) -> String {
    format!("p = {} AND c = {key}", key / PARTITION_ROWS)
}

fn update(key: u64, assignments: &str) -> String {
    format!("UPDATE k.items SET {assignments} WHERE {}", key_relations(key))
}

/// The updated rows outnumber the matches of a filter, but are a small part of those matches.
fn searches_see_updates_before_and_after_flushes_and_compactions(seeds: Range<u64>) {
    const ROWS: u64 = 3000;
    const UPDATES: usize = 200;
    const SEARCHES: usize = 60;
    for seed in seeds {
        println!("seed {seed}");
        let cluster = SimCluster::new(seed, 1).start_all();
        let random = &cluster.random;
        cluster.create_keyspace("k", 1);
        let mut model = Model::create(&cluster, 50, "BLOCKING");
        for key in 0..ROWS {
            cluster.execute(0, &model.insert(random, key, ""), One).unwrap();
        }
        flush(&cluster, 0);
        for round in 0..3 {
            let keys = Vec::from_iter((0..UPDATES).map(|_| random.below(ROWS)));
            for key in &keys {
                cluster.execute(0, &model.change(random, *key, 0.1), One).unwrap();
            }
            let searches = keys[..SEARCHES].iter().map(|key| model.search_for(random, *key, 3));
            let searches = Vec::from_iter(searches);
            let check_all = |stage: &str| {
                let exact = searches.iter().filter(|search| model.check(&cluster, 0, search, One));
                let exact = exact.count();
                assert!(100 * exact >= 95 * SEARCHES, "{exact} are exact {stage} in round {round}");
            };
            check_all("in the memtable");
            flush(&cluster, 0);
            check_all("after a flush");
            if round > 0 {
                compact(&cluster, 0);
                check_all("after a compaction");
            }
        }
    }
}
seeded_tests!(searches_see_updates_before_and_after_flushes_and_compactions, 0..2);

/// Each write misses one node, so the cells of a row may be current on no single replica of a quorum.
fn searches_reconcile_divergent_replicas(seeds: Range<u64>) {
    const ROWS: u64 = 120;
    for seed in seeds {
        println!("seed {seed}");
        let nodes = if seed % 2 == 0 { 3 } else { 5 };
        let cluster = ReadCluster::new(seed, nodes, 3);
        let random = &cluster.random;
        let mut model = Model::create(&cluster, 4, if seed % 4 < 2 { "NONE" } else { "BLOCKING" });
        // The proposals of a replica then take several pages.
        let padding = "p".repeat(if seed % 3 == 0 { 12_000 } else { 0 });
        let write = |cql: String| {
            let missed = cluster.random_index(nodes);
            let others = Vec::from_iter((0..nodes).filter(|node| *node != missed));
            cluster.write_to(&others, &cql, QueryOptions::default());
        };
        for key in 0..ROWS {
            write(model.insert(random, key, &padding));
        }
        for _ in 0..6 {
            let keys = Vec::from_iter((0..10).map(|_| random.below(ROWS)));
            for key in keys.repeat(3) {
                write(model.change(random, key, 0.6));
            }
            cluster.flush_or_compact();
            for key in keys {
                let limit = [1, 1, 3, 10, 100][cluster.random_index(5)];
                let search = model.search_for(random, key, limit);
                let node = cluster.random_index(nodes);
                let level = [Quorum, LocalQuorum, All][cluster.random_index(3)];
                if level != All && random.next_bool(0.3) {
                    cluster.set_behavior(&[(node + 1) % nodes], Behavior::Flaky);
                }
                // With this few vectors in two dimensions, the search is exact.
                assert!(model.check(&cluster, node, &search, level), "{search:?} at {level:?}");
                cluster.heal_replicas();
            }
        }
    }
}
seeded_tests!(searches_reconcile_divergent_replicas, 0..4);
