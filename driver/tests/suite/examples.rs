//! Runs the examples on both backends.

#[expect(dead_code, reason = "the test replaces the example's `main`")]
#[path = "../../examples/change_stream.rs"]
mod change_stream;
#[expect(dead_code, reason = "the test replaces the example's `main`")]
#[path = "../../examples/embedded_to_cluster.rs"]
mod embedded_to_cluster;
#[expect(dead_code, reason = "the test replaces the example's `main`")]
#[path = "../../examples/transfer.rs"]
mod transfer;
#[expect(dead_code, reason = "the test replaces the example's `main`")]
#[path = "../../examples/vector_search.rs"]
mod vector_search;

use helenus_driver::{Result, Session};

use crate::both;

both! {
    change_stream_tracks_the_prices
    leaderboard_lists_the_best_scores
    transfer_moves_money_once
    vector_search_finds_the_closest_dishes
}

async fn change_stream_tracks_the_prices(session: Session) -> Result<()> {
    assert_eq!(change_stream::follow_prices(&session).await?, [("tea".to_owned(), 380)]);
    Ok(())
}

async fn leaderboard_lists_the_best_scores(session: Session) -> Result<()> {
    let best = embedded_to_cluster::leaderboard(&session).await?;
    assert_eq!(best, [("grace".to_owned(), 990), ("ada".to_owned(), 870)]);
    Ok(())
}

async fn transfer_moves_money_once(session: Session) -> Result<()> {
    use transfer::{Bank, Outcome};

    let bank = Bank::open(session).await?;
    assert_eq!(bank.transfer(1, "ada", "grace", 70).await?, Outcome::Paid);
    assert_eq!(bank.transfer(1, "ada", "grace", 70).await?, Outcome::Paid);
    assert_eq!(bank.transfer(2, "ada", "grace", 70).await?, Outcome::Declined);
    assert_eq!(bank.transfer(3, "ada", "nobody", 10).await?, Outcome::Declined);
    assert_eq!(bank.transfer(4, "ada", "grace", -500).await?, Outcome::Declined);
    assert_eq!(bank.balances().await?, [("ada".to_owned(), 30), ("grace".to_owned(), 170)]);
    Ok(())
}

async fn vector_search_finds_the_closest_dishes(session: Session) -> Result<()> {
    vector_search::load(&session).await?;
    let taste = [0.0, 1.0, 1.0];
    let dishes = vector_search::most_similar(&session, &taste).await?;
    let names: Vec<&str> = dishes.iter().map(|(name, _)| name.as_str()).collect();
    assert_eq!(names, ["tom yum", "vindaloo"]);
    assert_eq!(vector_search::best_of_course(&session, "dessert", &taste).await?, "lemon sorbet");
    Ok(())
}
