//! `helenus demo`: a temporary three-node cluster with sample data and light load.
//!
//! The foreground process only runs the shell. A supervisor process owns the nodes, their files and
//! the load, and cleans up when its standard input closes. That happens however the foreground
//! process ends, even by SIGKILL. The supervisor has its own process group, so that it does not
//! receive the terminal's signals.

mod cluster;
mod control;
mod shop;

use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::process::{Child, Command, ExitCode, ExitStatus, Stdio};
use std::time::Duration;

use clap::{Args, Parser};
use futures_util::future::{Either, join_all, select};
use helenus_platform::channel;
use helenus_platform::net::bind_unix;
use helenus_platform::runtime::{Runtime, TokioRuntime, shutdown_signal};
use helenus_shell::ShellOptions;

use cluster::{Cluster, Layout};
use control::NodeCommand;

pub(super) const HELP: &str = "The nodes listen on free ports of 127.0.0.1 and keep their data and \
    logs in a temporary directory, which is deleted on exit. Run the subcommands in another \
    terminal.\n\nExamples:\n  helenus demo\n  helenus demo stop 3 --kill\n  \
    helenus demo on 1 status\n  helenus demo start 3\n  \
    helenus demo on 3 shell -e \"SELECT * FROM shop.gift_cards\"";

const START_TIMEOUT: Duration = Duration::from_secs(120);

/// A failure of `helenus demo`. Nodes are numbered from 1.
#[derive(Debug, thiserror::Error)]
pub(super) enum DemoError {
    #[error("no random numbers: {0}")]
    Random(io::Error),
    #[error("no free port on 127.0.0.1: {0}")]
    NoPort(io::Error),
    #[error("cannot start threads: {0}")]
    Threads(io::Error),
    #[error("failed to install signal handlers: {0}")]
    Signals(io::Error),
    #[error("cannot locate this program: {0}")]
    LocateProgram(io::Error),
    #[error("cannot start the demo's supervisor: {0}")]
    StartSupervisor(io::Error),
    #[error("cannot stop the demo: {0}")]
    StopSupervisor(io::Error),
    #[error("cannot load the sample data: {0}")]
    SampleData(helenus_client::ClientError),
    #[error("the demo's supervisor ended with {0}")]
    SupervisorKilled(ExitStatus),
    #[error("the demo was stopped during startup")]
    Stopped,
    #[error("the demo cluster did not start within {START_TIMEOUT:?}")]
    StartTimeout,
    #[error(transparent)]
    EncodeLayout(serde_json::Error),
    #[error("cannot create {0}: {1}; set TMPDIR to a writable directory")]
    CreateDir(PathBuf, io::Error),
    #[error("cannot start node{0}: {1}")]
    StartNode(usize, io::Error),
    #[error("node{node} stopped during startup. Its log:\n{}", .log.trim_end())]
    NodeStopped { node: usize, log: String },
    #[error("cannot flush node{0}: {1}")]
    StartFlush(usize, io::Error),
    #[error("cannot flush node{node}: {}", .stderr.trim_end())]
    Flush { node: usize, stderr: String },
    #[error("cannot stop node{0}: {1}")]
    StopNode(usize, io::Error),
    #[error("node{0} is not running; start it with `helenus demo start {0}`")]
    NotRunning(usize),
    #[error(
        "`demo on` runs only `shell` and the admin commands; run `helenus {0}` by itself, with the \
         node's address from the demo's introduction"
    )]
    UnsupportedCommand(String),
    #[error("node{0} is already running")]
    AlreadyRunning(usize),
    #[error("the nodes did not agree on the state of node{0} within {START_TIMEOUT:?}")]
    NoAgreement(usize),
    #[error("no demo is running in {0}; start `helenus demo` in another terminal")]
    NoDemo(PathBuf),
    #[error("several demos are running in {0}; stop all but one, or give each its own TMPDIR")]
    SeveralDemos(PathBuf),
    #[error("cannot use the demo's control socket: {0}")]
    Control(io::Error),
    /// The message of another variant, from the supervisor.
    #[error("{0}")]
    Rejected(String),
    #[error("cannot run the command: {0}")]
    RunCommand(io::Error),
}

