//! Change streams.
#![expect(clippy::panic, reason = "tests report failure by panicking")]

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use helenus_driver::cdc::{
    Bound, Change, ChangeLog, ChangeStream, Event, Operation, Source, Start,
};
use helenus_driver::value::CqlTimeuuid;
use helenus_driver::{ErrorKind, PagingState, Result, Rows, Session, blocking};
use helenus_platform::runtime::BoxFuture;

use crate::both;

both! {
    streams_are_merged_without_duplicates
    only_a_rewound_stream_skips_expired_rows_before_its_first_event
    undecodable_event_follows_the_earlier_ones_and_can_be_skipped
    finished_streams_are_not_polled
    unread_rows_of_a_retired_stream_are_an_error
    events_describe_every_kind_of_write
    consumer_resumes_after_the_events_that_it_committed
    range_deletion_across_a_page_boundary_is_one_event
    truncation_is_signalled_once_between_its_changes
    drop_is_signalled_to_live_and_offline_consumers
    schema_changes_appear_in_a_running_stream
    expired_changes_are_an_error_until_the_consumer_is_reset
}

async fn run(session: &Session, script: &str) -> Result<()> {
    for statement in script.split(';') {
        session.query(statement, ()).await?;
    }
    Ok(())
}

/// Creates the table `t` in the session's keyspace.
async fn create(session: &Session, definition: &str) -> Result<ChangeLog> {
    session.query(format!("CREATE TABLE t {definition}"), ()).await?;
    let rows = session.query("DESCRIBE TABLE t", ()).await?;
    let (keyspace, ..) = rows.first::<(&str, &str, &str, &str)>()?.unwrap();
    Ok(session.change_log(keyspace, "t"))
}

const SIMPLE: &str = "(k int PRIMARY KEY, v int) WITH cdc = true";

async fn next_event(stream: &mut ChangeStream) -> Result<Event> {
    stream.next().await.unwrap()
}

async fn next_change(stream: &mut ChangeStream) -> Result<Change> {
    match next_event(stream).await? {
        Event::Change(change) => Ok(*change),
        other => panic!("expected a change, found {other:?}"),
    }
}

async fn next_key(stream: &mut ChangeStream) -> Result<i32> {
    next_change(stream).await?.partition_key[0].get()
}

fn bound(bound: &Bound) -> (Vec<i32>, bool) {
    (bound.prefix.iter().map(|value| value.get().unwrap()).collect(), bound.is_inclusive)
}

async fn events_describe_every_kind_of_write(session: Session) -> Result<()> {
    let definition = "(k int, c int, d int, s text STATIC, v text, tags set<int>, items list<text>, \
                      PRIMARY KEY (k, c, d)) WITH cdc = true";
    let stream = &mut create(&session, definition).await?.read(Start::Latest).await?;

    run(
        &session,
        "INSERT INTO t (k, c, d, v) VALUES (1, 2, 3, 'a') USING TIMESTAMP 10 AND TTL 500",
    )
    .await?;
    let insert = next_change(stream).await?;
    assert!(matches!(insert.operation, Operation::Insert) && insert.is_end_of_batch);
    assert_eq!((insert.timestamp, insert.ttl), (10, Some(500)));
    let key = insert.partition_key.iter().chain(&insert.clustering);
    let key: Vec<(&str, i32)> = key.map(|value| (value.name(), value.get().unwrap())).collect();
    assert_eq!(key, [("k", 1), ("c", 2), ("d", 3)]);
    let [cell] = &insert.cells[..] else { panic!("{insert:?}") };
    assert_eq!(cell.value.as_ref().unwrap().get::<&str>()?, "a");
    assert_eq!(cell.value.as_ref().unwrap().get::<i32>().unwrap_err().kind(), ErrorKind::Mismatch);

    let update = "UPDATE t SET v = null, tags = tags - {7}, items = items + ['x'] \
                  WHERE k = 1 AND c = 2 AND d = 3";
    run(&session, update).await?;
    let update = next_change(stream).await?;
    assert!(matches!(update.operation, Operation::Update) && update.id != insert.id);
    let [items, tags, v] = &update.cells[..] else { panic!("{update:?}") };
    let appended: BTreeMap<CqlTimeuuid, String> = items.value.as_ref().unwrap().get()?;
    assert_eq!(appended.into_values().collect::<Vec<_>>(), ["x"]);
    assert_eq!(tags.deleted_elements.as_ref().unwrap().get::<BTreeSet<i32>>()?, [7].into());
    assert!(v.is_deleted && v.value.is_none() && !tags.is_deleted);

    run(&session, "UPDATE t SET s = 'b' WHERE k = 1").await?;
    let statics = next_change(stream).await?;
    assert!(statics.clustering.is_empty() && statics.cells[0].column.name == "s");

    run(&session, "DELETE FROM t WHERE k = 1 AND c = 2 AND d = 3").await?;
    assert!(matches!(next_change(stream).await?.operation, Operation::DeleteRow));
    run(&session, "DELETE FROM t WHERE k = 1 AND c = 2 AND d > 5").await?;
    let Operation::DeleteRange { start, end } = next_change(stream).await?.operation else {
        panic!()
    };
    assert_eq!([bound(&start), bound(&end)], [(vec![2, 5], false), (vec![2], true)]);
    run(&session, "DELETE FROM t WHERE k = 1").await?;
    assert!(matches!(next_change(stream).await?.operation, Operation::DeletePartition));
    Ok(())
}

