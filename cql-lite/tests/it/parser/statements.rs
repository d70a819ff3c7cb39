//! A corpus of valid statements covering the whole grammar. Each must parse and round-trip through
//! the printer.

use cql_lite::parse;

const CORPUS: [&str; 7] = [
    include_str!("statements/drivers.cql"),
    include_str!("statements/select.cql"),
    include_str!("statements/modify.cql"),
    include_str!("statements/transaction.cql"),
    include_str!("statements/table.cql"),
    include_str!("statements/schema.cql"),
    include_str!("statements/auth.cql"),
];

/// Returns every statement in the corpus. There is one per line, and `#` starts a comment line.
pub(super) fn all() -> impl Iterator<Item = &'static str> {
    let lines = CORPUS.into_iter().flat_map(str::lines).map(str::trim);
    lines.filter(|line| !line.is_empty() && !line.starts_with('#'))
}

fn check(text: &str) -> Result<(), String> {
    let statement = parse(text).map_err(|error| error.to_string())?;
    let printed = statement.to_string();
    let reparsed = parse(&printed).map_err(|error| format!("{printed}\n  {error}"))?;
    if statement != reparsed || printed != reparsed.to_string() {
        return Err(format!("{printed}\n  {reparsed}"));
    }
    if !super::has_reported_markers(text) {
        return Err(format!("misnumbered markers: {statement:?}"));
    }
    Ok(())
}

#[test]
fn corpus_round_trips() {
    let failures: Vec<String> = all()
        .filter_map(|text| check(text).err().map(|error| format!("{text}\n  {error}")))
        .collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    let count = all().count();
    assert!(count >= 400, "only {count} statements");
}

#[test]
fn semicolons_do_not_change_a_transaction() {
    for text in all().filter(|text| text.contains("BEGIN TRANSACTION")) {
        assert_eq!(parse(&text.replace(';', " ")), Ok(parse(text).unwrap()), "{text}");
    }
}

#[test]
fn clause_of_a_transaction_does_not_apply_to_an_earlier_statement() {
    for body in [
        "LET a = (SELECT v FROM t WHERE k = 1 OR k = 2) SELECT v FROM t ALLOW FILTERING",
        "DELETE FROM t WHERE k = 1 IF a.v = 1 THEN DELETE FROM t WHERE k = 2 END IF",
    ] {
        assert!(parse(&format!("BEGIN TRANSACTION {body} COMMIT TRANSACTION")).is_err(), "{body}");
    }
}