/// Options for `helenus demo`.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true, disable_help_subcommand = true)]
pub(super) struct DemoOptions {
    #[command(subcommand)]
    command: Option<NodeCommand>,
    /// Run until interrupted instead of opening the shell
    #[arg(long)]
    no_shell: bool,
    /// Turn off automatic repair, so that a replica that has missed writes stays behind
    #[arg(long)]
    no_repair: bool,
    /// Run as the supervisor process
    #[arg(long, hide = true)]
    supervisor: bool,
}

#[derive(Parser)]
struct ShellArguments {
    #[command(flatten)]
    options: ShellOptions,
}

/// Runs the demo and returns the shell's exit code.
pub(super) fn run(options: &DemoOptions) -> Result<ExitCode, DemoError> {
    let runtime = TokioRuntime::new(1).map_err(DemoError::Threads)?;
    if let Some(command) = &options.command {
        return runtime.block_on(control::run(&runtime, command)).map(|()| ExitCode::SUCCESS);
    }
    if options.supervisor {
        return runtime.block_on(supervise(&runtime, options)).map(|()| ExitCode::SUCCESS);
    }
    println!("Starting a three-node cluster with sample data...");
    let mut supervisor = helenus()?
        .args(["demo", "--supervisor"])
        .args(options.no_repair.then_some("--no-repair"))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .map_err(DemoError::StartSupervisor)?;
    let result = run_foreground(&runtime, &mut supervisor, options);
    // This closes the supervisor's standard input first.
    let status = supervisor.wait().map_err(DemoError::StopSupervisor)?;
    match status.code() {
        Some(0) => result,
        // The supervisor has printed the cause.
        Some(_) => Ok(ExitCode::FAILURE),
        None => Err(DemoError::SupervisorKilled(status)),
    }
}

fn run_foreground(
    runtime: &TokioRuntime,
    supervisor: &mut Child,
    options: &DemoOptions,
) -> Result<ExitCode, DemoError> {
    let line = supervisor.stdout.take().and_then(|out| BufReader::new(out).lines().next()?.ok());
    let layout = line.and_then(|line| serde_json::from_str::<Layout>(&line).ok());
    let layout = layout.ok_or(DemoError::Stopped)?;
    let program = program_path()?;
    if options.no_shell {
        return runtime.block_on(async {
            let stop = stop_signal()?;
            print_guide(&layout, &program, "Press Ctrl-C");
            stop.await;
            Ok(ExitCode::SUCCESS)
        });
    }
    print_guide(&layout, &program, "Type EXIT");
    let address = layout.nodes[0].cql.to_string();
    let arguments = ShellArguments::parse_from(["shell", &address, "--keyspace", shop::KEYSPACE]);
    Ok(helenus_shell::run(&arguments.options, crate::embedded::open))
}

fn print_guide(layout: &Layout, program: &Path, exit_action: &str) {
    let [first, ..] = &layout.nodes;
    println!("\nConsole: http://{}/\n", first.http);
    for (number, node) in (1..).zip(&layout.nodes) {
        println!(
            "  node{number}  internode {}  CQL {}  HTTP {}  pid {}",
            node.internode,
            node.cql,
            node.http,
            node.pid.unwrap_or_default()
        );
    }
    println!(
        "\nData and logs: {dir}\n\n\
         Statements to try:\n\
         {statements}\n\n\
         In another terminal, follow the change stream of the orders:\n  \
         {program} cdc tail shop.orders --host {cql}\n\
         Open another shell, or run admin commands:\n  \
         {program} demo on 2 shell\n  \
         {program} demo on 1 status\n  \
         {program} demo on 1 flush\n\
         Stop node3, see the other two keep serving, and start it again:\n  \
         {program} demo stop 3\n  \
         {program} demo start 3\n\n\
         {exit_action} to stop the cluster and delete its data.\n",
        dir = layout.dir.display(),
        statements = shop::SUGGESTIONS,
        program = shell_word(program),
        cql = first.cql,
    );
}

