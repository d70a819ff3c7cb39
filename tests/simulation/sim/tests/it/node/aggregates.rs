//! Aggregates over token ranges, against a brute-force model and under faults.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use cql_lite::wire::{Consistency, ErrorBody, ErrorKind, QueryOptions, Rows};
use helenus_admin::DisableHandoff;
use helenus_internode::Verb;
use helenus_internode::fault_injection::{Interceptor, VerbFault};
use helenus_platform::fault_injection::InjectedFault;
use helenus_platform::murmur3;
use helenus_platform::net::Latency;
use helenus_platform::random::Random;
use helenus_replica::failure;
use helenus_sim::{SimCluster, draw_block_layout};

use super::whole_files::metric;
use super::{compact, net_stats};

/// The integer values of a row. In the model, these are the columns `k`, `c`, `s`, `g` and `v`.
type Row = Vec<Option<i64>>;
type Predicate = fn(&Row) -> bool;
const K: usize = 0;
const C: usize = 1;
const S: usize = 2;
const G: usize = 3;
const V: usize = 4;

/// The selection that [`aggregate`] models.
const SELECT: &str = "SELECT k, c, s, g, count(*) AS n, count(v), sum(CAST(v AS bigint)), \
    avg(v), min(v), max(c), sum(s + 1) FROM k.t";
const COUNT: usize = 4;

fn start(seed: u64, nodes: usize, factor: usize, settings: &[(&str, &str)]) -> SimCluster {
    let cluster = SimCluster::new(seed, nodes)
        .configure(|node, config| config.block_layout = draw_block_layout(seed, node))
        .configure(|_, config| settings.iter().for_each(|(k, v)| config.set(k, v).unwrap()))
        .start_all();
    cluster.create_keyspace("k", factor);
    cluster.ddl("CREATE TABLE k.t (k int, c int, s int static, g int, v int, PRIMARY KEY (k, c))");
    cluster.await_all_up();
    cluster
}

fn write(cluster: &SimCluster, statements: impl Iterator<Item = String>) {
    for batch in statements.collect::<Vec<_>>().chunks(25) {
        let cql = format!("BEGIN UNLOGGED BATCH {} APPLY BATCH", batch.join("; "));
        cluster.execute(0, &cql, Consistency::All).unwrap();
    }
}

/// Writes small partitions, static-only ones and a wide one. Returns the rows in token order.
fn populate(cluster: &SimCluster) -> Vec<Row> {
    let below = |bound| cluster.random.below(bound) as i64;
    let nullable = |value| (below(5) > 0).then_some(value);
    let mut rows: Vec<Row> = Vec::new();
    for k in 0..60 {
        let (len, s) = (if k == 7 { 120 } else { below(6) }, nullable(below(3)));
        if len == 0 && s.is_some() {
            rows.push(vec![Some(k), None, s, None, None]);
        }
        // Sums of these values overflow an `int`.
        let value = || nullable(below(1 << 31) - (1 << 29));
        rows.extend((0..len).map(|c| vec![Some(k), Some(c), s, nullable(below(7) - 3), value()]));
    }
    write(
        cluster,
        rows.iter().map(|row| {
            let present = ["k", "c", "s", "g", "v"].into_iter().zip(row);
            let (names, values): (Vec<_>, Vec<_>) =
                present.filter_map(|(name, value)| Some((name, (*value)?.to_string()))).unzip();
            format!("INSERT INTO k.t ({}) VALUES ({})", names.join(", "), values.join(", "))
        }),
    );
    rows.sort_by_key(token);
    rows
}

fn token(row: &Row) -> i64 {
    murmur3::token(&(row[K].unwrap() as i32).to_be_bytes())
}

