//! The session type: one API over the embedded and cluster backends.

use std::fmt;
use std::sync::Arc;

use helenus_platform::runtime::Runtime;

use crate::batch::Batch;
use crate::bound::BoundValues;
use crate::builder::SessionBuilder;
use crate::error::Result;
use crate::options::{Options, ResolvedOptions};
use crate::rows::{Page, PagingState, Rows};
use crate::schema::Schema;
use crate::statement::{Prepared, PreparedInner, Statement};
use crate::stream::{PagedQuery, Pages};
use crate::{DeserializeValue, SerializeRow};

#[cfg(feature = "cluster")]
use crate::cluster::Cluster;
#[cfg(feature = "embedded")]
use crate::embedded::Embedded;

/// A handle to an embedded database ([`Session::open`], [`Session::memory`]) or a cluster
/// ([`Session::connect`]). Clones share the session and can be used concurrently.
///
/// Every future returned by a session can be dropped at any time; an in-flight write may then still
/// be applied. Dropping the last clone closes an embedded node, which blocks on a disk sync.
#[derive(Clone)]
pub struct Session {
    backend: Backend,
    pub(crate) options: Options,
}

#[derive(Clone)]
enum Backend {
    #[cfg(feature = "embedded")]
    Embedded(Arc<Embedded>),
    #[cfg(feature = "cluster")]
    Cluster(Arc<Cluster>),
}

impl fmt::Debug for Session {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.backend {
            #[cfg(feature = "embedded")]
            Backend::Embedded(node) => write!(formatter, "Session({:?})", node.dir()),
            #[cfg(feature = "cluster")]
            Backend::Cluster(_) => formatter.write_str("Session(cluster)"),
        }
    }
}

#[cfg(feature = "embedded")]
impl Session {
    /// Opens the data directory `dir`, creating it if necessary, and runs a node on it in this
    /// process without listening on a port. Acknowledged writes are recovered after a crash.
    ///
    /// ```
    /// # fn main() -> helenus_driver::Result<()> {
    /// # let dir = std::env::temp_dir().join(format!("helenus-doc-open-{}", std::process::id()));
    /// # helenus_driver::wait(async {
    /// let session = helenus_driver::Session::open(&dir).await?;
    /// // The directory is now locked by this process.
    /// let error = helenus_driver::Session::open(&dir).await.unwrap_err();
    /// assert_eq!(error.kind(), helenus_driver::ErrorKind::InUse);
    /// assert!(error.to_string().contains(&format!("pid {}", std::process::id())));
    /// session.close().await?;
    /// # drop(std::fs::remove_dir_all(&dir));
    /// # Ok(()) })
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`ErrorKind::InUse`](crate::ErrorKind::InUse) if another process has locked the directory,
    /// or [`ErrorKind::Storage`](crate::ErrorKind::Storage) if the directory is read-only, corrupt
    /// or from a newer release, if its disk is too full, or if it belongs to a cluster of several
    /// nodes. The message names the process or file.
    pub async fn open(dir: impl AsRef<std::path::Path>) -> Result<Self> {
        Self::builder().open(dir).await
    }

    /// Opens an in-memory database for tests. It starts in about a millisecond, needs no directory
    /// and is discarded with the session.
    ///
    /// ```
    /// # helenus_driver::wait(async {
    /// let session = helenus_driver::Session::memory().await?;
    /// let rows = session.query("SELECT cluster_name FROM system.local", ()).await?;
    /// assert_eq!(rows.one::<(String,)>()?.0, "Helenus");
    /// # helenus_driver::Result::Ok(()) }).unwrap();
    /// ```
    ///
    /// # Errors
    /// Fails if threads cannot be started.
    pub async fn memory() -> Result<Self> {
        Self::builder().memory().await
    }

    /// Creates a session on a node that the caller has opened and will close. Requests never time
    /// out.
    #[doc(hidden)]
    #[must_use]
    pub fn from_handler(handler: Arc<dyn helenus_transport::Handler>) -> Self {
        Self::embedded(Embedded::from_handler(handler), Options::default())
    }

    /// Returns the embedded node, if any, for example to flush it or read its metrics.
    #[doc(hidden)]
    #[must_use]
    pub fn node(&self) -> Option<&helenus_node::Node> {
        self.as_embedded()?.node()
    }

    pub(crate) fn as_embedded(&self) -> Option<&Embedded> {
        match &self.backend {
            Backend::Embedded(embedded) => Some(embedded),
            #[cfg(feature = "cluster")]
            Backend::Cluster(_) => None,
        }
    }

    pub(crate) fn embedded(embedded: Embedded, options: Options) -> Self {
        Self { backend: Backend::Embedded(Arc::new(embedded)), options }
    }
}

