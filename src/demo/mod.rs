//! `helenus demo`: a temporary three-node cluster with sample data and light load.
//!
//! The foreground process only runs the shell. A supervisor process owns the nodes, their files and
//! the load, and cleans up when its standard input closes. That happens however the foreground
//! process ends, even by SIGKILL. The supervisor has its own process group, so that it does not
//! receive the terminal's signals.

mod cluster;
mod shop;

use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::process::CommandExt;
use std::pin::pin;
use std::process::{Child, Command, ExitCode, Stdio};
use std::time::Duration;

use clap::{Args, Parser};
use futures_util::future::{Either, join_all, select};
use helenus_platform::channel;
use helenus_platform::runtime::{Runtime, TokioRuntime, shutdown_signal};
use helenus_shell::ShellOptions;

use cluster::{Cluster, Layout};

pub(super) const HELP: &str = "The nodes listen on free ports of 127.0.0.1 and keep their data and \
    logs in a temporary directory, which is deleted on exit.";

const START_TIMEOUT: Duration = Duration::from_secs(120);

/// Options for `helenus demo`.
#[derive(Debug, Args)]
pub(super) struct DemoOptions {
    /// Run until interrupted instead of opening the shell
    #[arg(long)]
    no_shell: bool,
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
pub(super) fn run(options: &DemoOptions) -> Result<ExitCode, String> {
    let runtime = TokioRuntime::new(1).map_err(|error| format!("cannot start threads: {error}"))?;
    if options.supervisor {
        return runtime.block_on(supervise(&runtime)).map(|()| ExitCode::SUCCESS);
    }
    println!("Starting a three-node cluster with sample data...");
    let mut supervisor = helenus()?
        .args(["demo", "--supervisor"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .map_err(|error| format!("cannot start the demo's supervisor: {error}"))?;
    let result = run_foreground(&runtime, &mut supervisor, options);
    // This closes the supervisor's standard input first.
    let status = supervisor.wait().map_err(|error| format!("cannot stop the demo: {error}"))?;
    match status.code() {
        Some(0) => result,
        // The supervisor has printed the cause.
        Some(_) => Ok(ExitCode::FAILURE),
        None => Err(format!("the demo's supervisor ended with {status}")),
    }
}

fn run_foreground(
    runtime: &TokioRuntime,
    supervisor: &mut Child,
    options: &DemoOptions,
) -> Result<ExitCode, String> {
    let line = supervisor.stdout.take().and_then(|out| BufReader::new(out).lines().next()?.ok());
    let layout = line.and_then(|line| serde_json::from_str::<Layout>(&line).ok());
    let layout = layout.ok_or("the demo was stopped during startup")?;
    if options.no_shell {
        return runtime.block_on(async {
            let stop = stop_signal()?;
            print_guide(&layout, "Press Ctrl-C");
            stop.await;
            Ok(ExitCode::SUCCESS)
        });
    }
    print_guide(&layout, "Type EXIT");
    let address = layout.nodes[0].cql.to_string();
    let arguments = ShellArguments::parse_from(["shell", &address, "--keyspace", shop::KEYSPACE]);
    Ok(helenus_shell::run(&arguments.options))
}

fn print_guide(layout: &Layout, exit_action: &str) {
    let [first, _, last] = &layout.nodes;
    println!("\nConsole: http://{}/\n", first.http);
    for (number, node) in (1..).zip(&layout.nodes) {
        println!(
            "  node{number}  internode {}  CQL {}  HTTP {}  pid {}",
            node.internode, node.cql, node.http, node.pid
        );
    }
    println!(
        "\nData and logs: {dir}\n\n\
         Statements to try:\n  \
         DESCRIBE KEYSPACE shop;\n  \
         SELECT * FROM shop.products WHERE category = 'kitchen' LIMIT 5;\n  \
         SELECT * FROM shop.orders WHERE customer_id = 42;\n\n\
         In another terminal:\n  \
         helenus shell --host {cql}\n  \
         helenus status --host {cql}\n  \
         helenus flush --data-dir {dir}/node1\n  \
         kill {pid}    # node3 goes down; the other two keep serving\n\n\
         {exit_action} to stop the cluster and delete its data.\n",
        dir = layout.dir.display(),
        cql = first.cql,
        pid = last.pid,
    );
}

/// Runs the cluster until standard input closes. Prints its [`Layout`] once it is ready.
async fn supervise(runtime: &TokioRuntime) -> Result<(), String> {
    let signal = pin!(stop_signal()?);
    let (input_open, mut input_closed) = channel::bounded::<()>(1);
    let watch_input = async move {
        drop(io::copy(&mut io::stdin(), &mut io::sink()));
        drop(input_open);
    };
    runtime.spawn_worker("demo-input", Box::pin(watch_input));
    let stop = pin!(input_closed.recv());
    match select(pin!(run_cluster(runtime)), select(signal, stop)).await {
        Either::Left((result, _)) => result,
        Either::Right(_) => Ok(()),
    }
}

async fn run_cluster(runtime: &dyn Runtime) -> Result<(), String> {
    let mut cluster = Cluster::new()?;
    let start = async {
        let layout = cluster.start(runtime).await?;
        let result = shop::create(layout.nodes[0].cql).await;
        result.map_err(|error| format!("cannot load the sample data: {error}"))?;
        cluster.flush().map(|()| layout)
    };
    let Either::Left((layout, _)) = select(Box::pin(start), runtime.sleep(START_TIMEOUT)).await
    else {
        return Err(format!("the demo cluster did not start within {START_TIMEOUT:?}"));
    };
    let layout = layout?;
    let line = serde_json::to_string(&layout).map_err(|error| error.to_string())?;
    // If the foreground process has ended, standard input is closed too.
    drop(writeln!(io::stdout(), "{line}"));
    let nodes = (0..).zip(&layout.nodes);
    join_all(nodes.map(|(index, node)| shop::run_load(runtime, node.cql, index))).await;
    Ok(())
}

fn stop_signal() -> Result<impl Future<Output = ()>, String> {
    shutdown_signal().map_err(|error| format!("failed to install signal handlers: {error}"))
}

/// Returns a command that runs this program in a new process group, without the environment
/// variables that configure a node.
fn helenus() -> Result<Command, String> {
    let program = std::env::current_exe();
    let mut command =
        Command::new(program.map_err(|error| format!("cannot locate this program: {error}"))?);
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("HELENUS_") || text.starts_with("CASSANDRA_") {
            command.env_remove(&name);
        }
    }
    command.process_group(0);
    Ok(command)
}