/// Computes [`SELECT`] grouped by the columns `key`, in the order of the groups' first rows.
fn aggregate<'a>(rows: impl IntoIterator<Item = &'a Row>, key: &[usize]) -> Vec<Row> {
    let mut groups: Vec<Vec<&Row>> = Vec::new();
    for row in rows {
        match groups.iter_mut().find(|group| key.iter().all(|c| group[0][*c] == row[*c])) {
            Some(group) => group.push(row),
            None => groups.push(vec![row]),
        }
    }
    if key.is_empty() && groups.is_empty() {
        groups.push(Vec::new());
    }
    let result = |group: &Vec<&Row>| {
        let values = |column: usize| group.iter().filter_map(move |row| row[column]);
        let (count, sum) = (values(V).count() as i64, values(V).sum::<i64>());
        let mut row = group.first().map_or(vec![None; 4], |first| first[..4].to_vec());
        row.extend([group.len() as i64, count, sum, sum / count.max(1)].map(Some));
        row.extend([values(V).min(), values(C).max(), Some(values(S).map(|s| s + 1).sum())]);
        row
    };
    groups.iter().map(result).collect()
}

fn integers(rows: &Rows) -> Vec<Row> {
    let integer = |bytes: &[u8]| match bytes.try_into() {
        Ok(bytes) => i64::from_be_bytes(bytes),
        Err(_) => i64::from(i32::from_be_bytes(bytes.try_into().unwrap())),
    };
    rows.iter().map(|row| row.into_iter().map(|cell| cell.map(integer)).collect()).collect()
}

fn double(value: Option<i64>) -> f64 {
    f64::from_bits(value.unwrap() as u64)
}

/// Returns the rows of all pages.
fn query(cluster: &SimCluster, node: usize, cql: &str, level: Consistency, page: i32) -> Vec<Row> {
    let (mut rows, mut state) = (Vec::new(), None);
    loop {
        let options = QueryOptions {
            consistency: level,
            page_size: Some(page),
            paging_state: state.as_deref(),
            ..QueryOptions::default()
        };
        let result = cluster.execute_with(node, cql, options);
        let result = result.unwrap_or_else(|error| panic!("{cql}: {error:?}"));
        rows.extend(integers(&result));
        state = result.metadata.paging_state.clone();
        if state.is_none() {
            return rows;
        }
        assert!(result.len() <= page as usize, "{cql}");
    }
}

fn steps(cluster: &SimCluster, nodes: impl IntoIterator<Item = usize>) -> u64 {
    nodes.into_iter().map(|node| cluster.node(node).services().aggregate_metrics.steps.get()).sum()
}

fn retries(cluster: &SimCluster, node: usize) -> u64 {
    cluster.node(node).services().aggregate_metrics.retries.get()
}

