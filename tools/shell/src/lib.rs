//! `helenus shell`: a CQL shell for a remote node or a local data directory.
//!
//! It is a thin client over the `cql-lite` protocol codec. A data directory is opened in-process
//! and accessed through the same protocol, without a TCP port.
//!
//! Exit codes: 0 success; 1 connection, timeout or file error; 2 usage error or invalid statement;
//! 130 cancelled by Ctrl-C.

mod backslash;
mod batch;
mod command;
mod commands;
mod complete;
mod consistency;
mod copy;
mod cqlshrc;
mod default_options;
mod describe;
mod editor;
mod embedded;
mod error;
mod execute;
mod help;
mod history;
mod ini;
mod interactive;
mod print;
mod report;
mod schema;
mod script;
mod script_input;
mod session;
mod sink;
mod trace;
mod user_file;
mod wait;

use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use cql_lite::types::names::maybe_quote;
use cql_lite::wire::{Consistency, ProtocolVersion};
use helenus_client::terminal::{ConnectionArgs, DEFAULT_PORT, Host, errln};
use helenus_client::{ConnectOptions, Endpoint};
use helenus_platform::runtime::TokioRuntime;

use batch::Outcome;
use copy::defaults::CopyDefaults;
pub use embedded::{EmbeddedNode, OpenEmbedded};
pub use error::ShellError;
use error::UsageError;
use print::value::ValueStyle;
use script_input::ScriptInput;
use session::{OutputFormat, PAGE_SIZE_PIPE, PAGE_SIZE_TERMINAL, Session, Settings};

/// Worker threads for connections and, with `--embedded`, for the node.
const THREADS: usize = 2;

/// Options for `helenus shell`.
#[derive(Debug, Clone, Args)]
pub struct ShellOptions {
    /// Node to connect to [default: 127.0.0.1:9042]
    #[arg(value_name = "HOST[:PORT]")]
    host: Option<Host>,
    /// The node to connect to, spelled as in the admin commands
    #[arg(long = "host", value_name = "HOST[:PORT]", conflicts_with = "host")]
    host_option: Option<Host>,
    /// Port as a separate argument, as in cqlsh
    #[arg(value_name = "PORT")]
    port: Option<u16>,
    /// The value of CQLSH_HOST when run as cqlsh
    #[arg(long, hide = true)]
    default_host: Option<Host>,
    /// The value of CQLSH_PORT when run as cqlsh
    #[arg(long, hide = true)]
    default_port: Option<u16>,
    /// Open a data directory in-process instead of connecting; created if missing
    #[arg(long, value_name = "DIR", conflicts_with_all = ["host", "host_option", "ConnectionArgs"])]
    embedded: Option<PathBuf>,
    /// Execute the statement and exit; may be repeated
    #[arg(short, long, value_name = "STATEMENT")]
    execute: Vec<String>,
    /// Execute the statements in the file and exit
    #[arg(short, long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Run the remaining statements after one has failed
    #[arg(long)]
    continue_on_error: bool,
    /// Behave as under the name cqlsh: read cqlshrc, default to ONE, continue scripts after errors,
    /// delete nulls in COPY, and show every option in DESCRIBE
    #[arg(long)]
    as_cqlsh: bool,
    /// The configuration file when run as cqlsh [default: ~/.cassandra/cqlshrc]
    #[arg(long, value_name = "FILE", requires = "as_cqlsh")]
    cqlshrc: Option<String>,
    /// The file with the login when run as cqlsh [default: credentials, beside cqlshrc]
    #[arg(long, value_name = "FILE", requires = "as_cqlsh")]
    credentials: Option<String>,
    /// Initial keyspace
    #[arg(short, long, value_name = "KEYSPACE")]
    keyspace: Option<String>,
    /// Output format for result rows
    #[arg(long, value_enum, default_value_t = OutputFormat::Table)]
    output: OutputFormat,
    /// Connection timeout in seconds [default: 5]
    #[arg(long, value_name = "SECONDS")]
    connect_timeout: Option<f64>,
    /// Request timeout in seconds [default: 10]
    #[arg(long, value_name = "SECONDS")]
    request_timeout: Option<f64>,
    /// Initial consistency level [default: LOCAL_QUORUM]
    #[arg(long, value_name = "LEVEL", value_parser = parse_consistency)]
    consistency_level: Option<Consistency>,
    /// Initial serial consistency level
    #[arg(long, value_name = "LEVEL", default_value = "SERIAL", value_parser = parse_consistency)]
    serial_consistency_level: Consistency,
    /// Native protocol version [default: the newest that both sides support]
    #[arg(long, value_name = "N", value_parser = parse_protocol_version)]
    protocol_version: Option<ProtocolVersion>,
    /// Disable compression
    #[arg(long)]
    no_compression: bool,
    /// Use colors even if the output is not a terminal
    #[arg(short = 'C', long, conflicts_with = "no_color")]
    color: bool,
    /// Disable colors (same as setting NO_COLOR)
    #[arg(long)]
    no_color: bool,
    /// CQL version, accepted for cqlsh compatibility; any 3.x selects 3.4.7
    #[arg(long, value_name = "VERSION", value_parser = parse_cql_version)]
    cqlversion: Option<String>,
    #[command(flatten)]
    connection: ConnectionArgs,
}

