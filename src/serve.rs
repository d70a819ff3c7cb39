//! `helenus serve`: runs a node until it receives a shutdown signal.

use std::future::poll_fn;
use std::io::Write;
use std::net::SocketAddr;
use std::ops::ControlFlow;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;

use futures_util::future::join;
use helenus_platform::channel::bounded;
use helenus_platform::clock::RealClock;
use helenus_platform::disk::RealDisk;
use helenus_platform::memory_limit::disable_huge_pages;
use helenus_platform::net::{TokioNetwork, bind_unix};
use helenus_platform::open_files::raise_open_file_limit;
use helenus_platform::random::RealRandom;
use helenus_platform::runtime::{TokioRuntime, shutdown_signal};
use parking_lot::Mutex;

use helenus_common::config::Config;
use helenus_console::HttpServer;
use helenus_node::admin::AdminSocket;
use helenus_node::{Node, Platform, ShutdownReason};

use crate::init_scripts::InitScripts;
use crate::options::memory_bytes;
use crate::otlp::{Collector, OtlpExporter};

/// Runs a node until SIGTERM or SIGINT, then shuts it down gracefully.
///
/// # Errors
///
/// Fails if the node cannot start, stops on a fatal error or cannot shut down cleanly.
pub(super) fn run(config: &Config, warnings: &[String]) -> Result<(), String> {
    init_logging("info");
    warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
    check_open_files(config);
    if let Err(error) = disable_huge_pages() {
        tracing::info!(%error, "transparent huge pages stay enabled and may increase tail latency");
    }
    let memory_bytes = memory_bytes();
    let config = &config.clone().sized_for(memory_bytes);
    tracing::info!(
        memory_mib = memory_bytes >> 20,
        block_cache_mib = config.block_cache_bytes >> 20,
        memtables_mib = config.memtable_total_bytes >> 20,
        "memory limits"
    );
    while run_node(config)?.is_continue() {}
    Ok(())
}

/// Runs a node until it stops. Returns `Continue` if it must be started again.
fn run_node(config: &Config) -> Result<ControlFlow<()>, String> {
    let threads = match config.worker_threads {
        0 => std::thread::available_parallelism().map_or(1, usize::from),
        threads => threads,
    };
    let runtime =
        Arc::new(TokioRuntime::new(threads).map_err(|e| format!("cannot start threads: {e}"))?);
    let platform = Platform {
        disk: Arc::new(RealDisk::new()),
        clock: Arc::new(RealClock::new()),
        random: Arc::new(
            RealRandom::new()
                .map_err(|e| format!("failed to initialize the random number generator: {e}"))?,
        ),
        runtime: runtime.clone(),
    };
    let network = Arc::new(TokioNetwork);
    let init_scripts = InitScripts::find(config)?;
    let collector = Collector::new(&config.otlp_endpoint)?;
    let mut is_start_interrupted = false;
    let result = runtime.block_on(async {
        // Install the signal handlers first: a signal may arrive immediately after the readiness
        // line is printed.
        let stop = shutdown_signal().map_err(|e| format!("failed to install signal handlers: {e}"))?;
        let mut stop = pin!(stop);
        let admin = Arc::new(Mutex::new(None));
        let (dir, admin_slot, wait_platform) =
            (config.data_dir.clone(), admin.clone(), platform.clone());
        let on_wait = move |reason: &str| {
            let reason = format!("the node is waiting to join its cluster: {reason}");
            let start = || AdminSocket::start_waiting(&wait_platform, &dir, &reason, bind_unix);
            replace_admin_socket(&admin_slot, &dir, start);
        };
        // Health checks such as `nodetool status` must fail until the scripts have completed.
        let (admin_slot, is_initializing) = (admin.clone(), init_scripts.delay_readiness());
        let (opened, mut opened_node) = bounded(1);
        let on_open = move |node: &Node| {
            open_admin_socket(&admin_slot, node, is_initializing);
            drop(opened.try_send(node.clone()));
        };
        let start_http = async { start_http_server(opened_node.recv().await?).await };
        let start = async {
            let (network, config) = (network.clone(), config.clone());
            let node = Node::start_with_callbacks(platform, network, config, on_wait, on_open);
            let node = node.await.map_err(|error| error.to_string())?;
            let result = init_scripts.run(&node).await;
            Ok::<_, String>((node, result))
        };
        let Either::First((node, http)) = race(join(start, start_http), stop.as_mut()).await else {
            tracing::info!("shutdown requested during startup");
            is_start_interrupted = true;
            return Ok(ControlFlow::Break(()));
        };
        let (node, init_result) = node?;
        if let Err(message) = init_result {
            drop(admin.lock().take());
            node.stop_messaging().await;
            node.close().await.map_err(|error| format!("{message}; shutdown failed: {error}"))?;
            return Err(message);
        }
        if is_initializing {
            open_admin_socket(&admin, &node, false);
        }
        let exporter = collector.map(|collector| OtlpExporter::start(collector, &node));
        let address = SocketAddr::new(config.listen_address, config.cql_port);
        let server = node.serve(network.as_ref(), address).await;
        let server = server.map_err(|e| format!("cannot listen on {address}: {e}"))?;
        http.as_ref().inspect(|http| http.attach(&server));
        tracing::info!(
            version = env!("CARGO_PKG_VERSION"),
            address = %server.address(),
            commit_log_sync = %format!("{:?}", config.durability).to_lowercase(),
            "serving"
        );
        announce_ready(&server.address().to_string(), config);
        let shutdown_reason = match race(node.await_shutdown_reason(), stop.as_mut()).await {
            Either::First(reason) => Some(reason),
            Either::Second(()) => None,
        };
        log_shutdown(shutdown_reason.as_ref());
        drop(admin.lock().take());
        server.stop().await;
        node.stop_messaging().await;
        if let Some(exporter) = exporter {
            exporter.flush().await;
        }
        // Flush so that the next start has nothing to replay. On failure the data is still in the
        // commit log. A fenced node leaves its files as they are.
        let is_fenced = matches!(shutdown_reason, Some(ShutdownReason::Fenced(_)));
        if !is_fenced && let Err(error) = node.drain().await {
            tracing::warn!(%error, "flush on shutdown failed; the next start will replay the commit log");
        }
        node.close().await.map_err(|error| format!("shutdown failed: {error}"))?;
        tracing::info!("stopped cleanly");
        match shutdown_reason {
            None | Some(ShutdownReason::Left) => Ok(ControlFlow::Break(())),
            Some(ShutdownReason::Rejoin(_)) => Ok(ControlFlow::Continue(())),
            Some(ShutdownReason::Fenced(reason) | ShutdownReason::Failed(reason)) => Err(reason),
        }
    });
    // A partly started node cannot be closed, so its threads would never stop. Exiting is as safe as
    // a crash.
    if !is_start_interrupted {
        runtime.join_workers();
    }
    result
}

