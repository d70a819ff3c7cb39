//! Errors have the same kind and code on both backends.

use helenus_driver::{Error, ErrorKind, Result, Session};

use crate::both;

both! {
    server_errors_keep_code_and_message
    mismatched_values_are_rejected_client_side
    wrong_row_type_is_a_mismatch
    closed_session_rejects_requests
}

async fn query_error(session: &Session, statement: &str) -> Error {
    session.query(statement, ()).await.unwrap_err()
}

async fn server_errors_keep_code_and_message(session: Session) -> Result<()> {
    session.query("CREATE TABLE t (k int PRIMARY KEY, v int)", ()).await?;
    let cases = [
        ("SELEC * FROM t", ErrorKind::Invalid, 0x2000, "SELEC"),
        ("SELECT nothing FROM t", ErrorKind::Invalid, 0x2200, "nothing"),
        ("SELECT * FROM nowhere", ErrorKind::Invalid, 0x2200, "nowhere"),
        ("CREATE TABLE t (k int PRIMARY KEY)", ErrorKind::AlreadyExists, 0x2400, "t"),
        ("INSERT INTO t (v) VALUES (1)", ErrorKind::Invalid, 0x2200, "k"),
        ("SELECT * FROM t WHERE v = \"ada\"", ErrorKind::Invalid, 0x2000, "(Hint: Double quotes"),
        ("SELECT * FROM system.locl", ErrorKind::Invalid, 0x2200, "(Hint: Did you mean local?)"),
        ("DROP KEYSPACE nowhere", ErrorKind::Invalid, 0x2200, "nowhere"),
    ];
    for (statement, kind, code, word) in cases {
        let error = query_error(&session, statement).await;
        assert_eq!((error.kind(), error.code()), (kind, Some(code)), "{statement}: {error:?}");
        assert!(error.message().contains(word), "{statement}: {error}");
    }
    let error = session.prepare("SELECT nothing FROM t").await.unwrap_err();
    assert_eq!((error.kind(), error.code()), (ErrorKind::Invalid, Some(0x2200)));
    let already_exists_error = query_error(&session, "CREATE TABLE t (k int PRIMARY KEY)").await;
    assert!(
        already_exists_error.message().contains("already existing table"),
        "{already_exists_error}"
    );
    Ok(())
}

async fn mismatched_values_are_rejected_client_side(session: Session) -> Result<()> {
    session.query("CREATE TABLE t (k int PRIMARY KEY, v int)", ()).await?;
    let insert = session.prepare("INSERT INTO t (k, v) VALUES (?, ?)").await?;
    for error in [
        session.execute(&insert, (1, "text")).await.unwrap_err(),
        session.execute(&insert, (1,)).await.unwrap_err(),
        session.query("INSERT INTO t (k, v) VALUES (?, ?)", (1, 2, 3)).await.unwrap_err(),
        session.stream(&insert, ("a", "b")).unwrap_err(),
        helenus_driver::Batch::logged().add(&insert, (true, 1)).unwrap_err(),
    ] {
        assert_eq!((error.kind(), error.code()), (ErrorKind::Invalid, None), "{error}");
    }
    // A statement without values is sent unprepared, so the node rejects it.
    let error = session.query("INSERT INTO t (k, v) VALUES (?, ?)", ()).await.unwrap_err();
    assert_eq!((error.kind(), error.code()), (ErrorKind::Invalid, Some(0x2200)), "{error}");
    Ok(())
}

async fn wrong_row_type_is_a_mismatch(session: Session) -> Result<()> {
    session.query("CREATE TABLE t (k int PRIMARY KEY, v int)", ()).await?;
    session.query("INSERT INTO t (k) VALUES (1)", ()).await?;
    let rows = session.query("SELECT k, v FROM t", ()).await?;
    let kind = |error: Error| error.kind();
    assert_eq!(rows.one::<(i32, String)>().map_err(kind).unwrap_err(), ErrorKind::Mismatch);
    assert_eq!(rows.one::<(i32,)>().map_err(kind).unwrap_err(), ErrorKind::Mismatch);
    // A null cannot deserialize into a non-optional type.
    assert_eq!(rows.one::<(i32, i32)>().map_err(kind).unwrap_err(), ErrorKind::Mismatch);
    assert_eq!(rows.one::<(i32, Option<i32>)>()?, (1, None));
    let empty_rows = session.query("SELECT k, v FROM t WHERE k = 2", ()).await?;
    assert_eq!(empty_rows.first::<(i32, Option<i32>)>()?, None);
    let error = empty_rows.one::<(i32, Option<i32>)>().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Mismatch);
    assert!(error.message().contains("found 0"), "{error}");
    Ok(())
}

async fn closed_session_rejects_requests(session: Session) -> Result<()> {
    let clone = session.clone();
    session.close().await?;
    let error = clone.query("SELECT * FROM system.local", ()).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Closed);
    clone.close().await
}
