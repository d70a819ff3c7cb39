//! The synchronous API: every call blocks the calling thread.
//!
//! ```
//! use helenus_driver::blocking::Session;
//!
//! # fn main() -> helenus_driver::Result<()> {
//! let session = Session::memory()?;
//! session.query("CREATE KEYSPACE app", ())?;
//! session.query("CREATE TABLE app.todo (id int PRIMARY KEY, what text)", ())?;
//! let insert = session.prepare("INSERT INTO app.todo (id, what) VALUES (?, ?)")?;
//! for (id, what) in [(1, "buy milk"), (2, "call Ada")] {
//!     session.execute(&insert, (id, what))?;
//! }
//! let select = session.prepare("SELECT id, what FROM app.todo")?;
//! for row in session.stream(&select, ())?.rows::<(i32, String)>() {
//!     let (id, what) = row?;
//!     println!("{id}: {what}");
//! }
//! # session.close()
//! # }
//! ```
//!
//! These calls also work inside an async runtime, because a session has its own threads. They do
//! stall the other tasks of the calling thread, so prefer the async [`Session`](crate::Session)
//! there. A call that needs a row which one of those tasks has locked fails with a timeout.

use helenus_platform::runtime::block_on;

use crate::batch::Batch;
use crate::builder::SessionBuilder;
use crate::error::Result;
use crate::rows::{PagingState, Rows};
use crate::schema::Schema;
use crate::statement::{Prepared, Statement};
use crate::{DeserializeRow, DeserializeValue, SerializeRow};

/// A blocking wrapper around [`Session`](crate::Session). Clones share the same session.
#[derive(Clone, Debug)]
pub struct Session {
    pub(crate) session: crate::Session,
}

/// The conversions in both directions allow a gradual migration to async.
impl From<crate::Session> for Session {
    fn from(session: crate::Session) -> Self {
        Self { session }
    }
}

impl From<Session> for crate::Session {
    fn from(session: Session) -> Self {
        session.session
    }
}

#[cfg(feature = "embedded")]
impl Session {
    /// Blocking version of [`Session::open`](crate::Session::open).
    ///
    /// # Errors
    ///
    /// Returns the same errors as the async version.
    pub fn open(dir: impl AsRef<std::path::Path>) -> Result<Self> {
        block_on(crate::Session::open(dir)).map(Self::from)
    }

    /// Blocking version of [`Session::memory`](crate::Session::memory).
    ///
    /// # Errors
    ///
    /// Returns the same errors as the async version.
    pub fn memory() -> Result<Self> {
        block_on(crate::Session::memory()).map(Self::from)
    }
}

#[cfg(feature = "cluster")]
impl Session {
    /// Blocking version of [`Session::connect`](crate::Session::connect).
    ///
    /// # Errors
    ///
    /// Returns the same errors as the async version.
    pub fn connect<A: AsRef<str>>(nodes: impl IntoIterator<Item = A>) -> Result<Self> {
        block_on(crate::Session::connect(nodes)).map(Self::from)
    }
}

impl Session {
    /// Creates a session with custom settings.
    ///
    /// ```
    /// use helenus_driver::blocking::Session;
    /// let session = Session::build(|builder| builder.keyspace("system").memory())?;
    /// session.query("SELECT host_id FROM local", ())?;
    /// # helenus_driver::Result::Ok(())
    /// ```
    ///
    /// # Errors
    /// Propagates the error returned by `open`.
    pub fn build<F>(open: impl FnOnce(SessionBuilder) -> F) -> Result<Self>
    where
        F: Future<Output = Result<crate::Session>>,
    {
        block_on(open(crate::Session::builder())).map(Self::from)
    }

    /// Blocking version of [`Session::query`](crate::Session::query).
    ///
    /// # Errors
    ///
    /// Returns the same errors as the async version.
    pub fn query(
        &self,
        statement: impl Into<Statement>,
        values: impl SerializeRow,
    ) -> Result<Rows> {
        block_on(self.session.query(statement, values))
    }

    /// Blocking version of [`Session::scalar`](crate::Session::scalar).
    ///
    /// # Errors
    ///
    /// Returns the same errors as the async version.
    pub fn scalar<T: for<'a> DeserializeValue<'a>>(
        &self,
        statement: impl Into<Statement>,
        values: impl SerializeRow,
    ) -> Result<T> {
        block_on(self.session.scalar(statement, values))
    }

