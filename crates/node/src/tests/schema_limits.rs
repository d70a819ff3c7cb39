//! Definitions that are too large for the metadata log: what became an entry that nobody can read
//! would keep every member from starting again.

use super::*;

fn refused(node: &Node, text: &str, why: &str) {
    let shown = text.get(..80).unwrap_or(text);
    match run(node, text) {
        Ok(_) => panic!("{shown}… is carried out"),
        Err(error) => {
            assert_eq!(*error.kind, cql_lite::wire::ErrorKind::Invalid, "{shown}…: {error}");
            assert!(error.message.contains(why), "{shown}…: {error}");
        }
    }
}

#[test]
fn what_could_not_be_read_back_is_refused_and_changes_nothing() {
    let lab = Lab::new();
    let node = lab.open().unwrap();
    fill(&node);
    let long = "x".repeat(1_100_000);
    refused(
        &node,
        &format!("CREATE TABLE k.a (k int PRIMARY KEY) WITH comment = '{long}'"),
        "limit",
    );
    refused(&node, &format!("ALTER TABLE k.t ADD {long} int"), "limit");
    let parts = vec!["int"; 33_000].join(", ");
    refused(&node, &format!("CREATE TYPE k.a (x tuple<{parts}>)"), "limit");

    // Each is twice the one before.
    run(&node, "CREATE TYPE k.d0 (a int, b int)").unwrap();
    let double = |n: usize| {
        let inner = n - 1;
        format!("CREATE TYPE k.d{n} (a frozen<d{inner}>, b frozen<d{inner}>)")
    };
    let last = (1..40).find(|n| run(&node, &double(*n)).is_err()).expect("there is an end");
    refused(&node, &double(last), "more than 65536 parts");
    let columns: Vec<String> = (0..60).map(|n| format!("c{n} frozen<d{}>", last - 1)).collect();
    let table = format!("CREATE TABLE k.wide (k int PRIMARY KEY, {})", columns.join(", "));
    refused(&node, &table, "too many types in their types");

    // Each is one deeper.
    run(&node, "CREATE TYPE k.n0 (a int)").unwrap();
    let nest = |n: usize| format!("CREATE TYPE k.n{n} (a frozen<list<frozen<n{}>>>)", n - 1);
    let last = (1..200).find(|n| run(&node, &nest(*n)).is_err()).expect("there is an end");
    refused(&node, &nest(last), "more than 64 levels deep");
    let deepest = format!("CREATE TABLE k.deep (k int PRIMARY KEY, v frozen<n{}>)", last - 1);
    run(&node, &deepest).unwrap();

    run(&node, "CREATE TABLE k.after (k int PRIMARY KEY)").unwrap();
    lab.close(node);
    let node = lab.open().unwrap();
    assert_eq!(row_count(&node, "t"), 10);
    run(&node, "INSERT INTO k.after (k) VALUES (1)").unwrap();
}