/// Returns what starts this program in another terminal: its name if it was found on `PATH`, and
/// otherwise its absolute path.
fn program_path() -> Result<PathBuf, DemoError> {
    let invoked_as = PathBuf::from(std::env::args_os().next().unwrap_or_default());
    if invoked_as.components().count() == 1 {
        return Ok(invoked_as);
    }
    std::env::current_exe().map_err(DemoError::LocateProgram)
}

/// Quotes `path` for a POSIX shell, if it needs that.
fn shell_word(path: &Path) -> String {
    let text = path.to_string_lossy();
    if text.chars().all(|c| c.is_alphanumeric() || "/._-".contains(c)) {
        return text.into_owned();
    }
    format!("'{}'", text.replace('\'', r"'\''"))
}

/// Runs the cluster until standard input closes. Prints its [`Layout`] once it is ready.
async fn supervise(runtime: &TokioRuntime, options: &DemoOptions) -> Result<(), DemoError> {
    let signal = pin!(stop_signal()?);
    let (input_open, mut input_closed) = channel::bounded::<()>(1);
    let watch_input = async move {
        drop(io::copy(&mut io::stdin(), &mut io::sink()));
        drop(input_open);
    };
    runtime.spawn_worker("demo-input", Box::pin(watch_input));
    let stop = pin!(input_closed.recv());
    match select(pin!(run_cluster(runtime, options)), select(signal, stop)).await {
        Either::Left((result, _)) => result,
        Either::Right(_) => Ok(()),
    }
}

async fn run_cluster(runtime: &dyn Runtime, options: &DemoOptions) -> Result<(), DemoError> {
    let mut cluster = Cluster::new(!options.no_repair)?;
    let start = async {
        let layout = cluster.start(runtime).await?;
        let result = shop::create(runtime, layout.nodes[0].cql).await;
        result.map_err(DemoError::SampleData)?;
        cluster.flush().map(|()| layout)
    };
    let Either::Left((layout, _)) = select(Box::pin(start), runtime.sleep(START_TIMEOUT)).await
    else {
        return Err(DemoError::StartTimeout);
    };
    let layout = layout?;
    let listener = bind_unix(&layout.dir.join(control::SOCKET_NAME)).map_err(DemoError::Control)?;
    let line = serde_json::to_string(&layout).map_err(DemoError::EncodeLayout)?;
    // If the foreground process has ended, standard input is closed too.
    drop(writeln!(io::stdout(), "{line}"));
    let nodes = (0..).zip(&layout.nodes);
    let load = join_all(nodes.map(|(index, node)| shop::run_load(runtime, node.cql, index)));
    match select(pin!(control::serve(listener, &mut cluster)), load).await {
        Either::Left((error, _)) => Err(error),
        Either::Right(_) => Ok(()),
    }
}

fn stop_signal() -> Result<impl Future<Output = ()>, DemoError> {
    shutdown_signal().map_err(DemoError::Signals)
}

/// Like [`helenus_in_foreground`], but in a new process group.
fn helenus() -> Result<Command, DemoError> {
    let mut command = helenus_in_foreground()?;
    command.process_group(0);
    Ok(command)
}

/// Returns a command that runs this program without the environment variables that configure a node.
pub(super) fn helenus_in_foreground() -> Result<Command, DemoError> {
    let program = std::env::current_exe();
    let mut command = Command::new(program.map_err(DemoError::LocateProgram)?);
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("HELENUS_") || text.starts_with("CASSANDRA_") {
            command.env_remove(&name);
        }
    }
    Ok(command)
}