fn parse_consistency(name: &str) -> Result<Consistency, &'static str> {
    Consistency::from_name(&name.to_ascii_uppercase()).ok_or("unknown consistency level")
}

fn parse_protocol_version(number: &str) -> Result<ProtocolVersion, &'static str> {
    let version = number.parse().ok().and_then(ProtocolVersion::from_number);
    version.ok_or("supported versions are 3, 4 and 5")
}

fn parse_cql_version(version: &str) -> Result<String, &'static str> {
    let is_supported = version == "3" || version.starts_with("3.");
    is_supported.then(|| version.to_owned()).ok_or("only CQL 3 is supported")
}

fn timeout_from_secs(seconds: f64) -> Duration {
    // Zero disables the timeout.
    let max_timeout = Duration::from_secs(365 * 86_400);
    if seconds > 0.0 {
        Duration::try_from_secs_f64(seconds).unwrap_or(max_timeout).min(max_timeout)
    } else {
        max_timeout
    }
}

impl ShellOptions {
    fn reads_terminal(&self) -> bool {
        self.execute.is_empty() && self.file.is_none() && std::io::stdin().is_terminal()
    }

    /// Returns the node that the arguments or the defaults name.
    fn node(&self) -> Host {
        let host = self.host.as_ref().or(self.host_option.as_ref()).or(self.default_host.as_ref());
        let mut host =
            host.cloned().unwrap_or(Host { name: "127.0.0.1".to_owned(), port: DEFAULT_PORT });
        let default_port = self.default_port.filter(|_| host.port == DEFAULT_PORT);
        host.port = self.port.or(default_port).unwrap_or(host.port);
        host
    }

    fn is_interactive(&self) -> bool {
        self.reads_terminal() && std::io::stdout().is_terminal()
    }

    fn settings(&self) -> Settings {
        let color_disabled =
            self.no_color || std::env::var_os("NO_COLOR").is_some_and(|v| !v.is_empty());
        let is_dumb_terminal = std::env::var_os("TERM").is_some_and(|term| term == "dumb");
        let is_terminal = std::io::stdout().is_terminal();
        let colors = self.color || (is_terminal && !color_disabled && !is_dumb_terminal);
        // In `helenus shell | tee log`, a typo must not end the session.
        let is_typed_script = self.reads_terminal() && !self.is_interactive();
        let mut copy_defaults = CopyDefaults::default();
        if self.as_cqlsh {
            copy_defaults.add("DELETENULLS", "true");
        }
        Settings {
            consistency: self.consistency_level,
            default_consistency: if self.as_cqlsh {
                Consistency::One
            } else {
                consistency::DEFAULT
            },
            serial_consistency: self.serial_consistency_level,
            tracing: false,
            page_size: if is_terminal { PAGE_SIZE_TERMINAL } else { PAGE_SIZE_PIPE },
            paging: true,
            expand: command::Expand::Auto,
            timing: false,
            format: self.output,
            colors,
            force_colors: self.color,
            connect_timeout: timeout_from_secs(self.connect_timeout.unwrap_or(5.0)),
            request_timeout: timeout_from_secs(self.request_timeout.unwrap_or(10.0)),
            interactive: self.is_interactive(),
            stop_on_error: !(self.continue_on_error || self.as_cqlsh || is_typed_script),
            is_cqlsh: self.as_cqlsh,
            table_style: ValueStyle::table(colors),
            copy_defaults,
            cqlshrc: None,
        }
    }

