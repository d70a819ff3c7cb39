//! The `conformance` command. `tests/compatibility/conformance/run` starts the servers and invokes it.
#![expect(clippy::disallowed_methods, reason = "reads and writes case files")]

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;
use helenus_conformance::case::{self, Case};
use helenus_conformance::differential::{self, KnownDifferences, Stats};
use helenus_conformance::flusher::Flusher;
use helenus_conformance::permissions::Matrix;
use helenus_conformance::{Result, Server};

/// Below this share of successful statements, a differential run mostly tests error handling.
const MIN_SUCCESS_PERCENT: usize = 70;
/// Runs with fewer statements, such as a minimized failing case, are exempt from
/// `MIN_SUCCESS_PERCENT`.
const MIN_SAMPLE: usize = 2_000;
const PROGRESS_INTERVAL: usize = 10_000;

/// Record, replay and compare the results of CQL statements. Addresses are `HOST[:PORT]`.
#[derive(Parser)]
enum Command {
    /// Write a server's results into the case files
    Record {
        address: String,
        #[arg(required = true)]
        files: Vec<String>,
    },
    /// Check a server against the results in the case files
    Check {
        /// The server is Cassandra: ignore `differs` blocks
        #[arg(long)]
        cassandra: bool,
        address: String,
        #[arg(required = true)]
        files: Vec<String>,
    },
    /// Run a case file on two servers and compare their results
    Compare {
        /// Rules for deliberate differences
        #[arg(long, default_value = "tests/compatibility/conformance/known-differences.toml")]
        known: String,
        /// Helenus runs in Cassandra's dialect: tolerate no extension
        #[arg(long)]
        strict: bool,
        /// Flush and compact the node with this data directory between writes and reads
        #[arg(long, value_name = "DIR")]
        flush: Vec<PathBuf>,
        cassandra: String,
        /// Comma-separated nodes, which all hold a replica and take turns as coordinator
        helenus: String,
        file: String,
    },
    /// Run the permission matrix on two servers with the superuser cassandra/cassandra
    Permissions {
        /// Rules for deliberate differences
        #[arg(long, default_value = "tests/compatibility/conformance/permission-differences.toml")]
        known: String,
        /// Run each statement in only one form per set of grants
        #[arg(long)]
        rotate_forms: bool,
        cassandra: String,
        helenus: String,
        file: String,
    },
}

fn main() -> ExitCode {
    let result = match Command::parse() {
        Command::Record { address, files } => files.iter().try_for_each(|f| record(&address, f)),
        Command::Check { cassandra, address, files } => {
            check(&address, if cassandra { Server::Cassandra } else { Server::Helenus }, &files)
        }
        Command::Compare { known, strict, flush, cassandra, helenus, file } => {
            compare(&cassandra, &helenus, &file, &known, strict, Flusher::new(flush))
        }
        Command::Permissions { known, rotate_forms, cassandra, helenus, file } => {
            permissions(&cassandra, &helenus, &file, &known, rotate_forms)
        }
    };
    if let Err(error) = result {
        eprintln!("error: {error}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

fn read(file: &str) -> Result<String> {
    Ok(std::fs::read_to_string(file).map_err(|error| format!("{file}: {error}"))?)
}

fn load(file: &str) -> Result<(String, Vec<Case>)> {
    let text = read(file)?;
    let cases = case::parse(&text).map_err(|error| format!("{file}: {error}"))?;
    if cases.is_empty() {
        return Err(format!("{file} contains no cases").into());
    }
    Ok((text, cases))
}

fn record(address: &str, file: &str) -> Result<()> {
    let (text, mut cases) = load(file)?;
    cases.iter_mut().try_for_each(|case| helenus_conformance::record(address, case))?;
    std::fs::write(file, case::rewrite(&text, &cases))?;
    println!("{file}: {} recorded", cases.len());
    Ok(())
}

fn check(address: &str, server: Server, files: &[String]) -> Result<()> {
    let (mut cases, mut statements, mut failed) = (0, 0, 0);
    for file in files {
        for case in load(file)?.1 {
            let failures = helenus_conformance::check(address, server, &case)?;
            failures.iter().for_each(|failure| println!("{file}:{failure}"));
            cases += 1;
            statements += case.steps.len();
            failed += usize::from(!failures.is_empty());
        }
    }
    if failed > 0 {
        return Err(format!("{failed} of {cases} cases failed").into());
    }
    println!("{cases} cases passed ({statements} statements)");
    Ok(())
}

fn compare(
    cassandra: &str,
    helenus: &str,
    file: &str,
    known: &str,
    is_strict: bool,
    mut flusher: Flusher,
) -> Result<()> {
    let mut known = KnownDifferences::parse(&read(known)?)?;
    if is_strict {
        known.make_strict();
    }
    let mut stats = Stats::default();
    for case in load(file)?.1 {
        let statements_before = stats.statements;
        let reports =
            differential::compare(cassandra, helenus, case, &known, &mut flusher, &mut stats)?;
        for report in reports {
            println!("{file}:{report}");
        }
        if statements_before / PROGRESS_INTERVAL != stats.statements / PROGRESS_INTERVAL {
            eprintln!("{} statements compared", stats.statements);
        }
    }
    let statements = stats.statements;
    // A strict run generates extensions in order to see them rejected.
    let percent_min = if is_strict { MIN_SUCCESS_PERCENT / 2 } else { MIN_SUCCESS_PERCENT };
    if summarize(stats)? < percent_min && statements >= MIN_SAMPLE {
        return Err(format!("fewer than {percent_min}% of the statements succeeded").into());
    }
    Ok(())
}

fn permissions(
    cassandra: &str,
    helenus: &str,
    file: &str,
    known: &str,
    rotate_forms: bool,
) -> Result<()> {
    let (known, mut stats) = (KnownDifferences::parse(&read(known)?)?, Stats::default());
    let mut matrix = Matrix::parse(&read(file)?)?;
    if rotate_forms {
        matrix.rotate_forms();
    }
    let reports = matrix.compare(cassandra, helenus, &known, &mut stats)?;
    reports.iter().for_each(|report| println!("{report}"));
    summarize(stats).map(drop)
}

/// Prints the totals, and returns the percentage of statements that succeeded on Cassandra.
fn summarize(stats: Stats) -> Result<usize> {
    let Stats {
        statements,
        succeeded,
        cassandra_warnings,
        helenus_warnings,
        known,
        unexplained,
        transactions,
    } = stats;
    if transactions.total > 0 {
        println!("{transactions}");
    }
    if cassandra_warnings > 0 {
        println!(
            "tombstone warnings: {cassandra_warnings} by Cassandra, {helenus_warnings} by Helenus"
        );
    }
    let percent = 100 * succeeded / statements.max(1);
    known.iter().for_each(|(id, count)| println!("{count:7} known difference {id}"));
    println!(
        "{statements} statements, {percent}% succeeded on Cassandra, {unexplained} unexplained \
         differences"
    );
    if unexplained > 0 {
        return Err("the servers differ".into());
    }
    Ok(percent)
}
