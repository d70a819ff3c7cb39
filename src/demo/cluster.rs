//! The demo's node processes and their temporary directory.
#![expect(clippy::disallowed_methods, reason = "manages real processes, ports and log files")]

use std::fs::{self, DirBuilder, File};
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::time::Duration;

use helenus_client::{ConnectOptions, Connection};
use helenus_platform::net::TokioNetwork;
use helenus_platform::random::{Random, RealRandom};
use helenus_platform::runtime::Runtime;
use serde::{Deserialize, Serialize};

use super::DemoError;

pub(super) const NODE_COUNT: usize = 3;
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
    pub(super) pid: u32,
}

/// Kills the nodes and deletes their files when dropped.
#[derive(Debug)]
pub(super) struct Cluster {
    dir: PathBuf,
    processes: Vec<Child>,
}

impl Cluster {
    /// Creates the temporary directory.
    pub(super) fn new() -> Result<Cluster, DemoError> {
        let random = RealRandom::new().map_err(DemoError::Random)?;
        let dir = std::env::temp_dir().join(format!("helenus-demo-{:08x}", random.below(1 << 32)));
        DirBuilder::new()
            .mode(0o700)
            .create(&dir)
            .map_err(|error| DemoError::CreateDir(dir.clone(), error))?;
        Ok(Cluster { dir, processes: Vec::new() })
    }

    /// Starts the nodes and waits until all accept clients.
    pub(super) async fn start(&mut self, runtime: &dyn Runtime) -> Result<Layout, DemoError> {
        let addresses = free_addresses().map_err(DemoError::NoPort)?;
        let seed = addresses[0][2];
        let mut nodes =
            addresses.map(|[cql, http, internode]| NodeLayout { cql, http, internode, pid: 0 });
        for (index, node) in nodes.iter_mut().enumerate() {
            let settings = [
                format!("listen.native_transport_port={}", node.cql.port()),
                format!("listen.storage_port={}", node.internode.port()),
                format!("http.port={}", node.http.port()),
                format!("cluster.seeds={seed}"),
            ];
            let settings = settings.iter().map(String::as_str).chain(SETTINGS);
            let mut command = super::helenus()?;
            command.args(["serve", "--data-dir"]).arg(self.node_dir(index));
            command.args(settings.flat_map(|setting| ["--set", setting]));
            let process = File::create(self.log_path(index))
                .and_then(|log| {
                    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).spawn()
                })
                .map_err(|error| DemoError::StartNode(index + 1, error))?;
            node.pid = process.id();
            self.processes.push(process);
        }
        for node in &nodes {
            while Connection::open(&TokioNetwork, node.cql, &ConnectOptions::default())
                .await
                .is_err()
            {
                self.check_running()?;
                runtime.sleep(READY_POLL_INTERVAL).await;
            }
        }
        Ok(Layout { dir: self.dir.clone(), nodes })
    }

    /// Flushes every node, so that all tables have a size on disk.
    pub(super) fn flush(&self) -> Result<(), DemoError> {
        for index in 0..NODE_COUNT {
            let mut command = super::helenus()?;
            command.args(["flush", "--data-dir"]).arg(self.node_dir(index));
            let output =
                command.output().map_err(|error| DemoError::StartFlush(index + 1, error))?;
            if !output.status.success() {
                let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
                return Err(DemoError::Flush { node: index + 1, stderr });
            }
        }
        Ok(())
    }

    fn check_running(&mut self) -> Result<(), DemoError> {
        let has_exited = |process: &mut Child| matches!(process.try_wait(), Ok(Some(_)));
        let Some(index) = self.processes.iter_mut().position(has_exited) else { return Ok(()) };
        let log = fs::read_to_string(self.log_path(index)).unwrap_or_else(|e| e.to_string());
        Err(DemoError::NodeStopped { node: index + 1, log })
    }

    fn node_dir(&self, index: usize) -> PathBuf {
        self.dir.join(format!("node{}", index + 1))
    }

    fn log_path(&self, index: usize) -> PathBuf {
        self.node_dir(index).with_extension("log")
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for process in &mut self.processes {
            // Fails only if the process has already been reaped.
            drop(process.kill().and_then(|()| process.wait()));
        }
        if let Err(error) = fs::remove_dir_all(&self.dir) {
            eprintln!("helenus: cannot delete {}: {error}", self.dir.display());
        }
    }
}

/// Returns the CQL, HTTP and internode address of each node. They differ only in their ports,
/// because macOS has no loopback address other than 127.0.0.1.
fn free_addresses() -> io::Result<[[SocketAddr; 3]; NODE_COUNT]> {
    let mut addresses = [[SocketAddr::from((Ipv4Addr::LOCALHOST, 0)); 3]; NODE_COUNT];
    // Each port stays bound until all are chosen, so that they are distinct.
    let mut listeners = Vec::new();
    for address in addresses.as_flattened_mut() {
        let listener = TcpListener::bind(*address)?;
        *address = listener.local_addr()?;
        listeners.push(listener);
    }
    Ok(addresses)
}
