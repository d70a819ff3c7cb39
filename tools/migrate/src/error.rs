//! The errors of a migration.

use std::io;
use std::path::PathBuf;

use cql_lite::SyntaxError;
use cql_lite::types::ValueError;
use cql_lite::wire::{ErrorKind, WireError};
use helenus_client::terminal::ConnectionArgsError;
use helenus_client::{ClientError, PoolError};
use helenus_platform::disk::LockError;
use helenus_schema::SchemaError;

/// A failure of `helenus migrate`.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "each message describes its variant")]
pub enum MigrateError {
    #[error("cannot start threads: {0}")]
    Threads(io::Error),
    /// Suggested options get the prefix of the source's.
    #[error("source: {}", .0.to_string().replace(" --", " --from-"))]
    Source(ClusterError),
    #[error("target: {0}")]
    Target(ClusterError),

    #[error("the source uses {partitioner}; Murmur3Partitioner is required")]
    Partitioner { partitioner: String },
    #[error("--from and --to are the same cluster")]
    SameCluster,
    #[error("neither --from nor --to is a Helenus node")]
    NoHelenus,
    #[error("--to reports version {0}; the target must be Helenus, or Cassandra 5.0 or later")]
    OldTarget(String),
    #[error(
        "{0}; DESCRIBE needs Cassandra 4.0 or ScyllaDB 5.2, so upgrade the source, or load its \
         snapshots with `helenus import`"
    )]
    NoDescribe(Box<MigrateError>),
    #[error(
        "cannot attach service level {}; everything else is finished, so create the roles that \
         you need and run --finish again",
        .0.join(", ")
    )]
    Attach(Vec<String>),
    #[error(
        "the source requires a login, but the target serves anonymous clients, who could read the \
         migrated rows. Require a login in the target (auth.authenticator = \"password\" in \
         Helenus, PasswordAuthenticator in Cassandra) and pass --username, or accept that with \
         --allow-weaker-authentication"
    )]
    WeakerAuthentication,
    #[error("cannot find out whether anonymous clients are refused: {0}")]
    UnknownAuthentication(Box<MigrateError>),
    #[error("the source has no user keyspace named {keyspace}")]
    UnknownKeyspace { keyspace: String },
    #[error("the source has no table named {keyspace}.{table}")]
    UnknownTable { keyspace: String, table: String },
    #[error(transparent)]
    Unsupported(#[from] Unsupported),
    #[error("unsupported objects: {0}; resolve them, or leave them out with --skip-unsupported")]
    UnsupportedObjects(usize),
    #[error(
        "rows that the target cannot hold: {0}; change them or the target's settings, or name only \
         the other tables"
    )]
    UnsupportedRows(u64),
    #[error("cannot drop the temporary keyspace {scratch}: {cause}; drop it yourself")]
    DropScratch { scratch: String, cause: Box<MigrateError> },
    #[error("cannot create {object}: {cause}")]
    Create { object: String, cause: Box<MigrateError> },
    #[error("cannot alter {table}: {cause}")]
    Alter { table: String, cause: Box<MigrateError> },
    #[error("{table} was dropped")]
    Dropped { table: String },
    #[error("{table} does not exist in the target; migrate it first")]
    NotMigrated { table: String },
    #[error("{table} lacks constraints in the target; complete its copy, which sets them")]
    LacksConstraints { table: String },
    #[error(
        "these tables hold older rows in the target: {}. A copy only adds rows, so it could \
         resurrect deleted data there. Unless --from and --to are swapped, use a new cluster, or \
         take a snapshot and drop these tables. Then run --schema before dual writes begin",
        .0.join(", ")
    )]
    OldTables(Vec<String>),
    #[error("cannot check on all replicas that {table} is empty: {cause}")]
    UnknownContents { table: String, cause: Box<MigrateError> },
    #[error(
        "{table} purges tombstones in the target, so a copy could resurrect deleted data; run \
         --schema before dual writes begin"
    )]
    PurgesTombstones { table: String },
    #[error(
        "{table} is transactional in the target, where a copy cannot keep its write timestamps; \
         set transactional_mode = 'off' there until --finish"
    )]
    Transactional { table: String },

    #[error(transparent)]
    LockCheckpoint(LockError),
    #[error("cannot read {0}: {1}; delete it to start again")]
    ReadCheckpoint(PathBuf, io::Error),
    #[error("cannot write {0}: {1}")]
    WriteCheckpoint(PathBuf, io::Error),
    #[error(
        "{path} belongs to other clusters, or {table} has been recreated or altered; use \
         --restart or another --checkpoint"
    )]
    ForeignCheckpoint { path: PathBuf, table: String },
    #[error("{0} records a complete copy; pass --restart to copy again")]
    AlreadyCopied(PathBuf),
    #[error(
        "{path} records no complete copy of {}; run the command without --finish to copy the rest, \
         or pass the --checkpoint of the run that did",
        .tables.join(", ")
    )]
    IncompleteCopy { path: PathBuf, tables: Vec<String> },
    #[error(
        "these tables have rows in the source, but none in the target: {}; copy them again with \
         --restart",
        .0.join(", ")
    )]
    EmptiedTables(Vec<String>),
    #[error("cannot read system.local.truncated_at of the target: {0}")]
    Truncations(serde_json::Error),

    #[error("{table}: {cause}")]
    Table { table: String, cause: Box<MigrateError> },
    #[error("{0}; run the command again, without --restart, to resume")]
    Resumable(Box<MigrateError>),
    #[error("the result has an unexpected number of columns")]
    ColumnCount,
    #[error("cannot decode {column} where {key}: {cause}")]
    Decode { column: String, key: String, cause: ValueError },
    #[error(transparent)]
    Value(#[from] ValueError),
    #[error(transparent)]
    Bind(#[from] WireError),
    #[error("a replica lacks the row where {key}; repair the table")]
    InconsistentReplicas { key: String },
    #[error(
        "the row where {key} has null clustering values from before DROP COMPACT STORAGE, which \
         CQL cannot write; copy this table with `helenus import`"
    )]
    PrefixRow { key: String },
    #[error(
        "the counters or lists where {key} still differ after {attempts} attempts; pause the \
         writers, and truncate the target table if the row was deleted only there"
    )]
    NotReconciled { key: String, attempts: u32 },
    #[error(
        "{0}; counters and lists are compared on every replica of the target, whatever the \
         consistency level, so check its nodes with `helenus status`"
    )]
    NeedsAllReplicas(Box<MigrateError>),
    #[error("verification failed; differing rows: {0}")]
    Differences(u64),
}

