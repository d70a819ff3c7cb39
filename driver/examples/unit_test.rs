//! Unit tests against a real database: each test gets an in-memory session, which opens in about a
//! millisecond, and runs the application's own schema and code.
//!
//! ```text
//! cargo test -p helenus-driver --example unit_test
//! cargo run -p helenus-driver --example unit_test
//! ```
#![expect(clippy::print_stdout, reason = "the example prints its results")]

use helenus_driver::{Prepared, Result, Session};

/// The application: a page visit counter. It receives its session from the caller, so it works the
/// same in memory, on a directory or on a cluster.
struct Visits {
    session: Session,
    add: Prepared,
    count: Prepared,
}

impl Visits {
    async fn new(session: Session) -> Result<Self> {
        let schema = "
            CREATE KEYSPACE IF NOT EXISTS site;
            CREATE TABLE IF NOT EXISTS site.visits (page text PRIMARY KEY, number counter);";
        session.script(schema).await?;
        let add = "UPDATE site.visits SET number = number + 1 WHERE page = ?";
        let count = "SELECT number FROM site.visits WHERE page = ?";
        let (add, count) = (session.prepare(add).await?, session.prepare(count).await?);
        Ok(Self { session, add, count })
    }

    async fn visit(&self, page: &str) -> Result<i64> {
        self.session.execute(&self.add, (page,)).await?;
        self.count(page).await
    }

    async fn count(&self, page: &str) -> Result<i64> {
        let rows = self.session.execute(&self.count, (page,)).await?;
        Ok(rows.first::<(i64,)>()?.map_or(0, |(number,)| number))
    }
}

#[tokio::main]
async fn main() -> Result<()> {
    let directory = std::env::temp_dir().join("helenus-visits");
    let visits = Visits::new(Session::open(directory).await?).await?;
    println!("visit {} of /index", visits.visit("/index").await?);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn visits_are_counted_by_page() -> Result<()> {
        let visits = Visits::new(Session::memory().await?).await?;
        assert_eq!(visits.visit("/index").await?, 1);
        assert_eq!(visits.visit("/index").await?, 2);
        assert_eq!(visits.visit("/about").await?, 1);
        Ok(())
    }

    #[tokio::test]
    async fn unvisited_page_has_zero_visits() -> Result<()> {
        let visits = Visits::new(Session::memory().await?).await?;
        assert_eq!(visits.count("/nowhere").await?, 0);
        Ok(())
    }
}
