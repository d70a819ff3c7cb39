//! Vector search in an embedded database, with and without a filter.
//!
//! ```text
//! cargo run -p helenus-driver --example vector_search
//! ```
#![expect(clippy::print_stdout, reason = "the example prints its results")]

use helenus_driver::{Result, Session};

/// Each dish has a name, a course and a taste: sweet, sour and spicy. An application would store
/// the output of an embedding model instead.
const DISHES: [(&str, &str, [f32; 3]); 5] = [
    ("baklava", "dessert", [1.0, 0.0, 0.1]),
    ("lemon sorbet", "dessert", [0.6, 0.9, 0.0]),
    ("tom yum", "main", [0.1, 0.8, 0.8]),
    ("vindaloo", "main", [0.0, 0.4, 1.0]),
    ("teriyaki", "main", [0.7, 0.1, 0.0]),
];

#[tokio::main]
async fn main() -> Result<()> {
    // To keep the data, use `Session::open("data").await?` instead.
    let session = Session::memory().await?;
    load(&session).await?;
    let sour_and_spicy = vec![0.0, 1.0, 1.0];
    for (name, similarity) in most_similar(&session, &sour_and_spicy).await? {
        println!("{similarity:.3} {name}");
    }
    println!("for dessert: {}", best_of_course(&session, "dessert", &sour_and_spicy).await?);
    session.close().await
}

/// Creates the table and its indexes, and inserts the dishes.
pub(crate) async fn load(session: &Session) -> Result<()> {
    for statement in [
        "CREATE KEYSPACE menu",
        "CREATE TABLE menu.dishes (name text PRIMARY KEY, course text, taste vector<float, 3>)",
        "CREATE INDEX ON menu.dishes (course) USING 'sai'",
        "CREATE INDEX ON menu.dishes (taste) USING 'sai' \
         WITH OPTIONS = {'similarity_function': 'cosine'}",
    ] {
        session.query(statement, ()).await?;
    }
    let insert = "INSERT INTO menu.dishes (name, course, taste) VALUES (?, ?, ?)";
    let insert = session.prepare(insert).await?;
    for (name, course, taste) in DISHES {
        // A vector is bound as a slice or a `Vec`, and read as a `Vec`.
        session.execute(&insert, (name, course, taste.as_slice())).await?;
    }
    Ok(())
}

/// Returns the two dishes closest to `taste`, with their similarity from 0 to 1.
pub(crate) async fn most_similar(session: &Session, taste: &[f32]) -> Result<Vec<(String, f32)>> {
    let select = "SELECT name, similarity_cosine(taste, ?) FROM menu.dishes \
                  ORDER BY taste ANN OF ? LIMIT 2";
    session.query(select, (taste, taste)).await?.to_vec()
}

/// Returns the dish of one course that is closest to `taste`.
pub(crate) async fn best_of_course(
    session: &Session,
    course: &str,
    taste: &[f32],
) -> Result<String> {
    let select = "SELECT name FROM menu.dishes WHERE course = ? ORDER BY taste ANN OF ? LIMIT 1";
    let (name,) = session.query(select, (course, taste)).await?.one()?;
    Ok(name)
}
