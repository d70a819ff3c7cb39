//! The case file format.

use std::collections::HashMap;
use std::fmt;

use cql_lite::ast::Statement;
use cql_lite::wire::Consistency;

use crate::Result;

const INDENT: &str = "    ";

/// A sequence of statements that runs in its own keyspace.
#[derive(Debug)]
pub struct Case {
    /// The name on the `case` line.
    pub name: String,
    /// The statements, in execution order.
    pub steps: Vec<CaseStep>,
}

/// A statement with its options and expected outcome.
#[derive(Debug, Default)]
pub struct CaseStep {
    pub(crate) cql: String,
    /// The line after which the recorded outcome belongs, counted from 1.
    pub(crate) last_line: usize,
    /// Replaces `cql` on Helenus, in the differential test.
    pub(crate) helenus_cql: Option<String>,
    /// Whether `helenus_cql` returns only those rows of `cql` whose last value is null.
    pub(crate) last_is_null: bool,
    pub(crate) bind: Option<String>,
    pub(crate) page_size: Option<i32>,
    pub(crate) consistency: Option<Consistency>,
    pub(crate) serial_consistency: Option<Consistency>,
    pub(crate) elapse_seconds: i32,
    pub(crate) compare_header: bool,
    pub(crate) compare_message: bool,
    pub(crate) compare_warnings: bool,
    pub(crate) unordered: bool,
    pub(crate) volatile: bool,
    pub(crate) retry: bool,
    pub(crate) recorded: Outcome,
    /// Set if Helenus deliberately differs from the recorded outcome.
    pub difference: Option<Difference>,
}

/// A deliberate difference from Cassandra.
#[derive(Debug)]
pub struct Difference {
    /// The identifier in `docs/reference/differences.md`.
    pub id: String,
    pub(crate) outcome: Outcome,
}

/// A response as lines of text. It has no lines for a successful statement without rows.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Outcome(pub(crate) Vec<String>);

impl Outcome {
    pub(crate) fn error_class(&self) -> Option<&str> {
        self.0.first()?.strip_prefix("error ")?.split(' ').next()
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|line| writeln!(formatter, "{INDENT}{line}"))
    }
}

impl CaseStep {
    pub(crate) fn outcomes_match(&self, expected: &Outcome, observed: &Outcome) -> bool {
        match expected.error_class() {
            Some(class) if !self.compare_message => observed.error_class() == Some(class),
            _ => expected == observed,
        }
    }

    /// Removes and returns the `[applied]` that only Helenus reports for a transaction with an `IF`
    /// and no `SELECT` (`transaction-applied`). If it is missing, the outcome no longer matches.
    pub(crate) fn take_implicit_applied(&self, outcome: &mut Outcome) -> Option<bool> {
        let Ok(Statement::Transaction(transaction)) = cql_lite::parse(&self.cql.replace('$', ""))
        else {
            return None;
        };
        if !transaction.has_implicit_output() || outcome.error_class().is_some() {
            return None;
        }
        let lines = &mut outcome.0;
        lines.retain(|line| line != "[applied]: boolean");
        let Some(row) = lines.iter().position(|line| line == "true" || line == "false") else {
            lines.push("no [applied]".to_owned());
            return None;
        };
        Some(lines.remove(row) == "true")
    }

    /// Returns the statement with the options that are sent to the server, as lines of a case.
    pub(crate) fn request(&self) -> String {
        let mut lines = vec![format!("cql {}", self.cql)];
        lines.extend(self.bind.as_ref().map(|values| format!("bind {values}")));
        lines.extend(self.helenus_cql.as_ref().map(|cql| format!("helenus {cql}")));
        lines.extend(self.page_size.map(|rows| format!("page {rows}")));
        lines.extend(self.consistency.map(|level| format!("consistency {level}")));
        lines.extend(self.serial_consistency.map(|level| format!("serial {level}")));
        lines.join("\n")
    }

