//! Vector search across nodes, compared with an exhaustive search of a model.

use std::collections::BTreeMap;
use std::time::Duration;

use cql_lite::wire::Consistency::{All, One};
use helenus_platform::random::Random;
use helenus_sim::SimCluster;
use helenus_sim::cluster::indexed_table::result_rows;

use crate::node::{compact, flush};
use crate::selected_seeds;

const KEYS: u64 = 200;
const TAGS: u64 = 3;
const ROUNDS: usize = 4;

/// The tag and vector of each row that has a live vector.
type Model = BTreeMap<u64, (u64, [u64; 2])>;

fn write(cluster: &SimCluster, model: &mut Model, key: u64) {
    let random = &cluster.random;
    let (tag, vector) = (random.below(TAGS), [random.below(100), random.below(100)]);
    let insert = format!("INSERT INTO k.t (k, tag, v) VALUES ({key}, {tag}, {vector:?})");
    let cql = match (model.remove(&key), random.below(6)) {
        (Some(_), 0) => format!("DELETE FROM k.t WHERE k = {key}"),
        (Some(_), 1) => format!("DELETE v FROM k.t WHERE k = {key}"),
        (_, 2) => format!("{insert} USING TTL 2"),
        _ => {
            model.insert(key, (tag, vector));
            insert
        }
    };
    cluster.execute(0, &cql, All).unwrap();
}

fn check_search(cluster: &SimCluster, node: usize, model: &Model) {
    let random = &cluster.random;
    let query = [random.below(100), random.below(100)];
    let tag = random.next_bool(0.5).then(|| random.below(TAGS));
    let limit = [1, 10, 1_000][random.below(3) as usize];
    let clause = tag.map_or_else(String::new, |tag| format!("WHERE tag = {tag}"));
    let cql = format!("SELECT k FROM k.t {clause} ORDER BY v ANN OF {query:?} LIMIT {limit}");
    let distance = |key: &u64| {
        let (_, vector) = model.get(key).filter(|row| tag.is_none_or(|tag| row.0 == tag))?;
        Some(vector.iter().zip(query).map(|(a, b)| a.abs_diff(b).pow(2)).sum::<u64>())
    };
    let mut expected = Vec::from_iter(model.keys().filter_map(distance).map(Some));
    expected.sort_unstable();
    expected.truncate(limit);
    let page = cluster.execute(node, &cql, One).unwrap();
    // Distances are compared, because the order of ties is unspecified. With this few vectors in
    // two dimensions, the search is exact.
    let actual = Vec::from_iter(result_rows(&page).map(|row| distance(&row[0]?)));
    assert_eq!(actual, expected, "{cql} via node {node}");
}

#[test]
fn deleted_overwritten_and_expired_vectors_never_appear() {
    for (seed, (nodes, factor)) in
        selected_seeds().flat_map(|seed| [(seed, (3, 3)), (seed, (5, 2))])
    {
        println!("seed {seed}, {nodes} nodes");
        let cluster = SimCluster::new(seed, nodes).start_all();
        cluster.create_keyspace("k", factor);
        cluster.ddl("CREATE TABLE k.t (k bigint PRIMARY KEY, tag bigint, v vector<float, 2>)");
        cluster.ddl("CREATE INDEX ON k.t (tag) USING 'sai'");
        cluster.ddl(
            "CREATE INDEX ON k.t (v) USING 'sai' \
             WITH OPTIONS = {'similarity_function': 'euclidean'}",
        );
        let mut model = Model::new();
        for round in 0..ROUNDS {
            for key in (0..KEYS).filter(|_| cluster.random.next_bool(0.5)) {
                write(&cluster, &mut model, key);
            }
            // Expiring vectors are still live when they are flushed.
            for node in cluster.nodes().filter(|node| (node + round) % 2 == 0) {
                flush(&cluster, node);
                if cluster.random.next_bool(0.3) {
                    compact(&cluster, node);
                }
            }
            cluster.restart(nodes - 1);
            cluster.await_all_up();
            cluster.run_for(Duration::from_secs(3));
            for node in cluster.nodes().chain(cluster.nodes()) {
                check_search(&cluster, node, &model);
            }
        }
    }
}
