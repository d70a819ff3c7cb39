//! Unprepared and prepared statements.

use crate::ColumnSpec;
use crate::options::{Options, option_methods};

/// An unprepared statement with execution options. `&str` and `String` convert into it.
///
/// ```
/// use helenus_driver::{Consistency, Statement};
/// use std::time::Duration;
///
/// let statement = Statement::new("SELECT * FROM app.todo")
///     .consistency(Consistency::One)
///     .timeout(Duration::from_secs(2))
///     .page_size(100);
/// assert_eq!(statement.text(), "SELECT * FROM app.todo");
/// ```
#[derive(Clone, Debug, PartialEq)]
pub struct Statement {
    pub(crate) text: String,
    pub(crate) options: Options,
}

impl Statement {
    /// Creates a statement that uses the session's options.
    pub fn new(text: impl Into<String>) -> Self {
        Self { text: text.into(), options: Options::default() }
    }

    /// Returns the CQL text.
    #[must_use]
    pub fn text(&self) -> &str {
        &self.text
    }

    option_methods!();
}

impl From<&str> for Statement {
    fn from(text: &str) -> Self {
        Self::new(text)
    }
}

impl From<String> for Statement {
    fn from(text: String) -> Self {
        Self::new(text)
    }
}

impl From<&String> for Statement {
    fn from(text: &String) -> Self {
        Self::new(text.as_str())
    }
}

/// A prepared statement. It is cheap to clone, and belongs to the session that prepared it and that
/// session's clones.
///
/// ```
/// # helenus_driver::doc(|session| async move {
/// let insert = session.prepare("INSERT INTO app.todo (id, what) VALUES (?, ?)").await?;
/// let at_one = insert.clone().consistency(helenus_driver::Consistency::One);
/// session.execute(&insert, (1, "buy milk")).await?;
/// session.execute(&at_one, (2, "call Ada")).await?;
/// # Ok(()) });
/// ```
#[derive(Clone, Debug)]
pub struct Prepared {
    pub(crate) inner: PreparedInner,
    pub(crate) options: Options,
}

/// The backend-specific prepared statement.
#[derive(Clone, Debug)]
pub(crate) enum PreparedInner {
    #[cfg(feature = "embedded")]
    Embedded(std::sync::Arc<crate::embedded::EmbeddedPrepared>),
    #[cfg(feature = "cluster")]
    Cluster(std::sync::Arc<crate::cluster::ClusterPrepared>),
}

impl Prepared {
    /// Returns the CQL text.
    #[must_use]
    pub fn text(&self) -> &str {
        match &self.inner {
            #[cfg(feature = "embedded")]
            PreparedInner::Embedded(prepared) => &prepared.text,
            #[cfg(feature = "cluster")]
            PreparedInner::Cluster(prepared) => prepared.statement.get_statement(),
        }
    }

    /// Returns the names and types of the bind markers, in statement order.
    #[must_use]
    pub fn markers(&self) -> &[ColumnSpec] {
        match &self.inner {
            #[cfg(feature = "embedded")]
            PreparedInner::Embedded(prepared) => &prepared.markers,
            #[cfg(feature = "cluster")]
            PreparedInner::Cluster(prepared) => &prepared.markers,
        }
    }

    option_methods!();
}