#[cfg(feature = "cluster")]
impl Session {
    /// Connects to a cluster through the given contact points, each `host` or `host:port`.
    ///
    /// ```no_run
    /// # helenus_driver::wait(async {
    /// let session = helenus_driver::Session::connect(["10.0.0.1:9042", "10.0.0.2:9042"]).await?;
    /// # helenus_driver::Result::Ok(()) }).unwrap();
    /// ```
    ///
    /// # Errors
    /// [`ErrorKind::Unavailable`](crate::ErrorKind::Unavailable) if no node is reachable, or
    /// [`ErrorKind::Authentication`](crate::ErrorKind::Authentication) if authentication fails.
    pub async fn connect<A: AsRef<str>>(nodes: impl IntoIterator<Item = A>) -> Result<Self> {
        Self::builder().connect(nodes).await
    }

    pub(crate) fn cluster(cluster: Cluster, options: Options) -> Self {
        Self { backend: Backend::Cluster(Arc::new(cluster)), options }
    }
}

impl Session {
    /// Returns a builder for session-wide settings such as consistency, timeout, keyspace and
    /// credentials.
    #[must_use]
    pub fn builder() -> SessionBuilder {
        SessionBuilder::default()
    }

    /// Executes a statement with bound values and returns all its rows. For large results, use
    /// [`Self::query_stream`].
    ///
    /// The values are a tuple, a slice, a map by name, or a struct that derives
    /// [`SerializeRow`](macro@crate::SerializeRow); pass `()` for none. Prefer [`Self::prepare`]
    /// for a statement that is executed often.
    ///
    /// ```
    /// # helenus_driver::doc(|session| async move {
    /// session.query("INSERT INTO app.todo (id, what) VALUES (?, ?)", (1, "believe")).await?;
    /// let rows = session.query("SELECT what FROM app.todo WHERE id = ?", (1,)).await?;
    /// let (what,): (String,) = rows.one()?;
    /// assert_eq!(what, "believe");
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// See [`ErrorKind`](crate::ErrorKind).
    pub async fn query(
        &self,
        statement: impl Into<Statement>,
        values: impl SerializeRow,
    ) -> Result<Rows> {
        let statement = statement.into();
        if values.has_no_values() {
            return self.fetch_all(&PagedQuery::Text(statement)).await;
        }
        let prepared = self.prepare(statement).await?;
        self.execute(&prepared, values).await
    }

    /// Executes a statement that returns one row of one column, and returns that value.
    ///
    /// If the row may be missing, use [`Self::query`] and [`Rows::first`]. For a prepared statement,
    /// use [`Rows::scalar`].
    ///
    /// ```
    /// # helenus_driver::doc(|session| async move {
    /// let count: i64 = session.scalar("SELECT count(*) FROM app.todo", ()).await?;
    /// assert_eq!(count, 0);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails like [`Self::query`] and [`Rows::scalar`].
    pub async fn scalar<T: for<'a> DeserializeValue<'a>>(
        &self,
        statement: impl Into<Statement>,
        values: impl SerializeRow,
    ) -> Result<T> {
        self.query(statement, values).await?.scalar()
    }

    /// Prepares a statement for repeated execution.
    ///
    /// # Errors
    /// See [`ErrorKind`](crate::ErrorKind).
    pub async fn prepare(&self, statement: impl Into<Statement>) -> Result<Prepared> {
        let statement = statement.into();
        let resolved = statement.options.resolve(&self.options);
        let inner = match &self.backend {
            #[cfg(feature = "embedded")]
            Backend::Embedded(embedded) => PreparedInner::Embedded(Arc::new(
                embedded.prepare(&statement.text, &resolved).await?,
            )),
            #[cfg(feature = "cluster")]
            Backend::Cluster(cluster) => {
                PreparedInner::Cluster(Arc::new(cluster.prepare(&statement.text, &resolved).await?))
            }
        };
        Ok(Prepared { inner, options: statement.options })
    }

