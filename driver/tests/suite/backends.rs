//! Session factories for the two backends.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};

use helenus_driver::Session;
use helenus_node::config::Config;
use helenus_node::{Node, Platform, Server};
use helenus_platform::clock::RealClock;
use helenus_platform::disk::MemoryDisk;
use helenus_platform::net::TokioNetwork;
use helenus_platform::random::RealRandom;
use helenus_platform::runtime::TokioRuntime;

/// A node that listens on an ephemeral port until the process exits.
struct TestServer {
    server: Arc<Server>,
    _node: Node,
    _runtime: Arc<TokioRuntime>,
}

fn serve() -> TestServer {
    let runtime = Arc::new(TokioRuntime::new(1).unwrap());
    let platform = Platform {
        disk: Arc::new(MemoryDisk::new()),
        clock: Arc::new(RealClock::new()),
        random: Arc::new(RealRandom::new().unwrap()),
        runtime: runtime.clone(),
    };
    let mut config = Config { data_dir: "/served".into(), ..Config::default() };
    config.commit_log.segment_size = 1 << 20;
    let node = Node::open(platform, config).unwrap();
    let address = "127.0.0.1:0".parse().unwrap();
    let server = runtime.block_on(node.serve(&TokioNetwork, address)).unwrap();
    TestServer { server, _node: node, _runtime: runtime }
}

/// Returns the address of the shared test server, starting it on first use.
pub(crate) fn address() -> String {
    static SERVER: OnceLock<TestServer> = OnceLock::new();
    // The first caller may be inside a tokio runtime, where `serve` cannot block.
    SERVER.get_or_init(|| std::thread::spawn(serve).join().unwrap()).server.address().to_string()
}

/// Returns a cluster session with its own keyspace.
pub(crate) async fn connected() -> Session {
    with_keyspace(Session::connect([address()]).await.unwrap()).await
}

/// Returns an in-memory session with its own keyspace.
pub(crate) async fn embedded() -> Session {
    with_keyspace(Session::memory().await.unwrap()).await
}

async fn with_keyspace(session: Session) -> Session {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let name = format!("ks{}", NEXT.fetch_add(1, Ordering::Relaxed));
    let create = format!(
        "CREATE KEYSPACE {name} WITH replication = \
         {{'class': 'SimpleStrategy', 'replication_factor': 1}}"
    );
    session.query(create, ()).await.unwrap();
    session.use_keyspace(&name).await.unwrap();
    session
}