async fn consumer_resumes_after_the_events_that_it_committed(session: Session) -> Result<()> {
    let log = create(&session, SIMPLE).await?;
    run(
        &session,
        "INSERT INTO t (k) VALUES (1); INSERT INTO t (k) VALUES (2); INSERT INTO t (k) VALUES (3)",
    )
    .await?;
    let mut anonymous = log.read(Start::Earliest).await?;
    for key in 1..=3 {
        assert_eq!(next_key(&mut anonymous).await?, key);
    }
    assert_eq!(anonymous.checkpoint().commit().await.unwrap_err().kind(), ErrorKind::Invalid);

    // The stream has buffered all three changes when it commits the first.
    let mut stream = log.subscribe("it's me", Start::Earliest).await?;
    assert_eq!((next_key(&mut stream).await?, stream.is_resumed()), (1, false));
    stream.checkpoint().commit().await?;
    assert_eq!(next_key(&mut stream).await?, 2);
    let [stored] = &log.consumers().await?[..] else { panic!() };
    let lag = stored.lag().await?;
    assert_eq!((stored.consumer(), lag.rows, lag.time.is_zero()), (Some("it's me"), 2, false));

    let mut stream = log.subscribe("it's me", Start::Latest).await?;
    assert_eq!((next_key(&mut stream).await?, stream.is_resumed()), (2, true));
    stream.rewind().await?;
    assert_eq!(next_key(&mut stream).await?, 1);

    log.reset("it's me").await?;
    let mut stream = log.subscribe("it's me", Start::Latest).await?;
    run(&session, "INSERT INTO t (k) VALUES (4)").await?;
    assert_eq!(next_key(&mut stream).await?, 4);
    Ok(())
}

async fn range_deletion_across_a_page_boundary_is_one_event(session: Session) -> Result<()> {
    let log = create(&session, "(k int, c int, PRIMARY KEY (k, c)) WITH cdc = true").await?;
    // After one row, the deletions start at odd offsets, and a page ends with offset 999.
    run(&session, "INSERT INTO t (k, c) VALUES (0, 0)").await?;
    for key in 1..=501 {
        run(&session, &format!("DELETE FROM t WHERE k = {key} AND c <= {key}")).await?;
    }
    // The second stream starts when everything is published, so its first page is full.
    for _ in 0..2 {
        let stream = &mut log.read(Start::Earliest).await?;
        assert_eq!(next_key(stream).await?, 0);
        for key in 1..=501 {
            let Operation::DeleteRange { start, end } = next_change(stream).await?.operation else {
                panic!()
            };
            assert_eq!((bound(&start).0, bound(&end)), (vec![], (vec![key], true)));
        }
    }
    Ok(())
}

