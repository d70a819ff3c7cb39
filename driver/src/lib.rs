//! The Helenus driver for Rust: one API for an embedded, in-process database and for a cluster over
//! the network.
//!
//! ```standalone_crate
//! fn main() -> helenus_driver::Result<()> {
//! #   let dir = std::env::temp_dir().join(format!("helenus-doc-front-{}", std::process::id()));
//! #   std::fs::create_dir_all(&dir).and_then(|()| std::env::set_current_dir(&dir)).unwrap();
//!     let session = helenus_driver::blocking::Session::open("data")?;
//!     session.query("CREATE KEYSPACE IF NOT EXISTS app WITH replication = \
//!         {'class': 'SimpleStrategy', 'replication_factor': 1}", ())?;
//!     session.query("CREATE TABLE IF NOT EXISTS app.todo (id int PRIMARY KEY, what text)", ())?;
//!     session.query("INSERT INTO app.todo (id, what) VALUES (?, ?)", (1, "buy groceries"))?;
//!     for row in session.query("SELECT id, what FROM app.todo", ())?.iter::<(i32, &str)>()? {
//!         println!("{:?}", row?);
//!     }
//!     session.close()
//! #   .inspect(|()| drop(std::fs::remove_dir_all(&dir)))
//! }
//! ```
//!
//! To depend on a checkout of Helenus: `cargo add helenus-driver --path helenus/driver`.
//!
//! # Embedded or clustered
//!
//! Only the call that creates the session differs; statements, types and errors are the same.
//!
//! ```no_run
//! # helenus_driver::wait(async {
//! use helenus_driver::Session;
//!
//! let session = Session::memory().await?;                     // in a test
//! let session = Session::open("./data").await?;               // embedded
//! let session = Session::connect(["db1.example:9042"]).await?; // a cluster
//! # helenus_driver::Result::Ok(()) }).unwrap();
//! ```
//!
//! Synchronous programs use [`blocking::Session`], which has the same methods. An embedded session
//! works with any executor and serves in-memory data on the calling thread. A cluster session uses
//! the current tokio runtime, or starts its own if there is none.
//!
//! # Features
//!
//! | feature | enables |
//! | --- | --- |
//! | `embedded` (default) | [`Session::open`] and [`Session::memory`]: the embedded database with its [`backup`]s, without the CLI |
//! | `cluster` (default) | [`Session::connect`]: the network driver (the `scylla` crate) |
//! | `tls` | `SessionBuilder::tls` and `SessionBuilder::client_certificate`: TLS for a cluster, with rustls |
//!
//! # Security
//!
//! [`SessionBuilder::user`] logs in to a cluster. A failed login is an
//! [`ErrorKind::Authentication`] error, and a missing permission is [`ErrorKind::Unauthorized`].
//! An embedded session is unrestricted, because its process can read the data directory anyway.
//!
//! # Types
//!
//! | CQL | Rust |
//! | --- | --- |
//! | `ascii`, `text` | `String`, `&str` |
//! | `tinyint`, `smallint`, `int`, `bigint` | `i8`, `i16`, `i32`, `i64` |
//! | `float`, `double`, `boolean`, `blob` | `f32`, `f64`, `bool`, `Vec<u8>` |
//! | `counter`, `varint`, `decimal` | [`Counter`](value::Counter), [`CqlVarint`](value::CqlVarint), [`CqlDecimal`](value::CqlDecimal) |
//! | `date`, `time` | [`CqlDate`](value::CqlDate), [`CqlTime`](value::CqlTime) |
//! | `timestamp`, `duration` | [`CqlTimestamp`](value::CqlTimestamp), [`CqlDuration`](value::CqlDuration) |
//! | `uuid`, `timeuuid`, `inet` | [`Uuid`], [`CqlTimeuuid`](value::CqlTimeuuid), [`std::net::IpAddr`] |
//! | `list`, `set`, `map`, `tuple`, `vector` | `Vec`, `HashSet` and `BTreeSet`, `HashMap` and `BTreeMap`, tuples, `Vec` |
//! | a user-defined type | a struct that derives [`SerializeValue`](macro@SerializeValue) and [`DeserializeValue`](macro@DeserializeValue) |
//! | null; unset | `None`; [`MaybeUnset::Unset`] |
//! | a list with null elements, such as `ttl(map)` | `Vec<Option<T>>` |
//! | anything else | [`CqlValue`](value::CqlValue) |
//!
//! The derive macros need the path of this crate: `#[scylla(crate = helenus_driver)]`.

