//! A todo list stored in a local directory or on a cluster.
//!
//! ```text
//! cargo run -p helenus-driver --example todo -- add "buy milk"
//! cargo run -p helenus-driver --example todo -- list
//! cargo run -p helenus-driver --example todo -- done 1
//! HELENUS_NODES=127.0.0.1:9042 cargo run -p helenus-driver --example todo -- list
//! ```
#![expect(clippy::print_stdout, reason = "the example prints its results")]

use helenus_driver::blocking::Session;
use helenus_driver::{DeserializeRow, Result};

#[derive(DeserializeRow)]
struct Todo {
    id: i32,
    what: String,
    done: Option<bool>,
}

/// Opens the session: the only code that differs between embedded and cluster mode.
fn session() -> Result<Session> {
    match std::env::var("HELENUS_NODES") {
        Ok(nodes) => Session::connect(nodes.split(',')),
        Err(_) => Session::open(std::env::temp_dir().join("helenus-todo")),
    }
}

fn main() -> Result<()> {
    let session = session()?;
    session.query("CREATE KEYSPACE IF NOT EXISTS todo", ())?;
    session.query(
        "CREATE TABLE IF NOT EXISTS todo.items (list text, id int, what text, done boolean, \
         PRIMARY KEY (list, id))",
        (),
    )?;
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let words: Vec<&str> = arguments.iter().map(String::as_str).collect();
    match words[..] {
        ["add", what] => add(&session, what)?,
        ["done", id] => match id.parse::<i32>() {
            Ok(id) => mark_done(&session, id)?,
            Err(_) => println!("{id} is not a number"),
        },
        ["list"] | [] => {}
        _ => println!("usage: todo [add WHAT | done NUMBER | list]"),
    }
    let rows = session.query("SELECT id, what, done FROM todo.items WHERE list = 'mine'", ())?;
    for todo in rows.iter::<Todo>()? {
        let Todo { id, what, done } = todo?;
        println!("{id:3} [{}] {what}", if done == Some(true) { 'x' } else { ' ' });
    }
    session.close()
}

/// Adds an item with the next free id, retrying if another client takes that id first.
fn add(session: &Session, what: &str) -> Result<()> {
    let select_last_id = "SELECT id FROM todo.items WHERE list = 'mine' ORDER BY id DESC LIMIT 1";
    let insert = session
        .prepare("INSERT INTO todo.items (list, id, what) VALUES ('mine', ?, ?) IF NOT EXISTS")?;
    loop {
        let next_id =
            session.query(select_last_id, ())?.first::<(i32,)>()?.map_or(1, |(id,)| id + 1);
        if session.execute(&insert, (next_id, what))?.applied()? {
            return Ok(());
        }
    }
}

fn mark_done(session: &Session, id: i32) -> Result<()> {
    let update = "UPDATE todo.items SET done = true WHERE list = 'mine' AND id = ? IF EXISTS";
    if !session.query(update, (id,))?.applied()? {
        println!("there is no item {id}");
    }
    Ok(())
}
