//! Opens an embedded node on a data directory or in memory.

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use helenus_node::config::{Config, DurabilityMode};
use helenus_node::{Node, OpenError, Platform};
use helenus_platform::channel::bounded;
use helenus_platform::clock::RealClock;
use helenus_platform::disk::{Disk, MemoryDisk, RealDisk};
use helenus_platform::fork_join::{ForkJoin, SequentialExecutor, SteppedJob};
use helenus_platform::memory_limit::memory_limit;
use helenus_platform::random::RealRandom;
use helenus_platform::runtime::{
    BoxFuture, Runtime, Supervisor, TaskPanic, TokioRuntime, block_on,
};

use super::{Embedded, OwnedNode};
use crate::error::{Error, ErrorKind, Result};

/// Size of the process-wide thread pool that runs timers and the background work of in-memory
/// nodes.
const SHARED_THREADS: usize = 2;

fn os_error(operation: &str, error: std::io::Error) -> Error {
    Error::with_source(ErrorKind::Failed, format!("cannot {operation}: {error}"), error)
}

/// Returns the process-wide runtime, which starts on first use and is never shut down.
fn shared_runtime() -> Result<&'static TokioRuntime> {
    static SHARED: OnceLock<TokioRuntime> = OnceLock::new();
    if let Some(shared) = SHARED.get() {
        return Ok(shared);
    }
    let runtime =
        TokioRuntime::new(SHARED_THREADS).map_err(|error| os_error("start threads", error))?;
    Ok(SHARED.get_or_init(|| runtime))
}

/// Opens the configured data directory on a worker thread, because commit log replay can be slow.
pub(crate) async fn open(mut config: Config) -> Result<Embedded> {
    if config.memory_limit == Config::default().memory_limit
        && let Some(bytes) = memory_limit()
    {
        // The caches keep their fixed sizes, but the page cache is the machine's.
        config.memory_limit = usize::try_from(bytes).unwrap_or(usize::MAX).into();
    }
    let runtime = Arc::new(shared_runtime()?.child());
    let (sender, mut receiver) = bounded(1);
    let workers = runtime.clone();
    let open_task = async move {
        let result = open_blocking(RealDisk::new(), config, workers.clone(), workers);
        // If the caller has stopped waiting, dropping the node closes it.
        drop(sender.try_send(result));
    };
    runtime.spawn_worker("helenus-open", Box::pin(open_task));
    let message = "the thread opening the data directory exited unexpectedly";
    receiver.recv().await.unwrap_or_else(|| Err(Error::new(ErrorKind::Failed, message)))
}

/// Opens an in-memory node on the calling thread. This is fast and starts no threads.
pub(crate) fn open_memory(config: Config) -> Result<Embedded> {
    let runtime = Arc::new(shared_runtime()?.child());
    let node_runtime = Arc::new(TaskRuntime(runtime.clone()));
    // These sections describe files, which this database does not have.
    let Config { commit_log, disk, backup, encryption, .. } = Config::default();
    let data_dir = PathBuf::from("/memory");
    let mut config = Config { data_dir, commit_log, disk, backup, encryption, ..config };
    config.commit_log.sync = DurabilityMode::Periodic;
    config.commit_log.sync_period = Duration::from_secs(3600);
    config.commit_log.segment_size = MEMORY_SEGMENT_BYTES;
    config.commit_log.total_space = 4 * MEMORY_SEGMENT_BYTES;
    config.memtable.flush_size.bytes = 8 << 20;
    config.memtable.heap_space.bytes = 64 << 20;
    config.cache.file_cache_size.bytes = 1 << 20;
    config.disk.fetch_threads = 1;
    // An in-memory snapshot could never be restored, and taking one would block a shared thread
    // on a flush.
    config.snapshot.auto_snapshot = false;
    let mut embedded = open_blocking(MemoryDisk::new(), config, node_runtime, runtime)?;
    if let Some(owned) = &mut embedded.owned_node {
        owned.dir = None;
    }
    Ok(embedded)
}

/// Large enough for an 8 MiB mutation.
const MEMORY_SEGMENT_BYTES: u64 = 16 << 20;

fn open_blocking(
    disk: impl Disk + 'static,
    config: Config,
    node_runtime: Arc<dyn Runtime>,
    runtime: Arc<TokioRuntime>,
) -> Result<Embedded> {
    config.check_protection().map_err(|reason| Error::new(ErrorKind::Invalid, reason))?;
    let config = Config { starts_small: true, create_single_copy: true, ..config };
    let dir = config.data_dir.clone();
    let supervisor = Supervisor::new(node_runtime);
    let random =
        RealRandom::new().map_err(|error| os_error("seed the random number generator", error))?;
    let platform = Platform {
        disk: Arc::new(disk),
        clock: Arc::new(RealClock::new()),
        random: Arc::new(random),
        runtime: supervisor.supervised_runtime(),
    };
    let node = Node::open(platform, config).map_err(storage_error)?;
    // A panic is reported by the first request.
    if node.metadata().needs_upgrade()
        && let Ok(Err(error)) = block_on(supervisor.run(node.metadata().raise_legacy_level()))
    {
        // The first error is the more informative one.
        drop(block_on(supervisor.run(node.close())));
        return Err(storage_error(OpenError::Metadata(error)));
    }
    drop(block_on(supervisor.run(node.shrink_log())));
    let handler = Arc::new(node.request_handler().clone());
    let timer: Arc<dyn Runtime> = runtime.clone();
    let owned = OwnedNode { node, runtime, supervisor, dir: Some(dir), listeners: Arc::default() };
    Ok(Embedded::new(handler, Some(timer), Some(owned)))
}

pub(super) fn panic_error(panic: TaskPanic) -> Error {
    let message = format!("{panic}; close the database and open it again, and report this bug");
    Error::with_source(ErrorKind::Failed, message, panic)
}

/// Converts a failure to open or close a data directory.
pub(super) fn storage_error(error: OpenError) -> Error {
    match &error {
        OpenError::Locked(lock) if lock.source.is_none() => {
            let message = format!(
                "{error}; only one process can use a data directory at a time: stop that \
                 process, or connect to it if it is a server or has called `Session::listen`"
            );
            Error::with_source(ErrorKind::InUse, message, error)
        }
        // The node's own message recommends an option of the server.
        OpenError::NotWritable { dir, source } => {
            let message = format!(
                "{source}; the data directory {dir} must be writable: mount its file system \
                 read-write, or give this user write access to it and all its contents"
            );
            Error::with_source(ErrorKind::Storage, message, error)
        }
        _ => Error::with_source(ErrorKind::Storage, error.to_string(), error),
    }
}

/// Runs workers as tasks on the shared threads. This is safe because an in-memory disk never
/// blocks.
#[derive(Debug)]
struct TaskRuntime(Arc<TokioRuntime>);

impl ForkJoin for TaskRuntime {
    fn parallelism(&self) -> usize {
        SequentialExecutor.parallelism()
    }

    fn fork_join(&self, name: &'static str, jobs: Vec<SteppedJob<'_>>) {
        SequentialExecutor.fork_join(name, jobs);
    }
}

impl Runtime for TaskRuntime {
    fn spawn(&self, name: &'static str, future: BoxFuture<'static, ()>) {
        self.0.spawn(name, future);
    }

    fn spawn_worker(&self, name: &'static str, future: BoxFuture<'static, ()>) {
        self.0.spawn(name, future);
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        self.0.sleep(duration)
    }
}