/// Starts the HTTP server, unless it is disabled or its port is taken. The port may belong to
/// another node on this machine, which must not prevent startup.
async fn start_http_server(node: Node) -> Option<HttpServer> {
    let address = SocketAddr::new(node.config().http_address, node.config().http_port);
    if address.port() == 0 {
        return None;
    }
    let result = HttpServer::start(node, &TokioNetwork, address).await;
    match &result {
        Ok(_) => tracing::info!(%address, "serving HTTP"),
        Err(error) => {
            tracing::warn!(%address, %error, "failed to start the HTTP server; change http.port")
        }
    }
    result.ok()
}

fn log_shutdown(reason: Option<&ShutdownReason>) {
    match reason {
        None => tracing::info!("shutdown requested"),
        Some(ShutdownReason::Left) => tracing::info!("decommission complete, shutting down"),
        Some(ShutdownReason::Fenced(_)) => tracing::error!("the node is fenced, shutting down"),
        Some(ShutdownReason::Rejoin(_)) => tracing::warn!("restarting to rejoin that cluster"),
        Some(ShutdownReason::Failed(reason)) => {
            tracing::error!("fatal error, shutting down: {reason}")
        }
    }
}

fn open_admin_socket(slot: &Mutex<Option<AdminSocket>>, node: &Node, is_initializing: bool) {
    let (dir, reason) = (&node.config().data_dir, "the init scripts have not completed");
    replace_admin_socket(slot, dir, || match is_initializing {
        true => AdminSocket::start_waiting(node.platform(), dir, reason, bind_unix),
        false => AdminSocket::start(node, bind_unix),
    });
}

fn replace_admin_socket(
    slot: &Mutex<Option<AdminSocket>>,
    dir: &Path,
    start: impl FnOnce() -> std::io::Result<AdminSocket>,
) {
    let mut slot = slot.lock();
    // Dropping a socket removes its file, so it must precede the next bind.
    *slot = None;
    match start() {
        Ok(socket) => *slot = Some(socket),
        Err(error) => {
            tracing::warn!(%error, dir = %dir.display(), "failed to bind the admin socket")
        }
    }
}

/// The output of whichever future completed first.
enum Either<A, B> {
    First(A),
    Second(B),
}

async fn race<A, B>(
    first: impl Future<Output = A>,
    second: impl Future<Output = B>,
) -> Either<A, B> {
    let (mut first, mut second) = (pin!(first), pin!(second));
    poll_fn(|context| {
        if let Poll::Ready(result) = first.as_mut().poll(context) {
            return Poll::Ready(Either::First(result));
        }
        second.as_mut().poll(context).map(Either::Second)
    })
    .await
}

/// File descriptors reserved for uses other than sockets, mainly SSTables.
const NON_SOCKET_FILES: u64 = 1024;

/// Raises the open file limit and warns if it is still too low for the configuration.
fn check_open_files(config: &Config) {
    let required = config.connections_max as u64 + NON_SOCKET_FILES;
    if let Some(open_files_max) = raise_open_file_limit().filter(|max| *max < required) {
        tracing::warn!(
            open_files_max,
            required,
            "open file limit is too low for limits.max_concurrent_connections; raise it (systemd \
             LimitNOFILE, ulimit -n) or lower limits.max_concurrent_connections"
        );
    }
}

fn announce_ready(address: &str, config: &Config) {
    // Tools such as Testcontainers wait for these lines of Cassandra's log.
    tracing::info!("Starting listening for CQL clients on /{address}");
    tracing::info!("Startup complete");
    let dir = config.data_dir.display();
    let mut out = std::io::stdout().lock();
    // A closed standard output must not prevent the node from serving.
    let write_result = writeln!(out, "helenus serves CQL on {address}, data in {dir}");
    drop(write_result.and_then(|()| out.flush()));
}

/// Logs to standard error: colored text on a terminal, JSON otherwise.
pub(crate) fn init_logging(default_filter: &str) {
    use std::io::IsTerminal;
    use tracing_subscriber::EnvFilter;
    let filter =
        EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new(default_filter));
    let logger = tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr);
    let init_result =
        if std::io::stderr().is_terminal() { logger.try_init() } else { logger.json().try_init() };
    // If a subscriber is already installed, keep it.
    drop(init_result);
}
