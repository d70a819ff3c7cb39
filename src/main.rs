//! Command-line entry point. Exit codes: 0 success, 1 failure, 2 usage error.
#![expect(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "commands write their output to stdout and stderr"
)]

mod aliases;
mod allocator;
mod bench;
mod cassandra_settings;
mod cert;
mod cluster_formation;
mod demo;
mod embedded;
mod ephemeral;
mod init_scripts;
mod inspect;
mod logging;
mod manual;
mod options;
mod otlp;
mod reload;
mod reserved_ports;
mod scale_down;
mod serve;
#[cfg(test)]
mod tests;

use std::fmt::Display;
use std::process::ExitCode;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use helenus_client::terminal::errln;
use helenus_config::format::REDACTED;

use helenus_request::{CQL_VERSION, RELEASE_VERSION};
use options::ServeOptions;
use serve::Startup;

const SERVE_HELP: &str = "Prints one line when it is ready for clients. SIGTERM and Ctrl-C trigger a graceful \
    shutdown, and SIGHUP reloads the configuration. Logs go to standard error, as text on a \
    terminal and as JSON otherwise.\n\nExamples:\n  helenus serve\n  \
    helenus serve --data-dir /var/lib/helenus \
    --listen 0.0.0.0\n  helenus serve --config helenus.toml --set commit_log.sync=periodic\n  \
    HELENUS_CACHE_FILE_CACHE_SIZE=1GiB helenus serve\n  \
    helenus serve --ephemeral --set init_dir=schema";

const BENCH_HELP: &str = "With --rate, latency is measured from each request's scheduled start time, which \
    corrects for coordinated omission. Progress is printed to standard error every \
    second.\n\nExamples:\n  helenus bench write --duration 30s\n  helenus bench mixed --rate \
    20000 --duration 1m --json\n  helenus bench read 10.0.0.5:9042 --rows 1000000 \
    --no-populate\n  helenus bench read --sweep";

const INSPECT_HELP: &str = "Detects the file type by magic bytes (SSTables, commit log segments, \
    manifests, the metadata log, IDENTITY) or by name (FORMAT, CURRENT, LOCK, and a snapshot's \
    manifest.json). With a master key, it decrypts a file using the data keys of the data \
    directory, snapshot or repository that contains it.\n\n\
    Examples:\n  helenus inspect helenus-data/IDENTITY\n  \
    helenus inspect --rows helenus-data/engine/tables/*/*";

const CONFIG_HELP: &str = "Examples:\n  helenus config > helenus.toml\n  \
    helenus config --config helenus.toml --set commit_log.sync=batch";

/// A Cassandra-compatible wide-column database.
#[derive(Debug, Parser)]
#[command(name = "helenus", version, args_conflicts_with_subcommands = true)]
struct Cli {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    serve: ServeOptions,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a node (the default command)
    #[command(after_help = SERVE_HELP)]
    Serve(ServeOptions),
    /// Start a CQL shell connected to a node or a local data directory
    Shell(Box<helenus_shell::ShellOptions>),
    /// Start a temporary three-node cluster with sample data and load, and open a shell
    #[command(after_help = demo::HELP)]
    Demo(demo::DemoOptions),
    #[command(flatten)]
    Admin(Box<helenus_admin::AdminCommand>),
    /// Decommission the highest of a group of numbered nodes, such as the pods of a StatefulSet
    #[command(name = "scaledown", after_help = scale_down::HELP)]
    ScaleDown(scale_down::ScaleDownOptions),
    /// Run a load test against a node and report throughput and latency
    #[command(after_help = BENCH_HELP)]
    Bench(bench::BenchOptions),
    /// Copy schema and data from Cassandra or ScyllaDB, or back to Cassandra
    #[command(after_help = helenus_migrate::HELP)]
    Migrate(Box<helenus_migrate::MigrateOptions>),
    /// Read a table's changes, publish them to Kafka, and manage their consumers
    #[command(subcommand, after_help = helenus_bridge::HELP)]
    Cdc(Box<helenus_bridge::CdcCommand>),
    /// Create a certificate authority, and node and client certificates for TLS
    #[command(subcommand, after_help = cert::HELP)]
    Cert(cert::CertCommand),
    /// Decode and print the files of a data directory (read-only)
    #[command(after_help = INSPECT_HELP)]
    Inspect(inspect::InspectArgs),
    /// Print the effective configuration as TOML, with descriptions, ranges and defaults
    #[command(after_help = CONFIG_HELP)]
    Config(ServeOptions),
    /// Print the manual page for the program or a command (view with man -l)
    #[command(after_help = "Examples:\n  helenus man | man -l -\n  helenus man flush | man -l -")]
    Man {
        /// Command name [default: the top-level page]
        command: Option<String>,
    },
    /// Generate shell completions
    #[command(after_help = "Examples:\n  helenus completions bash > \
                            /usr/share/bash-completion/completions/helenus")]
    Completions {
        /// Shell to generate completions for
        shell: clap_complete::Shell,
    },
    /// Print the Cassandra release that Helenus is compatible with
    Version {
        /// Also print the Helenus, CQL and native protocol versions
        #[arg(short, long)]
        verbose: bool,
    },
}

