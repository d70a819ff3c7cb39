//! The state directory: an embedded database, so that the number of keys does not affect memory.
//!
//! Every write is durable when it returns. docs/format/cdc.md describes the tables.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use futures_util::future::try_join_all;
use helenus_driver::{
    Config, Error, ErrorKind, PagingState, Prepared, Rows, SerializeRow, Session,
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::key::RowKey;
use super::layout::Slice;
use crate::{BridgeError, Result};

/// The number of keys that are read together. Each key may add a read of its static row, and the
/// total must not exceed the requests that the connection pool allows in flight.
pub(super) const BATCH_KEYS: usize = 120;
/// How far the write timestamp may advance before the progress must be saved again. A restart adds
/// this to the timestamp of the saved progress, and so continues above every earlier write.
const TIMESTAMP_LEASE: i64 = 1 << 16;
/// The number of published keys that one step of verification examines.
const SWEEP_KEYS: u32 = 1000;
const MEMORY_BYTES: usize = 256 << 20;
/// A release that changes the tables must rename the keyspace. The bridge then starts with empty
/// tables, and rebuilds them from the topic.
const KEYSPACE: &str = "rows_v1";
const TABLES: [&str; 5] = [
    "progress (id int PRIMARY KEY, document text)",
    "published (id blob PRIMARY KEY, name text, parts blob, digest blob)",
    "positions (hash blob, position blob, id blob, name text, parts blob, \
     PRIMARY KEY (hash, position, id))",
    "pending (id blob PRIMARY KEY, name text, parts blob)",
    "scheduled (bucket int, slot blob, name text, parts blob, PRIMARY KEY (bucket, slot))",
];

/// The paging state of an unfinished scan. An empty cursor selects the first page.
pub(super) type Cursor = Vec<u8>;

/// The bridge's position in the change log, in the topic, and in any resync or verification.
///
/// It is saved after the writes to the other tables, so a crash can repeat work but not skip any.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Progress {
    /// The table, the topic and the consumer that this directory belongs to.
    pub(super) owner: String,
    /// The fingerprint of the table's last known schema, or empty while the table does not exist.
    pub(super) fingerprint: Vec<u8>,
    /// The generation of the last truncation.
    pub(super) generation: i64,
    /// The sum of the change log offsets that have been processed. If the consumer's committed
    /// offsets have a higher sum, this directory is an old copy or replaces a lost one.
    pub(super) log_offset_sum: i64,
    /// For each Kafka partition, the offset of the first record that `published` may not reflect.
    pub(super) topic_offsets: Vec<i64>,
    /// An input to the digest of every row. After it is raised, no row matches its stored digest,
    /// so a resync publishes all rows again.
    pub(super) salt: u64,
    /// The position in the first phase of a resync, which reads the row of every published key.
    pub(super) sweep: Option<Cursor>,
    /// The position in the second phase, which scans the table.
    pub(super) scan: Option<Cursor>,
    /// The position in the third phase, which repeats the scan from its first unconfirmed page.
    pub(super) rescan: Option<Cursor>,
    /// The verification that is under way.
    pub(super) verification: Option<VerificationPass>,
    /// The Unix time at which the last verification or resync ended, in seconds.
    #[serde(default)]
    pub(super) verified_at: i64,
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct VerificationPass {
    /// The value of [`State::timestamp`] when the pass began.
    pub(super) start_timestamp: i64,
    pub(super) phase: VerificationPhase,
    /// The number of rows that have been scanned.
    pub(super) rows: i64,
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(super) enum VerificationPhase {
    /// Scans the table for rows that are missing from the topic or differ from their last record.
    Scan(Cursor),
    /// Reads the published keys that the scan did not return.
    Sweep(Cursor),
}

impl Progress {
    pub(super) fn start_resync(&mut self) {
        self.sweep = Some(Cursor::new());
        self.scan = Some(Cursor::new());
        self.rescan = None;
        self.verification = None;
    }

    /// Starts a resync that also publishes the unchanged rows.
    pub(super) fn start_republishing(&mut self) {
        self.salt += 1;
        self.start_resync();
    }
}

/// Describes the last record of a key. A key whose last record is a tombstone has no entry.
pub(super) struct Published {
    pub(super) encoded_values: Vec<u8>,
    pub(super) digest: Vec<u8>,
}

pub(super) struct KeyPage {
    pub(super) keys: Vec<RowKey>,
    pub(super) next: Option<Cursor>,
}

/// A change to what is stored about a key.
pub(super) enum Update {
    Published {
        digest: Vec<u8>,
    },
    Deleted,
    AddPosition((Vec<u8>, Vec<u8>)),
    RemovePosition((Vec<u8>, Vec<u8>)),
    Pending,
    Confirmed,
    /// Schedules another read of the key for this Unix time, in seconds.
    Schedule(i64),
}

pub(super) struct State {
    directory: PathBuf,
    session: Session,
    statements: Mutex<HashMap<&'static str, Prepared>>,
    pub(super) progress: Progress,
    saved: Progress,
    saved_at: i64,
    /// The timestamp of the latest write. It is a counter, because a clock that went back would
    /// make new writes lose against old ones.
    timestamp: i64,
    /// A lower bound for the slots in `scheduled`. Reads start here, so that they do not have to
    /// pass the tombstones of the entries that were already removed.
    first_slot: Vec<u8>,
}

/// Returns the clustering key in `scheduled`, which sorts by the due time and then by the key's id.
fn slot(time: i64, id: &[u8]) -> Vec<u8> {
    [&time.max(0).to_be_bytes()[..], id].concat()
}

fn decode_key((json, encoded): (String, &[u8])) -> Result<RowKey, Error> {
    RowKey::decode(json, encoded).ok_or_else(|| Error::new(ErrorKind::Mismatch, "malformed key"))
}

fn paging_state(cursor: &[u8]) -> Option<PagingState> {
    (!cursor.is_empty()).then(|| PagingState::from_bytes(cursor))
}

fn json_error(error: serde_json::Error) -> Error {
    Error::new(ErrorKind::Mismatch, error.to_string())
}

async fn open_database(directory: &Path) -> Result<(Session, Progress, i64), Error> {
    let config = Config { memory_limit: MEMORY_BYTES.into(), ..Config::default() };
    let session = Session::builder().config(config).open(directory).await?;
    session.query(format!("CREATE KEYSPACE IF NOT EXISTS {KEYSPACE}"), ()).await?;
    session.use_keyspace(KEYSPACE).await?;
    for table in TABLES {
        let create = format!("CREATE TABLE IF NOT EXISTS {table} WITH gc_grace_seconds = 0");
        session.query(create, ()).await?;
    }
    let select = "SELECT document, WRITETIME(document) FROM progress WHERE id = 0";
    let rows = session.query(select, ()).await?;
    let Some((document, saved_at)) = rows.first::<(&str, i64)>()? else {
        return Ok((session, Progress::default(), 0));
    };
    Ok((session, serde_json::from_str(document).map_err(json_error)?, saved_at))
}

impl State {
    /// Opens or creates the directory, and locks it.
    pub(super) async fn open(directory: &Path, owner: String) -> Result<Self> {
        let directory = directory.to_owned();
        let (session, saved, saved_at) = match open_database(&directory).await {
            Ok(opened) => opened,
            Err(cause) => return Err(BridgeError::State { directory, cause }),
        };
        if !saved.owner.is_empty() && saved.owner != owner {
            return Err(BridgeError::StateOwner { directory, owner: saved.owner });
        }
        let progress = Progress { owner, ..saved.clone() };
        let timestamp = saved_at + TIMESTAMP_LEASE;
        Ok(Self {
            directory,
            session,
            progress,
            saved,
            saved_at,
            timestamp,
            statements: Mutex::default(),
            first_slot: slot(0, &[]),
        })
    }

    pub(super) async fn close(self) -> Result<()> {
        self.session.clone().close().await.map_err(|cause| self.error(cause))
    }

    /// Returns the timestamp of the latest write. Later ones are higher, also after a restart.
    pub(super) fn timestamp(&self) -> i64 {
        self.timestamp
    }

    fn error(&self, cause: Error) -> BridgeError {
        BridgeError::State { directory: self.directory.clone(), cause }
    }

    async fn prepare(&self, text: &'static str) -> Result<Prepared> {
        if let Some(prepared) = self.statements.lock().get(text) {
            return Ok(prepared.clone());
        }
        let prepared = self.session.prepare(text).await.map_err(|cause| self.error(cause))?;
        self.statements.lock().insert(text, prepared.clone());
        Ok(prepared)
    }

    async fn query(&self, text: &'static str, values: impl SerializeRow) -> Result<Rows> {
        let statement = self.prepare(text).await?.timestamp(self.timestamp);
        self.session.execute(&statement, values).await.map_err(|cause| self.error(cause))
    }

    pub(super) async fn save_progress(&mut self) -> Result<()> {
        if self.progress != self.saved {
            self.save(self.progress.clone()).await?;
        }
        Ok(())
    }

    async fn save(&mut self, progress: Progress) -> Result<()> {
        let document = serde_json::to_string(&progress);
        let document = document.map_err(|error| self.error(json_error(error)))?;
        self.timestamp += 1;
        self.query("UPDATE progress SET document = ? WHERE id = 0", (document,)).await?;
        self.saved = progress;
        self.saved_at = self.timestamp;
        Ok(())
    }

    async fn advance_timestamp(&mut self) -> Result<()> {
        if self.timestamp >= self.saved_at + TIMESTAMP_LEASE {
            self.save(self.saved.clone()).await?;
        }
        self.timestamp += 1;
        Ok(())
    }

    /// Applies `updates` concurrently, so that they share an fsync. They are not atomic: after a
    /// crash, any subset of them may have been applied.
    pub(super) async fn update(&mut self, updates: &[(&RowKey, Update)]) -> Result<()> {
        for (_, update) in updates {
            if let Update::Schedule(time) = update {
                self.first_slot = slot(*time, &[]).min(std::mem::take(&mut self.first_slot));
            }
        }
        self.advance_timestamp().await?;
        for chunk in updates.chunks(8 * BATCH_KEYS) {
            try_join_all(chunk.iter().map(|(key, update)| self.apply(key, update))).await?;
        }
        Ok(())
    }

    async fn apply(&self, key: &RowKey, update: &Update) -> Result<Rows> {
        let id = key.id();
        let name = key.json.as_str();
        let parts = key.encode_values();
        match update {
            Update::Published { digest } => {
                let text = "INSERT INTO published (id, name, parts, digest) VALUES (?, ?, ?, ?)";
                self.query(text, (id, name, parts, digest)).await
            }
            Update::Deleted => self.query("DELETE FROM published WHERE id = ?", (id,)).await,
            Update::AddPosition((partition, position)) => {
                let text = "INSERT INTO positions (hash, position, id, name, parts) \
                            VALUES (?, ?, ?, ?, ?)";
                self.query(text, (partition, position, id, name, parts)).await
            }
            Update::RemovePosition((partition, position)) => {
                let text = "DELETE FROM positions WHERE hash = ? AND position = ? AND id = ?";
                self.query(text, (partition, position, id)).await
            }
            Update::Pending => {
                let text = "INSERT INTO pending (id, name, parts) VALUES (?, ?, ?)";
                self.query(text, (id, name, parts)).await
            }
            Update::Confirmed => self.query("DELETE FROM pending WHERE id = ?", (id,)).await,
            Update::Schedule(time) => {
                let text = "INSERT INTO scheduled (bucket, slot, name, parts) VALUES (0, ?, ?, ?)";
                self.query(text, (slot(*time, &id), name, parts)).await
            }
        }
    }

    pub(super) async fn published(&self, key: &RowKey) -> Result<Option<Published>> {
        let rows =
            self.query("SELECT parts, digest FROM published WHERE id = ?", (key.id(),)).await?;
        let row = rows.first::<(&[u8], &[u8])>().map_err(|cause| self.error(cause))?;
        Ok(row.map(|(parts, digest)| Published {
            encoded_values: parts.to_vec(),
            digest: digest.to_vec(),
        }))
    }

    pub(super) async fn published_keys(&self, cursor: &[u8]) -> Result<KeyPage> {
        self.page("SELECT name, parts FROM published", &[], cursor).await
    }

    /// Returns those of the next published keys that were last written at or before `timestamp`.
    pub(super) async fn keys_not_stored_since(
        &self,
        timestamp: i64,
        cursor: &[u8],
    ) -> Result<KeyPage> {
        let text = "SELECT name, parts, WRITETIME(digest) FROM published";
        let select = self.prepare(text).await?.page_size(SWEEP_KEYS);
        let read = async {
            let (rows, next) = self.session.execute_page(&select, (), paging_state(cursor)).await?;
            let mut keys = Vec::new();
            for row in rows.iter::<(String, &[u8], i64)>()? {
                let (name, parts, stored_at) = row?;
                if stored_at <= timestamp {
                    keys.push(decode_key((name, parts))?);
                }
            }
            Ok(KeyPage { keys, next: next.map(|state| state.as_bytes().to_vec()) })
        };
        read.await.map_err(|cause| self.error(cause))
    }

    pub(super) async fn pending_keys(&self, cursor: &[u8]) -> Result<KeyPage> {
        self.page("SELECT name, parts FROM pending", &[], cursor).await
    }

    pub(super) async fn keys_in(&self, slice: &Slice, cursor: &[u8]) -> Result<KeyPage> {
        let text = "SELECT name, parts FROM positions \
                    WHERE hash = ? AND position >= ? AND position <= ?";
        self.page(text, &[&slice.partition, &slice.start, &slice.end], cursor).await
    }

    async fn page(
        &self,
        text: &'static str,
        values: &[&Vec<u8>],
        cursor: &[u8],
    ) -> Result<KeyPage> {
        let select = self.prepare(text).await?.page_size(BATCH_KEYS as u32);
        let read = async {
            let state = paging_state(cursor);
            let (rows, next) = self.session.execute_page(&select, values, state).await?;
            let mut keys = Vec::new();
            for row in rows.iter::<(String, &[u8])>()? {
                keys.push(decode_key(row?)?);
            }
            Ok(KeyPage { keys, next: next.map(|state| state.as_bytes().to_vec()) })
        };
        read.await.map_err(|cause| self.error(cause))
    }

    /// Returns the first keys that are scheduled before `time`, and the slot of the last one.
    pub(super) async fn due_keys(&self, time: i64) -> Result<Option<(Vec<RowKey>, Vec<u8>)>> {
        let text = "SELECT slot, name, parts FROM scheduled \
                    WHERE bucket = 0 AND slot >= ? AND slot < ? LIMIT ?";
        let rows = self.query(text, (&self.first_slot, slot(time, &[]), BATCH_KEYS as i32)).await?;
        let rows = rows.to_vec::<(&[u8], String, &[u8])>().map_err(|cause| self.error(cause))?;
        let mut keys = Vec::new();
        let mut last = None;
        for (slot, name, parts) in rows {
            keys.push(decode_key((name, parts)).map_err(|cause| self.error(cause))?);
            last = Some(slot);
        }
        Ok(last.map(|slot| (keys, slot.to_vec())))
    }

    /// Removes the keys that [`Self::due_keys`] has returned.
    pub(super) async fn unschedule(&mut self, last_slot: Vec<u8>) -> Result<()> {
        self.advance_timestamp().await?;
        let text = "DELETE FROM scheduled WHERE bucket = 0 AND slot >= ? AND slot <= ?";
        self.query(text, (&self.first_slot, &last_slot)).await?;
        self.first_slot = last_slot;
        Ok(())
    }
}