    /// Executes a prepared statement with bound values and returns all its rows. For large results,
    /// use [`Self::stream`].
    ///
    /// ```
    /// # helenus_driver::doc(|session| async move {
    /// use helenus_driver::{MaybeUnset, SerializeRow};
    ///
    /// #[derive(SerializeRow)]
    /// struct Todo<'a> {
    ///     id: i32,
    ///     what: MaybeUnset<&'a str>,
    /// }
    ///
    /// let insert = session.prepare("INSERT INTO app.todo (id, what) VALUES (:id, :what)").await?;
    /// session.execute(&insert, Todo { id: 1, what: MaybeUnset::Set("believe") }).await?;
    /// // Unset keeps the existing value; `None::<&str>` would delete it.
    /// session.execute(&insert, Todo { id: 1, what: MaybeUnset::Unset }).await?;
    /// # let rows = session.query("SELECT what FROM app.todo WHERE id = 1", ()).await?;
    /// # assert_eq!(rows.one::<(String,)>()?.0, "believe");
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// See [`ErrorKind`](crate::ErrorKind).
    pub async fn execute(&self, prepared: &Prepared, values: impl SerializeRow) -> Result<Rows> {
        let bound = BoundValues::new(prepared.markers(), &values)?;
        let resolved = prepared.options.resolve(&self.options);
        let mut rows =
            Rows::new(self.fetch_prepared_page(prepared, &bound, &resolved, None).await?);
        while let Some(state) = rows.paging_state() {
            let page = self.fetch_prepared_page(prepared, &bound, &resolved, Some(state)).await?;
            rows.push(page);
        }
        Ok(rows)
    }

    /// Fetches every page of a result.
    async fn fetch_all(&self, query: &PagedQuery) -> Result<Rows> {
        let mut rows = Rows::new(self.fetch_page(query, None).await?);
        while let Some(state) = rows.paging_state() {
            let page = self.fetch_page(query, Some(state)).await?;
            rows.push(page);
        }
        Ok(rows)
    }

    /// Fetches one page of a prepared statement's result, starting at `state` or at the beginning.
    /// Also returns the state of the next page, if any, which a stateless service can pass to its
    /// own client.
    ///
    /// ```
    /// # helenus_driver::doc(|session| async move {
    /// # for id in 0..5 {
    /// #     session.query("INSERT INTO app.todo (id, what) VALUES (?, 'x')", (id,)).await?;
    /// # }
    /// let select = session.prepare("SELECT id FROM app.todo").await?.page_size(3);
    /// let (page, next) = session.execute_page(&select, (), None).await?;
    /// assert_eq!(page.len(), 3);
    /// let (page, next) = session.execute_page(&select, (), next).await?;
    /// assert_eq!(page.len(), 2);
    /// assert_eq!(next, None);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// See [`ErrorKind`](crate::ErrorKind).
    pub async fn execute_page(
        &self,
        prepared: &Prepared,
        values: impl SerializeRow,
        state: Option<PagingState>,
    ) -> Result<(Rows, Option<PagingState>)> {
        let bound = BoundValues::new(prepared.markers(), &values)?;
        let resolved = prepared.options.resolve(&self.options);
        let mut page =
            self.fetch_prepared_page(prepared, &bound, &resolved, state.as_ref()).await?;
        let next = page.paging_state.take();
        Ok((Rows::new(page), next))
    }

    /// Streams the result of a prepared statement, keeping only one page in memory at a time.
    ///
    /// ```
    /// # helenus_driver::doc(|session| async move {
    /// # for id in 0..5 {
    /// #     session.query("INSERT INTO app.todo (id, what) VALUES (?, 'x')", (id,)).await?;
    /// # }
    /// let select = session.prepare("SELECT id, what FROM app.todo").await?.page_size(2);
    /// let mut rows = session.stream(&select, ())?.rows::<(i32, String)>();
    /// let mut seen = 0;
    /// while let Some(row) = rows.next().await {
    ///     let (_id, _what) = row?;
    ///     seen += 1;
    /// }
    /// assert_eq!(seen, 5);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// [`ErrorKind::Invalid`](crate::ErrorKind::Invalid) if the values do not match the bind
    /// markers. No request is sent until the stream is polled.
    pub fn stream(&self, prepared: &Prepared, values: impl SerializeRow) -> Result<Pages> {
        let bound = BoundValues::new(prepared.markers(), &values)?;
        Ok(Pages::new(self.clone(), PagedQuery::Prepared(prepared.clone(), bound)))
    }

    /// Like [`Self::stream`], for an unprepared statement.
    ///
    /// # Errors
    ///
    /// If there are values, the statement is prepared first, which can fail. See
    /// [`ErrorKind`](crate::ErrorKind).
    pub async fn query_stream(
        &self,
        statement: impl Into<Statement>,
        values: impl SerializeRow,
    ) -> Result<Pages> {
        let statement = statement.into();
        if values.has_no_values() {
            return Ok(Pages::new(self.clone(), PagedQuery::Text(statement)));
        }
        let prepared = self.prepare(statement).await?;
        self.stream(&prepared, values)
    }

