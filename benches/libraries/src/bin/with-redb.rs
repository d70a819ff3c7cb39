//! redb with its defaults, which sync at each commit. A load is one transaction. So is each read,
//! because the reads of the other two see the latest writes.

use std::path::Path;

use helenus_libraries::{Database, Result, Row, checksum};
use redb::{ReadableDatabase, ReadableTable, TableDefinition};

const READINGS: TableDefinition<'_, (i64, i64), &[u8]> = TableDefinition::new("readings");

struct Redb(redb::Database);

impl Database for Redb {
    fn open(dir: &Path, is_new: bool) -> Result<Self> {
        let database = Self(redb::Database::create(dir.join("data.redb"))?);
        if is_new {
            database.load(&[])?;
        }
        Ok(database)
    }

    fn load(&self, rows: &[Row]) -> Result<()> {
        let transaction = self.0.begin_write()?;
        let mut table = transaction.open_table(READINGS)?;
        for (sensor, time, value) in rows {
            table.insert((*sensor, *time), value.as_slice())?;
        }
        drop(table);
        Ok(transaction.commit()?)
    }

    fn insert(&self, row: &Row) -> Result<()> {
        self.load(&[*row])
    }

    fn get(&self, sensor: i64, time: i64) -> Result<u64> {
        let table = self.0.begin_read()?.open_table(READINGS)?;
        Ok(checksum(table.get((sensor, time))?.ok_or("missing row")?.value()))
    }

    fn range(&self, sensor: i64, start: i64, end: i64) -> Result<u64> {
        let table = self.0.begin_read()?.open_table(READINGS)?;
        table.range((sensor, start)..(sensor, end))?.map(|row| Ok(checksum(row?.1.value()))).sum()
    }

    fn close(self) -> Result<()> {
        drop(self.0);
        Ok(())
    }
}

fn main() -> Result<()> {
    helenus_libraries::run::<Redb>()
}
