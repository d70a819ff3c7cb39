//! Runs the `embedded_to_cluster` example on both backends.

#[expect(dead_code, reason = "the test replaces the example's `main`")]
#[path = "../../examples/embedded_to_cluster.rs"]
mod embedded_to_cluster;

use helenus_driver::{Result, Session};

use crate::both;

both! {
    leaderboard_lists_the_best_scores
}

async fn leaderboard_lists_the_best_scores(session: Session) -> Result<()> {
    let best = embedded_to_cluster::leaderboard(&session).await?;
    assert_eq!(best, [("grace".to_owned(), 990), ("ada".to_owned(), 870)]);
    Ok(())
}
