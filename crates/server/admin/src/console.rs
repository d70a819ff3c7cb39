//! The HTTP server of a node: the web console, `/metrics` and `/ready`.
//!
//! The console has no authorization of its own. Each browser session is a native protocol
//! connection to the local node, over an in-process stream that carries the browser's address, so
//! logins, permissions, masks, connection limits and the audit log apply as for any client.
//!
//! | Module | Responsibility |
//! | --- | --- |
//! | `server` | HTTP connections and their limits |
//! | `guard` | Checks of the host name, the origin and TLS |
//! | `session` | Sessions and their cookies |
//! | `client` | A session's native protocol connection |
//! | `api` | The JSON endpoints under `/api` |
//! | `assets` | The embedded front end |

mod api;
mod assets;
mod client;
mod error;
mod guard;
mod scrape;
mod server;
mod session;

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use axum::Router;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::middleware::from_fn_with_state;
use axum::response::IntoResponse;
use axum::routing::get;
use helenus_node::{Node, Server};
use helenus_platform::clock::RealClock;
use helenus_platform::net::{Listener, Network};
use helenus_platform::runtime::{Runtime, Supervisor};
use helenus_telemetry::Registry;
use helenus_transport::Acceptor;

use crate::console::scrape::Scraper;
use crate::console::session::Sessions;

/// A running HTTP server. Dropping it closes the listener and all connections.
pub struct HttpServer {
    state: Arc<ServerState>,
}

struct ServerState {
    node: Node,
    /// Set once the node serves clients.
    acceptor: OnceLock<Acceptor>,
    sessions: Arc<Sessions>,
    tasks: Supervisor,
}

impl HttpServer {
    /// Serves `node` on `address`, with TLS as `tls.http` requires. The node must run on tokio.
    ///
    /// `/metrics` and `/ready` respond at once. Until [`HttpServer::attach`] is called, the console
    /// only reports why the node is not ready.
    ///
    /// # Errors
    ///
    /// Fails if the listener cannot be bound, typically because the address is in use.
    pub async fn start(
        node: Node,
        network: &dyn Network,
        address: SocketAddr,
    ) -> io::Result<HttpServer> {
        let listener = node.http_network(network).bind(address).await?;
        let state = Arc::new(ServerState {
            acceptor: OnceLock::new(),
            sessions: Arc::new(Sessions::new(&node)),
            tasks: Supervisor::nested(node.platform().runtime.clone()),
            node,
        });
        // These two are exempt from the host check: scrapers and probes use any name.
        let clock = state.node.platform().clock.clone();
        let scraper = Scraper::new(state.node.metrics_registry(), clock, &state.tasks);
        let metrics = get(metrics).with_state(scraper);
        let mut router = Router::new().route("/metrics", metrics).route("/ready", get(ready));
        if state.node.config().http.console {
            state.node.start_request_history();
            let api = api::router().route_layer(from_fn_with_state(state.clone(), guard::api));
            let console = assets::router().merge(api);
            router =
                router.merge(console.route_layer(from_fn_with_state(state.clone(), guard::host)));
        }
        let not_found = || async { (StatusCode::NOT_FOUND, "see /, /metrics and /ready\n") };
        let router = router.fallback(not_found).with_state(state.clone());
        let accept = server::accept(listener, router, state.tasks.clone());
        state.tasks.spawn_urgent("http", Box::pin(accept));
        Ok(HttpServer { state })
    }

    /// Lets the console open sessions on the node's native protocol server.
    pub fn attach(&self, server: &Server) {
        self.state.acceptor.get_or_init(|| server.acceptor());
    }
}

impl Drop for HttpServer {
    fn drop(&mut self) {
        self.state.tasks.stop();
    }
}

/// Starts a task that serves only `/metrics`, for a process that is not a node.
pub fn serve_metrics(
    listener: Box<dyn Listener>,
    registry: Arc<Registry>,
    runtime: &Arc<dyn Runtime>,
) {
    let tasks = Supervisor::nested(runtime.clone());
    let scraper = Scraper::new(registry, Arc::new(RealClock::new()), &tasks);
    let router = Router::new().route("/metrics", get(metrics)).with_state(scraper);
    runtime.spawn_urgent("http", Box::pin(server::accept(listener, router, tasks)));
}

async fn metrics(State(scraper): State<Scraper>) -> impl IntoResponse {
    let content_type = "text/plain; version=0.0.4; charset=utf-8";
    let text = scraper.scrape().await.ok_or(StatusCode::SERVICE_UNAVAILABLE)?;
    Ok::<_, StatusCode>(([(header::CONTENT_TYPE, content_type)], text))
}

async fn ready(State(state): State<Arc<ServerState>>) -> (StatusCode, String) {
    match state.node.managed().check_readiness() {
        Ok(message) => (StatusCode::OK, message + "\n"),
        Err(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")),
    }
}