#[cfg(not(any(feature = "embedded", feature = "cluster")))]
compile_error!("helenus-driver requires at least one of the features `embedded` and `cluster`");

#[cfg(feature = "embedded")]
pub mod backup;
mod batch;
pub mod blocking;
mod bound;
mod builder;
pub mod cdc;
#[cfg(feature = "cluster")]
mod cluster;
#[cfg(feature = "embedded")]
mod embedded;
mod error;
mod options;
mod rows;
pub mod schema;
mod session;
#[cfg(feature = "embedded")]
mod settings;
mod statement;
mod stream;
#[cfg(feature = "embedded")]
mod upgrade;

pub use batch::Batch;
pub use builder::SessionBuilder;
pub use error::{Error, ErrorKind, Result};
pub use rows::{PagingState, RowIter, Rows};
pub use session::Session;
pub use statement::{Prepared, Statement};
pub use stream::{Pages, RowStream};

#[cfg(feature = "embedded")]
pub use helenus_node::config::{Config, DurabilityMode};
pub use scylla_cql_core::deserialize::row::DeserializeRow;
pub use scylla_cql_core::deserialize::value::DeserializeValue;
pub use scylla_cql_core::frame::response::result::{
    CollectionType, ColumnSpec, ColumnType, NativeType, TableSpec, UserDefinedType,
};
pub use scylla_cql_core::frame::types::{Consistency, SerialConsistency};
pub use scylla_cql_core::serialize::row::SerializeRow;
pub use scylla_cql_core::serialize::value::SerializeValue;
pub use scylla_cql_core::value::MaybeUnset;
pub use scylla_cql_core::{DeserializeRow, DeserializeValue, SerializeRow, SerializeValue};
pub use uuid::Uuid;

pub mod value {
    //! CQL value types that have no equivalent in the standard library.
    pub use scylla_cql_core::value::{
        Counter, CqlDate, CqlDecimal, CqlDecimalBorrowed, CqlDuration, CqlTime, CqlTimestamp,
        CqlTimeuuid, CqlValue, CqlVarint, CqlVarintBorrowed, Emptiable, MaybeEmpty, MaybeUnset,
        Row, Unset, ValueOverflow,
    };
}

pub mod serialize {
    //! Types for implementing serialization by hand.
    pub use scylla_cql_core::serialize::SerializationError;
    pub use scylla_cql_core::serialize::row::RowSerializationContext;
    pub use scylla_cql_core::serialize::writers::{
        CellOverflowError, CellValueBuilder, CellWriter, RowWriter, WrittenCellProof,
    };
}

pub mod deserialize {
    //! Types for implementing deserialization by hand.
    pub use scylla_cql_core::deserialize::row::{ColumnIterator, RawColumn};
    pub use scylla_cql_core::deserialize::{DeserializationError, FrameSlice, TypeCheckError};
}

#[doc(hidden)]
pub use scylla_cql_core::_macro_internal;

#[doc(hidden)]
pub use helenus_platform::runtime::block_on as wait;

/// Runs a doc test with an in-memory session that has the table `app.todo (id int PRIMARY KEY, what
/// text)`.
#[cfg(feature = "embedded")]
#[doc(hidden)]
#[expect(clippy::expect_used, reason = "doc tests report failure by panicking")]
pub fn doc<F: Future<Output = Result<()>>>(example: impl FnOnce(Session) -> F) {
    let result = wait(async {
        let session = Session::memory().await?;
        let keyspace = "CREATE KEYSPACE app WITH replication = \
                        {'class': 'SimpleStrategy', 'replication_factor': 1}";
        session.query(keyspace, ()).await?;
        session.query("CREATE TABLE app.todo (id int PRIMARY KEY, what text)", ()).await?;
        example(session).await
    });
    result.expect("the example failed");
}
