//! Streams of result pages and rows.

use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::vec;

use futures_core::Stream;
use helenus_platform::runtime::BoxFuture;

use crate::DeserializeRow;
use crate::bound::BoundValues;
use crate::error::Result;
use crate::rows::{Page, PagingState, Rows};
use crate::session::Session;
use crate::statement::{Prepared, Statement};

/// The query behind a stream.
pub(crate) enum PagedQuery {
    Text(Statement),
    Prepared(Prepared, BoundValues),
}

/// A [`Stream`] of result pages, also usable through [`Pages::next`]. Pages are fetched on demand.
/// The stream ends after an error.
pub struct Pages {
    session: Session,
    query: Arc<PagedQuery>,
    state: State,
}

enum State {
    /// The next page starts at this paging state.
    Idle(Option<PagingState>),
    /// A request is in flight. Storing its future here makes `next` cancel safe.
    Fetching(BoxFuture<'static, Result<Page>>),
    Done,
}

impl fmt::Debug for Pages {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("Pages")
    }
}

impl Pages {
    pub(crate) fn new(session: Session, query: PagedQuery) -> Self {
        Self { session, query: Arc::new(query), state: State::Idle(None) }
    }

    /// Returns the next page, if any. This method is cancel safe.
    pub async fn next(&mut self) -> Option<Result<Rows>> {
        poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }

    /// Converts this into a stream of individual rows.
    #[must_use]
    pub fn rows<R: for<'a> DeserializeRow<'a>>(self) -> RowStream<R> {
        RowStream { pages: self, rows: Vec::new().into_iter() }
    }
}

impl Stream for Pages {
    type Item = Result<Rows>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            match &mut self.state {
                State::Done => return Poll::Ready(None),
                State::Idle(state) => {
                    let state = state.take();
                    let session = self.session.clone();
                    let query = self.query.clone();
                    let page = async move { session.fetch_page(&query, state.as_ref()).await };
                    self.state = State::Fetching(Box::pin(page));
                }
                State::Fetching(page) => {
                    let page = ready!(page.as_mut().poll(context));
                    self.state = State::Done;
                    let rows = page.map(|mut page| {
                        if let Some(next) = page.paging_state.take() {
                            self.state = State::Idle(Some(next));
                        }
                        Rows::new(page)
                    });
                    return Poll::Ready(Some(rows));
                }
            }
        }
    }
}

/// A [`Stream`] of rows, also usable through [`RowStream::next`].
pub struct RowStream<R> {
    pages: Pages,
    rows: vec::IntoIter<R>,
}

/// Rows are never pinned.
impl<R> Unpin for RowStream<R> {}

impl<R> fmt::Debug for RowStream<R> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("RowStream")
    }
}

impl<R: for<'a> DeserializeRow<'a>> RowStream<R> {
    /// Returns the next row, if any. This method is cancel safe.
    pub async fn next(&mut self) -> Option<Result<R>> {
        poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }
}

impl<R: for<'a> DeserializeRow<'a>> Stream for RowStream<R> {
    type Item = Result<R>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            if let Some(row) = self.rows.next() {
                return Poll::Ready(Some(Ok(row)));
            }
            let Some(page) = ready!(Pin::new(&mut self.pages).poll_next(context)) else {
                return Poll::Ready(None);
            };
            match page.and_then(|page| page.to_vec()) {
                Ok(rows) => self.rows = rows.into_iter(),
                Err(error) => {
                    self.pages.state = State::Done;
                    return Poll::Ready(Some(Err(error)));
                }
            }
        }
    }
}
