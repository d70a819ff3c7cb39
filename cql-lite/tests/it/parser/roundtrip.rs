//! Any printed syntax tree parses back to an equal tree.

use std::fmt;

use cql_lite::ast::Statement;
use cql_lite::parse;
use proptest::prelude::*;

use super::generate::Generator;
use super::has_reported_markers;

/// A statement whose `Debug` output is CQL, for readable test failures.
pub(super) struct Generated(pub(super) Statement);

impl fmt::Debug for Generated {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

pub(super) fn generated() -> impl Strategy<Value = Generated> {
    proptest::collection::vec(any::<u32>(), 1..200)
        .prop_map(|choices| Generated(Generator::new(&choices).statement()))
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, cases: 3000,
        ..ProptestConfig::default() })]

    #[test]
    fn printed_statements_round_trip(Generated(statement) in generated()) {
        let printed = statement.to_string();
        match parse(&printed) {
            Ok(reparsed) => prop_assert!(reparsed == statement, "read back as\n  {}", reparsed),
            Err(error) => prop_assert!(false, "{}", error),
        }
        prop_assert!(has_reported_markers(&printed));
    }
}
