//! The hints that follow error messages, as a driver receives them.

use cql_lite::wire::{ErrorBody, Response};
use helenus_client::raw::RawClient;
use helenus_launcher::{Node, TempDir};

fn error(client: &mut RawClient, statement: &str) -> ErrorBody {
    match client.query(statement) {
        Response::Error(error) => error,
        other => panic!("{statement}: {other:?}"),
    }
}

fn create_schema(node: &Node) -> RawClient {
    let mut client = RawClient::open_as(node.address, Some("DataStax Python Driver"));
    client.run("CREATE KEYSPACE shop WITH replication = {'class': 'SimpleStrategy', 'replication_factor': 1}");
    client.run("CREATE TABLE shop.users (id int PRIMARY KEY, name text, \"Age\" int)");
    client
}

#[test]
fn hints_follow_the_message() {
    let dir = TempDir::new();
    let node = Node::start(dir.path(), &[]);
    let mut client = create_schema(&node);
    let misspelled = "SELECT nmae FROM shop.users";
    let message = "Undefined column name nmae in table shop.users";
    assert_eq!(
        error(&mut client, misspelled).message,
        format!("{message} (Hint: Did you mean name?)")
    );
    let long = format!("{misspelled} /* {} */", "x".repeat(8 << 10));
    assert_eq!(error(&mut client, &long).message, message);

    for (statement, expected) in [
        ("SELECT * FORM shop.users", "Did you mean FROM?"),
        ("SELECT age FROM shop.users", "Did you mean \"Age\"?"),
        ("SELECT * FROM shop.users WHERE name = \"ada\"", "Double quotes"),
        ("SELECT name", "A SELECT of columns needs FROM"),
        ("SELECT abs(id);", "A SELECT of columns needs FROM"),
        ("SELECT * FROM shop.users ORDER BY name", "Rows are sorted"),
        ("SELECT * FROM shop.users WHERE id = 1 ORDER BY name", "Rows are sorted"),
        ("SELECT count(*) FROM shop.users GROUP BY name", "To group by any columns"),
        ("SELECT name AS n FROM shop.users GROUP BY n", "To use an alias"),
        ("ALTER TABLE shop.users RENAME TO people", "A table cannot be renamed"),
        ("UNDROP TABLE t", "UNDROP is not"),
        ("\\dt", "Backslash commands"),
        ("CREATE TABLE shop.t (k integer PRIMARY KEY)", "The integer types"),
        ("ALTER TABLE shop.users WITH coment = ''", "Did you mean comment?"),
    ] {
        let error = error(&mut client, statement);
        let (_, hint) = error.split_hint();
        assert!(hint.is_some_and(|hint| hint.starts_with(expected)), "{statement}: {error:?}");
        assert!(!error.message.contains('\n'), "{error:?}");
    }
}

#[test]
fn applications_can_compare_the_messages_for_missing_schema() {
    let dir = TempDir::new();
    let node = Node::start(dir.path(), &[]);
    let mut application = create_schema(&node);
    let mut console = RawClient::open_as(node.address, Some("Helenus console"));
    for (statement, message, hint) in [
        ("USE shop2", "Keyspace 'shop2' does not exist", "Did you mean shop?"),
        ("SELECT * FROM shop.users2", "table users2 does not exist", "Did you mean users?"),
        ("DROP TABLE shop.users2", "Table 'shop.users2' doesn't exist", "Did you mean users?"),
    ] {
        assert_eq!(error(&mut application, statement).message, message);
        assert_eq!(error(&mut console, statement).split_hint(), (message, Some(hint)));
    }
}