    /// Blocking version of [`Session::script`](crate::Session::script).
    ///
    /// # Errors
    ///
    /// Returns the same errors as the async version.
    pub fn script(&self, script: impl Into<Statement>) -> Result<()> {
        block_on(self.session.script(script))
    }

    /// Blocking version of [`Session::load`](crate::Session::load).
    ///
    /// # Errors
    ///
    /// Returns the same errors as the async version.
    pub fn load(
        &self,
        statement: impl Into<Statement>,
        rows: impl IntoIterator<Item = impl SerializeRow>,
    ) -> Result<u64> {
        block_on(self.session.load(statement, rows))
    }

    /// Blocking version of [`Session::prepare`](crate::Session::prepare).
    ///
    /// # Errors
    ///
    /// Returns the same errors as the async version.
    pub fn prepare(&self, statement: impl Into<Statement>) -> Result<Prepared> {
        block_on(self.session.prepare(statement))
    }

    /// Blocking version of [`Session::execute`](crate::Session::execute).
    ///
    /// # Errors
    ///
    /// Returns the same errors as the async version.
    pub fn execute(&self, prepared: &Prepared, values: impl SerializeRow) -> Result<Rows> {
        block_on(self.session.execute(prepared, values))
    }

    /// Blocking version of [`Session::execute_page`](crate::Session::execute_page).
    ///
    /// # Errors
    ///
    /// Returns the same errors as the async version.
    pub fn execute_page(
        &self,
        prepared: &Prepared,
        values: impl SerializeRow,
        state: Option<PagingState>,
    ) -> Result<(Rows, Option<PagingState>)> {
        block_on(self.session.execute_page(prepared, values, state))
    }

    /// Blocking version of [`Session::stream`](crate::Session::stream).
    ///
    /// # Errors
    ///
    /// Returns the same errors as the async version.
    pub fn stream(&self, prepared: &Prepared, values: impl SerializeRow) -> Result<Pages> {
        self.session.stream(prepared, values).map(Pages)
    }

    /// Blocking version of [`Session::query_stream`](crate::Session::query_stream).
    ///
    /// # Errors
    ///
    /// Returns the same errors as the async version.
    pub fn query_stream(
        &self,
        statement: impl Into<Statement>,
        values: impl SerializeRow,
    ) -> Result<Pages> {
        block_on(self.session.query_stream(statement, values)).map(Pages)
    }

    /// Blocking version of [`Session::batch`](crate::Session::batch).
    ///
    /// # Errors
    ///
    /// Returns the same errors as the async version.
    pub fn batch(&self, batch: &Batch) -> Result<Rows> {
        block_on(self.session.batch(batch))
    }

    /// Blocking version of [`Session::schema`](crate::Session::schema).
    ///
    /// # Errors
    ///
    /// Returns the same errors as the async version.
    pub fn schema(&self) -> Result<Schema> {
        block_on(self.session.schema())
    }

    /// Blocking version of [`Session::use_keyspace`](crate::Session::use_keyspace).
    ///
    /// # Errors
    ///
    /// Returns the same errors as the async version.
    pub fn use_keyspace(&self, keyspace: &str) -> Result<()> {
        block_on(self.session.use_keyspace(keyspace))
    }

    /// Blocking version of [`Session::close`](crate::Session::close).
    ///
    /// # Errors
    ///
    /// Returns the same errors as the async version.
    pub fn close(self) -> Result<()> {
        block_on(self.session.close())
    }

    /// See [`crate::Session::change_setting`].
    ///
    /// # Errors
    ///
    /// Returns the same errors as the async version.
    #[cfg(feature = "embedded")]
    pub fn change_setting(&self, key: &str, value: &str) -> Result<()> {
        block_on(self.session.change_setting(key, value))
    }
}

/// An iterator over the pages of a result. Pages are fetched on demand.
#[derive(Debug)]
pub struct Pages(crate::Pages);

impl Pages {
    /// Converts this into an iterator over individual rows.
    #[must_use]
    pub fn rows<R: for<'a> DeserializeRow<'a>>(self) -> RowIter<R> {
        RowIter(self.0.rows())
    }
}

impl Iterator for Pages {
    type Item = Result<Rows>;

    fn next(&mut self) -> Option<Self::Item> {
        block_on(self.0.next())
    }
}

/// An iterator over the rows of a result.
#[derive(Debug)]
pub struct RowIter<R>(crate::RowStream<R>);

impl<R: for<'a> DeserializeRow<'a>> Iterator for RowIter<R> {
    type Item = Result<R>;

    fn next(&mut self) -> Option<Self::Item> {
        block_on(self.0.next())
    }
}
