//! SQLite with a write-ahead log that is synced at each commit. A load is one transaction.

use std::path::Path;

use helenus_libraries::{Database, Result, Row, checksum};
use rusqlite::Connection;

/// Like the other two, it keeps its lock while it is open, and has a cache that holds the table.
const SETTINGS: &str = "PRAGMA locking_mode = EXCLUSIVE; PRAGMA cache_size = -65536;
    PRAGMA synchronous = FULL; PRAGMA fullfsync = ON; PRAGMA journal_mode = WAL";
const SCHEMA: &str = "CREATE TABLE readings
    (sensor INTEGER, at INTEGER, value BLOB, PRIMARY KEY (sensor, at)) WITHOUT ROWID";
const INSERT: &str = "INSERT OR REPLACE INTO readings (sensor, at, value) VALUES (?, ?, ?)";
const GET: &str = "SELECT value FROM readings WHERE sensor = ? AND at = ?";
const RANGE: &str = "SELECT value FROM readings WHERE sensor = ? AND at >= ? AND at < ?";

struct Sqlite(Connection);

fn row_checksum(row: &rusqlite::Row<'_>) -> Result<u64> {
    Ok(checksum(row.get_ref(0)?.as_blob()?))
}

impl Database for Sqlite {
    fn open(dir: &Path, is_new: bool) -> Result<Self> {
        let connection = Connection::open(dir.join("data.sqlite"))?;
        connection.execute_batch(SETTINGS)?;
        if is_new {
            connection.execute_batch(SCHEMA)?;
        }
        for statement in [INSERT, GET, RANGE] {
            connection.prepare_cached(statement)?;
        }
        Ok(Self(connection))
    }

    fn load(&self, rows: &[Row]) -> Result<()> {
        let transaction = self.0.unchecked_transaction()?;
        let mut insert = self.0.prepare_cached(INSERT)?;
        for row in rows {
            insert.execute(*row)?;
        }
        Ok(transaction.commit()?)
    }

    fn insert(&self, row: &Row) -> Result<()> {
        self.0.prepare_cached(INSERT)?.execute(*row)?;
        Ok(())
    }

    fn get(&self, sensor: i64, time: i64) -> Result<u64> {
        let mut select = self.0.prepare_cached(GET)?;
        select.query_and_then((sensor, time), row_checksum)?.next().ok_or("missing row")?
    }

    fn range(&self, sensor: i64, start: i64, end: i64) -> Result<u64> {
        self.0.prepare_cached(RANGE)?.query_and_then((sensor, start, end), row_checksum)?.sum()
    }

    fn close(self) -> Result<()> {
        self.0.close().map_err(|(_, error)| error.into())
    }
}

fn main() -> Result<()> {
    helenus_libraries::run::<Sqlite>()
}
