//! The demo's node processes and their temporary directory.
#![expect(clippy::disallowed_methods, reason = "manages real processes and log files")]

use std::fs::{self, DirBuilder, File};
use std::net::SocketAddr;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::Duration;

use helenus_client::{ConnectOptions, Connection};
use helenus_platform::net::TokioNetwork;
use helenus_platform::random::{Random, RealRandom};
use helenus_platform::runtime::Runtime;
use rustix::process::{Pid, Signal, kill_process};
use serde::{Deserialize, Serialize};

use super::DemoError;
use crate::reserved_ports::ReservedPorts;

pub(super) const NODE_COUNT: usize = 3;
pub(super) const DIR_PREFIX: &str = "helenus-demo-";
const READY_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Small memtables cause visible flushes and compactions. The other sizes bound disk and memory use.
const SETTINGS: [&str; 7] = [
    "cluster_name=Helenus demo",
    "worker_threads=2",
    "memtable.flush_size=256KiB",
    "cache.file_cache_size=32MiB",
    "commit_log.sync=periodic",
    "commit_log.segment_size=4MiB",
    "commit_log.total_space=32MiB",
];

/// The location of a running cluster.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Layout {
    pub(super) dir: PathBuf,
    pub(super) nodes: [NodeLayout; NODE_COUNT],
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct NodeLayout {
    pub(super) cql: SocketAddr,
    pub(super) http: SocketAddr,
    pub(super) internode: SocketAddr,
    /// `None` if the node is stopped.
    pub(super) pid: Option<u32>,
}

/// Kills the nodes and deletes their files when dropped.
#[derive(Debug)]
pub(super) struct Cluster {
    dir: PathBuf,
    ports: ReservedPorts<{ 3 * NODE_COUNT }>,
    is_repair_enabled: bool,
    processes: [Option<Child>; NODE_COUNT],
}

impl Cluster {
    /// Chooses the ports and creates the temporary directory.
    pub(super) fn new(is_repair_enabled: bool) -> Result<Cluster, DemoError> {
        let ports = ReservedPorts::new().map_err(DemoError::NoPort)?;
        let random = RealRandom::new().map_err(DemoError::Random)?;
        let dir = std::env::temp_dir().join(format!("{DIR_PREFIX}{:08x}", random.below(1 << 32)));
        DirBuilder::new()
            .mode(0o700)
            .create(&dir)
            .map_err(|error| DemoError::CreateDir(dir.clone(), error))?;
        Ok(Cluster { dir, ports, is_repair_enabled, processes: Default::default() })
    }

    /// Starts the nodes and waits until all accept clients.
    pub(super) async fn start(&mut self, runtime: &dyn Runtime) -> Result<Layout, DemoError> {
        for index in 0..NODE_COUNT {
            self.start_node(index)?;
        }
        for index in 0..NODE_COUNT {
            let [cql, _, _] = self.addresses(index);
            while Connection::open(&TokioNetwork, cql, &ConnectOptions::default()).await.is_err() {
                if let Some(index) = (0..NODE_COUNT).find(|&index| self.process(index).is_none()) {
                    return Err(stopped_during_startup(&self.dir, index));
                }
                runtime.sleep(READY_POLL_INTERVAL).await;
            }
        }
        Ok(self.layout())
    }

    /// Starts the process of a node, without waiting for it.
    pub(super) fn start_node(&mut self, index: usize) -> Result<(), DemoError> {
        if self.process(index).is_some() {
            return Err(DemoError::AlreadyRunning(index + 1));
        }
        let [cql, http, internode] = self.addresses(index);
        let seeds: Vec<String> =
            (0..NODE_COUNT).map(|n| self.addresses(n)[2].to_string()).collect();
        let settings = [
            format!("listen.native_transport_port={}", cql.port()),
            format!("listen.storage_port={}", internode.port()),
            format!("http.port={}", http.port()),
            format!("cluster.seeds={}", seeds.join(",")),
            format!("repair.enabled={}", self.is_repair_enabled),
        ];
        let settings = settings.iter().map(String::as_str).chain(SETTINGS);
        let mut command = super::helenus()?;
        command.args(["serve", "--data-dir"]).arg(node_dir(&self.dir, index));
        command.args(settings.flat_map(|setting| ["--set", setting]));
        let log = File::options().create(true).append(true).open(log_path(&self.dir, index));
        let process = log
            .and_then(|log| command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).spawn())
            .map_err(|error| DemoError::StartNode(index + 1, error))?;
        self.processes[index] = Some(process);
        Ok(())
    }

    /// Asks a node to shut down, or kills it, without waiting for it.
    pub(super) fn stop_node(&mut self, index: usize, kill: bool) -> Result<(), DemoError> {
        let process = self.process(index).ok_or(DemoError::NotRunning(index + 1))?;
        kill_process(Pid::from_child(process), if kill { Signal::KILL } else { Signal::TERM })
            .map_err(|error| DemoError::StopNode(index + 1, error.into()))
    }

    pub(super) fn layout(&mut self) -> Layout {
        let nodes = std::array::from_fn(|index| {
            let [cql, http, internode] = self.addresses(index);
            NodeLayout { cql, http, internode, pid: self.process(index).map(Child::id) }
        });
        Layout { dir: self.dir.clone(), nodes }
    }

    /// Flushes every node, so that all tables have a size on disk.
    pub(super) fn flush(&self) -> Result<(), DemoError> {
        for index in 0..NODE_COUNT {
            let mut command = super::helenus()?;
            command.args(["flush", "--data-dir"]).arg(node_dir(&self.dir, index));
            let output =
                command.output().map_err(|error| DemoError::StartFlush(index + 1, error))?;
            if !output.status.success() {
                let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
                return Err(DemoError::Flush { node: index + 1, stderr });
            }
        }
        Ok(())
    }

    /// Returns the CQL, HTTP and internode address of a node.
    fn addresses(&self, index: usize) -> [SocketAddr; 3] {
        self.ports.addresses.as_chunks().0[index]
    }

    /// Returns the process of a node, unless it has ended.
    fn process(&mut self, index: usize) -> Option<&Child> {
        self.processes[index].take_if(|process| matches!(process.try_wait(), Ok(Some(_))));
        self.processes[index].as_ref()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for process in self.processes.iter_mut().flatten() {
            // Fails only if the process has already been reaped.
            drop(process.kill().and_then(|()| process.wait()));
        }
        if let Err(error) = fs::remove_dir_all(&self.dir) {
            eprintln!("helenus: cannot delete {}: {error}", self.dir.display());
        }
    }
}

pub(super) fn node_dir(demo_dir: &Path, index: usize) -> PathBuf {
    demo_dir.join(format!("node{}", index + 1))
}

fn log_path(demo_dir: &Path, index: usize) -> PathBuf {
    node_dir(demo_dir, index).with_extension("log")
}

/// Returns the error for a node that has ended unexpectedly, with its log.
pub(super) fn stopped_during_startup(demo_dir: &Path, index: usize) -> DemoError {
    let log = fs::read_to_string(log_path(demo_dir, index)).unwrap_or_else(|e| e.to_string());
    DemoError::NodeStopped { node: index + 1, log }
}