/// Hides an unexpected argument that may be a secret: a setting that lacks its `--set`, a URL, or
/// any word beside a `--set` option, whose value may have been split.
fn redact_stray_argument(error: &mut clap::Error, has_settings: bool) {
    for kind in [ContextKind::InvalidArg, ContextKind::InvalidSubcommand] {
        if matches!(error.kind(), ErrorKind::UnknownArgument | ErrorKind::InvalidSubcommand)
            && let Some(ContextValue::String(word)) = error.get(kind)
            && !word.starts_with('-')
            && (has_settings || word.contains(['=', '@']))
        {
            error.insert(kind, ContextValue::String(REDACTED.to_owned()));
        }
    }
}

fn main() -> ExitCode {
    let arguments =
        aliases::translate(std::env::args_os().collect(), |name| std::env::var(name).ok());
    let arguments = match helenus_admin::translate_arguments(arguments) {
        Ok(arguments) => arguments,
        Err(message) => return usage_error(&message),
    };
    // Parsing takes milliseconds, during which SIGHUP must not end a server.
    let startup = serve::is_requested(&arguments).then(Startup::begin);
    let has_settings = arguments.iter().any(|word| word.as_encoded_bytes().starts_with(b"--set"));
    let matches = manual::group_commands(Cli::command()).try_get_matches_from(arguments);
    let cli = match matches.and_then(|matches| Cli::from_arg_matches(&matches)) {
        Ok(cli) => cli,
        Err(mut error) => {
            redact_stray_argument(&mut error, has_settings);
            // `--help` and `--version` exit with 0; anything else is a usage error.
            let code = if error.use_stderr() { 2 } else { 0 };
            return if error.print().is_ok() { ExitCode::from(code) } else { ExitCode::FAILURE };
        }
    };
    match cli.command.unwrap_or(Command::Serve(cli.serve)) {
        Command::Serve(options) => {
            let Startup { tuning, reload_requested } = startup.unwrap_or_else(Startup::begin);
            let (config, mut warnings) = match options.config() {
                Ok(loaded) => loaded,
                Err(message) => return usage_error(&message),
            };
            if let Err(error) = tuning {
                warnings.push(format!(
                    "cannot tune the allocator for a small machine: {error}; set \
                     MIMALLOC_PURGE_DELAY=10 and MIMALLOC_ARENA_MAX_OBJECT_SIZE=8MiB"
                ));
            }
            report(serve::run(options, &config, &warnings, reload_requested))
        }
        Command::Shell(options) => helenus_shell::run(&options, embedded::open),
        Command::Demo(options) => match demo::run(&options) {
            Ok(code) => code,
            Err(error) => report(Err(error)),
        },
        Command::Admin(admin_command) => report(admin_command.run()),
        Command::ScaleDown(options) => match options.node.config() {
            Ok((config, _)) => report(scale_down::run(options, config)),
            Err(message) => usage_error(&message),
        },
        Command::Bench(options) => report(bench::run(&options)),
        Command::Migrate(options) => report(helenus_migrate::run(&options)),
        Command::Cdc(command) => {
            let directives = std::env::var("RUST_LOG");
            logging::init(directives.as_deref().unwrap_or(helenus_bridge::LOG_FILTER));
            report(helenus_bridge::run(&command, helenus_admin::console::serve_metrics))
        }
        Command::Cert(command) => report(cert::run(command)),
        Command::Man { command } => report(manual::page(Cli::command(), command.as_deref())),
        Command::Completions { shell } => report(manual::completions(Cli::command(), shell)),
        Command::Inspect(arguments) => report(inspect::run(arguments)),
        Command::Config(options) => match options.config() {
            Ok((config, warnings)) => {
                for warning in warnings.iter() {
                    eprintln!("helenus: {warning}");
                }
                print!("{}", config.to_toml());
                ExitCode::SUCCESS
            }
            Err(message) => usage_error(&message),
        },
        Command::Version { verbose } => {
            println!("ReleaseVersion: {RELEASE_VERSION}");
            if verbose {
                println!("HelenusVersion: {}", env!("CARGO_PKG_VERSION"));
                println!("CQLVersion: {CQL_VERSION}\nNativeProtocolVersions: 3, 4, 5");
            }
            ExitCode::SUCCESS
        }
    }
}

/// Prints the error of a command, if any, and returns its exit code.
fn report(result: Result<(), impl Display>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(message) => {
            errln!("helenus: {message}");
            ExitCode::FAILURE
        }
    }
}

fn usage_error(message: &dyn Display) -> ExitCode {
    errln!("helenus: {message}");
    ExitCode::from(2)
}