/// Returns queries with their expected results.
fn model_cases(rows: &[Row]) -> Vec<(String, Vec<Row>)> {
    let filters: [(&str, Predicate); 9] = [
        ("", |_| true),
        ("WHERE g > 0", |row| row[G] > Some(0)),
        ("WHERE s = 1", |row| row[S] == Some(1)),
        ("WHERE c >= 2 AND c < 50", |row| (Some(2)..Some(50)).contains(&row[C])),
        ("WHERE g = 99", |_| false),
        ("WHERE token(k) > 0", |row| token(row) > 0),
        ("WHERE k = 7", |row| row[K] == Some(7)),
        ("WHERE k > 30", |row| row[K] > Some(30)),
        ("WHERE s = 1 OR g IS NULL", |row| row[S] == Some(1) || row[G].is_none()),
    ];
    let mut cases = Vec::new();
    for (filter, matches) in filters {
        let mut add = |clauses: &str, expected: Vec<Row>| {
            cases.push((format!("{SELECT} {filter} {clauses} ALLOW FILTERING"), expected));
        };
        let groups = |key: &[usize]| aggregate(rows.iter().filter(|row| matches(row)), key);
        let first = |count, rows: Vec<Row>| rows.into_iter().take(count).collect();
        add("", groups(&[]));
        add("GROUP BY k", groups(&[K]));
        add("GROUP BY k LIMIT 9", first(9, groups(&[K])));
        let mut large = groups(&[K]);
        large.retain(|row| row[COUNT] > Some(2));
        add("GROUP BY k HAVING n > 2 AND min(k + 1) IS NOT NULL LIMIT 9", first(9, large));
        let by_row = groups(&[K, C]);
        let partitions = by_row.chunk_by(|a, b| a[K] == b[K]);
        let limited = partitions.flat_map(|rows| rows.iter().take(4).cloned()).collect();
        add("GROUP BY k, c PER PARTITION LIMIT 4 LIMIT 70", first(70, limited));
        let mut hashed = groups(&[S, G]);
        hashed.sort_by_key(|row| (row[S], row[G]));
        add("GROUP BY s, g", hashed.clone());
        hashed.sort_by_key(|row| std::cmp::Reverse(row[COUNT]));
        add("GROUP BY s, g ORDER BY n DESC LIMIT 5", first(5, hashed));
        let mut top = groups(&[K]);
        top.sort_by_key(|row| (std::cmp::Reverse(row[COUNT]), row[K]));
        add("GROUP BY k ORDER BY count(*) DESC, k LIMIT 6", first(6, top));
        for limit in [1, 9, 1000] {
            let mut top: Vec<Row> = rows.iter().filter(|row| matches(row)).cloned().collect();
            top.sort_by_key(|row| (std::cmp::Reverse(row[G]), row[S]));
            let order = format!("ORDER BY g DESC, s + 1 LIMIT {limit}");
            let cql = format!("SELECT k, c, s, g, v FROM k.t {filter} {order} ALLOW FILTERING");
            cases.push((cql, first(limit, top)));
        }
    }
    let partitions = rows.chunk_by(|a, b| a[K] == b[K]);
    let (count, statics) = (partitions.clone().count(), partitions.filter_map(|rows| rows[0][S]));
    let distinct = vec![Some(count as i64), Some(statics.sum())];
    cases.push(("SELECT DISTINCT count(k), sum(s) FROM k.t".to_owned(), vec![distinct]));
    cases.push(("SELECT count(*) FROM k.t".to_owned(), vec![vec![Some(rows.len() as i64)]]));
    cases
}

/// Small pages make steps pause inside partitions and groups, and divide their splits.
#[test]
fn results_match_the_model() {
    for (nodes, factor, level) in
        [(1, 1, Consistency::One), (3, 1, Consistency::One), (4, 3, Consistency::Quorum)]
    {
        let cluster = start(nodes as u64, nodes, factor, &[]);
        let rows = populate(&cluster);
        for (index, (cql, expected)) in model_cases(&rows).iter().enumerate() {
            for page in [3, 5000] {
                let actual = query(&cluster, index % nodes, cql, level, page);
                assert_eq!(&actual, expected, "{cql}, on {nodes} nodes with pages of {page}");
            }
        }
        let error = cluster.execute(0, "SELECT sum(v) FROM k.t", level).unwrap_err();
        assert!(error.message.starts_with("The sum overflows"), "{error:?}");
        assert!(cluster.nodes().all(|node| retries(&cluster, node) == 0));
    }
}

#[test]
fn results_match_the_model_in_every_block_layout() {
    let mut blocks_scanned = 0;
    for (seed, level) in [(1, Consistency::One), (2, Consistency::Quorum), (3, Consistency::All)] {
        let cluster = start(seed, 3, 3, &[]);
        let mut rows = populate(&cluster);
        // Without static rows, more blocks can be evaluated by columns.
        if level != Consistency::All {
            cluster.ddl("ALTER TABLE k.t DROP s");
            cluster.ddl("ALTER TABLE k.t ADD s int static");
            rows.retain(|row| row[C].is_some());
            for row in &mut rows {
                row[S] = None;
            }
        }
        for node in cluster.nodes() {
            compact(&cluster, node);
        }
        for (index, (cql, expected)) in model_cases(&rows).iter().enumerate() {
            let actual = query(&cluster, index % 3, cql, level, [3, 5000][index % 2]);
            assert_eq!(&actual, expected, "{cql}, at {level:?}");
        }
        for node in cluster.nodes() {
            blocks_scanned += cluster.node(node).engine().metrics().column_blocks_scanned.get();
        }
    }
    assert!(blocks_scanned > 0);
}