async fn truncation_is_signalled_once_between_its_changes(session: Session) -> Result<()> {
    let stream = &mut create(&session, SIMPLE).await?.read(Start::Latest).await?;
    let insert = "INSERT INTO t (k) VALUES (1) USING TIMESTAMP 1";
    run(&session, &format!("{insert}; TRUNCATE t; {insert}")).await?;
    assert_eq!(next_change(stream).await?.generation, 0);
    let Event::Truncate { generation } = next_event(stream).await? else { panic!() };
    let change = next_change(stream).await?;
    assert!(generation > 0 && change.generation == generation && !change.is_truncated);
    Ok(())
}

async fn drop_is_signalled_to_live_and_offline_consumers(session: Session) -> Result<()> {
    let log = create(&session, SIMPLE).await?;
    let mut live = log.subscribe("c", Start::Earliest).await?;
    run(&session, "INSERT INTO t (k) VALUES (1)").await?;
    assert_eq!(next_key(&mut live).await?, 1);
    live.checkpoint().commit().await?;

    run(&session, "DROP TABLE t").await?;
    assert!(matches!(next_event(&mut live).await?, Event::Dropped));
    assert!(log.read(Start::Latest).await.unwrap_err().message().contains("WITH cdc = true"));
    run(&session, &format!("CREATE TABLE t {SIMPLE}; INSERT INTO t (k) VALUES (2)")).await?;
    assert_eq!(next_key(&mut live).await?, 2);

    let mut offline = log.subscribe("c", Start::Latest).await?;
    assert!(offline.checkpoint().lag().await?.is_dropped);
    assert!(matches!(next_event(&mut offline).await?, Event::Dropped));
    offline.checkpoint().commit().await?;
    assert_eq!(next_key(&mut log.subscribe("c", Start::Latest).await?).await?, 2);
    Ok(())
}

async fn schema_changes_appear_in_a_running_stream(session: Session) -> Result<()> {
    let stream = &mut create(&session, SIMPLE).await?.read(Start::Latest).await?;
    for (script, column) in [
        ("INSERT INTO t (k, v) VALUES (1, 1)", "v"),
        (r#"ALTER TABLE t ADD "A b" int; INSERT INTO t (k, "A b") VALUES (1, 1)"#, "A b"),
        (r#"ALTER TABLE t DROP "A b"; INSERT INTO t (k, v) VALUES (1, 2)"#, "v"),
    ] {
        run(&session, script).await?;
        let cells = next_change(stream).await?.cells;
        assert_eq!(cells.iter().map(|cell| &*cell.column.name).collect::<Vec<_>>(), [column]);
    }
    Ok(())
}

async fn expired_changes_are_an_error_until_the_consumer_is_reset(session: Session) -> Result<()> {
    let log =
        create(&session, "(k int PRIMARY KEY) WITH cdc = {'enabled': true, 'ttl': 1}").await?;
    let mut stream = log.subscribe("slow", Start::Earliest).await?;
    stream.checkpoint().commit().await?;
    run(&session, "INSERT INTO t (k) VALUES (1)").await?;
    while !stream.checkpoint().lag().await?.is_expired {
        std::thread::sleep(Duration::from_millis(50));
    }
    run(&session, "ALTER TABLE t WITH cdc = {'enabled': true, 'ttl': 600}").await?;
    run(&session, "INSERT INTO t (k) VALUES (2)").await?;
    for _ in 0..2 {
        let error = next_event(&mut stream).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Expired);
        assert!(error.message().contains("--consumer slow"), "{error}");
    }
    log.reset("slow").await?;
    assert_eq!(next_key(&mut log.subscribe("slow", Start::Earliest).await?).await?, 2);
    Ok(())
}

/// Creates ordinary tables in the shape of a log, so that a test controls their rows.
async fn handmade_log(session: &Session) -> Result<ChangeLog> {
    let tables = r#"
        CREATE TABLE t_cdc_streams (bucket int, stream_id timeuuid, end_offset bigint,
            generation bigint, host_id uuid, PRIMARY KEY (bucket, stream_id));
        CREATE TABLE t_cdc_log ("cdc$stream_id" timeuuid, "cdc$segment" bigint, "cdc$offset" bigint,
            "cdc$id" uuid, "cdc$operation" tinyint, "cdc$timestamp" bigint, "cdc$ttl" bigint,
            "cdc$expiration" bigint, "cdc$generation" bigint, "cdc$batch_seq_no" int,
            "cdc$end_of_batch" boolean, k int,
            PRIMARY KEY (("cdc$stream_id", "cdc$segment"), "cdc$offset"))"#;
    run(session, tables).await?;
    create(session, "(k int PRIMARY KEY)").await
}

fn uuid(number: i32) -> String {
    format!("{number:08}-0000-1000-8000-000000000000")
}

/// Publishes rows of `(operation, generation, key)`. The key also determines the id.
async fn publish(
    session: &Session,
    stream: i32,
    first: i64,
    rows: &[(i8, i64, i32)],
) -> Result<()> {
    let stream = uuid(stream);
    for (offset, (operation, generation, key)) in (first..).zip(rows) {
        let (segment, id, end) = (offset / 65_536, uuid(*key), offset + 1);
        let script = format!(
            r#"INSERT INTO t_cdc_log ("cdc$stream_id", "cdc$segment", "cdc$offset", "cdc$id",
                 "cdc$operation", "cdc$generation", "cdc$timestamp", "cdc$batch_seq_no", k)
               VALUES ({stream}, {segment}, {offset}, {id}, {operation}, {generation}, 1, 0, {key});
               UPDATE t_cdc_streams SET end_offset = {end}, generation = {generation}
               WHERE bucket = 0 AND stream_id = {stream}"#
        );
        run(session, &script).await?;
    }
    Ok(())
}

