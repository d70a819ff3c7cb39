//! Query results and their deserialization into Rust types.

use std::fmt;
use std::slice;
use std::sync::Arc;

#[cfg(feature = "embedded")]
use bytes::Bytes;
#[cfg(feature = "embedded")]
use scylla_cql_core::deserialize::FrameSlice;
#[cfg(feature = "embedded")]
use scylla_cql_core::deserialize::result::RawRowIterator;
use scylla_cql_core::deserialize::result::TypedRowIterator;

use crate::error::{Error, ErrorKind, Result};
use crate::{ColumnSpec, DeserializeRow};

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
/// #[scylla(crate = helenus_driver)]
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
    pub(crate) body: PageBody,
    pub(crate) warnings: Vec<String>,
    pub(crate) paging_state: Option<PagingState>,
}

/// The rows of one page.
#[derive(Default)]
pub(crate) enum PageBody {
    #[default]
    Empty,
    #[cfg(feature = "embedded")]
    Cells { columns: Arc<[ColumnSpec<'static>]>, count: usize, cells: Bytes },
    #[cfg(feature = "cluster")]
    Cluster(Box<scylla::response::query_result::QueryRowsResult>),
}

impl fmt::Debug for PageBody {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} rows", self.len())
    }
}

impl PageBody {
    fn len(&self) -> usize {
        match self {
            PageBody::Empty => 0,
            #[cfg(feature = "embedded")]
            PageBody::Cells { count, .. } => *count,
            #[cfg(feature = "cluster")]
            PageBody::Cluster(rows) => rows.rows_num(),
        }
    }

    fn columns(&self) -> &[ColumnSpec<'_>] {
        match self {
            PageBody::Empty => &[],
            #[cfg(feature = "embedded")]
            PageBody::Cells { columns, .. } => columns,
            #[cfg(feature = "cluster")]
            PageBody::Cluster(rows) => rows.column_specs().as_slice(),
        }
    }

    fn typed_rows<'a, R: DeserializeRow<'a, 'a>>(
        &'a self,
    ) -> Result<Option<TypedRowIterator<'a, 'a, R>>> {
        match self {
            PageBody::Empty => Ok(None),
            #[cfg(feature = "embedded")]
            PageBody::Cells { columns, count, cells } => {
                let raw = RawRowIterator::new(*count, columns, FrameSlice::new(cells));
                TypedRowIterator::new(raw).map(Some).map_err(Error::mismatch)
            }
            #[cfg(feature = "cluster")]
            PageBody::Cluster(rows) => rows.rows().map(Some).map_err(Error::mismatch),
        }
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

    /// Returns the number of rows.
    #[must_use]
    pub fn len(&self) -> usize {
        self.pages().map(|page| page.body.len()).sum()
    }

    /// Returns `true` if there are no rows.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.pages().all(|page| page.body.len() == 0)
    }

    /// Returns the names and types of the columns.
    #[must_use]
    pub fn columns(&self) -> &[ColumnSpec<'_>] {
        self.first.body.columns()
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
    pub fn iter<'a, R: DeserializeRow<'a, 'a>>(&'a self) -> Result<RowIter<'a, R>> {
        Ok(RowIter {
            page: self.first.body.typed_rows()?,
            remaining_pages: self.remaining_pages.iter(),
        })
    }

    /// Returns the first row, if any.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::iter`].
    pub fn first<'a, R: DeserializeRow<'a, 'a>>(&'a self) -> Result<Option<R>> {
        self.iter()?.next().transpose()
    }

    /// Returns the only row.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::iter`], or with [`ErrorKind::Mismatch`] unless there is exactly one row.
    pub fn one<'a, R: DeserializeRow<'a, 'a>>(&'a self) -> Result<R> {
        match (self.len(), self.first()?) {
            (1, Some(row)) => Ok(row),
            (rows, _) => {
                let message = format!("expected exactly one row, found {rows}");
                Err(Error::new(ErrorKind::Mismatch, message))
            }
        }
    }

    /// Collects all rows into a vector.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::iter`].
    pub fn to_vec<'a, R: DeserializeRow<'a, 'a>>(&'a self) -> Result<Vec<R>> {
        let mut rows = Vec::with_capacity(self.len());
        for row in self.iter()? {
            rows.push(row?);
        }
        Ok(rows)
    }

    /// Returns whether a conditional statement was applied. If it was not, the row also contains
    /// the current values of the columns in the condition.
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
    /// [`ErrorKind::Mismatch`] if the statement had no condition.
    pub fn applied(&self) -> Result<bool> {
        let not_conditional_error = || {
            let message = "the result has no [applied] column: the statement is not conditional";
            Error::new(ErrorKind::Mismatch, message)
        };
        if self.columns().first().is_none_or(|column| column.name() != "[applied]") {
            return Err(not_conditional_error());
        }
        let row = self.first::<Applied>()?.ok_or_else(not_conditional_error)?;
        Ok(row.0)
    }
}

/// The `[applied]` column of a conditional statement's result. Other columns are ignored.
struct Applied(bool);

impl<'f, 'm> DeserializeRow<'f, 'm> for Applied {
    fn type_check(
        _specs: &[ColumnSpec<'_>],
    ) -> std::result::Result<(), scylla_cql_core::deserialize::TypeCheckError> {
        Ok(())
    }

    fn deserialize(
        mut row: scylla_cql_core::deserialize::row::ColumnIterator<'f, 'm>,
    ) -> std::result::Result<Self, scylla_cql_core::deserialize::DeserializationError> {
        let applied = row.next().transpose()?.and_then(|column| column.slice);
        Ok(Self(applied.is_some_and(|slice| slice.as_slice() == [1])))
    }
}

/// Iterates over [`Rows`].
pub struct RowIter<'a, R> {
    page: Option<TypedRowIterator<'a, 'a, R>>,
    remaining_pages: slice::Iter<'a, Page>,
}

impl<R> fmt::Debug for RowIter<'_, R> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("RowIter")
    }
}

impl<'a, R: DeserializeRow<'a, 'a>> Iterator for RowIter<'a, R> {
    type Item = Result<R>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if let Some(row) = self.page.as_mut().and_then(Iterator::next) {
                return Some(row.map_err(Error::mismatch));
            }
            match self.remaining_pages.next()?.body.typed_rows() {
                Ok(page) => self.page = page,
                Err(error) => return Some(Err(error)),
            }
        }
    }
}
