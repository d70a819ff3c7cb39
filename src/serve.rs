//! `helenus serve`: runs a node until it receives a shutdown signal.

use std::ffi::OsString;
use std::io::{self, Write};
use std::net::{Ipv4Addr, SocketAddr};
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;

use futures_util::future::{Either, select, try_join};
use helenus_platform::channel::bounded;
use helenus_platform::clock::RealClock;
use helenus_platform::disk::{Disk, LockError, RealDisk};
use helenus_platform::memory_limit::disable_huge_pages;
use helenus_platform::net::{Network, TokioNetwork, bind_unix};
use helenus_platform::open_files::{HEADROOM, raise_open_file_limit};
use helenus_platform::random::RealRandom;
use helenus_platform::runtime::{
    Supervisor, TaskPanic, TokioRuntime, reload_signal, request_shutdown, set_shutdown_timeout,
    shutdown_signal,
};
use helenus_platform::signal::Signal;
use parking_lot::Mutex;

use helenus_admin::AdminSocket;
use helenus_admin::console::HttpServer;
use helenus_admin::protocol::socket_path;
use helenus_node::config::Config;
use helenus_node::{Node, OpenError, Platform, REJOIN_NOTICE, Server, ShutdownReason};

use crate::allocator;
use crate::ephemeral::{BoundPorts, Ephemeral, EphemeralDisk, EphemeralError};
use crate::init_scripts::{InitScriptError, InitScripts};
use crate::logging;
use crate::options::{ServeOptions, memory_bytes};
use crate::otlp::{Collector, CollectorError, OtlpExporter};
use crate::reload::Process;

