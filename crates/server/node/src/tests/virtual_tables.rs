//! Tests for size estimates and the list of running requests.

use std::net::SocketAddr;

use helenus_frontend::handler::RunningRequests;

use super::*;

/// Runs a query and returns its first column as bigints.
fn bigints(node: &Node, statement: &str) -> Vec<i64> {
    let ResultBody::Rows(rows) = run(node, statement).unwrap() else { panic!("no rows") };
    let value = |bytes: Option<&[u8]>| i64::from_be_bytes(bytes.unwrap().try_into().unwrap());
    rows.iter().map(|row| value(row[0])).collect()
}

#[test]
fn size_estimates_sum_to_partition_count() {
    let fixture = Fixture::new();
    let node = fixture.open().unwrap();
    run(
        &node,
        "CREATE KEYSPACE e WITH replication = {'class': 'SimpleStrategy', 'replication_factor': 1}",
    )
    .unwrap();
    run(&node, "CREATE TABLE e.t (k int PRIMARY KEY, v text)").unwrap();
    let filter = "WHERE keyspace_name = 'e' AND table_name = 't'";
    let counts = |node: &Node, table: &str| {
        bigints(node, &format!("SELECT partitions_count FROM system.{table} {filter}"))
    };
    assert_eq!(
        counts(&node, "size_estimates"),
        vec![0; 17],
        "16 ranges, one of which wraps around"
    );
    for k in 0..500 {
        run(&node, &format!("INSERT INTO e.t (k, v) VALUES ({k}, 'twenty bytes of text')"))
            .unwrap();
    }
    let estimates = counts(&node, "size_estimates");
    assert_eq!(estimates.iter().sum::<i64>(), 500);
    let spread = estimates.iter().max().unwrap() - estimates.iter().min().unwrap();
    assert!(spread > 0, "ranges differ in width: {estimates:?}");
    assert_eq!(counts(&node, "table_estimates").iter().sum::<i64>(), 1000, "two range types");
    let sizes =
        bigints(&node, &format!("SELECT mean_partition_size FROM system.size_estimates {filter}"));
    assert!(sizes.iter().zip(&estimates).all(|(size, n)| (*size > 20) == (*n > 0)), "{sizes:?}");
    fixture.close(node);
}

#[test]
fn running_requests_track_queue_time() {
    let fixture = Fixture::new();
    let node = fixture.open().unwrap();
    let cql = "SELECT key FROM system.local";
    let statement = prepare_on(&node, None, cql).unwrap();
    let running: Arc<RunningRequests> = Arc::default();
    let client: SocketAddr = ([10, 0, 0, 1], 40_000).into();
    let ms = Duration::from_millis;
    let first = running.register((client, 1), statement.clone().into(), 0, ms(10));
    let second = running.register((client, 2), statement.clone().into(), 3, ms(5));
    first.mark_queued(ms(20));
    let requests = running.snapshot();
    assert_eq!(
        requests.iter().map(|request| request.stream).collect::<Vec<_>>(),
        [2, 1],
        "oldest first"
    );
    assert_eq!((requests[0].queue_time(ms(50)), requests[1].queue_time(ms(50))), (ms(0), ms(30)));
    first.mark_running(ms(60));
    assert_eq!(running.snapshot()[1].queue_time(ms(500)), ms(40));
    drop(second);
    let third = running.register((client, 3), statement.into(), 0, ms(70));
    drop(first);
    assert_eq!(running.snapshot().iter().map(|request| request.stream).collect::<Vec<_>>(), [3]);
    drop(third);
    assert!(running.snapshot().is_empty());
    fixture.close(node);
}
