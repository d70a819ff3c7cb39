//! The dialects of CQL, and the `[cql]` section that selects one.

use helenus_config::format::Choice;
use helenus_config::{config_section, key};

/// The rules for the statements of clients, where Helenus, Cassandra and ScyllaDB conflict.
///
/// A dialect never changes how stored data or an existing schema behaves.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Dialect {
    /// Cassandra's CQL, with every extension that has only one meaning.
    #[default]
    Helenus,
    /// Only what Cassandra 5.0 accepts, including the features that it ships turned off.
    Cassandra5,
    /// Like [`Dialect::Helenus`], but follows ScyllaDB where it differs from Cassandra.
    ScyllaDb,
}

const NAMES: [(&str, Dialect); 3] = [
    ("helenus", Dialect::Helenus),
    ("cassandra-5", Dialect::Cassandra5),
    ("scylladb", Dialect::ScyllaDb),
];

impl Dialect {
    /// Returns the dialect for a value of `cql.dialect`.
    pub fn from_name(name: &str) -> Option<Dialect> {
        NAMES.iter().find(|(known, _)| *known == name).map(|(_, dialect)| *dialect)
    }

    /// Returns the value of `cql.dialect` that selects this dialect.
    pub fn name(self) -> &'static str {
        NAMES[self as usize].0
    }
}

config_section! {
    /// Settings of the query language.
    pub struct CqlConfig {
        /// The CQL that clients may send. helenus: Cassandra's, with all extensions. cassandra-5:
        /// only what Cassandra 5.0 accepts. scylladb: like helenus, but follows ScyllaDB where it
        /// differs from Cassandra. Should be the same on every node.
        dialect: Dialect = Dialect::Helenus => key("cql.dialect", Choice(&NAMES)),
    }
}
