//! Differential testing: runs the same statements on Cassandra and on Helenus.

use std::collections::BTreeMap;
use std::fmt;
use std::time::{Duration, Instant};

use regex_lite::Regex;
use serde::{Deserialize, Deserializer};

use crate::case::{Case, CaseStep, Outcome};
use crate::flusher::Flusher;
use crate::session::{NO_ROWS, OVERSIZED_PAGE, Session};
use crate::{RETRY_TIMEOUT, Result};

/// Later differences in a case are usually consequences of the first ones.
const MAX_REPORTS_PER_CASE: usize = 3;
/// Cassandra does not report whether a transaction's condition held. A generated one therefore
/// inserts a row, which this query then reads.
const WITNESS_QUERY: &str = "SELECT k FROM witness ";

/// The contents of `known-differences.toml`, which documents the fields.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KnownDifferences {
    #[serde(rename = "difference")]
    rules: Vec<Rule>,
    /// Whether Helenus runs in Cassandra's dialect, and so gets the very same statements.
    #[serde(skip)]
    is_strict: bool,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Rule {
    id: String,
    statement: Option<Pattern>,
    cassandra: Pattern,
    helenus: Option<Pattern>,
    equal_except: Option<Pattern>,
    #[serde(default)]
    extension: bool,
}

#[derive(Debug)]
struct Pattern(Regex);

impl<'de> Deserialize<'de> for Pattern {
    fn deserialize<D: Deserializer<'de>>(source: D) -> std::result::Result<Self, D::Error> {
        Regex::new(&String::deserialize(source)?).map(Pattern).map_err(serde::de::Error::custom)
    }
}

impl Pattern {
    fn remove_from(&self, outcome: &Outcome) -> String {
        self.0.replace_all(&outcome.0.join("\n"), "").into_owned()
    }

    fn matches(&self, outcome: &Outcome) -> bool {
        self.0.is_match(&outcome.0.join("\n"))
    }
}

impl KnownDifferences {
    /// Parses the rules from TOML.
    pub fn parse(text: &str) -> Result<KnownDifferences> {
        Ok(toml::from_str(text)?)
    }

    /// Removes the rules for statements that only Helenus accepts.
    pub fn make_strict(&mut self) {
        self.rules.retain(|rule| !rule.extension);
        self.is_strict = true;
    }

    /// Returns each rule's identifier in `docs/reference/differences.md`.
    pub fn ids(&self) -> impl Iterator<Item = &str> {
        self.rules.iter().map(|rule| rule.id.as_str())
    }

    /// Finds the rule that explains two outcomes. `helenus` is `None` before the statement is sent.
    pub(crate) fn find(
        &self,
        request: &str,
        cassandra: &Outcome,
        helenus: Option<&Outcome>,
    ) -> Option<&str> {
        if helenus.and_then(Outcome::error_class) == Some("ServerError") {
            return None;
        }
        let applies = |rule: &&Rule| {
            let helenus_matches = match &rule.helenus {
                Some(pattern) => helenus.is_some_and(|outcome| pattern.matches(outcome)),
                None => cassandra.error_class().is_some(),
            };
            helenus_matches
                && rule.cassandra.matches(cassandra)
                && rule.equal_except.as_ref().zip(helenus).is_none_or(|(pattern, helenus)| {
                    pattern.remove_from(cassandra) == pattern.remove_from(helenus)
                })
                && rule.statement.as_ref().is_none_or(|pattern| pattern.0.is_match(request))
        };
        self.rules.iter().find(applies).map(|rule| rule.id.as_str())
    }
}

/// Statement counts of a differential run.
#[derive(Debug, Default)]
pub struct Stats {
    /// Statements sent to Cassandra.
    pub statements: usize,
    /// Statements that succeeded on Cassandra.
    pub succeeded: usize,
    /// Statements for which Cassandra warned about tombstones.
    pub cassandra_warnings: usize,
    /// Statements for which Helenus did.
    pub helenus_warnings: usize,
    /// Known differences, by identifier.
    pub known: BTreeMap<String, usize>,
    /// Differences that no rule explains.
    pub unexplained: usize,
    /// The outcomes of `BEGIN TRANSACTION` on Cassandra.
    pub transactions: TransactionStats,
}

/// Counts transactions by their outcome.
#[derive(Debug, Default)]
pub struct TransactionStats {
    /// All transactions.
    pub total: usize,
    rejected: usize,
    server_errors: usize,
    read_only: usize,
    unconditional: usize,
    conditional: usize,
    conditions_held: usize,
}

impl TransactionStats {
    fn count(&mut self, cql: &str, outcome: &Outcome) {
        if witnessed_condition(cql, outcome) == Some(true) {
            self.conditions_held += 1;
        }
        if !cql.starts_with("BEGIN TRANSACTION") {
            return;
        }
        self.total += 1;
        let has_writes = ["INSERT ", "UPDATE ", "DELETE "].iter().any(|verb| cql.contains(verb));
        match outcome.error_class() {
            Some("ServerError") => self.server_errors += 1,
            Some(_) => self.rejected += 1,
            None if cql.contains(" END IF ") => self.conditional += 1,
            None if has_writes => self.unconditional += 1,
            None => self.read_only += 1,
        }
    }
}

impl fmt::Display for TransactionStats {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            formatter,
            "{} transactions on Cassandra: {} applied ({} under a condition), {} with a false \
             condition, {} read-only, {} rejected, {} server errors",
            self.total,
            self.unconditional + self.conditions_held,
            self.conditions_held,
            self.conditional.saturating_sub(self.conditions_held),
            self.read_only,
            self.rejected,
            self.server_errors,
        )
    }
}

