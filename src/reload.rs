//! Reloads the configuration of `helenus serve`.

use std::sync::Arc;

use helenus_node::config::{Config, LogLevels};
use helenus_node::{Node, ServerProcess};
use helenus_platform::net::{Network, TokioNetwork};
use helenus_platform::signal::Signal;

use crate::logging::LogFilter;
use crate::options::ServeOptions;

/// The sources of a node's configuration, and the settings that belong to its process.
pub(super) struct Process {
    pub(super) options: ServeOptions,
    /// The memory from which the `auto` sizes were derived at the start.
    pub(super) memory_bytes: u64,
    pub(super) log_filter: LogFilter,
    /// Notified on SIGHUP.
    pub(super) reload_requested: Arc<Signal>,
}

impl Process {
    /// Lets `node` reload its configuration, and makes it do so on SIGHUP until it stops. A signal
    /// that arrived before the node was open takes effect now.
    pub(super) fn attach(self: &Arc<Self>, node: &Node) {
        node.managed().set_process(self.clone());
        let tasks = &node.managed().supervisor;
        let requested = self.reload_requested.clone();
        let node = node.clone();
        let watch = async move {
            let mut handled = 0;
            loop {
                requested.changed_since(handled).await;
                handled = requested.version();
                helenus_admin::reload_config(&node).await;
            }
        };
        tasks.spawn("configuration reload", tasks.cancel_on_stop(Box::pin(watch)));
    }
}

impl ServerProcess for Process {
    fn load_config(&self, started: &Config) -> Result<Config, String> {
        // The warnings concern the environment, which has not changed since they were logged.
        let (mut config, _) = self.options.config().map_err(|error| error.to_string())?;
        // An ephemeral node has replaced each port 0 with a free one.
        if self.options.ephemeral && config.listen.native_transport_port == 0 {
            config.listen.native_transport_port = started.listen.native_transport_port;
        }
        if self.options.ephemeral && config.http.port == 0 {
            config.http.port = started.http.port;
        }
        Ok(config.sized_for(self.memory_bytes))
    }

    fn set_log_levels(&self, levels: &LogLevels) {
        self.log_filter.set(&levels.to_string());
    }

    fn network(&self) -> &dyn Network {
        &TokioNetwork
    }
}