    fn set_option(&mut self, name: &str, argument: &str) -> Result<()> {
        let level = || Consistency::from_name(argument).ok_or("unknown consistency level");
        match (name, argument) {
            ("bind", _) => self.bind = Some(argument.to_owned()),
            ("helenus", _) => self.helenus_cql = Some(argument.to_owned()),
            ("page", _) => self.page_size = Some(argument.parse()?),
            ("consistency", _) => self.consistency = Some(level()?),
            ("serial", _) => self.serial_consistency = Some(level()?),
            ("elapse", _) => self.elapse_seconds = argument.parse()?,
            ("header", "") => self.compare_header = true,
            ("message", "") => self.compare_message = true,
            ("warnings", "") => self.compare_warnings = true,
            ("unordered", "") => self.unordered = true,
            ("volatile", "") => self.volatile = true,
            ("last-is-null", "") => self.last_is_null = true,
            ("retry", "") => self.retry = true,
            _ => return Err("unknown option; see tests/compatibility/conformance/README.md".into()),
        }
        Ok(())
    }
}

/// Parses a case file.
///
/// # Errors
///
/// Names the first line that is malformed or out of place.
pub fn parse(text: &str) -> Result<Vec<Case>> {
    let mut cases = Vec::new();
    for (number, line) in (1..).zip(text.lines()) {
        if !line.trim().is_empty() && !line.starts_with('#') {
            parse_line(&mut cases, number, line)
                .map_err(|error| format!("line {number}: `{line}`: {error}"))?;
        }
    }
    Ok(cases)
}

fn parse_line(cases: &mut Vec<Case>, number: usize, line: &str) -> Result<()> {
    let (keyword, rest) = line.split_once(' ').unwrap_or((line, ""));
    if keyword == "case" {
        cases.push(Case { name: rest.to_owned(), steps: Vec::new() });
        return Ok(());
    }
    let steps = &mut cases.last_mut().ok_or("expected a `case` line first")?.steps;
    if keyword == "cql" {
        steps.push(CaseStep { cql: rest.to_owned(), last_line: number, ..CaseStep::default() });
        return Ok(());
    }
    let step = steps.last_mut().ok_or("expected a `cql` line first")?;
    match (keyword, &mut step.difference) {
        ("", None) => step.recorded.0.push(rest.trim().to_owned()),
        ("", Some(difference)) => difference.outcome.0.push(rest.trim().to_owned()),
        (_, Some(_)) => return Err("options must precede `differs`".into()),
        ("differs", None) => {
            step.difference = Some(Difference { id: rest.to_owned(), outcome: Outcome::default() });
        }
        (option, None) => {
            step.set_option(option, rest)?;
            step.last_line = number;
        }
    }
    Ok(())
}

/// Returns `text`, from which `cases` were parsed, with their current recorded outcomes.
pub fn rewrite(text: &str, cases: &[Case]) -> String {
    let steps = cases.iter().flat_map(|case| &case.steps);
    let outcomes: HashMap<_, _> = steps.map(|step| (step.last_line, &step.recorded)).collect();
    let (mut output, mut in_difference) = (String::new(), false);
    for (number, line) in (1..).zip(text.lines()) {
        in_difference = line.starts_with("differs ") || (in_difference && !line.starts_with("cql"));
        if in_difference || !line.starts_with(' ') {
            output.extend([line, "\n"]);
        }
        output.extend(outcomes.get(&number).map(ToString::to_string));
    }
    output
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn applied_is_required_and_tolerated_only_for_an_if_without_select() {
        for (body, observed, remaining) in [
            ("IF a IS NULL THEN END IF", "[applied]: boolean\nfalse", ""),
            ("IF a IS NULL THEN END IF", "", "no [applied]"),
            ("IF a IS NULL THEN END IF", "true\ntrue", "true"),
            ("SELECT a.v; IF a IS NULL THEN END IF", "true", "true"),
            ("DELETE FROM t WHERE k = 1;", "true", "true"),
        ] {
            let cql = format!("BEGIN TRANSACTION {body} COMMIT TRANSACTION");
            let mut outcome = Outcome(observed.lines().map(str::to_owned).collect());
            CaseStep { cql, ..CaseStep::default() }.take_implicit_applied(&mut outcome);
            assert_eq!(outcome.0.join("\n"), remaining, "{body}");
        }
    }

    #[test]
    fn rewrite_replaces_only_recorded_outcomes() {
        let text = "# note\ncase a\ncql A\npage 1\n    old\ndiffers x\n    ours\ncql B\n    old\n";
        let mut cases = parse(text).unwrap();
        for step in &mut cases[0].steps {
            step.recorded = Outcome(vec!["new".to_owned()]);
        }
        assert_eq!(rewrite(text, &cases), text.replace("old", "new"));
    }
}
