//! Paged results.

use std::pin::pin;
use std::task::{Context, Poll, Waker};

use helenus_driver::{PagingState, Result, Session};

use crate::both;

both! {
    execute_collects_all_pages
    streams_yield_pages_and_rows
    stream_next_is_cancel_safe
    paging_state_resumes_the_query
}

const ROWS: i32 = 1_000;

async fn populate(session: &Session) -> Result<()> {
    session.query("CREATE TABLE t (p int, c int, v text, PRIMARY KEY (p, c))", ()).await?;
    let insert = session.prepare("INSERT INTO t (p, c, v) VALUES (1, ?, ?)").await?;
    for c in 0..ROWS {
        session.execute(&insert, (c, format!("value {c}"))).await?;
    }
    Ok(())
}

async fn execute_collects_all_pages(session: Session) -> Result<()> {
    populate(&session).await?;
    let select = session.prepare("SELECT c, v FROM t WHERE p = ?").await?.page_size(64);
    let rows = session.execute(&select, (1,)).await?;
    assert_eq!(rows.len(), 1_000);
    for (expected, row) in rows.iter::<(i32, &str)>()?.enumerate() {
        let (c, v) = row?;
        assert_eq!((c as usize, v), (expected, &*format!("value {expected}")));
    }
    let text = helenus_driver::Statement::new("SELECT c FROM t").page_size(300);
    assert_eq!(session.query(text, ()).await?.len(), 1_000);
    Ok(())
}

async fn streams_yield_pages_and_rows(session: Session) -> Result<()> {
    populate(&session).await?;
    let select = session.prepare("SELECT c FROM t WHERE p = 1").await?.page_size(300);
    let mut pages = session.stream(&select, ())?;
    let mut sizes = Vec::new();
    while let Some(page) = pages.next().await {
        sizes.push(page?.len());
    }
    assert_eq!(sizes, [300, 300, 300, 100]);
    let statement = helenus_driver::Statement::new("SELECT c FROM t WHERE p = ?").page_size(17);
    let mut rows = session.query_stream(statement, (1,)).await?.rows::<(i32,)>();
    for c in 0..ROWS {
        assert_eq!(rows.next().await.unwrap()?, (c,));
    }
    assert!(rows.next().await.is_none());
    let mut rows = session.query_stream("SELECT v FROM t", ()).await?.rows::<(i32,)>();
    let mismatch = rows.next().await.unwrap().unwrap_err();
    assert_eq!(mismatch.kind(), helenus_driver::ErrorKind::Mismatch);
    assert!(rows.next().await.is_none());
    Ok(())
}

async fn stream_next_is_cancel_safe(session: Session) -> Result<()> {
    populate(&session).await?;
    let select = session.prepare("SELECT c FROM t WHERE p = 1").await?.page_size(50);
    let mut rows = session.stream(&select, ())?.rows::<(i32,)>();
    let mut seen = Vec::new();
    loop {
        // Poll once and drop the future, then call `next` again.
        let mut context = Context::from_waker(Waker::noop());
        if let Poll::Ready(Some(row)) = pin!(rows.next()).poll(&mut context) {
            seen.push(row?.0);
            continue;
        }
        match rows.next().await {
            Some(row) => seen.push(row?.0),
            None => break,
        }
    }
    assert_eq!(seen, (0..ROWS).collect::<Vec<_>>());
    Ok(())
}

async fn paging_state_resumes_the_query(session: Session) -> Result<()> {
    populate(&session).await?;
    let select = session.prepare("SELECT c FROM t WHERE p = 1").await?.page_size(400);
    let mut state = None;
    let mut page_sizes = Vec::new();
    loop {
        let (page, next) = session.execute_page(&select, (), state).await?;
        page_sizes.push(page.len());
        // Round-trip the state through bytes, as a stateless service would.
        state = next.map(|next| PagingState::from_bytes(next.as_bytes()));
        if state.is_none() {
            break;
        }
    }
    assert_eq!(page_sizes, [400, 400, 200]);
    let invalid_state = PagingState::from_bytes(&b"no paging state"[..]);
    let error = session.execute_page(&select, (), Some(invalid_state)).await.unwrap_err();
    assert_eq!(error.kind(), helenus_driver::ErrorKind::Invalid, "{error}");
    Ok(())
}
