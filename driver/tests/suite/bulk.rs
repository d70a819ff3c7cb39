//! Scripts and bulk loads.

use helenus_driver::{ErrorKind, Result, Session};

use crate::both;

both! {
    script_runs_batches_and_transactions
    script_stops_at_its_first_error
    load_writes_every_row
    load_writes_counters_and_transactional_tables
    load_names_the_first_row_that_fails
}

async fn script_runs_batches_and_transactions(session: Session) -> Result<()> {
    let script = "\u{feff}-- It's a schema; with comments.
        CREATE TABLE t (k int PRIMARY KEY, v text) WITH transactional_mode = 'full';;
        CREATE TABLE u (k int PRIMARY KEY);
        BEGIN BATCH INSERT INTO u (k) VALUES (1); INSERT INTO u (k) VALUES (2); APPLY BATCH;
        BEGIN TRANSACTION
          INSERT INTO t (k, v) VALUES (1, 'a;b');
          INSERT INTO t (k, v) VALUES (2, $$commit transaction;$$);
        COMMIT TRANSACTION;
        INSERT INTO u (k) VALUES (3) /* ; */";
    session.script(script).await?;
    assert_eq!(session.scalar::<i64>("SELECT count(*) FROM u", ()).await?, 3);
    assert_eq!(session.scalar::<String>("SELECT v FROM t WHERE k = ?", (1,)).await?, "a;b");
    Ok(())
}

async fn script_stops_at_its_first_error(session: Session) -> Result<()> {
    let script = "CREATE TABLE t (k int PRIMARY KEY);\n\nSELEC;\nINSERT INTO t (k) VALUES (1)";
    let error = session.script(script).await.unwrap_err();
    assert_eq!(error.code(), Some(0x2000));
    assert!(error.message().starts_with("the statement at line 3 of the script: "), "{error}");
    assert_eq!(session.scalar::<i64>("SELECT count(*) FROM t", ()).await?, 0);
    Ok(())
}

fn require_send<F: Send>(future: F) -> F {
    future
}

async fn load_writes_every_row(session: Session) -> Result<()> {
    session.script("CREATE TABLE t (k int PRIMARY KEY, v blob)").await?;
    // The large rows end their chunks early.
    let rows = (0..10_000).map(|key| (key, vec![7_u8; if key < 20 { 100_000 } else { 10 }]));
    let insert = "INSERT INTO t (k, v) VALUES (?, ?)";
    assert_eq!(require_send(session.load(insert, rows)).await?, 10_000);
    assert_eq!(session.scalar::<i64>("SELECT count(v) FROM t", ()).await?, 10_000);
    assert_eq!(session.load(insert, Vec::<()>::new()).await?, 0);
    Ok(())
}

async fn load_writes_counters_and_transactional_tables(session: Session) -> Result<()> {
    let schema = "CREATE TABLE c (k int PRIMARY KEY, n counter);
        CREATE TABLE t (k int, c int, PRIMARY KEY (k, c)) WITH transactional_mode = 'full'";
    session.script(schema).await?;
    session.load("UPDATE c SET n = n + ? WHERE k = 1", vec![(2_i64,); 1100]).await?;
    assert_eq!(session.scalar::<i64>("SELECT n FROM c", ()).await?, 2200);
    session.load("INSERT INTO t (k, c) VALUES (1, ?)", (0..1100).map(|c| (c,))).await?;
    assert_eq!(session.scalar::<i64>("SELECT count(*) FROM t WHERE k = 1", ()).await?, 1100);
    Ok(())
}

async fn load_names_the_first_row_that_fails(session: Session) -> Result<()> {
    session.script("CREATE TABLE t (k int, c int, PRIMARY KEY (k, c))").await?;
    // The driver rejects the first, and the node the second.
    for (key, invalid) in [(1, vec![]), (2, vec![Some(2), None])] {
        let row = |c| if c == 1100 { invalid.clone() } else { vec![Some(key), Some(c)] };
        let insert = "INSERT INTO t (k, c) VALUES (?, ?)";
        let error = session.load(insert, (1..).map(row)).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid);
        assert!(error.message().starts_with("row 1100 of the load: "), "{error}");
        let count = "SELECT count(*) FROM t WHERE k = ? AND c < 1100";
        assert_eq!(session.scalar::<i64>(count, (key,)).await?, 1099);
    }
    Ok(())
}