    fn connect_options(&self) -> Result<ConnectOptions, ShellError> {
        Ok(ConnectOptions {
            version: self.protocol_version,
            compression: !self.no_compression && self.embedded.is_none(),
            startup: vec![
                ("DRIVER_NAME", "helenus shell"),
                ("DRIVER_VERSION", env!("CARGO_PKG_VERSION")),
            ],
            ..self.connection.credentials().map_err(UsageError::Credentials)?
        })
    }
}

/// Runs the shell, and prints its errors. Calls `open_embedded` only for `--embedded`.
pub fn run(options: &ShellOptions, open_embedded: OpenEmbedded) -> ExitCode {
    match start(options, open_embedded) {
        Ok(outcome) => ExitCode::from(outcome.code),
        Err(ShellError::OutputClosed) => ExitCode::SUCCESS,
        Err(error) => {
            errln!("helenus: {error}");
            ExitCode::from(error.exit_code())
        }
    }
}

/// Runs the script in `path` on a server that ignores credentials, and stops at the first error.
///
/// # Errors
///
/// Fails if a statement fails, after printing its file, line and error to standard error.
pub fn run_unattended(endpoint: Endpoint, path: &Path) -> Result<(), ShellError> {
    #[derive(clap::Parser)]
    struct Unattended {
        #[command(flatten)]
        options: ShellOptions,
    }
    let arguments = "shell --no-color --request-timeout 120 --connect-timeout 120 -u init -p init";
    let Unattended { options } = clap::Parser::parse_from(arguments.split(' '));
    let runtime = TokioRuntime::new(1).map_err(ShellError::Threads)?;
    let settings = Settings {
        // The node that creates a cluster runs its scripts before its peers can answer.
        consistency: Some(Consistency::One),
        stop_on_error: true,
        interactive: false,
        ..options.settings()
    };
    let mut session =
        Session::new(Arc::new(runtime), endpoint, options.connect_options()?, settings)?;
    let outcome = batch::run_file(&mut session, path);
    session.disconnect();
    session.sink.stop_capture()?;
    match outcome.code {
        0 => Ok(()),
        _ => Err(ShellError::ScriptFailed),
    }
}

fn start(options: &ShellOptions, open_embedded: OpenEmbedded) -> Result<Outcome, ShellError> {
    let mut options = options.clone();
    let reads_cqlshrc = options.as_cqlsh && options.embedded.is_none();
    let cqlshrc = reads_cqlshrc.then(|| cqlshrc::apply(&mut options)).transpose()?;
    let mut settings = options.settings();
    if let Some(cqlshrc) = cqlshrc {
        cqlshrc::apply_formats(cqlshrc, &mut settings)?;
    }
    let runtime = Arc::new(TokioRuntime::new(THREADS).map_err(ShellError::Threads)?);
    let connect_options = options.connect_options()?;
    let embedded = match &options.embedded {
        Some(dir) => Some(EmbeddedNode::open(open_embedded, &runtime, dir)?),
        None => None,
    };
    let endpoint = match &embedded {
        Some(node) => node.endpoint.clone(),
        None => options.connection.endpoint(&options.node())?,
    };
    let mut session = Session::new(runtime.clone(), endpoint, connect_options, settings)?;
    session.connection_args = embedded.is_none().then(|| options.connection.clone());
    let outcome = run_session(&mut session, &options);
    session.disconnect();
    let capture_result = session.sink.stop_capture();
    if let Some(node) = embedded {
        node.close(&runtime)?;
    }
    capture_result.and(outcome)
}

fn run_session(session: &mut Session, options: &ShellOptions) -> Result<Outcome, ShellError> {
    session.connect()?;
    if let Some(keyspace) = &options.keyspace {
        execute::execute(session, &format!("USE {}", maybe_quote(keyspace)))?;
    }
    if !options.execute.is_empty() || options.file.is_some() {
        let mut outcome = Outcome::SUCCESS;
        for text in &options.execute {
            let next = batch::run_text(session, text);
            outcome = outcome.and(next);
            if next.ends_script(session) {
                return Ok(outcome);
            }
        }
        if let Some(file) = &options.file {
            outcome = outcome.and(batch::run_file(session, file));
        }
        return Ok(outcome);
    }
    if session.settings.interactive {
        interactive::run(session)?;
        return Ok(Outcome::SUCCESS);
    }
    Ok(batch::run_script(session, ScriptInput::stdin()))
}
