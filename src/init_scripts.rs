//! Init scripts: the `*.cql` files in `init_dir`, run once per cluster before clients are accepted.
//!
//! Initializing a cluster creates [`INIT_PROGRESS_FILE`], so only that node runs the scripts, and it
//! does so again after a crash or a failure, starting with the first incomplete file. A node that
//! joins with scripts of its own waits until a peer serves clients, also after a restart.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use helenus_client::Endpoint;
use helenus_client::terminal::{DEFAULT_PORT, ReadTextError, read_text_from};
use helenus_node::Node;
use helenus_node::config::Config;
use helenus_node::data_dir::open::INIT_PROGRESS_FILE;
use helenus_platform::channel;
use helenus_platform::disk::Disk;
use helenus_platform::net::MemoryNetwork;
use helenus_shell::ShellError;

/// Exists in the data directory while a node waits for the scripts of another.
const AWAITING_FILE: &str = "INIT_SCRIPTS_AWAITED";

const RESTART_ADVICE: &str = "The next start runs this file again from its first line, so its \
    statements must be repeatable, as with IF NOT EXISTS";

/// A failure to find or run the init scripts.
#[derive(Debug, thiserror::Error)]
pub(super) enum InitScriptError {
    #[error(
        "the init scripts of an earlier start did not complete: set init_dir to resume them, or \
         delete {0} to skip them"
    )]
    Incomplete(PathBuf),
    #[error("cannot list init_dir {0}: {1}")]
    List(PathBuf, io::Error),
    #[error("cannot read {0}: {1}")]
    Read(PathBuf, ReadTextError),
    #[error("cannot update {0}: {1}")]
    Update(PathBuf, io::Error),
    #[error(transparent)]
    Serve(io::Error),
    #[error("cannot start a thread: {0}")]
    Thread(io::Error),
    #[error("init script {0} failed: {1}. {RESTART_ADVICE}")]
    Failed(PathBuf, Box<ShellError>),
    #[error("init script {0} failed: the shell panicked. {RESTART_ADVICE}")]
    Panicked(PathBuf),
}

/// The init scripts of a node that has not started yet.
pub(super) struct InitScripts {
    /// In name order. Empty if the node has no reason to run or await them.
    scripts: Vec<PathBuf>,
    data_dir: PathBuf,
}

impl InitScripts {
    /// Lists the scripts if the data directory is new or its scripts are incomplete.
    ///
    /// # Errors
    ///
    /// Fails if `init_dir` is unreadable, or is unset although the scripts are incomplete.
    pub(super) fn find(disk: &dyn Disk, config: &Config) -> Result<InitScripts, InitScriptError> {
        let data_dir = config.data_dir.clone();
        // Opening the node reports an unreadable data directory.
        let exists = |name: &str| disk.exists(&data_dir.join(name)).unwrap_or(false);
        let is_new = !exists("IDENTITY");
        let mut scripts = Vec::new();
        match &config.init_dir {
            Some(dir) if is_new || exists(INIT_PROGRESS_FILE) || exists(AWAITING_FILE) => {
                scripts = list_scripts(disk, dir)?
            }
            None if !is_new && exists(INIT_PROGRESS_FILE) => {
                return Err(InitScriptError::Incomplete(data_dir.join(INIT_PROGRESS_FILE)));
            }
            _ => {}
        }
        Ok(InitScripts { scripts, data_dir })
    }

    /// Returns whether [`InitScripts::run`] runs or awaits any script.
    pub(super) fn delay_readiness(&self) -> bool {
        !self.scripts.is_empty()
    }

    /// Runs the incomplete scripts, or waits for the node that does.
    ///
    /// # Errors
    ///
    /// Fails at the first failed statement, whose file and line are printed to standard error.
    pub(super) async fn run(&self, node: &Node) -> Result<(), InitScriptError> {
        let disk = node.platform().disk.as_ref();
        let progress = self.data_dir.join(INIT_PROGRESS_FILE);
        let io_error = |error| InitScriptError::Update(progress.clone(), error);
        if !disk.exists(&progress).map_err(io_error)? {
            return if self.scripts.is_empty() { Ok(()) } else { self.await_peer(node).await };
        }
        let completed = read_text_from(disk, &progress)
            .map_err(|error| InitScriptError::Read(progress.clone(), error))?;
        for script in &self.scripts {
            let name = script.file_name().unwrap_or_default().to_string_lossy();
            if completed.lines().any(|line| line == name) {
                continue;
            }
            tracing::info!(script = %script.display(), "running init script");
            run_script(node, script).await?;
            let file = disk.open_write(&progress).map_err(io_error)?;
            let line = format!("{name}\n");
            let written = file.len().and_then(|end| file.write_all_at(end, line.as_bytes()));
            written.and_then(|()| file.sync_data()).map_err(io_error)?;
        }
        disk.remove(&progress).and_then(|()| disk.sync_dir(&self.data_dir)).map_err(io_error)
    }

    async fn await_peer(&self, node: &Node) -> Result<(), InitScriptError> {
        let disk = node.platform().disk.as_ref();
        let marker = self.data_dir.join(AWAITING_FILE);
        let io_error = |error| InitScriptError::Update(marker.clone(), error);
        if !disk.exists(&marker).map_err(io_error)? {
            disk.create(&marker).and_then(|_| disk.sync_dir(&self.data_dir)).map_err(io_error)?;
        }
        tracing::warn!(
            "skipping the init scripts, which run only on the node that initialized the cluster; \
             waiting until a peer serves clients; to stop waiting, delete {} and restart",
            marker.display()
        );
        node.await_serving_peer().await;
        disk.remove(&marker).and_then(|()| disk.sync_dir(&self.data_dir)).map_err(io_error)
    }
}

fn list_scripts(disk: &dyn Disk, dir: &Path) -> Result<Vec<PathBuf>, InitScriptError> {
    let entries = disk.list(dir);
    let entries = entries.map_err(|error| InitScriptError::List(dir.to_owned(), error))?;
    let mut scripts = Vec::new();
    // Kubernetes keeps the files of a ConfigMap in hidden directories.
    for entry in entries.iter().filter(|entry| !entry.name.starts_with('.')) {
        let path = dir.join(&entry.name);
        if entry.name.ends_with(".cql") {
            scripts.push(path)
        } else {
            tracing::warn!(file = %path.display(), "ignoring init script: not a .cql file")
        }
    }
    scripts.sort();
    Ok(scripts)
}

async fn run_script(node: &Node, script: &Path) -> Result<(), InitScriptError> {
    let network = Arc::new(MemoryNetwork::new());
    let address = SocketAddr::from(([127, 0, 0, 1], DEFAULT_PORT));
    let server = node.serve_internal(&network, address).await.map_err(InitScriptError::Serve)?;
    let endpoint = Endpoint { network, address, name: "this node".to_owned(), uses_tls: false };
    let (sender, mut receiver) = channel::bounded(1);
    let path = script.to_path_buf();
    // The shell blocks on a runtime of its own.
    std::thread::Builder::new()
        .spawn(move || drop(sender.try_send(helenus_shell::run_unattended(endpoint, &path))))
        .map_err(InitScriptError::Thread)?;
    let result = receiver.recv().await;
    server.stop().await;
    match result {
        Some(Ok(())) => Ok(()),
        Some(Err(cause)) => Err(InitScriptError::Failed(script.to_owned(), Box::new(cause))),
        None => Err(InitScriptError::Panicked(script.to_owned())),
    }
}
