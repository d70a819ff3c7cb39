//! Replays the results recorded from Apache Cassandra in `tests/compatibility/conformance/cases/`.

use std::collections::BTreeSet;
use std::fs;

use helenus_conformance::case::{self, Case};
use helenus_conformance::differential::KnownDifferences;
use helenus_conformance::{Server, check};
use helenus_launcher::{Node, TempDir};

/// Returns every recorded case with the path of its file.
fn recorded_cases() -> Vec<(String, Case)> {
    let mut cases = Vec::new();
    let directories = [
        "tests/compatibility/conformance/cases",
        "tests/compatibility/conformance/cases/cassandra-6",
    ];
    for entry in directories.into_iter().flat_map(|directory| fs::read_dir(directory).unwrap()) {
        let path = entry.unwrap().path();
        if path.is_dir() {
            continue;
        }
        let path = path.display().to_string();
        let parsed = case::parse(&fs::read_to_string(&path).unwrap());
        let parsed = parsed.unwrap_or_else(|error| panic!("{path}: {error}"));
        cases.extend(parsed.into_iter().map(|case| (path.clone(), case)));
    }
    assert!(!cases.is_empty());
    cases.sort_by(|(left, _), (right, _)| left.cmp(right));
    cases
}

#[test]
fn recorded_cases_pass() {
    let dir = TempDir::new();
    // The cases were recorded with Cassandra's default threshold.
    let node = Node::start(dir.path(), &["guardrails.tombstone_failure_threshold=100000"]);
    let mut failures = Vec::new();
    for (path, case) in recorded_cases() {
        let reports = check(&node.address.to_string(), Server::Helenus, &case).unwrap();
        failures.extend(reports.iter().map(|report| format!("{path}:{report}")));
    }
    assert!(failures.is_empty(), "\n{}", failures.join("\n"));
    assert!(node.stop().success());
}

#[test]
fn cases_of_each_dialect_pass() {
    for dialect in ["helenus", "cassandra-5", "scylladb"] {
        let path = format!("tests/compatibility/conformance/cases/dialects/{dialect}.txt");
        let dir = TempDir::new();
        let node = Node::start(dir.path(), &[&format!("cql.dialect={dialect}")]);
        let mut failures = Vec::new();
        for case in case::parse(&fs::read_to_string(&path).unwrap()).unwrap() {
            failures.extend(check(&node.address.to_string(), Server::Helenus, &case).unwrap());
        }
        assert!(failures.is_empty(), "{path}:\n{}", failures.join("\n"));
    }
}

#[test]
fn replay_detects_each_kind_of_mismatch() {
    let text = "case every-expectation-is-wrong
cql SELECT key FROM system.local
    'remote'
cql SELECT key FROM system.local
header
    key: ascii
    'local'
cql SELECT key FROM system.local
    error InvalidRequest
cql SELECT missing FROM system.local
cql SELECT missing FROM system.local
    error SyntaxException
cql SELECT missing FROM system.local
message
    error InvalidRequest -- another message
cql SELECT key FROM system.local
    'local'
differs example
    no rows";
    let case = case::parse(text).unwrap().remove(0);
    let dir = TempDir::new();
    let node = Node::start(dir.path(), &[]);
    let reports = check(&node.address.to_string(), Server::Helenus, &case).unwrap();
    assert_eq!(reports.len(), case.steps.len(), "{reports:#?}");
}

#[test]
fn deliberate_differences_are_documented() {
    let rules = ["known", "permission"].map(|name| {
        let rules =
            fs::read_to_string(format!("tests/compatibility/conformance/{name}-differences.toml"));
        KnownDifferences::parse(&rules.unwrap()).unwrap()
    });
    let cases = recorded_cases();
    let steps = cases.iter().flat_map(|(_, case)| &case.steps);
    let ids = steps.filter_map(|step| Some(step.difference.as_ref()?.id.as_str()));
    let document = fs::read_to_string("docs/reference/differences.md").unwrap();
    let missing: BTreeSet<_> = ids
        .chain(rules.iter().flat_map(KnownDifferences::ids))
        .filter(|id| !document.contains(&format!("| `{id}` |")))
        .collect();
    assert!(missing.is_empty(), "docs/reference/differences.md does not list {missing:?}");
}
