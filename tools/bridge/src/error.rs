//! The errors of `helenus cdc`.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use cql_lite::types::ValueError;
use helenus_client::PoolError;
use helenus_client::terminal::ConnectionArgsError;
use helenus_tls::TlsError;

use super::kafka::KafkaError;
use super::skip::Undeliverable;

/// A failure of `helenus cdc`.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BridgeError {
    #[error("cannot start threads: {0}")]
    Threads(io::Error),
    #[error("cannot handle signals: {0}")]
    Signals(io::Error),
    #[error("cannot listen on {0}: {1}")]
    Listen(SocketAddr, io::Error),
    #[error(transparent)]
    Options(#[from] ConnectionArgsError),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error(transparent)]
    Connect(#[from] PoolError),
    #[error(transparent)]
    ChangeLog(#[from] helenus_driver::Error),
    #[error("{table} has no consumer {consumer}; see `helenus cdc consumers {table}`")]
    UnknownConsumer { table: String, consumer: String },
    #[error("cannot commit the offsets: {0}")]
    Commit(helenus_driver::Error),
    #[error("the last commit timed out; the next start repeats some events")]
    CommitTimeout,
    #[error("{table} has counters, whose shards CQL cannot read; omit --snapshot")]
    SnapshotOfCounters { table: String },
    #[error("the snapshot of {table} failed: {cause}")]
    Snapshot { table: String, cause: helenus_driver::Error },
    #[error("the snapshot's result has an unexpected number of columns")]
    SnapshotColumnCount,
    #[error("cannot format a signal: {0}")]
    FormatSignal(serde_json::Error),
    #[error("cannot deliver {0}. To continue without it, start again with {remedy}", remedy = .0.remedy())]
    Undeliverable(#[from] Box<Undeliverable>),
    #[error("cannot publish to the Kafka topic {topic}: {cause}")]
    Kafka { topic: String, cause: KafkaError },
    #[error("--state-dir is only for --mode rows")]
    StateWithoutRows,
    #[error("cannot read the table's rows: {0}")]
    ReadRows(helenus_driver::Error),
    #[error(
        "cannot use the state directory {}: {cause}. If it is damaged, delete it: the bridge \
         rebuilds it from the topic",
        directory.display()
    )]
    State { directory: PathBuf, cause: helenus_driver::Error },
    #[error("{} holds the state of {owner}; choose another --state-dir", directory.display())]
    StateOwner { directory: PathBuf, owner: String },
    #[error(
        "offset {offset} in partition {partition} of the Kafka topic {topic} was not written by \
         --mode rows for this table; choose another --topic, or ignore such records with \
         --skip-undeliverable"
    )]
    ForeignRecord { topic: String, partition: usize, offset: i64 },
    #[error(
        "the number of partitions of the Kafka topic {topic} has changed, so the records of a key \
         would lose their order; choose a new --topic and --state-dir"
    )]
    Repartitioned { topic: String },
    #[error("failed to write output: {0}")]
    Output(io::Error),
    /// Ends the command successfully: the reader of standard output has exited.
    #[error("standard output is closed")]
    OutputClosed,
}

/// The reason why one event or snapshot row cannot be delivered.
#[derive(Debug, thiserror::Error)]
pub(crate) enum EventError {
    #[error(transparent)]
    Decode(helenus_driver::Error),
    #[error("cannot format a value of {column}: {cause}")]
    Format { column: String, cause: ValueError },
    #[error("{column}: {cause}")]
    Split { column: String, cause: ValueError },
    #[error("cannot format it as JSON: {0}")]
    Json(#[from] serde_json::Error),
    #[error(
        "its record of {bytes} bytes exceeds Kafka's limit; raise the topic's max.message.bytes"
    )]
    TooLarge { bytes: usize },
    #[error("Kafka rejects its record as invalid")]
    InvalidRecord,
}