/// Returns whether the preceding transaction's condition held, if `cql` is a [`WITNESS_QUERY`].
fn witnessed_condition(cql: &str, outcome: &Outcome) -> Option<bool> {
    if !cql.starts_with(WITNESS_QUERY) || outcome.error_class().is_some() {
        return None;
    }
    Some(outcome.0.last()? != NO_ROWS)
}

/// Filters the rows after the header, as `IS NULL` on their last column would.
fn keep_rows_that_end_with_null(outcome: &mut Outcome) {
    let mut rows = outcome.0.split_off(1);
    rows.retain(|row| row.ends_with(" | null"));
    if rows.is_empty() {
        rows.push(NO_ROWS.to_owned());
    }
    outcome.0.append(&mut rows);
}

/// Runs `step`. With `retry`, waits for background work such as the build of an index or view.
fn execute_with_retry(session: &mut Session, step: &CaseStep) -> Result<Outcome> {
    let deadline = Instant::now() + RETRY_TIMEOUT;
    loop {
        let outcome = session.execute(step)?;
        let lacks_rows = step.volatile && outcome.0.last().is_some_and(|line| line == NO_ROWS);
        let is_pending = step.retry && (lacks_rows || outcome.error_class().is_some());
        if !is_pending || Instant::now() >= deadline {
            return Ok(outcome);
        }
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// Runs `case` on both servers and returns a report for each unexplained difference.
pub fn compare(
    cassandra: &str,
    helenus: &str,
    case: Case,
    known: &KnownDifferences,
    flusher: &mut Flusher,
    stats: &mut Stats,
) -> Result<Vec<String>> {
    let (mut cassandra, mut helenus) = (Session::open(cassandra)?, Session::open(helenus)?);
    let (mut reports, mut last_write) = (Vec::new(), String::new());
    let mut deferred_writes = Vec::new();
    let mut last_applied: Option<bool> = None;
    for mut step in case.steps {
        step.compare_header = true;
        let (request, is_read) = (step.request(), step.cql.starts_with("SELECT"));
        let mut expected = execute_with_retry(&mut cassandra, &step)?;
        // Only Helenus must respect the page size (`group-by-paging`).
        expected.0.retain(|line| !line.starts_with(OVERSIZED_PAGE));
        stats.statements += 1;
        stats.succeeded += usize::from(expected.error_class().is_none());
        stats.transactions.count(&step.cql, &expected);
        if let Some(is_applied) = last_applied.take()
            && witnessed_condition(&step.cql, &expected) == Some(!is_applied)
        {
            reports.push(format!(
                "{}: {}\n{last_write}\n  Cassandra's data contradicts [applied] = {is_applied}\n",
                step.last_line, case.name
            ));
        }
        if !known.is_strict
            && let Some(cql) = step.helenus_cql.take()
        {
            step.cql = cql;
            if step.last_is_null {
                keep_rows_that_end_with_null(&mut expected);
            }
        }
        // A write that only Helenus accepts would make the data diverge.
        if !is_read && let Some(id) = known.find(&request, &expected, None) {
            *stats.known.entry(id.to_owned()).or_default() += 1;
            helenus.advance_clock(&step);
            deferred_writes.push(step);
            continue;
        }
        flusher.before_statement(&helenus.keyspace, is_read)?;
        let mut observed = execute_with_retry(&mut helenus, &step)?;
        last_applied = step.take_implicit_applied(&mut observed);
        if last_applied.is_some() {
            *stats.known.entry("transaction-applied".to_owned()).or_default() += 1;
        }
        if !step.outcomes_match(&expected, &observed)
            || observed.error_class() == Some("ServerError")
        {
            match known.find(&request, &expected, Some(&observed)) {
                Some(id) => {
                    *stats.known.entry(id.to_owned()).or_default() += 1;
                    // Only Cassandra has applied the batch's other statements, so the data differs.
                    let is_applied = expected.0.iter().all(|line| line.starts_with("markers "));
                    let is_rejected = observed.error_class().is_some();
                    if step.cql.starts_with("BEGIN") && is_applied && is_rejected {
                        break;
                    }
                }
                None => reports.push(format!(
                    "{}: {}\n# last write: {last_write}\n{request}\n  Cassandra:\n{expected}  \
                     Helenus:\n{observed}",
                    step.last_line, case.name
                )),
            }
        }
        stats.cassandra_warnings += usize::from(cassandra.tombstone_warning().is_some());
        stats.helenus_warnings += usize::from(helenus.tombstone_warning().is_some());
        // See "Tombstones" in docs/reference/differences.md.
        let has_internal_pages = step.page_size.is_some()
            && step.cql.contains("count(")
            && !step.cql.contains(" LIMIT ");
        if let Some(warning) = helenus.tombstone_warning()
            && !has_internal_pages
            && cassandra.tombstone_warning().is_none()
            && expected.error_class().is_none()
        {
            let line = step.last_line;
            reports.push(format!(
                "{line}: {}\n{request}\n  Only Helenus warns: {warning}\n",
                case.name
            ));
        }
        if reports.len() >= MAX_REPORTS_PER_CASE {
            break;
        }
        if !is_read {
            last_write = request.replace('\n', " ");
        }
    }
    for step in deferred_writes {
        let observed = helenus.execute(&step)?;
        if observed.error_class() == Some("ServerError") {
            let (line, request) = (step.last_line, step.request());
            reports.push(format!("{line}: {}\n{request}\n  Helenus:\n{observed}", case.name));
        }
    }
    stats.unexplained += reports.len();
    cassandra.close()?;
    helenus.close()?;
    Ok(reports)
}
