//! Executes statements from `-e`, a file, a pipe or the interactive prompt.
#![expect(clippy::disallowed_methods, reason = "accesses user-specified files, not database files")]

use std::borrow::Cow;
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};

use helenus_client::terminal::errln;
use helenus_config::text::{BYTE_ORDER_MARK, EncodingError, decode};

use super::backslash::{self, Expansion};
use super::command::{self, Command};
use super::commands;
use super::describe::describe;
use super::error::ShellError;
use super::execute::{execute, print_timing};
use super::report::report;
use super::script::{RawStatement, split};
use super::session::Session;

/// Maximum nesting depth of `SOURCE` commands.
const SOURCE_DEPTH_MAX: usize = 16;
/// Maximum size of one statement.
const STATEMENT_BYTES_MAX: usize = 256 << 20;

/// The result of running one or more statements.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Outcome {
    /// Exit code of the first failed statement, or 0.
    pub(super) code: u8,
    /// Whether the shell should exit, after `EXIT` or because its output was closed.
    pub(super) should_exit: bool,
}

impl Outcome {
    /// Success; the shell continues.
    pub(super) const SUCCESS: Outcome = Outcome { code: 0, should_exit: false };

    /// Returns whether the statements that follow must not run.
    pub(super) fn ends_script(self, session: &Session) -> bool {
        self.should_exit || (self.code != 0 && session.settings.stop_on_error)
    }

    pub(super) fn and(self, next: Outcome) -> Outcome {
        Outcome {
            code: if self.code == 0 { next.code } else { self.code },
            should_exit: next.should_exit,
        }
    }
}

/// Runs the statements in `text`, including a final unterminated one.
pub(super) fn run_text(session: &mut Session, text: &str) -> Outcome {
    let statements = split(text.strip_prefix(BYTE_ORDER_MARK).unwrap_or(text));
    let mut outcome = Outcome::SUCCESS;
    for statement in statements.complete.into_iter().chain(statements.rest) {
        if outcome.ends_script(session) {
            if !outcome.should_exit {
                errln!("Skipped the statements after the error.");
            }
            break;
        }
        outcome = outcome.and(run_statement(session, statement, None));
    }
    outcome
}

/// Runs a script, executing each statement as soon as it is complete. An unterminated final
/// statement is not run: a `DELETE` that was truncated could delete more than intended.
///
/// `read_line` appends the next line, or nothing at end of input. It must not hold a lock between
/// calls, so that a statement can read from the same input.
pub(super) fn run_script(
    session: &mut Session,
    read_line: &mut dyn FnMut(&mut Vec<u8>) -> std::io::Result<usize>,
    name: &str,
) -> Outcome {
    let mut outcome = Outcome::SUCCESS;
    let mut text = String::new();
    let mut line = 1;
    loop {
        let previous_len = text.len();
        if let Err(error) = append_line(read_line, &mut text) {
            errln!("{name}: {error}");
            return Outcome { code: 1, should_exit: false };
        }
        let at_end = text.len() == previous_len;
        // Only a semicolon or the end of a shell command's line can complete a statement.
        let may_be_complete = at_end
            || text.get(previous_len..).is_some_and(|new| new.contains(';'))
            || previous_len == 0;
        if !may_be_complete {
            continue;
        }
        let statements = split(&text);
        for statement in &statements.complete {
            let location = line + text.get(..statement.offset).map_or(0, count_newlines);
            outcome = outcome.and(run_statement(session, *statement, Some((name, location))));
            if outcome.ends_script(session) {
                if !outcome.should_exit {
                    errln!("{name}: stopped at line {location}");
                }
                return outcome;
            }
        }
        let consumed = statements.rest.map_or(text.len(), |rest| rest.offset);
        if at_end {
            if statements.rest.is_some() {
                errln!("{name}:{line}: Incomplete statement at end of file");
                return outcome.and(Outcome { code: 2, should_exit: false });
            }
            return outcome;
        }
        line += text.get(..consumed).map_or(0, count_newlines);
        text.drain(..consumed);
    }
}