/// No replica's row matches the filter, but their reconciliation does.
#[test]
fn digests_replace_rows_only_while_the_replicas_agree() {
    let cluster = start(1, 3, 3, &[("repair.enabled", "false")]);
    write(
        &cluster,
        (0..300).map(|c| format!("INSERT INTO k.t (k, c, g, v) VALUES ({}, {c}, 0, 0)", c % 2)),
    );
    let outcomes = || {
        let sum = |name| cluster.nodes().map(|node| metric(&cluster, node, name)).sum::<f64>();
        (sum("helenus_scan_digest_matches_total"), sum("helenus_scan_digest_mismatches_total"))
    };
    for (c, cql, before, after) in [
        (200, "SELECT count(*) FROM k.t WHERE g = 200 AND v = 1 ALLOW FILTERING", 0, 1),
        (202, "SELECT sum(g * v) FROM k.t WHERE k = 0", 200, 402),
    ] {
        let count = || query(&cluster, 0, cql, Consistency::All, 20);
        let (matches, mismatches) = outcomes();
        assert_eq!(count(), [[Some(before)]]);
        assert!(outcomes().0 > matches && outcomes().1 == mismatches, "{cql}");
        for (node, assignment) in [(1, format!("g = {c}")), (2, "v = 1".to_owned())] {
            let update = format!("UPDATE k.t SET {assignment} WHERE k = 0 AND c = {c}");
            cluster.admin(node, DisableHandoff).unwrap();
            let _interceptor = Interceptor::install(|message| {
                (message.verb == Verb::Mutation).then_some(VerbFault::Fail(failure::ENGINE))
            });
            cluster.execute(node, &update, Consistency::One).unwrap();
            cluster.run_for(Duration::from_millis(100));
        }
        assert_eq!(count(), [[Some(after)]], "{cql}");
        let mismatches = (mismatches, outcomes().1);
        assert_eq!(count(), [[Some(after)]]);
        assert!(
            mismatches.0 < mismatches.1 && outcomes().1 == mismatches.1,
            "the read repairs the row"
        );
    }
}

#[test]
fn top_rows_that_exceed_their_memory_name_the_largest_limit() {
    let cluster = start(1, 3, 2, &[("guardrails.aggregate_size_fail_threshold", "8KiB")]);
    populate(&cluster);
    for filter in ["", "WHERE k = 7"] {
        let select = |limit: &str| {
            let cql = format!("SELECT * FROM k.t {filter} ORDER BY v DESC {limit} ALLOW FILTERING");
            cluster.execute(0, &cql, Consistency::Quorum)
        };
        let message = select("").unwrap_err().message;
        let (_, remedy) = message.split_once("use LIMIT ").unwrap();
        let largest: usize = remedy.split(' ').next().unwrap().parse().unwrap();
        assert_eq!(select(&format!("LIMIT {largest}")).unwrap().len(), largest);
        assert_eq!(select(&format!("LIMIT {}", largest + 1)).unwrap_err().message, message);
    }
}