async fn streams_are_merged_without_duplicates(session: Session) -> Result<()> {
    const INSERT: i8 = 2;
    const TRUNCATE: i8 = 16;
    const RESYNC: i8 = 17;
    let stream = &mut handmade_log(&session).await?.read(Start::Latest).await?;
    publish(&session, 1, 0, &[(INSERT, 0, 1), (INSERT, 7, 2)]).await?;
    assert_eq!(next_key(stream).await?, 1);
    assert!(matches!(next_event(stream).await?, Event::Truncate { generation: 7 }));
    assert_eq!(next_key(stream).await?, 2);

    publish(&session, 2, 0, &[(INSERT, 0, 1), (INSERT, 0, 3), (TRUNCATE, 7, 0), (RESYNC, 7, 0)])
        .await?;
    let late = next_change(stream).await?;
    assert_eq!((late.partition_key[0].get::<i32>()?, late.is_truncated), (3, true));
    assert!(matches!(next_event(stream).await?, Event::Resync));

    // The replay repeats the changes, but not the signals that the snapshot covers.
    assert_eq!(stream.rewind().await?, 7);
    publish(&session, 2, 4, &[(INSERT, 7, 4), (RESYNC, 7, 0)]).await?;
    let mut keys = BTreeSet::new();
    for _ in 0..4 {
        keys.insert(next_key(stream).await?);
    }
    assert_eq!(keys, [1, 2, 3, 4].into());
    assert!(matches!(next_event(stream).await?, Event::Resync));
    Ok(())
}

async fn undecodable_event_follows_the_earlier_ones_and_can_be_skipped(
    session: Session,
) -> Result<()> {
    let stream = &mut handmade_log(&session).await?.read(Start::Latest).await?;
    publish(&session, 1, 0, &[(2, 0, 1), (99, 0, 2), (2, 0, 3)]).await?;
    stream.skip_undecodable();
    assert_eq!(next_key(stream).await?, 1);
    for _ in 0..2 {
        let error = next_event(stream).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Mismatch);
        assert!(error.message().contains("k = 2"), "{error}");
    }
    assert_eq!(stream.undecodable(), Some(format!("{}:1", uuid(1)).parse()?));
    stream.skip_undecodable();
    assert_eq!(next_key(stream).await?, 3);
    Ok(())
}

/// Counts the queries of the streams table that return one row.
struct CountingSource {
    session: Session,
    single_stream_polls: AtomicUsize,
}

impl Source for CountingSource {
    fn query_page<'a>(
        &'a self,
        text: &'a str,
        state: Option<&'a PagingState>,
    ) -> BoxFuture<'a, Result<Rows>> {
        Box::pin(async move {
            let rows = self.session.query_page(text, state).await?;
            if text.contains("t_cdc_streams") && rows.len() == 1 {
                self.single_stream_polls.fetch_add(1, Ordering::Relaxed);
            }
            Ok(rows)
        })
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'_, Result<()>> {
        Source::sleep(&self.session, duration)
    }
}

