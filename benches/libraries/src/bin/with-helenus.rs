//! Helenus with its defaults, which acknowledge a write after its sync.

use std::path::Path;

use helenus_driver::Prepared;
use helenus_driver::blocking::Session;
use helenus_libraries::{Database, Result, Row, checksum};

const SCHEMA: &str = "CREATE KEYSPACE app;
    CREATE TABLE app.readings (sensor bigint, at bigint, value blob, PRIMARY KEY (sensor, at))";
const INSERT: &str = "INSERT INTO app.readings (sensor, at, value) VALUES (?, ?, ?)";
const GET: &str = "SELECT value FROM app.readings WHERE sensor = ? AND at = ?";
const RANGE: &str = "SELECT value FROM app.readings WHERE sensor = ? AND at >= ? AND at < ?";

struct Helenus {
    session: Session,
    insert: Prepared,
    get: Prepared,
    range: Prepared,
}

impl Database for Helenus {
    fn open(dir: &Path, is_new: bool) -> Result<Self> {
        let session = Session::open(dir)?;
        if is_new {
            session.script(SCHEMA)?;
        }
        Ok(Self {
            insert: session.prepare(INSERT)?,
            get: session.prepare(GET)?,
            range: session.prepare(RANGE)?,
            session,
        })
    }

    fn load(&self, rows: &[Row]) -> Result<()> {
        self.session.load(INSERT, rows)?;
        Ok(())
    }

    fn insert(&self, row: &Row) -> Result<()> {
        self.session.execute(&self.insert, row)?;
        Ok(())
    }

    fn get(&self, sensor: i64, time: i64) -> Result<u64> {
        Ok(checksum(self.session.execute(&self.get, (sensor, time))?.scalar::<&[u8]>()?))
    }

    fn range(&self, sensor: i64, start: i64, end: i64) -> Result<u64> {
        let rows = self.session.execute(&self.range, (sensor, start, end))?;
        rows.iter::<(&[u8],)>()?.map(|row| Ok(checksum(row?.0))).sum()
    }

    fn close(self) -> Result<()> {
        Ok(self.session.close()?)
    }
}

fn main() -> Result<()> {
    helenus_libraries::run::<Helenus>()
}