#[test]
fn inexact_results_do_not_depend_on_the_coordinator_or_the_steps() {
    let cluster = start(2, 3, 2, &[]);
    cluster.ddl("CREATE TABLE k.f (k int PRIMARY KEY, d double, e decimal, ts timestamp)");
    let insert = |k: i32| {
        let d = [1e16, f64::from(k) / 8.0, -1e16][k as usize % 3];
        format!("INSERT INTO k.f (k, d, e, ts) VALUES ({k}, {d:e}, {k}.25, {})", k * 1000)
    };
    write(&cluster, (0..600).map(insert));
    let cql = "SELECT sum(d), approx_percentile(k, 0.9), approx_count_distinct(floor(ts, 2s)), \
        count(now()) FROM k.f ALLOW FILTERING";
    let expected = query(&cluster, 0, cql, Consistency::One, 5000);
    assert_eq!(
        double(expected[0][0]),
        (1..600).step_by(3).map(|k| f64::from(k) / 8.0).sum::<f64>()
    );
    assert!((double(expected[0][1]) / 539.0 - 1.0).abs() <= 0.01, "{expected:?}");
    assert_eq!(expected[0][2..], [Some(300), Some(600)]);
    let mean = |node, page| {
        let options = QueryOptions { page_size: Some(page), ..QueryOptions::default() };
        let rows = cluster.execute_with(node, "SELECT avg(e), sum(e) FROM k.f", options).unwrap();
        rows.iter().flatten().flatten().map(<[u8]>::to_vec).collect::<Vec<_>>()
    };
    for (node, page) in [(0, 1), (1, 7), (2, 5000)] {
        assert_eq!(query(&cluster, node, cql, Consistency::Quorum, page), expected);
        assert_eq!(mean(node, page), mean(0, 5000));
    }
    // Every node uses the coordinator's time.
    let times = "SELECT min(current_timestamp()), max(current_timestamp()) FROM k.f";
    set_latency(&cluster, 20);
    let times = query(&cluster, 0, times, Consistency::One, 5);
    assert_eq!(times[0][0], times[0][1]);
    let buckets = "SELECT floor(ts, 4m) AS bucket, count(*) FROM k.f GROUP BY bucket \
        ORDER BY bucket DESC ALLOW FILTERING";
    let expected = [[480_000, 120], [240_000, 240], [0, 240]].map(|row| row.map(Some).to_vec());
    assert_eq!(query(&cluster, 1, buckets, Consistency::One, 2), expected);
}

#[test]
fn invalid_queries_name_the_remedy() {
    let settings = [
        ("guardrails.aggregate_groups_fail_threshold", "50"),
        ("guardrails.aggregate_size_fail_threshold", "64KiB"),
    ];
    let cluster = start(3, 3, 1, &settings);
    populate(&cluster);
    let wide = format!("{} FROM k.t GROUP BY g ALLOW FILTERING", vec!["max(v)"; 200].join(", "));
    let sketches =
        format!("{} FROM k.t ALLOW FILTERING", vec!["approx_count_distinct(v)"; 257].join(", "));
    for (cql, message) in [
        (&*sketches, "more than 256 approximate aggregates"),
        ("count(*) FROM k.t GROUP BY v ALLOW FILTERING", "aggregate_groups_fail_threshold"),
        ("count(*) FROM k.t WHERE k = 7 GROUP BY v ALLOW FILTERING", "more than 50 groups"),
        (&wide, "guardrails.aggregate_size_fail_threshold"),
        ("count(*) FROM k.t GROUP BY g", "only supported on the columns of the PRIMARY KEY"),
        ("count(*) AS n FROM k.t GROUP BY k ORDER BY n", "ORDER BY is only supported when"),
        ("count(*) FROM k.t GROUP BY k ORDER BY count(*)", "line 1:"),
        ("approx_count_distinct(v) FROM k.t", "only available with ALLOW FILTERING"),
        ("approx_percentile(v, 2) FROM k.t ALLOW FILTERING", "from 0 to 1"),
        ("g FROM k.t GROUP BY g ORDER BY sum(v) ALLOW FILTERING", "add it to the selection"),
        ("g, count(*) FROM k.t GROUP BY 1 ALLOW FILTERING", "Cannot group by the constant 1"),
        ("g FROM k.t GROUP BY count(v) ALLOW FILTERING", "Cannot group by the aggregate"),
        ("g FROM k.t GROUP BY g PER PARTITION LIMIT 1 ALLOW FILTERING", "follows the PRIMARY KEY"),
        (
            "sum(v) AS n FROM k.t GROUP BY k, c ORDER BY n DESC PER PARTITION LIMIT 1 \
             ALLOW FILTERING",
            "an ORDER BY that sorts groups",
        ),
        ("g FROM k.t ALLOW FILTERING USING SAMPLE 0.5", "require aggregates"),
        ("sum(g) FROM k.t WHERE k = 1 ALLOW FILTERING USING SAMPLE 0.5", "require a token range"),
        ("sum(g) FROM k.t ALLOW FILTERING USING SAMPLE 0", "greater than 0"),
        ("sum(g) FROM k.t ALLOW FILTERING USING TIME LIMIT 0s", "must be positive"),
        ("sum(v / (g - g)) FROM k.t", "zero"),
    ] {
        let error = cluster.execute(0, &format!("SELECT {cql}"), Consistency::One).unwrap_err();
        assert!(error.message.contains(message), "{cql:.80}: {error:?}");
    }
    // The limits do not apply to groups that follow the primary key.
    assert!(
        cluster.count_rows(0, "SELECT count(*) FROM k.t GROUP BY k, c", Consistency::One) > 200
    );
}

