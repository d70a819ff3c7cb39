//! Helenus for Rust: a database inside your program, like SQLite, that moves to a cluster when you
//! change one line. It speaks CQL, the language of Cassandra.
//!
//! ```standalone_crate
//! use std::time::SystemTime;
//!
//! fn main() -> helenus_driver::Result<()> {
//! #   let dir = std::env::temp_dir().join(format!("helenus-doc-front-{}", std::process::id()));
//! #   std::fs::create_dir_all(&dir).and_then(|()| std::env::set_current_dir(&dir)).unwrap();
//!     let session = helenus_driver::blocking::Session::open("data")?;
//!     session.script("
//!         CREATE KEYSPACE IF NOT EXISTS app;
//!         CREATE TABLE IF NOT EXISTS app.todo (id int PRIMARY KEY, what text, added timestamp);
//!     ")?;
//!     let insert = "INSERT INTO app.todo (id, what, added) VALUES (?, ?, ?)";
//!     session.query(insert, (1, "buy groceries", SystemTime::now()))?;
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
//! **The [guide] builds a small web service**, with a schema file, dates, a transaction and a test.
//!
//! # Embedded or clustered
//!
//! Only the call that creates the session differs; statements, types and errors are the same.
//!
//! ```no_run
//! # helenus_driver::wait(async {
//! use helenus_driver::Session;
//!
//! let session = Session::memory().await?;                      // in a test
//! let session = Session::open("./data").await?;                // embedded
//! let session = Session::connect(["db1.example:9042"]).await?; // a cluster
//! # helenus_driver::Result::Ok(()) }).unwrap();
//! ```
//!
//! Create one session and clone it. It works with any async runtime. Synchronous programs use
//! [`blocking::Session`], which has the same methods.
//!
//! # Which call?
//!
//! | To | Use |
//! | --- | --- |
//! | Run one statement or transaction | [`Session::query`] |
//! | Read its rows | [`Rows::to_vec`], [`Rows::iter`], [`Rows::one`], or [`Rows::first`] if there may be none |
//! | Get one value, such as a count | [`Session::scalar`] |
//! | Learn whether an `IF` held | [`Rows::applied`] |
//! | Run a schema file | [`Session::script`] |
//! | Run a statement often | [`Session::prepare`], then [`Session::execute`] |
//! | Write many rows | [`Session::load`] |
//! | Apply a few writes together | [`Batch`] |
//! | Read more rows than fit in memory | [`Session::query_stream`], [`Session::execute_page`] |
//! | Set the consistency level or timeout | [`Session::builder`], [`Statement`] |
//! | Decide whether to retry | [`Error::kind`] |
//! | Follow a table's changes | [`cdc`] |
//!
//! # Structs
//!
//! A tuple binds and reads values by position: write one value as `(id,)`, and none as `()`. A struct
//! does so by name. A `?` has the name of its column, and `:name` chooses another.
//!
//! ```
//! # helenus_driver::doc(|session| async move {
//! use helenus_driver::{DeserializeRow, SerializeRow};
//!
//! #[derive(SerializeRow, DeserializeRow)]
//! struct Todo {
//!     id: i32,
//!     #[helenus(rename = "what")]
//!     title: Option<String>,
//! }
//!
//! let todo = Todo { id: 1, title: None };
//! session.query("INSERT INTO app.todo (id, what) VALUES (?, ?)", &todo).await?;
//! let todos: Vec<Todo> = session.query("SELECT * FROM app.todo", ()).await?.to_vec()?;
//! # assert_eq!(todos[0].id, 1);
//! # Ok(()) });
//! ```
//!
//! - To bind a struct, every field needs a marker, and every marker a field. To read one, the result
//!   may have more columns than the struct has fields.
//! - Markers of the same name get the same field. So write a range as `day >= :first AND day <= :last`:
//!   two `?` would both be named `day`. A tuple needs a value for each occurrence of a marker.
//! - `SELECT *` returns the primary key, and then the other columns in alphabetical order. List the
//!   columns if you read a tuple.
//! - [`value::Row`] reads a row whose columns you do not know in advance.
//!
//! If you have renamed this crate in `Cargo.toml`, add `#[helenus(crate = new_name)]` to the struct.
//!
//! # Types
//!
//! | CQL | Rust |
//! | --- | --- |
//! | `text`, `ascii` | `String`, `&str` |
//! | `tinyint`, `smallint`, `int`, `bigint`, `counter` | `i8`, `i16`, `i32`, `i64`, `i64` |
//! | `float`, `double`, `boolean`, `blob` | `f32`, `f64`, `bool`, `Vec<u8>` |
//! | `varint` | `i128`, [`CqlVarint`](value::CqlVarint) |
//! | `decimal` | `rust_decimal::Decimal`, [`CqlDecimal`](value::CqlDecimal) |
//! | `uuid`, `timeuuid` | [`Uuid`]; [`CqlTimeuuid`](value::CqlTimeuuid) sorts by time |
//! | `inet` | [`IpAddr`](std::net::IpAddr) |
//! | `list`, `vector` | `Vec` |
//! | `set`, `map`, `tuple` | `HashSet` or `BTreeSet`, `HashMap` or `BTreeMap`, a tuple |
//! | a user-defined type | a struct that derives [`SerializeValue`](macro@SerializeValue) and [`DeserializeValue`](macro@DeserializeValue) |
//! | null; unset | `None`; [`MaybeUnset::Unset`] |
//! | a list with null elements, such as `ttl(map)` | `Vec<Option<T>>` |
//! | anything | [`CqlValue`](value::CqlValue), or [a type of your own](codec) |
//!
//! | CQL | Without features | `chrono` | `time` | `jiff` |
//! | --- | --- | --- | --- | --- |
//! | `timestamp` | `SystemTime`, [`CqlTimestamp`](value::CqlTimestamp) | `DateTime<Utc>` | `OffsetDateTime` | `Timestamp` |
//! | `date` | [`CqlDate`](value::CqlDate) | `NaiveDate` | `Date` | `civil::Date` |
//! | `time` | [`CqlTime`](value::CqlTime) | `NaiveTime` | `Time` | `civil::Time` |
//! | `duration` | `Duration`, [`CqlDuration`](value::CqlDuration) | `TimeDelta` | `Duration` | `SignedDuration` |
//!
//! A `timestamp` has milliseconds and no time zone, so a finer time is rounded down and comes back in
//! UTC. Only `CqlDuration` can hold months, or more than 292 years; the other types read a day as 24
//! hours. A null collection reads as an empty one. Any other value that does not fit is an error:
//!
//! ```text
//! cannot read `what` of CQL type text as Rust type String: found null, which needs an `Option`
//! ```
//!
//! # Features
//!
//! | feature | enables |
//! | --- | --- |
//! | `embedded` (default) | [`Session::open`] and [`Session::memory`]: the embedded database with its [`backup`]s, without the CLI |
//! | `cluster` (default) | [`Session::connect`]: the network driver (the `scylla` crate) |
//! | `tls` | `SessionBuilder::tls` and `SessionBuilder::client_certificate`: TLS for a cluster, with rustls |
//! | `chrono`, `time`, `jiff`, `rust_decimal` | The [types](#types) of that crate, which you also add to your own dependencies |
//!
//! To generate a [`Uuid`] in Rust, run `cargo add uuid --features v4`. In CQL, call `uuid()`.
//!
//! The first build is shorter with only one backend: `--no-default-features --features embedded`.
//!
//! # Security
//!
//! [`SessionBuilder::user`] logs in to a cluster. A failed login is an
//! [`ErrorKind::Authentication`] error, and a missing permission is [`ErrorKind::Unauthorized`].
//! An embedded session is unrestricted, because its process can read the data directory anyway.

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
pub mod codec;
mod column;
#[cfg(feature = "embedded")]
mod embedded;
mod error;
mod load;
mod options;
mod rows;
pub mod schema;
mod script;
mod session;
#[cfg(feature = "embedded")]
mod settings;
mod statement;
mod stream;
#[cfg(feature = "embedded")]
mod upgrade;
pub mod value;

#[doc = include_str!("guide.md")]
pub mod guide {}

pub use batch::Batch;
pub use builder::SessionBuilder;
pub use codec::{DeserializeRow, DeserializeValue, SerializeRow, SerializeValue};
pub use column::{ColumnSpec, ColumnType, UserDefinedType};
pub use error::{Error, ErrorKind, Result};
pub use options::{Consistency, SerialConsistency};
pub use rows::{PagingState, RowIter, Rows};
pub use session::Session;
pub use statement::{Prepared, Statement};
pub use stream::{Pages, RowStream};
pub use value::MaybeUnset;

pub use helenus_derive::{DeserializeRow, DeserializeValue, SerializeRow, SerializeValue};
#[cfg(feature = "embedded")]
pub use helenus_node::config::{Config, Dialect, DurabilityMode};
pub use uuid::Uuid;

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
        session.query("CREATE KEYSPACE app", ()).await?;
        session.query("CREATE TABLE app.todo (id int PRIMARY KEY, what text)", ()).await?;
        example(session).await
    });
    result.expect("the example failed");
}
