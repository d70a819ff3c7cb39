//! Runs the `embedded_to_cluster` example on both backends.

#[expect(dead_code, reason = "the test replaces the example's `main`")]
#[path = "../../examples/embedded_to_cluster.rs"]
mod embedded_to_cluster;

use crate::backends::{connected, embedded};

#[tokio::test]
async fn application_gives_the_same_results_embedded_and_on_a_cluster() {
    for session in [embedded().await, connected().await] {
        let best = embedded_to_cluster::leaderboard(&session).await.unwrap();
        assert_eq!(best, [("grace".to_owned(), 990), ("ada".to_owned(), 870)]);
    }
}