fn set_latency(cluster: &SimCluster, millis: u64) {
    let delay = Duration::from_millis(millis);
    let latency = Latency { min: delay, max: delay, spike_probability: 0.0, spike_max: delay };
    for (a, b) in cluster.nodes().flat_map(|a| (0..a).map(move |b| (a, b))) {
        cluster.set_latency(a, b, latency);
    }
}

#[test]
fn samples_are_unbiased_and_report_their_fraction() {
    let cluster = start(4, 3, 1, &[]);
    write(&cluster, (0..2000).map(|k| format!("INSERT INTO k.t (k, c) VALUES ({k}, 0)")));
    let sample = |using: &str| {
        let cql = format!(
            "SELECT count(*), scanned_fraction(), sum(token(k) / 1000000) FROM k.t \
             ALLOW FILTERING USING {using}"
        );
        let row = query(&cluster, 0, &cql, Consistency::One, 1).remove(0);
        let (count, fraction) = (row[0].unwrap() as f64, double(row[1]));
        // Five standard deviations of the count, and ten of the mean token.
        assert!((count - 2000.0 * fraction).abs() <= 5.0 * (2000.0 * fraction).sqrt(), "{row:?}");
        let mean_token = row[2].unwrap() as f64 * 1e6 / count / i64::MAX as f64;
        assert!(mean_token.abs() < 5.8 / count.sqrt(), "{row:?}");
        (count, fraction)
    };
    assert_eq!(sample("SAMPLE 1"), (2000.0, 1.0));
    assert_eq!(sample("TIME LIMIT 1h"), (2000.0, 1.0));
    let narrow = "SELECT count(*), scanned_fraction() FROM k.t WHERE token(k) = token(3) \
        ALLOW FILTERING USING TIME LIMIT 1ns";
    let row = query(&cluster, 0, narrow, Consistency::One, 1).remove(0);
    assert_eq!((row[0], double(row[1])), (Some(1), 1.0));
    let samples = [(); 3].map(|()| sample("SAMPLE 0.2"));
    assert!(samples.iter().all(|(_, fraction)| *fraction == 0.2));
    assert!(samples.iter().any(|sample| *sample != samples[0]), "{samples:?}");
    set_latency(&cluster, 10);
    let ((_, fraction), elapsed) = cluster.timed(|| sample("TIME LIMIT 500ms"));
    assert!(fraction > 0.05 && fraction < 0.9, "{fraction}");
    assert!(elapsed < Duration::from_millis(600), "{elapsed:?}");
}

#[test]
fn traffic_at_one_is_under_one_percent_of_the_data() {
    let cluster = start(5, 3, 2, &[]);
    cluster.ddl("CREATE TABLE k.b (k int PRIMARY KEY, v int, payload text)");
    let (rows, payload) = (4000, "x".repeat(1000));
    let insert = |k| format!("INSERT INTO k.b (k, v, payload) VALUES ({k}, {k}, '{payload}')");
    write(&cluster, (0..rows).map(insert));
    let traffic = |cql: &str| {
        let sent = || {
            let connections = cluster.nodes().flat_map(|n| net_stats(&cluster, n).connections);
            connections.map(|connection| connection.sent_bytes).sum::<u64>()
        };
        let before = sent();
        cluster.execute(0, cql, Consistency::One).unwrap();
        (sent() - before) as f64 / f64::from(rows * 1000)
    };
    assert!(traffic("SELECT payload FROM k.b") > 0.1);
    for cql in [
        "SELECT count(*) FROM k.b",
        "SELECT count(payload) FROM k.b",
        "SELECT count(payload) FROM k.b GROUP BY v % 10 ALLOW FILTERING",
        "SELECT sum(v) FROM k.b WHERE v > 100 ALLOW FILTERING",
        "SELECT count(*) FROM k.b GROUP BY v % 3 ALLOW FILTERING",
    ] {
        let before = cluster.nodes().map(|node| steps(&cluster, [node])).collect::<Vec<_>>();
        let share = traffic(cql);
        assert!(share > 0.0 && share < 0.01, "{cql}: {share}");
        assert!(cluster.nodes().all(|node| steps(&cluster, [node]) > before[node]));
    }
}

