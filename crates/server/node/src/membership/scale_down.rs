//! The client of a scale-down: a process that has the nodes' configuration, but is not a member.

use std::sync::Arc;
use std::time::Duration;

use helenus_cluster::metadata::request_scale_down;
use helenus_cluster::scale_down::ScaleDown;
use helenus_cluster::transport::ScaleDownStatus;
use helenus_gossip::HostId;
use helenus_platform::Platform;
use helenus_platform::net::Network;
use helenus_platform::runtime::BoxFuture;
use helenus_telemetry::Registry;

use crate::config::Config;
use crate::data_dir::open::OpenError;
use crate::membership::{Addresses, Messaging};

/// Time allowed for a seed to accept the request.
const START_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Decommissions the surplus members of `target` through the seeds of `config`, and waits until
/// they have left. Reports each new state to `on_progress`. Uses the certificates that `config`
/// names. Polling blocks on disk I/O.
///
/// # Errors
///
/// Fails if the cluster rejects it, or no seed accepts the request within 30 seconds. After one has,
/// it outlasts any fault, and fails only if an operator aborts a decommission.
pub fn scale_down(
    platform: Platform,
    network: Arc<dyn Network>,
    config: Config,
    target: ScaleDown,
    mut on_progress: impl FnMut(&str) + Send + 'static,
) -> BoxFuture<'static, Result<(), OpenError>> {
    Box::pin(async move {
        let tls = crate::tls::start(&platform, &config, &Registry::default())?;
        let network = tls.internode_network(network);
        let rejection = |reason: &str| OpenError::Cluster(format!("cannot scale down: {reason}"));
        if config.cluster.seeds.is_empty() {
            return Err(rejection(
                "list a member in cluster.seeds, or pass a node's file as --config",
            ));
        }
        let addresses = Addresses::resolve(&config, &*network, &platform.runtime).await?;
        let host_id = HostId(platform.random.uuid_v4());
        // No peer needs to connect to this process, and a node on its machine may have the port.
        let mut any_port = config.clone();
        any_port.listen.storage_port = 0;
        let registry = Registry::default();
        let messaging =
            Messaging::listen(&platform, network, &any_port, &addresses, host_id, None, &registry)
                .await?;

        // Returns the first answer of a seed, or why each has failed.
        let ask_seeds = async |has_started: bool| {
            let runtime = &platform.runtime;
            let seeds = messaging.resolve_seeds(&config).await;
            let transport = messaging.transport();
            let sender = (host_id, addresses.internode);
            let mut failures = seeds.unresolved;
            for seed in seeds.addresses {
                match request_scale_down(runtime, &*transport, sender, seed, &target, has_started)
                    .await
                {
                    Ok(status) => return Ok(status),
                    Err(error) => failures.push(error.to_string()),
                }
            }
            Err(format!(
                "no seed accepts the request ({}). The nodes must be up",
                failures.join("; ")
            ))
        };
        let deadline = platform.clock.monotonic() + START_TIMEOUT;
        let mut has_started = false;
        let mut reported = String::new();
        loop {
            let progress = match ask_seeds(has_started).await {
                Ok(ScaleDownStatus::Complete) => return Ok(()),
                Ok(ScaleDownStatus::Aborted) => {
                    return Err(rejection("a decommission was aborted; see `helenus operations`"));
                }
                Ok(ScaleDownStatus::Leaving(names)) => {
                    has_started = true;
                    format!("decommissioning {names}; `helenus operations` shows the progress")
                }
                Ok(ScaleDownStatus::Rejected(reason)) if !has_started => {
                    return Err(rejection(&reason));
                }
                Err(reason) if !has_started && platform.clock.monotonic() >= deadline => {
                    return Err(rejection(&reason));
                }
                Ok(ScaleDownStatus::Rejected(reason)) | Err(reason) => format!("waiting: {reason}"),
            };
            if progress != reported {
                on_progress(&progress);
                reported = progress;
            }
            platform.runtime.sleep(POLL_INTERVAL).await;
        }
    })
}
