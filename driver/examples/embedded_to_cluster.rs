//! An application that moves from an embedded database to a cluster by changing one line.
//!
//! ```text
//! cargo run -p helenus-driver --example embedded_to_cluster
//! cargo run -p helenus-driver --example embedded_to_cluster -- 127.0.0.1:9042
//! ```
#![expect(clippy::print_stdout, reason = "the example prints its results")]

use helenus_driver::{Result, Session};

#[tokio::main]
async fn main() -> Result<()> {
    // Only the line that creates the session differs.
    let session = match std::env::args().nth(1) {
        None => Session::open(std::env::temp_dir().join("helenus-scores")).await?,
        Some(node) => Session::connect([node]).await?,
    };
    for (player, score) in leaderboard(&session).await? {
        println!("{score:>5} {player}");
    }
    Ok(())
}

/// The application: records some scores and returns the best two.
pub(crate) async fn leaderboard(session: &Session) -> Result<Vec<(String, i32)>> {
    for statement in [
        "CREATE KEYSPACE IF NOT EXISTS arcade",
        "CREATE TABLE IF NOT EXISTS arcade.scores (game text, score int, player text, \
         PRIMARY KEY (game, score, player)) WITH CLUSTERING ORDER BY (score DESC, player ASC)",
    ] {
        session.query(statement, ()).await?;
    }
    let insert = "INSERT INTO arcade.scores (game, score, player) VALUES (?, ?, ?)";
    let insert = session.prepare(insert).await?;
    for (player, score) in [("ada", 870), ("grace", 990), ("edsger", 420)] {
        session.execute(&insert, ("tetris", score, player)).await?;
    }
    let best = "SELECT player, score FROM arcade.scores WHERE game = ? LIMIT 2";
    session.query(best, ("tetris",)).await?.to_vec()
}
