//! Shell commands that show or change session settings.

use cql_lite::types::Value;
use cql_lite::types::text::parse_uuid;
use cql_lite::wire::Consistency;
use helenus_client::terminal::prompt_password;

use super::command::{Command, Expand, Paging};
use super::error::{ShellError, UsageError};
use super::help;
use super::history;
use super::session::{OutputFormat, Session};
use super::sink::Sink;
use super::trace;
use super::user_file::expand_home;

/// Default number of entries that HISTORY shows.
const HISTORY_LINES: usize = 50;

/// Runs a shell command.
pub(super) fn run(session: &mut Session, command: Command) -> Result<(), ShellError> {
    let message = match command {
        Command::Consistency(requested) => {
            let settings = &mut session.settings;
            settings.consistency = requested.or(settings.consistency);
            describe_level(settings.statement_consistency(), requested.is_some(), "Consistency")
        }
        Command::SerialConsistency(requested) => {
            let settings = &mut session.settings;
            settings.serial_consistency = requested.unwrap_or(settings.serial_consistency);
            describe_level(settings.serial_consistency, requested.is_some(), "Serial consistency")
        }
        Command::Tracing(requested) => {
            toggle(&mut session.settings.tracing, requested, "TRACING", "Tracing")
        }
        Command::Expand(requested) => expand_command(session, requested),
        Command::Timing(requested) => {
            toggle(&mut session.settings.timing, requested, "TIMING", "Timing")
        }
        Command::Paging(requested) => paging_command(session, requested),
        Command::Output(format) => output_command(session, format.as_deref())?,
        Command::Capture(file) => capture_command(session, file.as_deref())?,
        Command::Login(user, password) => login(session, user, password)?,
        Command::ShowVersion => format!("{}\n", format_version(session)?),
        Command::ShowHost => format_host(session)?,
        Command::ShowSession(id) => {
            let id = parse_uuid(&id).ok_or(UsageError::InvalidUuid(id))?;
            return trace::print_session(session, &id);
        }
        Command::Clear => return Sink::print_unescaped("\x1b[H\x1b[2J\x1b[3J"),
        Command::History(count) => history::format_recent(count.unwrap_or(HISTORY_LINES)),
        Command::Help(topics) => help::text(&topics),
        // Handled by the caller.
        Command::Copy | Command::Cql | Command::Describe | Command::Source(_) | Command::Exit => {
            String::new()
        }
    };
    Sink::print(&message)
}

fn describe_level(level: Consistency, is_new: bool, label: &str) -> String {
    if is_new {
        format!("{label} level set to {level}.\n")
    } else {
        format!("Current {} level is {level}.\n", label.to_lowercase())
    }
}

fn toggle(setting: &mut bool, requested: Option<bool>, command: &str, label: &str) -> String {
    let Some(requested) = requested else {
        let (state, opposite) = if *setting { ("enabled", "OFF") } else { ("disabled", "ON") };
        let verb = if *setting { "disable" } else { "enable" };
        return format!("{label} is currently {state}. Use {command} {opposite} to {verb}\n");
    };
    let adverb = if *setting == requested { "already" } else { "now" };
    *setting = requested;
    format!("{label} is {adverb} {}.\n", if requested { "enabled" } else { "disabled" })
}

fn expand_command(session: &mut Session, requested: Option<Expand>) -> String {
    let previous = session.settings.expand;
    session.settings.expand = requested.unwrap_or(previous);
    // In a pipe or file, AUTO is the same as OFF.
    let is_terminal = session.sink.is_terminal();
    match requested {
        None if previous == Expand::Auto && is_terminal => {
            "Expanded output is currently automatic. Use EXPAND ON or EXPAND OFF to choose\n"
                .to_owned()
        }
        Some(Expand::Auto) => "Expanded output is now automatic.\n".to_owned(),
        _ => {
            let is_changed_to_off =
                previous == Expand::Auto && is_terminal && requested == Some(Expand::Off);
            let mut was_enabled = previous == Expand::On || is_changed_to_off;
            let requested = requested.map(|mode| mode == Expand::On);
            toggle(&mut was_enabled, requested, "EXPAND", "Expanded output")
        }
    }
}