type PendingRows = Arc<OnceLock<Result<Rows, ErrorBody>>>;

/// Starts `cql` on node 0 and returns once node 1 has computed a part of it.
fn start_scan(cluster: &SimCluster, cql: String, consistency: Consistency) -> PendingRows {
    set_latency(cluster, 50);
    let (mut client, before) = (cluster.connect(0), steps(cluster, [1]));
    let pending = cluster.spawn(async move {
        let options = QueryOptions { consistency, page_size: Some(1), ..QueryOptions::default() };
        client.execute(&cql, options).await.unwrap()
    });
    cluster.run_until("node 1 has computed a step", || steps(cluster, [1]) > before);
    assert!(pending.get().is_none());
    pending
}

fn finish_scan(cluster: &SimCluster, pending: &PendingRows) -> Result<Vec<Row>, ErrorBody> {
    cluster.run_until("the scan ends", || pending.get().is_some());
    pending.get().unwrap().as_ref().map(integers).map_err(Clone::clone)
}

/// Returns whether a scan during which node 1 fails has the right result.
fn survives(seed: u64, level: Consistency, fail: fn(&SimCluster)) -> bool {
    let cluster = start(seed, 4, 3, &[]);
    let rows = populate(&cluster);
    let pending = start_scan(&cluster, format!("{SELECT} GROUP BY s ALLOW FILTERING"), level);
    fail(&cluster);
    let mut expected = aggregate(&rows, &[S]);
    expected.sort_by_key(|row| row[S]);
    let is_correct = finish_scan(&cluster, &pending).unwrap() == expected;
    assert!(!is_correct || retries(&cluster, 0) > 0, "the failure missed the scan");
    is_correct
}

#[test]
fn failed_ranges_are_counted_once() {
    for (seed, level) in [(6, Consistency::One), (7, Consistency::Quorum)] {
        assert!(survives(seed, level, |cluster| cluster.kill(1)), "{level}");
        assert!(survives(seed, level, |cluster| cluster.partition(&[1])), "{level}");
    }
}

#[test]
fn skipped_range_is_detected() {
    let run = || survives(6, Consistency::One, |cluster| cluster.kill(1));
    assert!(!InjectedFault::SkipFailedAggregateRange.scope(run));
}

#[test]
fn loss_of_the_only_replica_fails_the_query() {
    let cluster = start(8, 3, 1, &[]);
    populate(&cluster);
    let pending = start_scan(&cluster, SELECT.to_owned(), Consistency::One);
    cluster.kill(1);
    let error = finish_scan(&cluster, &pending).unwrap_err();
    assert!(
        matches!(
            error.kind,
            ErrorKind::ReadFailure { .. }
                | ErrorKind::ReadTimeout { .. }
                | ErrorKind::Unavailable { .. }
        ),
        "{error:?}"
    );
}

#[test]
fn scan_keeps_its_plan_across_a_schema_change() {
    let cluster = start(9, 3, 1, &[]);
    let rows = populate(&cluster);
    let pending = start_scan(&cluster, SELECT.to_owned(), Consistency::One);
    // The new column precedes the others, and so changes their indexes in a new plan.
    cluster.ddl("ALTER TABLE k.t ADD a text");
    assert!(pending.get().is_none());
    assert_eq!(finish_scan(&cluster, &pending).unwrap(), aggregate(&rows, &[]));
}