async fn finished_streams_are_not_polled(session: Session) -> Result<()> {
    let name = handmade_log(&session).await?.to_string();
    for stream in 1..=5 {
        publish(&session, stream, 0, &[(2, 0, stream)]).await?;
    }
    let source = CountingSource { session: session.clone(), single_stream_polls: 0.into() };
    let source = Arc::new(source);
    let log = ChangeLog::new(source.clone(), name.trim_end_matches(".t"), "t");
    let stream = &mut log.read(Start::Latest).await?;
    for key in 1..=5 {
        publish(&session, 5, key.into(), &[(2, 0, 10 + key)]).await?;
        assert_eq!(next_key(stream).await?, 10 + key);
    }
    assert!(source.single_stream_polls.load(Ordering::Relaxed) > 0);

    // A node whose clock is behind starts a stream that sorts before the finished ones.
    publish(&session, 0, 0, &[(2, 0, 20)]).await?;
    assert_eq!(next_key(stream).await?, 20);
    Ok(())
}

async fn unread_rows_of_a_retired_stream_are_an_error(session: Session) -> Result<()> {
    let stream = &mut handmade_log(&session).await?.read(Start::Latest).await?;
    let history = "INSERT INTO t_cdc_streams (bucket, stream_id, end_offset)";
    run(&session, &format!("{history} VALUES (1, {}, 3)", uuid(1))).await?;
    assert_eq!(next_event(stream).await.unwrap_err().kind(), ErrorKind::Expired);
    Ok(())
}

async fn only_a_rewound_stream_skips_expired_rows_before_its_first_event(
    session: Session,
) -> Result<()> {
    let log = handmade_log(&session).await?;
    let expire = async |stream: i32, offset: i64| {
        let key = format!(
            r#""cdc$stream_id" = {} AND "cdc$segment" = {}"#,
            uuid(stream),
            offset / 65_536
        );
        run(&session, &format!(r#"DELETE FROM t_cdc_log WHERE {key} AND "cdc$offset" = {offset}"#))
            .await
    };
    // The range deletion of key 3 spans two segments.
    publish(
        &session,
        1,
        65_533,
        &[(2, 0, 1), (2, 0, 2), (5, 0, 3), (7, 0, 3), (2, 0, 4), (2, 0, 5)],
    )
    .await?;
    publish(&session, 2, 0, &[(2, 0, 9)]).await?;
    let (strict, stream) =
        (&mut log.read(Start::Earliest).await?, &mut log.read(Start::Latest).await?);
    stream.rewind().await?;
    expire(1, 65_533).await?;
    expire(2, 0).await?;
    assert_eq!(next_event(strict).await.unwrap_err().kind(), ErrorKind::Expired);
    assert_eq!([next_key(stream).await?, next_key(stream).await?], [2, 3]);
    expire(1, 65_537).await?;
    assert_eq!(next_event(stream).await.unwrap_err().kind(), ErrorKind::Expired);
    Ok(())
}

#[test]
fn blocking_stream_times_out_and_commits() -> Result<()> {
    let session = blocking::Session::memory()?;
    let replication = "{'class': 'SimpleStrategy', 'replication_factor': 1}";
    session.query(format!("CREATE KEYSPACE k WITH replication = {replication}"), ())?;
    session.query(format!("CREATE TABLE k.t {SIMPLE}"), ())?;
    let log = session.change_log("k", "t");
    let mut stream = log.subscribe("c", Start::Latest)?;
    assert!(stream.next_timeout(Duration::from_millis(10))?.is_none());
    session.query("INSERT INTO k.t (k) VALUES (1)", ())?;
    assert!(matches!(stream.next().transpose()?, Some(Event::Change(_))));
    stream.commit()?;
    let [(checkpoint, lag)] = &log.consumers()?[..] else { panic!() };
    assert_eq!((checkpoint.offsets().values().sum::<i64>(), lag.rows), (1, 0));
    Ok(())
}
