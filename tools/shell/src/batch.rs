//! Executes statements from `-e`, a file, a pipe or the interactive prompt.

use std::borrow::Cow;
use std::io::{self, IsTerminal};
use std::path::Path;

use helenus_client::terminal::errln;
use helenus_config::text::{BYTE_ORDER_MARK, EncodingError, decode, strip_byte_order_mark};

use super::backslash::{self, Expansion};
use super::command::{self, Command};
use super::describe::describe;
use super::error::ShellError;
use super::execute::{execute, print_timing};
use super::report::report;
use super::script::{RawStatement, blank_foreign_syntax, split};
use super::script_input::{InlineRows, ScriptInput, read_line};
use super::session::Session;
use super::sink::Sink;
use super::user_file::expand_home;
use super::{commands, copy};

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
pub(super) fn run_script(session: &mut Session, mut script: ScriptInput) -> Outcome {
    let name = script.name.clone();
    let mut outcome = Outcome::SUCCESS;
    let mut text = String::new();
    let mut line = 1;
    loop {
        let previous_len = text.len();
        if previous_len == 0 {
            line = script.lines + 1;
        }
        if let Err(error) = append_line(&mut script, &mut text) {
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
            outcome =
                outcome.and(run_statement(session, *statement, Some((&mut script, location))));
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

fn utf8(bytes: &[u8]) -> Result<Cow<'_, str>, EncodingError> {
    str::from_utf8(bytes).map(Cow::Borrowed).map_err(|_| EncodingError)
}

/// Appends the next line to the incomplete statement in `text`.
fn append_line(script: &mut ScriptInput, text: &mut String) -> io::Result<()> {
    let bytes = read_line(&mut script.reader, STATEMENT_BYTES_MAX)?;
    script.lines += usize::from(!bytes.is_empty());
    // In concatenated files, a byte order mark can precede any statement. Within one, it is data.
    let line = match script.lines {
        1 => decode(&bytes),
        _ if text.is_empty() => utf8(strip_byte_order_mark(&bytes)),
        _ => utf8(&bytes),
    };
    text.push_str(&line.map_err(io::Error::other)?);
    if text.len() > STATEMENT_BYTES_MAX {
        return Err(io::Error::other("statement is too long"));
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
    let script = match ScriptInput::open(path) {
        Ok(script) => script,
        Err(error) => {
            errln!("{}", ShellError::file(path, error));
            return Outcome { code: 1, should_exit: false };
        }
    };
    session.source_depth += 1;
    let outcome = run_script(session, script);
    session.source_depth -= 1;
    outcome
}

/// Runs one statement and reports any error. `location` is its script and line.
fn run_statement(
    session: &mut Session,
    statement: RawStatement<'_>,
    mut location: Option<(&mut ScriptInput, usize)>,
) -> Outcome {
    let mut text = blank_foreign_syntax(statement.text);
    let script = location.as_mut().map(|(script, _)| &mut **script);
    let result = match backslash::expand(statement.text, &session.settings) {
        Ok(None) => dispatch(session, &text, script),
        Ok(Some(Expansion::Statement(expanded))) => {
            text = Cow::Owned(expanded);
            dispatch(session, &text, script)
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
        Some((script, line)) => eprint!("{}:{line}:{text}", script.name),
        None => eprint!("{text}"),
    }
    // Ctrl-C aborts a script, but at the prompt it cancels only the statement.
    let should_exit = matches!(failure, ShellError::Interrupted) && !session.settings.interactive;
    Outcome { code: failure.exit_code(), should_exit }
}

fn dispatch(
    session: &mut Session,
    text: &str,
    script: Option<&mut ScriptInput>,
) -> Result<Outcome, ShellError> {
    let start = session.now();
    match command::parse(text)? {
        Command::Cql => execute(session, text)?,
        Command::Describe => {
            describe(session, text)?;
            print_timing(session, start)?;
        }
        Command::Copy => run_copy(session, text, script)?,
        Command::Exit => return Ok(Outcome { code: 0, should_exit: true }),
        Command::Source(file) => return Ok(run_file(session, &expand_home(&file))),
        other => commands::run(session, other)?,
    }
    Ok(Outcome::SUCCESS)
}

/// Runs a COPY, with the rows that follow it in `script` if it reads `STDIN`.
fn run_copy(
    session: &mut Session,
    text: &str,
    script: Option<&mut ScriptInput>,
) -> Result<(), ShellError> {
    if !copy::reads_stdin(text) {
        return copy::run(session, text, &mut io::empty());
    }
    if let Some(script) = script {
        let path = Path::new(&script.name);
        if session.settings.is_cqlsh
            || script.has_rows().map_err(|error| ShellError::file(path, error))?
        {
            let mut rows = InlineRows::new(&mut script.reader);
            let result = copy::run(session, text, &mut rows);
            if !matches!(result, Err(ShellError::Interrupted)) {
                rows.skip_rest().map_err(|error| ShellError::file(path, error))?;
            }
            script.lines += rows.lines;
            return result;
        }
    }
    let mut stdin = io::stdin().lock();
    if stdin.is_terminal() {
        Sink::print("Enter the rows, and then \\. on a line by itself.\n")?;
    } else if !session.settings.is_cqlsh {
        return copy::run(session, text, &mut stdin);
    }
    copy::run(session, text, &mut InlineRows::new(&mut stdin))
}