/// Appends the next line to the incomplete statement in `text`.
fn append_line(
    read_line: &mut dyn FnMut(&mut Vec<u8>) -> std::io::Result<usize>,
    text: &mut String,
) -> std::io::Result<()> {
    let mut bytes = Vec::new();
    read_line(&mut bytes)?;
    // In concatenated files, a byte order mark can precede any statement. Within one, it is data.
    let line = if text.is_empty() {
        decode(&bytes)
    } else {
        std::str::from_utf8(&bytes).map_err(|_| EncodingError::Invalid)
    };
    text.push_str(line.map_err(std::io::Error::other)?);
    if text.len() > STATEMENT_BYTES_MAX {
        return Err(std::io::Error::other("statement is too long"));
    }
    Ok(())
}

fn count_newlines(text: &str) -> usize {
    text.bytes().filter(|byte| *byte == b'\n').count()
}

/// Runs the script in a file.
pub(super) fn run_file(session: &mut Session, path: &Path) -> Outcome {
    if session.source_depth >= SOURCE_DEPTH_MAX {
        errln!("{}: SOURCE nesting exceeds {SOURCE_DEPTH_MAX} levels", path.display());
        return Outcome { code: 2, should_exit: false };
    }
    let file = match File::open(path) {
        Ok(file) => file,
        Err(error) => {
            errln!("{}", ShellError::file(path, error));
            return Outcome { code: 1, should_exit: false };
        }
    };
    session.source_depth += 1;
    let mut file = BufReader::new(file);
    let mut read_line = |line: &mut Vec<u8>| file.read_until(b'\n', line);
    let outcome = run_script(session, &mut read_line, &path.display().to_string());
    session.source_depth -= 1;
    outcome
}

/// Expands a leading `~/` to the home directory.
pub(super) fn expand_home(name: &str) -> PathBuf {
    match (name.strip_prefix("~/"), std::env::var_os("HOME")) {
        (Some(rest), Some(home)) => PathBuf::from(home).join(rest),
        _ => PathBuf::from(name),
    }
}

/// Runs one statement and reports any error. `location` is its source file and line.
fn run_statement(
    session: &mut Session,
    statement: RawStatement<'_>,
    location: Option<(&str, usize)>,
) -> Outcome {
    let mut text = Cow::Borrowed(statement.text);
    let result = match backslash::expand(statement.text, &session.settings) {
        Ok(None) => dispatch(session, &text),
        Ok(Some(Expansion::Statement(expanded))) => {
            text = Cow::Owned(expanded);
            dispatch(session, &text)
        }
        Ok(Some(Expansion::List(kind, keyspace))) => {
            backslash::list(session, kind, keyspace).map(|()| Outcome::SUCCESS)
        }
        Err(error) => Err(error.into()),
    };
    let failure = match result {
        Ok(outcome) => return outcome,
        Err(ShellError::OutputClosed) => return Outcome { code: 0, should_exit: true },
        Err(failure) => failure,
    };
    let is_server_error = matches!(failure, ShellError::Server(_));
    // Another client may have changed the schema since it was cached.
    session.invalidate_schema();
    let schema = if is_server_error { session.schema().ok() } else { None };
    let colors = session.settings.colors;
    let keyspace = session.keyspace.as_deref();
    let text = report(&failure, &text, schema.as_deref(), keyspace, colors);
    #[expect(clippy::print_stderr, reason = "the report has colors, and is otherwise escaped")]
    match location {
        Some((name, line)) => eprint!("{name}:{line}:{text}"),
        None => eprint!("{text}"),
    }
    // Ctrl-C aborts a script, but at the prompt it cancels only the statement.
    let should_exit = matches!(failure, ShellError::Interrupted) && !session.settings.interactive;
    Outcome { code: failure.exit_code(), should_exit }
}

fn dispatch(session: &mut Session, text: &str) -> Result<Outcome, ShellError> {
    let start = session.now();
    match command::parse(text)? {
        Command::Cql => execute(session, text)?,
        Command::Describe => {
            describe(session, text)?;
            print_timing(session, start)?;
        }
        Command::Exit => return Ok(Outcome { code: 0, should_exit: true }),
        Command::Source(file) => return Ok(run_file(session, &expand_home(&file))),
        other => commands::run(session, other, text)?,
    }
    Ok(Outcome::SUCCESS)
}
