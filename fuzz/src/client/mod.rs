//! A client that says anything to a new node, through its server: statements, then any bytes.
//!
//! Input: one byte (bits 0 to 2: version and compression; 3 and 4: rows of a page, less one; 5:
//! tracing; 6: a flush before the last two statements), statements, one a line, and after a zero
//! byte what is sent as it is.

mod scripts;
mod wire;

use cql_lite::types::validate;
use cql_lite::wire::{QueryOptions, Response, ResultBody, Rows};
use helenus_schema::KeyspaceKind;

use crate::lab::{Lab, START_MICROS};
pub use scripts::reword;
pub(crate) use scripts::seeds;
use wire::Wire;

const KEYSPACE: &str =
    "CREATE KEYSPACE ks WITH replication = {'class': 'SimpleStrategy', 'replication_factor': 1}";
/// Many short scripts find more than a few long ones.
const STATEMENTS_MAX: usize = 32;
/// Tables are compared as of this second, a day after the start: nothing expires between two looks.
const COMPARED_AT: i32 = (START_MICROS / 1_000_000) as i32 + 86_400;

type Cells = Vec<Vec<Option<Vec<u8>>>>;

/// The first byte, the statements, and what follows them with its zero byte.
fn parts(data: &[u8]) -> Option<(u8, &[u8], &[u8])> {
    let (mode, rest) = data.split_first()?;
    let end = rest.iter().position(|byte| *byte == 0).unwrap_or(rest.len());
    Some((*mode, &rest[..end], &rest[end..]))
}

/// Every statement is answered, never with a server error; cells are of their columns' types; pages
/// add up to the whole; the node starts again with the same schema and rows; DESCRIBE makes the
/// same schema again.
pub fn run(data: &[u8]) {
    let Some((mode, script, raw)) = parts(data) else { return };
    let mut lab = Lab::new();
    lab.open().unwrap();
    lab.run(KEYSPACE).unwrap();
    talk(&lab, mode, &String::from_utf8_lossy(script), raw);
    let (schema, rows) = (described(&lab), stored(&lab));
    lab.close();
    lab.open().expect("the node starts again");
    lab.flush();
    assert_eq!(described(&lab), schema, "the schema after a restart");
    assert_eq!(stored(&lab), rows, "the rows after a restart and a flush");
    for keyspace in lab.node().metadata().schema().keyspaces().values() {
        if keyspace.kind == KeyspaceKind::User {
            lab.run(&format!("DROP KEYSPACE \"{}\"", keyspace.name)).unwrap();
        }
    }
    for statement in &schema {
        lab.run(statement).unwrap_or_else(|error| panic!("DESCRIBE says {statement}: {error:?}"));
    }
    assert_eq!(described(&lab), schema, "the schema that DESCRIBE has made");
}

fn talk(lab: &Lab, mode: u8, script: &str, raw: &[u8]) {
    let (network, serving) = lab.serve();
    let connect = || Wire::connect(lab, &network, serving.address(), mode);
    let mut wire = connect();
    wire.start_up();
    wire.query("USE ks", QueryOptions::default());
    let statements: Vec<&str> = script.lines().take(STATEMENTS_MAX).collect();
    for (number, statement) in statements.iter().enumerate() {
        if mode & 0x40 != 0 && number + 2 == statements.len() {
            lab.flush();
        }
        check(&mut wire, statement, i32::from(mode >> 3 & 3) + 1);
    }
    if let [_, raw @ ..] = raw {
        wire.babble(raw);
        // The same in the place of STARTUP.
        connect().babble(raw);
    }
}

fn check(wire: &mut Wire<'_>, statement: &str, page_rows: i32) {
    let Some(whole) = rows(wire.query(statement, QueryOptions::default())) else { return };
    let whole = cells(&whole, statement);
    if !statement.starts_with("SELECT") && !statement.starts_with("DESC") {
        return;
    }
    let (mut paged, mut state) = (Cells::new(), None);
    while paged.len() <= whole.len() {
        // The system tables have hundreds of rows, and are computed for every page.
        let page_size = Some(page_rows.max(whole.len() as i32 / 8));
        let paging_state = state.as_deref();
        let options = QueryOptions { page_size, paging_state, ..QueryOptions::default() };
        match wire.query(statement, options) {
            Response::Result(ResultBody::Rows(page)) => {
                paged.extend(cells(&page, statement));
                state = page.metadata.paging_state;
            }
            Response::Error(error) if error.message.starts_with("Cannot page") => return,
            other => panic!("a page of {statement}: {other:?}"),
        }
        if state.is_none() {
            break;
        }
    }
    if paged != whole {
        // Unless it asks for the time, for chance, or for the node's figures.
        let again = rows(wire.query(statement, QueryOptions::default()));
        let is_steady = again.is_some_and(|again| cells(&again, statement) == whole);
        assert!(!is_steady, "{statement}: {whole:?}, but in pages of {page_rows} {paged:?}");
    }
}

fn rows(response: Response) -> Option<Rows> {
    match response {
        Response::Result(ResultBody::Rows(rows)) => Some(rows),
        _ => None,
    }
}

/// Each of them is a value that a driver can read.
fn cells(rows: &Rows, statement: &str) -> Cells {
    let columns = rows.metadata.columns.as_deref().expect("nobody asked to leave them out");
    let checked = |row: Vec<Option<&[u8]>>| {
        for (cell, column) in row.iter().zip(columns) {
            // Selected collections such as `ttl(m)` and `[a, b]` can contain nulls, as in Cassandra.
            if let Some(Err(error)) = cell.map(|cell| validate(&column.ty, cell))
                && error.message != "Null value read when not allowed"
            {
                panic!("{statement}: {cell:?} in {column:?}: {error}");
            }
        }
        row.into_iter().map(|cell| cell.map(<[u8]>::to_vec)).collect()
    };
    rows.iter().map(checked).collect()
}

/// The statements of DESCRIBE SCHEMA.
fn described(lab: &Lab) -> Vec<String> {
    let schema = rows(lab.run("DESCRIBE SCHEMA").unwrap()).unwrap();
    schema.iter().map(|row| str::from_utf8(row[3].unwrap()).unwrap().to_owned()).collect()
}

/// The rows of all tables that clients have made; an error where the replication has no node.
fn stored(lab: &Lab) -> Vec<Result<Cells, String>> {
    let schema = lab.node().metadata().schema();
    let is_users = |name| schema.keyspace(name).unwrap().kind == KeyspaceKind::User;
    let tables = schema.tables().values().filter(|table| is_users(&table.keyspace));
    tables
        .map(|table| {
            let select = format!("SELECT * FROM \"{}\".\"{}\"", table.keyspace, table.name);
            let options = QueryOptions { now_in_seconds: Some(COMPARED_AT), ..Default::default() };
            match lab.query(&select, options) {
                Ok(answer) => Ok(cells(&rows(answer).unwrap(), &select)),
                Err(error) if error.message.starts_with("Cannot achieve") => Err(error.message),
                Err(error) => panic!("{select}: {error:?}"),
            }
        })
        .collect()
}