    /// Executes a batch. A conditional batch returns rows like a conditional statement; other
    /// batches return none.
    ///
    /// # Errors
    /// See [`ErrorKind`](crate::ErrorKind).
    pub async fn batch(&self, batch: &Batch) -> Result<Rows> {
        let resolved = batch.options.resolve(&self.options);
        let page = match &self.backend {
            #[cfg(feature = "embedded")]
            Backend::Embedded(embedded) => embedded.batch(batch, &resolved).await?,
            #[cfg(feature = "cluster")]
            Backend::Cluster(cluster) => cluster.batch(batch, &resolved).await?,
        };
        Ok(Rows::new(page))
    }

    /// Reads the current keyspaces, tables, columns and types.
    ///
    /// ```
    /// # helenus_driver::doc(|session| async move {
    /// let schema = session.schema().await?;
    /// let todo = schema.table("app", "todo").unwrap();
    /// assert_eq!(todo.partition_key().map(|column| &*column.name).collect::<Vec<_>>(), ["id"]);
    /// assert_eq!(todo.column("what").unwrap().cql_type, "text");
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// See [`ErrorKind`](crate::ErrorKind).
    pub async fn schema(&self) -> Result<Schema> {
        Schema::read(self).await
    }

    /// Sets the default keyspace for this session and its clones, like `USE`.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`](crate::ErrorKind::Invalid) if the keyspace does not exist.
    pub async fn use_keyspace(&self, keyspace: &str) -> Result<()> {
        self.query(format!("USE \"{}\"", keyspace.replace('"', "\"\"")), ()).await.map(drop)
    }

    /// Closes the session and all its clones; later requests fail. An embedded node syncs its
    /// writes, stops its threads and unlocks its directory. Dropping the last clone does the same
    /// but ignores errors.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Storage`](crate::ErrorKind::Storage) on an I/O error. Acknowledged writes are
    /// still safe.
    #[expect(clippy::unused_async, reason = "closing a cluster's connections may have to wait")]
    pub async fn close(self) -> Result<()> {
        match &self.backend {
            #[cfg(feature = "embedded")]
            Backend::Embedded(embedded) => embedded.close(),
            #[cfg(feature = "cluster")]
            Backend::Cluster(cluster) => {
                cluster.close();
                Ok(())
            }
        }
    }

    pub(crate) fn timer(&self) -> Result<&dyn Runtime> {
        match &self.backend {
            #[cfg(feature = "embedded")]
            Backend::Embedded(embedded) => embedded.timer(),
            #[cfg(feature = "cluster")]
            Backend::Cluster(cluster) => Ok(&cluster.runtime),
        }
    }

    pub(crate) async fn fetch_prepared_page(
        &self,
        prepared: &Prepared,
        bound: &BoundValues,
        resolved: &ResolvedOptions,
        state: Option<&PagingState>,
    ) -> Result<Page> {
        match (&self.backend, &prepared.inner) {
            #[cfg(feature = "embedded")]
            (Backend::Embedded(embedded), PreparedInner::Embedded(prepared)) => {
                embedded.execute(prepared, bound, resolved, state).await
            }
            #[cfg(feature = "cluster")]
            (Backend::Cluster(cluster), PreparedInner::Cluster(prepared)) => {
                cluster.execute(prepared, bound, resolved, state).await
            }
            #[cfg(all(feature = "embedded", feature = "cluster"))]
            _ => Err(crate::Error::foreign_statement()),
        }
    }

    /// Fetches the page of `query` that starts at `state`.
    pub(crate) async fn fetch_page(
        &self,
        query: &PagedQuery,
        state: Option<&PagingState>,
    ) -> Result<Page> {
        match query {
            PagedQuery::Prepared(prepared, bound) => {
                let resolved = prepared.options.resolve(&self.options);
                self.fetch_prepared_page(prepared, bound, &resolved, state).await
            }
            PagedQuery::Text(statement) => {
                let resolved = statement.options.resolve(&self.options);
                match &self.backend {
                    #[cfg(feature = "embedded")]
                    Backend::Embedded(embedded) => {
                        embedded.query(&statement.text, &resolved, state).await
                    }
                    #[cfg(feature = "cluster")]
                    Backend::Cluster(cluster) => {
                        cluster.query(&statement.text, &resolved, state).await
                    }
                }
            }
        }
    }
}