impl MigrateError {
    /// Returns the kind of the error with which a node answered the request, if it did.
    pub(crate) fn rejection(&self) -> Option<&ErrorKind> {
        let (Self::Source(error) | Self::Target(error)) = self else { return None };
        let ClusterError::Pool(PoolError::Request(_, cause)) = error else { return None };
        let ClientError::Server(body) = &**cause else { return None };
        Some(&body.kind)
    }

    /// Returns whether a retry may succeed. If so, a write may or may not have been applied.
    pub(crate) fn is_transient(&self) -> bool {
        if let Self::NeedsAllReplicas(cause) = self {
            return cause.is_transient();
        }
        let (Self::Source(ClusterError::Pool(error)) | Self::Target(ClusterError::Pool(error))) =
            self
        else {
            return false;
        };
        match error {
            PoolError::Connect(_, cause) | PoolError::Request(_, cause) => is_transient(cause),
            PoolError::ConnectTimeout(..) | PoolError::RequestTimeout(..) => true,
            _ => false,
        }
    }
}

fn is_transient(error: &ClientError) -> bool {
    match error {
        ClientError::Server(body) => matches!(
            body.kind,
            ErrorKind::Overloaded
                | ErrorKind::Bootstrapping
                | ErrorKind::Unavailable { .. }
                | ErrorKind::ReadTimeout { .. }
                | ErrorKind::ReadFailure { .. }
                | ErrorKind::WriteTimeout { .. }
                | ErrorKind::WriteFailure { .. }
                | ErrorKind::Unprepared { .. }
        ),
        ClientError::Connect(..) | ClientError::Closed | ClientError::Io(_) => true,
        _ => false,
    }
}

/// A failure in the communication with one of the two clusters.
#[derive(Debug, thiserror::Error)]
pub enum ClusterError {
    #[error(transparent)]
    Options(#[from] ConnectionArgsError),
    #[error("{}", describe(.0))]
    Pool(#[from] PoolError),
    #[error("cannot read the time")]
    NoTime,
}

/// Omits the node's name where the side identifies it.
fn describe(error: &PoolError) -> String {
    match error {
        PoolError::Request(_, cause) => cause.to_string(),
        PoolError::ConnectTimeout(_, limit) | PoolError::RequestTimeout(_, limit) => {
            format!("no response within {} s", limit.as_secs())
        }
        _ => error.to_string(),
    }
}

/// The reason why a schema object cannot be migrated.
#[derive(Debug, thiserror::Error)]
pub enum Unsupported {
    #[error(transparent)]
    Syntax(#[from] SyntaxError),
    #[error("{}", .0.message)]
    Rejected(Box<helenus_request::error::Error>),
    #[error(transparent)]
    Schema(#[from] SchemaError),
    #[error("{0}; create it in the target first")]
    Keyspace(Box<Unsupported>),
    #[error("it has other columns in the target; drop it there")]
    OtherColumns,
    #[error(
        "its LIKE pattern would match other rows; cql.dialect must be scylladb in the target \
         exactly if the source follows ScyllaDB"
    )]
    OtherWildcards,
    #[error("it has another default_time_to_live in the target; drop it there")]
    OtherDefaultTtl,
    #[error("it has constraints in the target that the source lacks; drop them until the cutover")]
    OtherConstraints,
    #[error("it has another definition in the target; drop it there")]
    OtherDefinition,
    #[error(
        "a role without the UNMASK permission would copy masked values; grant it and pass \
         --unmasked"
    )]
    Masked,
    #[error(
        "the source does not expose {0}; load the table with `helenus import`, which keeps them, \
         or pass --approximate-times"
    )]
    HiddenTimes(String),
    #[error("cannot read its cells ({0})")]
    ScanRejected(Box<MigrateError>),
    #[error("the source's DESCRIBE has no statement that creates it; move it by hand")]
    Undescribed,
    #[error("it stores a table of Alternator, and Helenus has no DynamoDB API")]
    Alternator,
}