fn paging_command(session: &mut Session, requested: Option<Paging>) -> String {
    let settings = &mut session.settings;
    match requested {
        Some(Paging::On) => settings.paging = true,
        Some(Paging::Off) => settings.paging = false,
        Some(Paging::Size(rows)) => (settings.paging, settings.page_size) = (true, rows),
        None => {}
    }
    if settings.paging {
        format!("Query paging is enabled. Page size: {}\n", settings.page_size)
    } else {
        "Query paging is disabled.\n".to_owned()
    }
}

fn output_command(session: &mut Session, format: Option<&str>) -> Result<String, ShellError> {
    session.settings.format = match format {
        Some("table") => OutputFormat::Table,
        Some("json") => OutputFormat::Json,
        Some("csv") => OutputFormat::Csv,
        Some(other) => return Err(UsageError::UnknownOutputFormat(other.to_owned()).into()),
        None => session.settings.format,
    };
    let name = match session.settings.format {
        OutputFormat::Table => "a table",
        OutputFormat::Json => "JSON, one object per row",
        OutputFormat::Csv => "CSV",
    };
    Ok(format!("Rows are printed as {name}.\n"))
}

fn capture_command(session: &mut Session, file: Option<&str>) -> Result<String, ShellError> {
    match file {
        None => Ok(match session.sink.capture_path() {
            Some(path) => format!("Currently capturing query output to '{}'.\n", path.display()),
            None => "Currently not capturing query output.\n".to_owned(),
        }),
        Some("") if session.sink.capture_path().is_none() => {
            Ok("Not capturing query output.\n".to_owned())
        }
        Some("") => {
            session.sink.stop_capture()?;
            Ok("Stopped capturing query output.\n".to_owned())
        }
        Some(file) => {
            session.sink.stop_capture()?;
            let path = expand_home(file);
            session.sink.start_capture(&path)?;
            Ok(format!("Now capturing query output to '{}'.\n", path.display()))
        }
    }
}

/// Logs in as another role, prompting for an omitted password.
fn login(
    session: &mut Session,
    user: String,
    password: Option<String>,
) -> Result<String, ShellError> {
    let password = match password {
        Some(password) => password,
        None if session.settings.interactive => prompt_password(&user)?,
        None => return Err(UsageError::LoginWithoutPassword.into()),
    };
    session.login(user, password).map(|()| String::new())
}

/// Returns the client and server versions in cqlsh's format.
pub(super) fn format_version(session: &mut Session) -> Result<String, ShellError> {
    let protocol = session.connect()?.version().number();
    let lz4 = if session.connect()?.codec().compression().is_some() { " with LZ4" } else { "" };
    let (_, release, cql) = query_local_info(session)?;
    let shell_version = env!("CARGO_PKG_VERSION");
    Ok(format!(
        "[helenus shell {shell_version} | Cassandra {release} | CQL spec {cql} | Native protocol v{protocol}{lz4}]"
    ))
}

/// Returns the cluster name and address of the connected node.
pub(super) fn format_host(session: &mut Session) -> Result<String, ShellError> {
    let (cluster, _, _) = query_local_info(session)?;
    Ok(format!("Connected to {cluster} at {}\n", session.endpoint.name))
}

fn query_local_info(session: &mut Session) -> Result<(String, String, String), ShellError> {
    let query =
        "SELECT cluster_name, release_version, cql_version FROM system.local WHERE key = 'local'";
    let row = session.query_all(query)?.into_iter().next().unwrap_or_default();
    let mut texts = row.into_iter().map(|value| match value {
        Some(Value::Text(text)) => text,
        _ => "?".to_owned(),
    });
    let mut next = || texts.next().unwrap_or_default();
    Ok((next(), next(), next()))
}
