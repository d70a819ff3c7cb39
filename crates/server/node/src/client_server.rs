//! Startup of the native protocol server.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use cql_lite::wire::ErrorBody;
use helenus_auth::config::Authenticator as Mode;
use helenus_config::TlsMode;
use helenus_platform::Platform;
use helenus_platform::net::{MemoryNetwork, Network};
use helenus_platform::runtime::BoxFuture;
use helenus_request::identity::Identity;
use helenus_transport::{Authenticator, Limits, Server, Services};

use crate::config::Config;
use crate::{Node, required_authenticator, superuser};

impl Node {
    /// Starts serving clients on `address`.
    ///
    /// If the first superuser is still being created, waits up to 15 seconds for it.
    ///
    /// # Errors
    ///
    /// Fails if the listener cannot be bound, typically because the address is in use.
    pub async fn serve(
        &self,
        network: &dyn Network,
        address: SocketAddr,
    ) -> io::Result<Arc<Server>> {
        let Node { shared, managed } = self;
        superuser::await_roles(self.services(), &managed.supervisor).await;
        required_authenticator::enforce(&managed.store, &managed.config.auth, &managed.supervisor);
        let network = managed.tls.client_network(network);
        let refusal = Some(helenus_frontend::login::refusal(managed.store.health.clone()));
        let services = Services { refusal, ..self.client_services() };
        let memory = services.memory.clone();
        shared.registry.callback(
            "helenus_connection_memory_bytes",
            "Memory used by client connections beyond their reserved share.",
            move || vec![(Vec::new(), memory.reserved() as f64)],
        );
        let runtime = self.platform().runtime.clone();
        let server = Arc::new(Server::start(&*network, runtime, address, services).await?);
        warn_if_exposed(&managed.config, server.address());
        managed.readiness.set_listening();
        managed.membership.publish_client_address();
        *managed.client_server.lock().await = Arc::downgrade(&server);
        Ok(server)
    }

    /// Serves clients of this process, which are unrestricted whatever credentials they send.
    /// Unlike [`Node::serve`], this does not make the node ready.
    ///
    /// # Errors
    ///
    /// Fails if `address` is in use on `network`.
    pub async fn serve_internal(
        &self,
        network: &MemoryNetwork,
        address: SocketAddr,
    ) -> io::Result<Arc<Server>> {
        let Node { shared, managed } = self;
        superuser::await_roles(self.services(), &managed.supervisor).await;
        let authenticator = shared.login.as_ref().map(|_| Arc::new(InternalLogin) as _);
        let services = Services { authenticator, ..self.client_services() };
        let runtime = self.platform().runtime.clone();
        Ok(Arc::new(Server::start(network, runtime, address, services).await?))
    }

    fn client_services(&self) -> Services {
        let Node { shared, managed } = self;
        Services {
            handler: Arc::new(shared.handler.clone()),
            authenticator: shared.login.clone().map(|login| login as _),
            refusal: None,
            events: self.events().clone(),
            clients: managed.store.clients.clone(),
            limits: shared.client_limits.clone(),
            memory: managed.query.memory.clone(),
            metrics: managed.server_metrics.clone(),
            clock: self.platform().clock.clone(),
        }
    }
}

/// Returns the limits of client connections. `settings.rs` sets their timeouts.
pub(crate) fn limits(platform: &Platform, config: &Config) -> Limits {
    let threads = config.request_threads(&*platform.runtime);
    Limits {
        // One running and one queued batch per thread, so that none waits for the connection.
        offloaded_batches_max: if threads > 1 { 2 * threads } else { 0 },
        request_threads: threads,
        config: config.limits.clone(),
        ..Limits::default()
    }
}

/// Warns if clients beyond this machine are not authenticated, or may send passwords in plaintext.
fn warn_if_exposed(config: &Config, address: SocketAddr) {
    if address.ip().to_canonical().is_loopback() {
        return;
    }
    if config.auth.authenticator != Mode::Password {
        tracing::warn!(
            %address,
            "listening beyond loopback without authentication: any client can read and drop all \
             data; set auth.authenticator = \"password\""
        );
    }
    if config.auth.authenticator != Mode::None && config.tls.client != TlsMode::Required {
        tracing::warn!(
            %address,
            "clients can send passwords in plaintext; set tls.client = \"required\""
        );
    }
}

/// Admits every client as [`Identity::Internal`].
struct InternalLogin;

impl Authenticator for InternalLogin {
    fn login_with_certificate(&self, _: SocketAddr, _: &[String]) -> Option<Identity> {
        None
    }

    fn login_with_token(
        self: Arc<Self>,
        _: SocketAddr,
        _: Vec<u8>,
    ) -> BoxFuture<'static, Result<Identity, ErrorBody>> {
        Box::pin(async { Ok(Identity::Internal) })
    }

    fn can_login(&self, _: &Identity) -> bool {
        true
    }
}
