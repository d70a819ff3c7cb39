//! Keeps a cache up to date from a table's change stream.
//!
//! ```text
//! cargo run -p helenus-driver --example change_stream
//! cargo run -p helenus-driver --example change_stream -- 127.0.0.1:9042
//! ```
#![expect(clippy::print_stdout, reason = "the example prints its results")]

use std::collections::BTreeMap;

use helenus_driver::cdc::{Event, Operation, Start};
use helenus_driver::{Result, Session};

#[tokio::main]
async fn main() -> Result<()> {
    let session = match std::env::args().nth(1) {
        None => Session::memory().await?,
        Some(node) => Session::connect([node]).await?,
    };
    for (item, cents) in follow_prices(&session).await? {
        println!("{item}: {cents}");
    }
    Ok(())
}

/// Changes some prices, and returns the current ones as learned from the stream.
pub(crate) async fn follow_prices(session: &Session) -> Result<Vec<(String, i32)>> {
    for statement in [
        "CREATE KEYSPACE IF NOT EXISTS market",
        "CREATE TABLE IF NOT EXISTS market.prices (item text PRIMARY KEY, cents int) WITH cdc = true",
    ] {
        session.query(statement, ()).await?;
    }
    // A second run resumes after the last commit.
    let log = session.change_log("market", "prices");
    let mut changes = log.subscribe("cache", Start::Latest).await?;
    let writes = [
        "INSERT INTO market.prices (item, cents) VALUES ('tea', 350)",
        "INSERT INTO market.prices (item, cents) VALUES ('jam', 420)",
        "UPDATE market.prices SET cents = 380 WHERE item = 'tea'",
        "DELETE FROM market.prices WHERE item = 'jam'",
    ];
    for write in writes {
        session.query(write, ()).await?;
    }

    // Changes can arrive out of order, so each entry remembers its timestamp, even when deleted.
    let mut cache: BTreeMap<String, (i64, Option<i32>)> = BTreeMap::new();
    for _ in writes {
        match changes.next().await.transpose()? {
            Some(Event::Change(change)) if !change.is_truncated => {
                let cents = match (&change.operation, change.cells.first()) {
                    (Operation::Insert | Operation::Update, None) => continue,
                    (_, cell) => cell.and_then(|cell| cell.value.as_ref()),
                };
                let version = (change.timestamp, cents.map(|cents| cents.get()).transpose()?);
                let entry = cache.entry(change.partition_key[0].get()?).or_insert(version);
                *entry = version.max(*entry);
            }
            Some(Event::Change(_)) | None => {}
            Some(Event::Truncate { .. } | Event::Dropped | Event::Resync) => cache.clear(),
        }
    }
    changes.checkpoint().commit().await?;
    Ok(cache.into_iter().filter_map(|(item, (_, cents))| Some((item, cents?))).collect())
}