#[test]
fn long_scan_outlasts_the_timeout_but_not_its_client() {
    let cluster = start(10, 3, 3, &[]);
    write(&cluster, (0..400).map(|c| format!("INSERT INTO k.t (k, c, v) VALUES (1, {c}, 1)")));
    set_latency(&cluster, 100);
    // With a filter on the partition key, the replicas compare every page.
    let cql = "SELECT count(*) FROM k.t WHERE k > 0 AND v = 2 ALLOW FILTERING";
    let (rows, elapsed) = cluster.timed(|| query(&cluster, 0, cql, Consistency::Quorum, 2));
    assert_eq!(rows, [[Some(0)]]);
    assert!(elapsed > 2 * cluster.node(0).config().timeouts.range, "{elapsed:?}");

    let (mut client, runtime) = (cluster.connect(0), cluster.runtime.clone());
    let before = steps(&cluster, cluster.nodes());
    cluster.block_on(async move {
        let consistency = Consistency::Quorum;
        let options = QueryOptions { consistency, page_size: Some(2), ..QueryOptions::default() };
        let runtime: &dyn helenus_platform::runtime::Runtime = &runtime;
        assert!(runtime.timeout(elapsed / 4, client.execute(cql, options)).await.is_none());
    });
    cluster.run_for(Duration::from_secs(2));
    let after = steps(&cluster, cluster.nodes());
    cluster.run_for(elapsed);
    assert!(after > before);
    assert_eq!(steps(&cluster, cluster.nodes()), after);
}

#[test]
fn quorum_reconciles_divergent_replicas() {
    let cluster = start(11, 3, 3, &[("cluster.max_hint_window", "0s")]);
    let mut model = BTreeMap::new();
    // Each replica misses one round of overwrites and deletions.
    for down in cluster.nodes() {
        cluster.stop(down);
        for _ in 0..60 {
            let [k, g, action] = [40, 2, 4].map(|bound| cluster.random.below(bound) as i64);
            let cql = if action == 0 {
                model.remove(&k);
                format!("DELETE FROM k.t WHERE k = {k}")
            } else {
                model.insert(k, vec![Some(k), Some(0), None, Some(g), Some(down as i64)]);
                format!("INSERT INTO k.t (k, c, g, v) VALUES ({k}, 0, {g}, {down})")
            };
            cluster.execute((down + 1) % 3, &cql, Consistency::Quorum).unwrap();
        }
        cluster.start(down);
        cluster.await_serving([down]);
        cluster.await_all_up();
    }
    let mut rows: Vec<Row> = model.into_values().filter(|row| row[G] == Some(1)).collect();
    rows.sort_by_key(token);
    let (cql, expected) = (format!("{SELECT} WHERE g = 1 ALLOW FILTERING"), aggregate(&rows, &[]));
    assert_ne!(query(&cluster, 2, &cql, Consistency::NodeLocal, 2), expected);
    for node in cluster.nodes() {
        assert_eq!(query(&cluster, node, &cql, Consistency::Quorum, 2), expected);
    }
}

#[test]
fn replicas_apply_the_masks_of_the_client() {
    let settings = [
        ("auth.authenticator", "transitional"),
        ("auth.superuser_password", "secret"),
        ("auth.bcrypt_cost", "4"),
        ("cluster.secret", "a secret of the test cluster"),
    ];
    let cluster = start(12, 3, 1, &settings);
    let rows = populate(&cluster).len() as i64;
    cluster.ddl("ALTER TABLE k.t ALTER v MASKED WITH mask_replace(2)");
    let masked = query(&cluster, 0, "SELECT v, sum(v), max(v) FROM k.t", Consistency::One, 5);
    assert_eq!(masked, [[2, 2 * rows, 2].map(Some)]);
    assert!(steps(&cluster, [1, 2]) > 0);
    let cql = "SELECT count(*) FROM k.t GROUP BY v ALLOW FILTERING";
    let error = cluster.execute(0, cql, Consistency::One).unwrap_err();
    assert_eq!(error.kind, ErrorKind::Unauthorized, "{error:?}");
}
