//! The admin socket, which serves commands to the user that runs the node.

use std::any::Any;
use std::future::poll_fn;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use helenus_node::managed::ManagedServices;
use helenus_node::{Node, Platform};
use helenus_platform::net::{Listener, Stream, accept_until, write_all};
use helenus_platform::open_files::auxiliary_connections_max;
use helenus_platform::runtime::Supervisor;
use serde_json::Value;

use crate::audit::{Caller, run_audited};
use crate::command::{AnyCommand, run_command};
use crate::error::{AdminError, Result};
use crate::protocol::{REQUEST_BYTES_MAX, WaitTask, read_line, socket_path, to_response};
use crate::registry::parse_request;

/// Time allowed for a client to send its request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of concurrent commands.
pub const COMMANDS_MAX: usize = 16;

/// A node's admin socket. Dropping it stops the listener and removes the socket file.
pub struct AdminSocket {
    shared: Arc<AdminState>,
    path: PathBuf,
}

struct AdminState {
    /// While the node has no services, what it is waiting for.
    services: Result<Arc<ManagedServices>, String>,
    platform: Platform,
    in_flight: AtomicUsize,
    tasks: Supervisor,
}

impl AdminSocket {
    /// Starts serving admin commands for `node` on the listener created by `bind`.
    ///
    /// Removes any stale socket file first, which is safe because this process holds the directory
    /// lock.
    ///
    /// # Errors
    ///
    /// Fails if the stale file cannot be removed or `bind` fails.
    pub fn start(
        node: &Node,
        bind: impl FnOnce(&Path) -> io::Result<Box<dyn Listener>>,
    ) -> io::Result<AdminSocket> {
        let services = Ok(node.managed().clone());
        Self::listen(node.platform(), &node.config().data_dir, services, bind)
    }

    /// Like [`AdminSocket::start`], for a node that cannot run commands yet.
    /// Every command fails with `reason`.
    ///
    /// # Errors
    ///
    /// See [`AdminSocket::start`].
    pub fn start_waiting(
        platform: &Platform,
        data_dir: &Path,
        reason: &str,
        bind: impl FnOnce(&Path) -> io::Result<Box<dyn Listener>>,
    ) -> io::Result<AdminSocket> {
        Self::listen(platform, data_dir, Err(reason.to_owned()), bind)
    }

    fn listen(
        platform: &Platform,
        data_dir: &Path,
        services: Result<Arc<ManagedServices>, String>,
        bind: impl FnOnce(&Path) -> io::Result<Box<dyn Listener>>,
    ) -> io::Result<AdminSocket> {
        let path = socket_path(data_dir);
        if platform.disk.exists(&path)? {
            platform.disk.remove(&path)?;
        }
        let listener = bind(&path)?;
        let shared = Arc::new(AdminState {
            services,
            platform: platform.clone(),
            in_flight: AtomicUsize::new(0),
            tasks: Supervisor::nested(platform.runtime.clone()),
        });
        shared.tasks.spawn_urgent("admin", Box::pin(accept_loop(listener, shared.clone())));
        Ok(AdminSocket { shared, path })
    }
}

impl Drop for AdminSocket {
    fn drop(&mut self) {
        self.shared.tasks.stop();
        // Errors are ignored: the next start removes a stale socket file.
        drop(self.shared.platform.disk.remove(&self.path));
    }
}

async fn accept_loop(listener: Box<dyn Listener>, shared: Arc<AdminState>) {
    let tasks = &shared.tasks;
    let on_accept = |stream, _| {
        let command = InFlightCommand::begin(&shared);
        tasks.spawn_urgent_isolated("admin-command", Box::pin(command.serve(stream)));
    };
    accept_until(listener, "the admin socket", tasks.stop_flag(), &**tasks.runtime(), on_accept)
        .await;
}

/// A command that counts toward `COMMANDS_MAX` until dropped.
struct InFlightCommand {
    shared: Arc<AdminState>,
    /// The limit that this command exceeds, if any.
    exceeded_limit: Option<usize>,
}

impl InFlightCommand {
    fn begin(shared: &Arc<AdminState>) -> Self {
        let in_flight = shared.in_flight.fetch_add(1, Ordering::SeqCst);
        // Local sockets are few, so the platform does not count them as open.
        let limit = COMMANDS_MAX.min(auxiliary_connections_max(0));
        let exceeded_limit = (in_flight >= limit).then_some(limit);
        InFlightCommand { shared: shared.clone(), exceeded_limit }
    }

    async fn serve(self, mut stream: Box<dyn Stream>) {
        let response = to_response(self.respond(&mut *stream).await);
        let mut line = serde_json::to_vec(&response).unwrap_or_default();
        line.push(b'\n');
        // Write errors are ignored: the client may have disconnected.
        if write_all(&mut *stream, &line).await.is_ok() {
            drop(poll_fn(|context| stream.poll_shutdown(context)).await);
        }
    }

    async fn read_request(&self, stream: &mut dyn Stream) -> Result<Box<dyn AnyCommand>> {
        if let Some(limit) = self.exceeded_limit {
            return Err(AdminError::TooManyCommands(limit));
        }
        let read = read_line(stream, REQUEST_BYTES_MAX);
        let line = self.shared.platform.runtime.timeout(REQUEST_TIMEOUT, read).await;
        let line = line.unwrap_or_else(|| Err(io::ErrorKind::TimedOut.into()));
        parse_request(&line.map_err(AdminError::ReadRequest)?)
    }

    async fn respond(&self, stream: &mut dyn Stream) -> Result<Value> {
        let command = self.read_request(stream).await?;
        let command = &*command;
        let services = self.shared.services.as_ref();
        let services = services.map_err(|reason| AdminError::Waiting(reason.clone()))?;
        let mut outcome = run_audited(services, &Caller::LOCAL, command).await;
        // The client cannot poll again once the socket has closed, as it does when a decommission
        // ends. Shutdown finishes every task, so wait for that.
        let wait = (command as &dyn Any).downcast_ref::<WaitTask>();
        if let Some(wait) = wait
            && self.shared.tasks.is_stopping()
        {
            services.store.task_registry.finished(wait.id).await;
            outcome = run_command(services, command).await;
        }
        outcome
    }
}

impl Drop for InFlightCommand {
    fn drop(&mut self) {
        self.shared.in_flight.fetch_sub(1, Ordering::SeqCst);
    }
}
