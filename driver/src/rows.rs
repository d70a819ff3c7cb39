//! Query results and their deserialization into Rust types.

use std::fmt;
use std::marker::PhantomData;
use std::slice;
use std::sync::Arc;

use bytes::Bytes;

use crate::codec::RowReader;
use crate::error::{Error, ErrorKind, Result};
use crate::{ColumnSpec, DeserializeRow, DeserializeValue};

/// The rows returned by a statement. Empty if the statement returns no rows.
///
/// A row deserializes into a tuple by column position, or by column name into a struct that derives
/// [`DeserializeRow`](macro@crate::DeserializeRow).
///
/// ```
/// # helenus_driver::doc(|session| async move {
/// # session.query("INSERT INTO app.todo (id, what) VALUES (1, 'believe')", ()).await?;
/// use helenus_driver::DeserializeRow;
///
/// #[derive(DeserializeRow)]
/// struct Todo {
///     id: i32,
///     what: Option<String>,
/// }
///
/// let rows = session.query("SELECT id, what FROM app.todo", ()).await?;
/// for todo in rows.iter::<Todo>()? {
///     let todo = todo?;
///     println!("{}: {}", todo.id, todo.what.unwrap_or_default());
/// }
/// let (id, what): (i32, String) = rows.one()?;
/// # assert_eq!((id, what.as_str()), (1, "believe"));
/// # Ok(()) });
/// ```
#[derive(Debug, Default)]
pub struct Rows {
    first: Page,
    remaining_pages: Vec<Page>,
}

/// One page of a result.
#[derive(Debug, Default)]
pub(crate) struct Page {
    /// `None` if the statement is not one that returns rows.
    pub(crate) body: Option<PageBody>,
    pub(crate) warnings: Vec<String>,
    pub(crate) paging_state: Option<PagingState>,
}

/// The rows of one page.
pub(crate) struct PageBody {
    pub(crate) columns: Arc<[ColumnSpec]>,
    pub(crate) count: usize,
    /// The values of all rows, each with its length prefix.
    pub(crate) cells: Bytes,
}

impl fmt::Debug for PageBody {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} rows", self.count)
    }
}

/// An opaque position in a paged result. It is valid on any node of the same cluster, for the same
/// statement and values, and is safe to expose to any user with access to the result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PagingState(Arc<[u8]>);

impl PagingState {
    /// Returns the serialized state, for storage or transmission.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Restores a state from the output of [`Self::as_bytes`].
    pub fn from_bytes(bytes: impl Into<Arc<[u8]>>) -> Self {
        Self(bytes.into())
    }
}

impl Rows {
    pub(crate) fn new(first: Page) -> Self {
        Self { first, remaining_pages: Vec::new() }
    }

    /// Returns the paging state that follows the last page.
    pub(crate) fn paging_state(&self) -> Option<&PagingState> {
        self.remaining_pages.last().unwrap_or(&self.first).paging_state.as_ref()
    }

    pub(crate) fn push(&mut self, page: Page) {
        self.remaining_pages.push(page);
    }

    pub(crate) fn append(&mut self, next: Rows) {
        self.remaining_pages.push(next.first);
        self.remaining_pages.extend(next.remaining_pages);
    }

    fn pages(&self) -> impl Iterator<Item = &Page> {
        std::iter::once(&self.first).chain(&self.remaining_pages)
    }

    pub(crate) fn bodies(&self) -> impl Iterator<Item = &PageBody> {
        self.pages().filter_map(|page| page.body.as_ref())
    }

    /// Returns the number of rows.
    #[must_use]
    pub fn len(&self) -> usize {
        self.bodies().map(|body| body.count).sum()
    }