/// A failure of `helenus serve`.
#[derive(Debug, thiserror::Error)]
pub(super) enum ServeError {
    #[error("failed to install signal handlers: {0}")]
    Signals(io::Error),
    #[error("cannot start threads: {0}")]
    Threads(io::Error),
    #[error("failed to initialize the random number generator: {0}")]
    Random(io::Error),
    #[error("{}", .0.explain(.1))]
    Listen(Port, io::Error),
    #[error("{0}. Also, {1}")]
    AlreadyRunning(Box<ServeError>, LockError),
    #[error(
        "cannot create the admin socket {0}: {1}; remove what is at that path, or choose a data \
         directory with a short path on a file system that supports Unix sockets"
    )]
    AdminSocket(PathBuf, io::Error),
    #[error(transparent)]
    Open(OpenError),
    #[error(transparent)]
    InitScripts(#[from] InitScriptError),
    #[error(transparent)]
    Collector(#[from] CollectorError),
    #[error(transparent)]
    Ephemeral(#[from] EphemeralError),
    #[error("the thread that starts the node failed")]
    StartThread,
    #[error("{0}; shutdown failed: {1}")]
    StartAndShutdown(Box<ServeError>, OpenError),
    #[error("{0}; start the node again, and report this bug")]
    Panic(TaskPanic),
    #[error("{0}")]
    Stopped(String),
    #[error("shutdown failed: {0}")]
    Shutdown(OpenError),
}

/// Returns whether the command line selects `helenus serve`, which is also the default command.
pub(super) fn is_requested(arguments: &[OsString]) -> bool {
    let Some(first) = arguments.get(1) else { return true };
    first == "serve" || first.as_encoded_bytes().starts_with(b"-")
}

/// The results of the steps that precede the parsing of the command line.
pub(super) struct Startup {
    pub(super) tuning: io::Result<()>,
    /// Notified on SIGHUP.
    pub(super) reload_requested: io::Result<Arc<Signal>>,
}

impl Startup {
    /// Tunes the allocator and installs the handler of SIGHUP.
    pub(super) fn begin() -> Startup {
        // Tuning may execute the program again, which would remove the handler.
        let tuning = allocator::tune_for(memory_bytes());
        Startup { tuning, reload_requested: reload_signal() }
    }
}

/// Runs a node until SIGTERM or SIGINT, then shuts it down gracefully. `config` is the result of
/// `options`, which SIGHUP evaluates again.
///
/// The caller must exit afterwards: the threads of a node that failed to start are still running.
///
/// # Errors
///
/// Fails if the node cannot start, stops on a fatal error or cannot shut down cleanly.
pub(super) fn run(
    options: ServeOptions,
    config: &Config,
    warnings: &[String],
    reload_requested: io::Result<Arc<Signal>>,
) -> Result<(), ServeError> {
    let ephemeral = options.ephemeral.then(Ephemeral::enter).transpose()?;
    // Install the stop handlers before anything that can block, including the first log line.
    set_shutdown_timeout(config.shutdown_timeout);
    drop(stop_signal()?);
    let reload_requested = reload_requested.map_err(ServeError::Signals)?;
    let log_filter = logging::init(&config.log.level.to_string());
    for warning in warnings.iter() {
        tracing::warn!("{warning}");
    }
    check_open_files(config);
    if let Err(error) = disable_huge_pages() {
        tracing::info!(%error, "transparent huge pages stay enabled and may increase tail latency");
    }
    let memory_bytes = memory_bytes();
    let config = &config.clone().sized_for(memory_bytes);
    tracing::info!(
        memory_mib = config.memory_limit.bytes >> 20,
        block_cache_mib = config.cache.file_cache_size.bytes >> 20,
        memtables_mib = config.memtable.heap_space.bytes >> 20,
        "memory limits"
    );
    check_ports(config)?;
    let process = Arc::new(Process { options, memory_bytes, log_filter, reload_requested });
    while run_node(config, &process, ephemeral.as_ref())?.is_continue() {
        // The next node starts with `config`, which a reload may have replaced.
        process.reload_requested.notify_all();
    }
    Ok(())
}

fn stop_signal() -> Result<impl Future<Output = ()>, ServeError> {
    shutdown_signal().map_err(ServeError::Signals)
}

pub(super) fn new_runtime(threads: usize) -> Result<TokioRuntime, ServeError> {
    TokioRuntime::new(threads).map_err(ServeError::Threads)
}

/// Returns the platform of a node whose tasks run under `supervisor`.
pub(super) fn real_platform(supervisor: Supervisor) -> Result<Platform, ServeError> {
    Ok(Platform {
        disk: Arc::new(RealDisk::new()),
        clock: Arc::new(RealClock::new()),
        random: Arc::new(RealRandom::new().map_err(ServeError::Random)?),
        runtime: supervisor.supervised_runtime(),
    })
}

/// Runs a node until it stops. Returns `Continue` if it must be started again.
fn run_node(
    config: &Config,
    process: &Arc<Process>,
    ephemeral: Option<&Ephemeral>,
) -> Result<ControlFlow<()>, ServeError> {
    let threads = match config.worker_threads {
        0 => std::thread::available_parallelism().map_or(1, usize::from),
        threads => threads,
    };
    let runtime = new_runtime(threads)?.with_urgent_threads().map_err(ServeError::Threads)?;
    let runtime = Arc::new(runtime);
    let supervisor = Supervisor::new(runtime.clone());
    let mut platform = real_platform(supervisor.clone())?;
    let mut config = config.clone();
    let mut network: Arc<dyn Network> = Arc::new(TokioNetwork);
    if ephemeral.is_some() {
        platform.disk = Arc::new(EphemeralDisk::new(config.memory_limit.bytes as u64));
        network = Arc::new(runtime.block_on(bind_ports(&mut config))?);
    }
    let admin = Arc::new(AdminSlot { socket: Mutex::new(None), is_enabled: ephemeral.is_none() });
    let lifecycle = start_and_serve(platform, network, &config, process, &admin, ephemeral);
    let reason = match runtime.block_on(supervisor.run(lifecycle)) {
        Ok(Ok(Stop::DuringStartup)) => return Ok(ControlFlow::Break(())),
        Ok(Ok(Stop::Closed(reason))) => reason,
        Ok(Err(error)) => return Err(error),
        Err(panic) => {
            // The state in memory is suspect, so nothing is flushed.
            request_shutdown();
            admin.close();
            tracing::error!("fatal error, shutting down: {panic}");
            return Err(ServeError::Panic(panic));
        }
    };
    runtime.join_workers();
    match reason {
        None | Some(ShutdownReason::Left) => Ok(ControlFlow::Break(())),
        Some(ShutdownReason::Rejoin(_)) => Ok(ControlFlow::Continue(())),
        Some(ShutdownReason::Fenced(reason) | ShutdownReason::Failed(reason)) => {
            Err(ServeError::Stopped(reason))
        }
    }
}

/// Binds the client and HTTP ports, and replaces those that are 0 in `config` with free ones.
async fn bind_ports(config: &mut Config) -> Result<BoundPorts, ServeError> {
    let ports = BoundPorts::default();
    let client = Port::client(config);
    config.listen.native_transport_port =
        ports.reserve(client.address).await.map_err(|error| client.error(error))?;
    let http = Port::http(config);
    config.http.port = ports.reserve(http.address).await.map_err(|error| http.error(error))?;
    Ok(ports)
}

/// How a node stopped.
enum Stop {
    /// By a signal. Its threads are still running.
    DuringStartup,
    /// By itself, or by a signal if there is no reason.
    Closed(Option<ShutdownReason>),
}

async fn start_and_serve(
    platform: Platform,
    network: Arc<dyn Network>,
    config: &Config,
    process: &Arc<Process>,
    admin: &Arc<AdminSlot>,
    ephemeral: Option<&Ephemeral>,
) -> Result<Stop, ServeError> {
    let runtime = platform.runtime.clone();
    // Starting blocks on the disk, for minutes if the commit log is long. It has its own thread, so
    // that this one can react to a signal.
    let (sender, mut started) = bounded(1);
    let start =
        RunningNode::start(platform, network, config.clone(), process.clone(), admin.clone());
    runtime.spawn_worker(
        "helenus-start",
        Box::pin(async move {
            drop(sender.try_send(start.await));
        }),
    );
    let mut stop = pin!(stop_signal()?);
    let started = match select(stop.as_mut(), pin!(started.recv())).await {
        Either::Left(_) => {
            // A partly started node cannot be closed. Exiting is as safe as a crash.
            tracing::info!("shutdown requested during startup");
            admin.close();
            return Ok(Stop::DuringStartup);
        }
        Either::Right((started, _)) => started,
    };
    let node = started.unwrap_or(Err(ServeError::StartThread));
    let node = node.inspect_err(|_| admin.close())?;
    match ephemeral {
        Some(ephemeral) => ephemeral.announce(config)?,
        None => announce_ready(&node.server.address().to_string(), config),
    }

    let reason = match select(pin!(node.node.await_shutdown_reason()), stop.as_mut()).await {
        Either::Left((reason, _)) => Some(reason),
        Either::Right(_) => None,
    };
    if reason == Some(ShutdownReason::Left) && config.node_name.is_some() {
        // If the process exited, its supervisor would start it again, and undo the decommission.
        let notice =
            format!("the node was decommissioned, and waits to be stopped. {REJOIN_NOTICE}");
        admin.open_waiting(node.node.platform(), config, &notice)?;
        node.stop(reason.as_ref()).await?;
        tracing::info!("{notice}");
        stop.await;
        admin.close();
        return Ok(Stop::Closed(reason));
    }
    if !matches!(reason, Some(ShutdownReason::Rejoin(_))) {
        // The deadline also applies to a node that stops by itself, whose disk may have stalled.
        request_shutdown();
    }
    log_shutdown(reason.as_ref());
    admin.close();
    node.stop(reason.as_ref()).await?;
    Ok(Stop::Closed(reason))
}

/// A node that serves clients.
struct RunningNode {
    node: Node,
    server: Arc<Server>,
    exporter: Option<Arc<OtlpExporter>>,
    _http: Option<HttpServer>,
}

impl RunningNode {
    /// Starts the node and its listeners, and runs the init scripts. Polling blocks on disk I/O.
    async fn start(
        platform: Platform,
        network: Arc<dyn Network>,
        config: Config,
        process: Arc<Process>,
        admin: Arc<AdminSlot>,
    ) -> Result<RunningNode, ServeError> {
        let init_scripts = InitScripts::find(platform.disk.as_ref(), &config)?;
        let collector = Collector::new(&config.tracing.otlp_endpoint)?;
        let is_initializing = init_scripts.delay_readiness();
        // Opening the node reports an unreadable data directory.
        let is_new = !platform.disk.exists(&config.data_dir.join("IDENTITY")).unwrap_or(false);
        let (node, http) =
            open_node(platform, network.as_ref(), config, process, &admin, is_initializing).await?;
        let serve = async {
            if is_new || is_initializing {
                crate::cluster_formation::await_seeds(&node).await;
            }
            init_scripts.run(&node).await?;
            if is_initializing {
                admin.open(&node, false)?;
            }
            let port = Port::client(node.config());
            node.serve(network.as_ref(), port.address).await.map_err(|error| port.error(error))
        };
        let server = match serve.await {
            Ok(server) => server,
            Err(error) => {
                admin.close();
                if let Err(shutdown) = node.close().await {
                    return Err(ServeError::StartAndShutdown(Box::new(error), shutdown));
                }
                return Err(error);
            }
        };
        let exporter = collector.map(|collector| OtlpExporter::start(collector, &node));
        if let Some(http) = &http {
            http.attach(&server);
        }
        tracing::info!(
            version = env!("CARGO_PKG_VERSION"),
            address = %server.address(),
            commit_log_sync = %node.config().commit_log.sync,
            "serving"
        );
        Ok(RunningNode { node, server, exporter, _http: http })
    }

    async fn stop(self, reason: Option<&ShutdownReason>) -> Result<(), ServeError> {
        self.server.stop().await;
        self.node.stop_messaging().await;
        if let Some(exporter) = self.exporter {
            exporter.flush().await;
        }
        // Flush so that the next start has nothing to replay. On failure the data is still in the
        // commit log. A fenced node leaves its files as they are.
        let is_fenced = matches!(reason, Some(ShutdownReason::Fenced(_)));
        if !is_fenced && let Err(error) = self.node.managed().drain().await {
            tracing::warn!(%error, "flush on shutdown failed; the next start will replay the commit log");
        }
        self.node.close().await.map_err(ServeError::Shutdown)?;
        tracing::info!("stopped cleanly");
        Ok(())
    }
}

/// Starts a node, and opens its admin socket and HTTP port as early as it allows.
async fn open_node(
    platform: Platform,
    http_network: &dyn Network,
    config: Config,
    process: Arc<Process>,
    admin: &Arc<AdminSlot>,
    is_initializing: bool,
) -> Result<(Node, Option<HttpServer>), ServeError> {
    // Receives the open node, or the first failure to bind the admin socket.
    let (sender, mut opened) = bounded(1);
    let on_wait = {
        let platform = platform.clone();
        let config = config.clone();
        let admin = admin.clone();
        let sender = sender.clone();
        move |reason: &str| {
            if let Err(error) = admin.open_waiting(&platform, &config, reason) {
                drop(sender.try_send(Err(error)));
            }
        }
    };
    let admin = admin.clone();
    let on_open = move |node: &Node| {
        process.attach(node);
        helenus_admin::serve_remote(node);
        let result = admin.open(node, is_initializing);
        drop(sender.try_send(result.map(|()| node.clone())));
    };
    let network = Arc::new(TokioNetwork);
    let start = Node::start(platform, network, config, on_wait, on_open);
    let start = async { start.await.map_err(ServeError::Open) };
    // Starts the HTTP server, unless it is disabled.
    let start_http = async {
        let Some(node) = opened.recv().await.transpose()? else { return Ok(None) };
        let port = Port::http(node.config());
        if port.address.port() == 0 {
            return Ok(None);
        }
        let server = HttpServer::start(node, http_network, port.address).await;
        let server = server.map_err(|error| port.error(error))?;
        tracing::info!(address = %port.address, "serving HTTP");
        Ok(Some(server))
    };
    try_join(start, start_http).await
}

/// A TCP port of the node, with the settings that select it.
#[derive(Clone, Debug)]
pub(super) struct Port {
    purpose: &'static str,
    address: SocketAddr,
    address_remedy: &'static str,
    port_remedy: &'static str,
}

impl Port {
    fn client(config: &Config) -> Port {
        Port {
            purpose: "CQL clients",
            address: SocketAddr::new(config.listen.address, config.listen.native_transport_port),
            address_remedy: "--listen (listen.address)",
            port_remedy: "--cql-port PORT",
        }
    }

    fn internode(config: &Config) -> Port {
        let ip = config.listen.internode_address.unwrap_or(config.listen.address);
        Port {
            purpose: "internode connections",
            address: SocketAddr::new(ip, config.listen.storage_port),
            address_remedy: "listen.internode_address",
            port_remedy: "--set listen.storage_port=PORT (0 for a node without peers)",
        }
    }

    fn http(config: &Config) -> Port {
        // Nodes that share a machine listen on different loopback addresses.
        let loopback = Some(config.listen.address).filter(|ip| ip.is_loopback());
        let ip = config.http.address.or(loopback).unwrap_or(Ipv4Addr::LOCALHOST.into());
        Port {
            purpose: "HTTP",
            address: SocketAddr::new(ip, config.http.port),
            address_remedy: "http.address",
            port_remedy: "--set http.port=PORT (0 disables HTTP)",
        }
    }

    fn error(&self, error: io::Error) -> ServeError {
        ServeError::Listen(self.clone(), error)
    }

    fn explain(&self, error: &io::Error) -> String {
        let Port { purpose, address, address_remedy, port_remedy } = self;
        let remedy = match error.kind() {
            io::ErrorKind::AddrInUse => {
                format!("stop the program that uses the port, or choose another with {port_remedy}")
            }
            io::ErrorKind::PermissionDenied => {
                format!("choose a port above 1023 with {port_remedy}")
            }
            _ => format!("set {address_remedy} to an address of this machine"),
        };
        format!("cannot listen on {address} for {purpose}: {error}; {remedy}")
    }
}

/// Fails if a port is unavailable. The node binds two of them only after it has joined its cluster,
/// which a misconfigured node must not do.
fn check_ports(config: &Config) -> Result<(), ServeError> {
    let mut checked = Vec::new();
    for port in [Port::client(config), Port::internode(config), Port::http(config)] {
        if port.address.port() == 0 {
            continue;
        }
        if checked.iter().any(|other| addresses_overlap(*other, port.address)) {
            return Err(port.error(io::Error::from(io::ErrorKind::AddrInUse)));
        }
        if let Err(error) = TokioNetwork::check_available(port.address) {
            return Err(add_lock_holder(port.error(error), config));
        }
        checked.push(port.address);
    }
    Ok(())
}

/// Returns whether a listener on one address excludes a listener on the other.
fn addresses_overlap(left: SocketAddr, right: SocketAddr) -> bool {
    if left.port() != right.port() || left.is_ipv4() != right.is_ipv4() {
        return false;
    }
    left.ip() == right.ip() || left.ip().is_unspecified() || right.ip().is_unspecified()
}

/// Extends `failure` if this node is already running.
fn add_lock_holder(failure: ServeError, config: &Config) -> ServeError {
    let lock = config.data_dir.join("LOCK");
    if RealDisk.exists(&lock).unwrap_or(false)
        && let Err(error) = RealDisk.lock(&lock, "helenus")
    {
        return ServeError::AlreadyRunning(Box::new(failure), error);
    }
    failure
}

/// The node's admin socket, which is replaced as the node starts.
struct AdminSlot {
    socket: Mutex<Option<AdminSocket>>,
    /// An ephemeral node has no directory for a socket.
    is_enabled: bool,
}

impl AdminSlot {
    fn open(&self, node: &Node, is_initializing: bool) -> Result<(), ServeError> {
        if is_initializing {
            // Health checks such as `nodetool status` must fail until the scripts have completed.
            let reason = "the init scripts have not completed";
            return self.open_waiting(node.platform(), node.config(), reason);
        }
        self.replace(node.config(), || AdminSocket::start(node, bind_unix))
    }

    /// Opens a socket on which every command fails with `reason`.
    fn open_waiting(
        &self,
        platform: &Platform,
        config: &Config,
        reason: &str,
    ) -> Result<(), ServeError> {
        self.replace(config, || {
            AdminSocket::start_waiting(platform, &config.data_dir, reason, bind_unix)
        })
    }

    fn replace(
        &self,
        config: &Config,
        start: impl FnOnce() -> io::Result<AdminSocket>,
    ) -> Result<(), ServeError> {
        if !self.is_enabled {
            return Ok(());
        }
        let mut slot = self.socket.lock();
        // Dropping a socket removes its file, so it must precede the next bind.
        *slot = None;
        let socket = start()
            .map_err(|error| ServeError::AdminSocket(socket_path(&config.data_dir), error))?;
        *slot = Some(socket);
        Ok(())
    }

    fn close(&self) {
        *self.socket.lock() = None;
    }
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

/// Raises the open file limit and warns if it is still too low for the configuration.
fn check_open_files(config: &Config) {
    let required = (config.limits.connections_max + HEADROOM) as u64;
    if let Some(open_files_max) = raise_open_file_limit().filter(|max| *max < required) {
        tracing::warn!(
            open_files_max,
            required,
            "open file limit is too low for limits.max_concurrent_connections, so fewer clients \
             are admitted; raise it (systemd LimitNOFILE, ulimit -n)"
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
