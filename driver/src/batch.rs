//! Batch statements.

use crate::SerializeRow;
use crate::bound::BoundValues;
use crate::error::Result;
use crate::options::{Options, option_methods};
use crate::statement::{Prepared, PreparedInner};

/// A group of writes sent as one request.
///
/// The size of a batch is limited. To write many rows, use [`Session::load`](crate::Session::load).
///
/// ```
/// # helenus_driver::doc(|session| async move {
/// use helenus_driver::Batch;
///
/// let insert = session.prepare("INSERT INTO app.todo (id, what) VALUES (?, ?)").await?;
/// let batch = Batch::logged()
///     .add(&insert, (1, "buy milk"))?
///     .add(&insert, (2, "call Ada"))?
///     .statement("DELETE FROM app.todo WHERE id = 3");
/// session.batch(&batch).await?;
/// # assert_eq!(session.query("SELECT * FROM app.todo", ()).await?.len(), 2);
/// # Ok(()) });
/// ```
#[derive(Clone, Debug)]
pub struct Batch {
    pub(crate) kind: BatchKind,
    pub(crate) items: Vec<BatchItem>,
    pub(crate) options: Options,
}

/// The batch type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BatchKind {
    Logged,
    Unlogged,
    Counter,
}

/// One statement in a batch.
#[derive(Clone, Debug)]
pub(crate) enum BatchItem {
    Text(String),
    Prepared(PreparedInner, BoundValues),
}

impl Batch {
    fn new(kind: BatchKind) -> Self {
        Self { kind, items: Vec::new(), options: Options::default() }
    }

    /// Creates a logged batch: either all of its writes are eventually applied, or none are.
    #[must_use]
    pub fn logged() -> Self {
        Self::new(BatchKind::Logged)
    }

    /// Creates an unlogged batch, which is atomic only within a partition. Use it for many rows of
    /// the same partition.
    #[must_use]
    pub fn unlogged() -> Self {
        Self::new(BatchKind::Unlogged)
    }

    /// Creates a batch of counter updates.
    #[must_use]
    pub fn counter() -> Self {
        Self::new(BatchKind::Counter)
    }

    /// Appends a prepared statement with its bound values.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`](crate::ErrorKind::Invalid) if the values do not match the bind
    /// markers.
    pub fn add(mut self, prepared: &Prepared, values: impl SerializeRow) -> Result<Self> {
        let bound = BoundValues::new(prepared.markers(), &values)?;
        self.items.push(BatchItem::Prepared(prepared.inner.clone(), bound));
        Ok(self)
    }

    /// Appends an unprepared statement, which must not have bind markers.
    #[must_use]
    pub fn statement(mut self, text: impl Into<String>) -> Self {
        self.items.push(BatchItem::Text(text.into()));
        self
    }

    /// Returns the number of statements.
    #[must_use]
    pub fn len(&self) -> usize {
        self.items.len()
    }

    /// Returns `true` if the batch has no statements.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    option_methods!();
}