    /// Returns `true` if there are no rows.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.bodies().all(|body| body.count == 0)
    }

    /// Returns the names and types of the columns.
    #[must_use]
    pub fn columns(&self) -> &[ColumnSpec] {
        self.first.body.as_ref().map_or(&[], |body| &body.columns)
    }

    /// Returns the warnings sent by the server.
    pub fn warnings(&self) -> impl Iterator<Item = &str> {
        self.pages().flat_map(|page| &page.warnings).map(String::as_str)
    }

    /// Returns an iterator that deserializes rows lazily. Text and blobs can be borrowed.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Mismatch`] if the columns do not match `R`. An item is an error if its row
    /// cannot be deserialized.
    pub fn iter<'a, R: DeserializeRow<'a>>(&'a self) -> Result<RowIter<'a, R>> {
        let mut rows = RowIter {
            columns: &[],
            cells: &[],
            remaining_rows: 0,
            remaining_pages: self.remaining_pages.iter(),
            row_type: PhantomData,
        };
        rows.start_page(&self.first)?;
        Ok(rows)
    }

    /// Returns the first row, if any.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::iter`].
    pub fn first<'a, R: DeserializeRow<'a>>(&'a self) -> Result<Option<R>> {
        self.iter()?.next().transpose()
    }

    /// Returns the only row.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::iter`], or with [`ErrorKind::Mismatch`] unless there is exactly one row.
    pub fn one<'a, R: DeserializeRow<'a>>(&'a self) -> Result<R> {
        match (self.len(), self.first()?) {
            (1, Some(row)) => Ok(row),
            (rows, _) => {
                let message = format!("expected exactly one row, found {rows}");
                Err(Error::new(ErrorKind::Mismatch, message))
            }
        }
    }

    /// Returns the only column of the only row.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::one`].
    pub fn scalar<'a, T: DeserializeValue<'a>>(&'a self) -> Result<T> {
        self.one().map(|(value,)| value)
    }

    /// Collects all rows into a vector.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::iter`].
    pub fn to_vec<'a, R: DeserializeRow<'a>>(&'a self) -> Result<Vec<R>> {
        let mut rows = Vec::with_capacity(self.len());
        for row in self.iter()? {
            rows.push(row?);
        }
        Ok(rows)
    }

    /// Returns whether a conditional statement was applied. If it was not, the row also contains
    /// the current values of the columns in the condition. A transaction returns only the values
    /// that it selects.
    ///
    /// ```
    /// # helenus_driver::doc(|session| async move {
    /// let insert = "INSERT INTO app.todo (id, what) VALUES (7, 'once') IF NOT EXISTS";
    /// assert!(session.query(insert, ()).await?.applied()?);
    /// assert!(!session.query(insert, ()).await?.applied()?);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// [`ErrorKind::Mismatch`] if the statement had no condition, or was a transaction with a
    /// `SELECT` that does not start with `[applied]`.
    pub fn applied(&self) -> Result<bool> {
        let not_conditional_error = || {
            let message = "the result has no [applied] column: the statement is not conditional";
            Error::new(ErrorKind::Mismatch, message)
        };
        if self.columns().first().is_none_or(|column| column.name() != "[applied]") {
            return Err(not_conditional_error());
        }
        let mut row = self.first::<RowReader<'_>>()?.ok_or_else(not_conditional_error)?;
        let (_, applied) = row.read_bytes().map_err(Error::mismatch)?;
        Ok(applied == Some(&[1]))
    }
}

/// Iterates over [`Rows`].
pub struct RowIter<'a, R> {
    columns: &'a [ColumnSpec],
    /// The unread part of the current page.
    cells: &'a [u8],
    remaining_rows: usize,
    remaining_pages: slice::Iter<'a, Page>,
    row_type: PhantomData<fn() -> R>,
}

impl<'a, R: DeserializeRow<'a>> RowIter<'a, R> {
    /// Checks the columns again, because the schema may change between pages.
    fn start_page(&mut self, page: &'a Page) -> Result<()> {
        if let Some(body) = &page.body {
            R::check_columns(&body.columns).map_err(Error::mismatch)?;
            self.columns = &body.columns;
            self.cells = &body.cells;
            self.remaining_rows = body.count;
        }
        Ok(())
    }

    fn read_row(&mut self) -> crate::codec::Result<R> {
        self.remaining_rows -= 1;
        let mut reader = RowReader::new(self.columns, self.cells);
        let row = R::deserialize_row(&mut reader);
        self.cells = reader.finish()?;
        row
    }
}

impl<R> fmt::Debug for RowIter<'_, R> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("RowIter")
    }
}

impl<'a, R: DeserializeRow<'a>> Iterator for RowIter<'a, R> {
    type Item = Result<R>;

    fn next(&mut self) -> Option<Self::Item> {
        while self.remaining_rows == 0 {
            let page = self.remaining_pages.next()?;
            if let Err(error) = self.start_page(page) {
                return Some(Err(error));
            }
        }
        Some(self.read_row().map_err(Error::mismatch))
    }
}
