//! TLS between real processes: certificates, peer authentication, encryption and rollout.

use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI32, Ordering::SeqCst};
use std::time::{Duration, Instant};

use helenus_client::{ConnectOptions, Connection};
use helenus_launcher::{Node, TempDir, free_address, seeds_setting};
use helenus_platform::net::TokioNetwork;
use helenus_tls::ClientTls;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use scylla::client::session::Session;
use scylla::client::session_builder::SessionBuilder;
use scylla::statement::Consistency;
use tokio::task::JoinHandle;

use crate::admin::{helenus, helenus_ok};
use crate::cluster::{NODES, TestCluster, await_status, await_voters, run};

const REQUIRED: &[&str] = &["tls.internode=required", "tls.client=required"];

/// Runs `helenus cert` with the CA in `ca`, and returns whether it succeeded and its stderr.
fn try_cert(ca: &Path, arguments: &[&str]) -> (bool, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_helenus"));
    let output = command.arg("cert").args(arguments).arg("--dir").arg(ca).output().unwrap();
    (output.status.success(), String::from_utf8(output.stderr).unwrap())
}

fn cert(ca: &Path, arguments: &[&str]) {
    assert_eq!(try_cert(ca, arguments), (true, String::new()));
}

fn new_ca() -> TempDir {
    let ca = TempDir::new();
    cert(ca.path(), &["ca"]);
    ca
}

fn read(path: PathBuf) -> String {
    std::fs::read_to_string(path).unwrap()
}

fn client_config(cas: &[&TempDir]) -> Arc<rustls::ClientConfig> {
    let mut roots = rustls::RootCertStore::empty();
    for ca in cas {
        roots.add(CertificateDer::from_pem_file(ca.path().join("ca.pem")).unwrap()).unwrap();
    }
    #[expect(deprecated, reason = "the provider that the server uses")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let builder = rustls::ClientConfig::builder_with_provider(provider);
    let builder = builder.with_safe_default_protocol_versions().unwrap();
    Arc::new(builder.with_root_certificates(roots).with_no_client_auth())
}

/// Three seeds, and the directory and address of a fourth node. Each has certificates of `ca`.
struct Cluster {
    inner: TestCluster,
    ca: TempDir,
}

impl Cluster {
    fn new() -> Cluster {
        let mut cluster = Cluster { inner: TestCluster::new(&[]), ca: new_ca() };
        cluster.inner.dirs.push(TempDir::new());
        cluster.inner.addresses.push(free_address());
        (0..=NODES).for_each(|node| cluster.issue(node, &cluster.ca));
        cluster
    }

    fn with_distinct_ips() -> Cluster {
        let mut cluster = Cluster::new();
        cluster.inner.use_distinct_ips();
        (0..=NODES).for_each(|node| cluster.issue(node, &cluster.ca));
        cluster
    }

    fn dir(&self, node: usize) -> &Path {
        self.inner.dirs[node].path()
    }

    fn ip(&self, node: usize) -> IpAddr {
        self.inner.addresses[node].ip()
    }

    fn issue(&self, node: usize, ca: &TempDir) {
        let (host, out) = (self.ip(node).to_string(), self.dir(node).to_str().unwrap());
        cert(ca.path(), &["node", "node", "--host", &host, "--out", out]);
    }

    fn trust(&self, node: usize, cas: &[&TempDir]) {
        let bundle: String = cas.iter().map(|ca| read(ca.path().join("ca.pem"))).collect();
        std::fs::write(self.dir(node).join("ca.pem"), bundle).unwrap();
    }

    fn spawn(&self, node: usize, settings: &[&str]) -> Node {
        let dir = self.dir(node).display();
        let has = |prefix| settings.iter().any(|setting| setting.starts_with(prefix));
        let mut common = vec![seeds_setting(&self.inner.addresses[..NODES])];
        if has("tls.") {
            common.push(format!("tls.certificate_file={dir}/node.pem"));
            common.push(format!("tls.key_file={dir}/node.key"));
        }
        if has("tls.internode") {
            common.push(format!("tls.ca_file={dir}/ca.pem"));
        }
        let settings: Vec<_> = common.iter().map(String::as_str).chain(settings.to_vec()).collect();
        Node::spawn_member(self.dir(node), self.inner.addresses[node], &settings)
    }

    fn start(&self, count: usize, settings: &[&str]) -> Vec<Node> {
        let mut nodes: Vec<_> = (0..count).map(|node| self.spawn(node, settings)).collect();
        nodes.iter_mut().for_each(Node::wait_until_ready);
        (0..count).for_each(|node| await_status(&self.inner, node, count, 0));
        nodes
    }

    fn restart(&self, nodes: &mut Vec<Node>, node: usize, settings: &[&str]) {
        assert_eq!(nodes.remove(node).stop().code(), Some(0));
        nodes.insert(node, self.spawn(node, settings));
        nodes[node].wait_until_ready();
        (0..NODES).for_each(|node| await_status(&self.inner, node, NODES, 0));
    }

    /// Connects with TLS, unless `cas` is empty.
    async fn session(&self, cas: &[&TempDir]) -> Session {
        let builder = SessionBuilder::new().known_node_addr(self.inner.addresses[0]);
        builder.tls_context((!cas.is_empty()).then(|| client_config(cas))).build().await.unwrap()
    }
}

async fn create_table(session: &Session) {
    let replication = "{'class': 'SimpleStrategy', 'replication_factor': 3}";
    run(session, &format!("CREATE KEYSPACE k WITH replication = {replication}")).await;
    let options = "compression = {'enabled': false}";
    run(session, &format!("CREATE TABLE k.t (k int PRIMARY KEY, v text) WITH {options}")).await;
    await_voters(session).await;
}

#[test]
fn cert_protects_keys_and_never_replaces_the_ca() {
    let ca = new_ca();
    let (dir, ca_key) = (ca.path(), read(ca.path().join("ca.key")));
    cert(dir, &["node", "n"]);
    cert(dir, &["client", "c"]);
    cert(dir, &["ca", "--if-not-exists"]);
    for key in ["ca.key", "n.key", "c.key"] {
        assert_eq!(dir.join(key).metadata().unwrap().permissions().mode() & 0o777, 0o600);
    }
    for (arguments, expected) in [
        (&["ca"][..], "ca.pem already exists"),
        (&["node", "ca"], "reserved for the CA"),
        (&["node", "../n"], "expected 1 to 64 letters"),
        (&["node", "n", "--host", "a b"], "not a DNS name"),
        (&["client", "c", "--identity", "urn:helenus:node"], "identifies nodes"),
    ] {
        let (succeeded, error) = try_cert(dir, arguments);
        assert!(!succeeded && error.contains(expected), "{error}");
    }
    assert_eq!(read(dir.join("ca.key")), ca_key);
}

#[test]
fn renewed_certificate_keeps_its_names() {
    let ca = new_ca();
    cert(ca.path(), &["node", "n", "--host", "db1", "--host", "10.0.0.1", "--host", "::1"]);
    cert(ca.path(), &["client", "c", "--identity", "urn:app"]);
    for (kind, name, expected) in
        [("node", "n", "Hosts: db1, 10.0.0.1, ::1\n"), ("client", "c", "Identity: urn:app\n")]
    {
        let mut command = Command::new(env!("CARGO_BIN_EXE_helenus"));
        let output = command.args(["cert", kind, name, "--dir"]).arg(ca.path()).output().unwrap();
        assert!(output.stdout.ends_with(expected.as_bytes()), "{output:?}");
    }
}

#[tokio::test]
async fn required_ports_reject_plaintext_and_reloadssl_replaces_the_certificate() {
    let cluster = Cluster::new();
    let http = SocketAddr::from((cluster.ip(0), 9103));
    let seeds = format!("cluster.seeds={}", cluster.inner.internode(0));
    let http_address = format!("http.address={}", http.ip());
    let settings = ["tls.client=required", "tls.http=required", "http.port=9103", &http_address];
    let node = cluster.start(1, &[&settings[..], &[&seeds]].concat()).remove(0);
    let get_metrics = |ca: &TempDir| {
        let connection = rustls::ClientConnection::new(client_config(&[ca]), http.ip().into());
        let mut stream =
            rustls::StreamOwned::new(connection.unwrap(), TcpStream::connect(http).unwrap());
        stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n")?;
        std::io::read_to_string(stream)
    };

    let options = ConnectOptions::default();
    let error = Connection::open(&TokioNetwork, node.address, &options).await.err().unwrap();
    assert!(error.to_string().contains("This port requires TLS"), "{error}");
    let tls = ClientTls { ca_file: Some(cluster.dir(0).join("ca.pem")), ..ClientTls::default() };
    for (server_name, is_valid) in [(None, true), (Some("other.example.com"), false)] {
        let network = tls.network(Arc::new(TokioNetwork), server_name).unwrap();
        assert_eq!(Connection::open(&*network, node.address, &options).await.is_ok(), is_valid);
    }
    let (mut plaintext, mut response) = (TcpStream::connect(http).unwrap(), String::new());
    plaintext.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").unwrap();
    plaintext.read_to_string(&mut response).unwrap();
    assert!(response.starts_with("HTTP/1.0 400") && response.contains("requires TLS"));
    node.wait_for_log("plaintext connection to a port that requires TLS");

    std::fs::write(cluster.dir(0).join("node.key"), "truncated").unwrap();
    for _ in 0..2 {
        let (code, _, error) = helenus(cluster.dir(0), &["reloadssl"]);
        assert!(code == 1 && error.contains("node.key"), "{error}");
    }
    assert!(get_metrics(&cluster.ca).unwrap().contains("helenus_tls_reload_failures_total 2"));

    let next_ca = new_ca();
    let (host, out) = (http.ip().to_string(), cluster.dir(0).to_str().unwrap());
    cert(next_ca.path(), &["node", "node", "--host", &host, "--out", out, "--days", "20"]);
    helenus_ok(cluster.dir(0), &["reloadssl"]);
    get_metrics(&cluster.ca).unwrap_err();
    get_metrics(&next_ca).unwrap();
    run(&cluster.session(&[&next_ca]).await, "SELECT * FROM system.local").await;
    node.wait_for_log("TLS certificate expires soon");
    assert_eq!(node.log().matches("TLS reload failed").count(), 1);
}

/// Replaces the certificate of `node` with a client's that also has a server's usage and host name.
fn issue_dual_use_client_certificate(cluster: &Cluster, node: usize) {
    use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
    let ca_key = rcgen::KeyPair::from_pem(&read(cluster.ca.path().join("ca.key"))).unwrap();
    let issuer = rcgen::Issuer::from_ca_cert_pem(&read(cluster.ca.path().join("ca.pem")), ca_key);
    let names = ["app.example.com".to_owned(), cluster.ip(node).to_string()];
    let mut parameters = rcgen::CertificateParams::new(names).unwrap();
    parameters.extended_key_usages = vec![ServerAuth, ClientAuth];
    let key = rcgen::KeyPair::generate().unwrap();
    let certificate = parameters.signed_by(&key, &issuer.unwrap()).unwrap();
    std::fs::write(cluster.dir(node).join("node.pem"), certificate.pem()).unwrap();
    std::fs::write(cluster.dir(node).join("node.key"), key.serialize_pem()).unwrap();
}

#[test]
fn node_without_a_node_certificate_of_the_cluster_ca_cannot_join() {
    let (cluster, other_ca) = (Cluster::new(), new_ca());
    let seeds = format!("cluster.seeds={}", cluster.inner.internode(0));
    let member = cluster.start(1, &["tls.internode=required", &seeds]).remove(0);

    let plaintext_node = cluster.spawn(1, &[&seeds]);
    member.wait_for_log("plaintext connection to a port that requires TLS");
    plaintext_node.wait_for_log("waiting: ");
    drop(plaintext_node);

    // The joining node accepts both its own certificate and the member's.
    cluster.issue(1, &other_ca);
    cluster.trust(1, &[&cluster.ca, &other_ca]);
    let identities = "tls.node_identities=urn:helenus:node,app.example.com";
    let settings = ["tls.internode=required", "tls.reload_interval=100ms", identities, &seeds];
    let mut joining = cluster.spawn(1, &settings);
    member.wait_for_log("not signed by a trusted CA");
    joining.wait_for_log("the peer rejected the local TLS certificate");

    issue_dual_use_client_certificate(&cluster, 1);
    member.wait_for_log("it is not a node certificate");
    let gossip = helenus_ok(cluster.dir(0), &["gossipinfo"]);
    assert!(gossip.contains(&cluster.inner.internode(0).to_string()), "{gossip}");
    assert!(!gossip.contains(&cluster.inner.internode(1).to_string()), "{gossip}");
    await_status(&cluster.inner, 0, 1, 0);

    // Only the certificate kept it out.
    cluster.issue(1, &cluster.ca);
    joining.wait_until_ready();
    await_status(&cluster.inner, 0, 2, 0);
}

/// Writes and reads rows at QUORUM, and panics at the first error that the driver reports.
struct Load {
    session: Arc<Session>,
    completed: Arc<AtomicI32>,
    should_stop: Arc<AtomicBool>,
    task: JoinHandle<()>,
}

impl Load {
    async fn start(session: Session) -> Load {
        let prepare = async |text| {
            let mut statement = session.prepare(text).await.unwrap();
            statement.set_consistency(Consistency::Quorum);
            // Lets the driver retry on another node when a restart closes a connection.
            statement.set_is_idempotent(true);
            statement
        };
        let insert = prepare("INSERT INTO k.t (k, v) VALUES (?, ?)").await;
        let select = prepare("SELECT v FROM k.t WHERE k = ?").await;
        let (session, completed) = (Arc::new(session), Arc::<AtomicI32>::default());
        let should_stop = Arc::<AtomicBool>::default();
        let (client, count, stop) = (session.clone(), completed.clone(), should_stop.clone());
        let task = tokio::spawn(async move {
            while !stop.load(SeqCst) {
                let key = count.load(SeqCst);
                client.execute_unpaged(&insert, (key, key.to_string())).await.unwrap();
                let rows = client.execute_unpaged(&select, (key,)).await.unwrap();
                let (value,): (String,) = rows.into_rows_result().unwrap().single_row().unwrap();
                assert_eq!(value, key.to_string());
                count.fetch_add(1, SeqCst);
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        });
        Load { session, completed, should_stop, task }
    }

    /// Waits until the driver is connected to every node and more requests have succeeded.
    async fn await_progress(&self) {
        let (target, start) = (self.completed.load(SeqCst) + 10, Instant::now());
        loop {
            let state = self.session.get_cluster_state();
            let connected = state.get_nodes_info().iter().filter(|node| node.is_connected());
            if connected.count() == NODES && self.completed.load(SeqCst) >= target {
                return;
            }
            assert!(!self.task.is_finished(), "a request failed");
            assert!(start.elapsed() < Duration::from_secs(30), "the load makes no progress");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    async fn stop(self) {
        self.await_progress().await;
        self.should_stop.store(true, SeqCst);
        self.task.await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
async fn enabling_tls_and_rotating_the_ca_under_load_causes_no_client_errors() {
    let (cluster, next_ca) = (Cluster::with_distinct_ips(), new_ca());
    let both_cas = [&cluster.ca, &next_ca];
    let mut nodes = cluster.start(NODES, &[]);
    let session = cluster.session(&[]).await;
    create_table(&session).await;
    let mut roll = async |load: &Load, settings: &[&str], count: usize| {
        for node in 0..count {
            load.await_progress().await;
            cluster.restart(&mut nodes, node, settings);
        }
    };

    let plaintext_load = Load::start(session).await;
    roll(&plaintext_load, &["tls.internode=optional", "tls.client=optional"], NODES).await;
    let load = Load::start(cluster.session(&both_cas).await).await;
    plaintext_load.stop().await;
    roll(&load, &["tls.internode=preferred", "tls.client=required"], NODES).await;
    roll(&load, REQUIRED, NODES).await;

    let rotation_steps: [&dyn Fn(usize); 3] =
        [&|node| cluster.trust(node, &both_cas), &|node| cluster.issue(node, &next_ca), &|node| {
            cluster.trust(node, &[&next_ca])
        }];
    for step in rotation_steps {
        for node in 0..NODES {
            step(node);
            helenus_ok(cluster.dir(node), &["reloadssl"]);
            load.await_progress().await;
        }
    }
    // Established connections survive a reload, so force handshakes with the reloaded nodes.
    roll(&load, REQUIRED, 1).await;
    load.stop().await;
    Load::start(cluster.session(&[&next_ca]).await).await.stop().await;
}

#[cfg(target_os = "linux")]
mod capture {
    use std::os::fd::OwnedFd;

    use rustix::net::{AddressFamily, RecvFlags, SocketType, eth, recv, socket, sockopt};
    use scylla::statement::Statement;

    use super::*;

    const MARKER: &str = "a-value-that-must-not-be-visible";
    const ROWS: usize = 100;

    /// Captures all IP packets.
    struct Capture {
        socket: OwnedFd,
    }

    impl Capture {
        fn start() -> Capture {
            let socket = socket(AddressFamily::PACKET, SocketType::DGRAM, Some(eth::IP)).unwrap();
            sockopt::set_socket_recv_buffer_size_force(&socket, 256 << 20).unwrap();
            Capture { socket }
        }

        /// Returns whether a packet since the last call contains the marker, for each set of ports.
        fn contains_marker(&self, ports: &[&[u16]]) -> Vec<bool> {
            let (mut buffer, mut traffic) = (vec![0; 1 << 17], vec![Vec::new(); ports.len()]);
            while let Ok((len, _)) = recv(&self.socket, &mut buffer[..], RecvFlags::DONTWAIT) {
                let segment = &buffer[20..len];
                let ends =
                    segment.as_chunks().0.iter().take(2).map(|port| u16::from_be_bytes(*port));
                for (ports, bytes) in ports.iter().zip(&mut traffic) {
                    if ends.clone().any(|port| ports.contains(&port)) {
                        bytes.extend_from_slice(segment);
                    }
                }
            }
            let contains_marker = |bytes: Vec<u8>| {
                assert!(bytes.len() > ROWS * MARKER.len(), "the rows were not captured");
                String::from_utf8_lossy(&bytes).contains(MARKER)
            };
            traffic.into_iter().map(contains_marker).collect()
        }
    }

    /// Returns whether the marker is visible in client writes, replication, repair and bootstrap.
    async fn marker_visibility(is_secured: bool) -> Vec<bool> {
        let cluster = Cluster::with_distinct_ips();
        let mut settings = vec!["cluster.internode_compression=none", "repair.enabled=false"];
        settings.extend(if is_secured { REQUIRED } else { &[] });
        let mut nodes = cluster.start(NODES, &settings);
        let session = cluster.session(is_secured.then_some(&cluster.ca).as_slice()).await;
        create_table(&session).await;

        let client_ports: Vec<_> = cluster.inner.addresses.iter().map(SocketAddr::port).collect();
        let internode_ports: Vec<_> =
            (0..=NODES).map(|node| cluster.inner.internode(node).port()).collect();

        // Without hints, only repair can deliver the rows to the stopped node.
        assert_eq!(nodes.remove(2).stop().code(), Some(0));
        (0..2).for_each(|node| drop(helenus_ok(cluster.dir(node), &["disablehandoff"])));
        let capture = Capture::start();
        for key in 0..ROWS {
            let mut insert =
                Statement::new(format!("INSERT INTO k.t (k, v) VALUES ({key}, '{MARKER}')"));
            // The driver may not have noticed yet that the stopped node closed its connection.
            insert.set_is_idempotent(true);
            session.query_unpaged(insert, ()).await.unwrap();
        }
        let mut visibility = capture.contains_marker(&[&client_ports, &internode_ports]);

        nodes.push(cluster.spawn(2, &settings));
        nodes[2].wait_until_ready();
        (0..NODES).for_each(|node| await_status(&cluster.inner, node, NODES, 0));
        let capture = Capture::start();
        helenus_ok(cluster.dir(2), &["repair", "k"]);
        visibility.extend(capture.contains_marker(&[&internode_ports]));

        cluster.spawn(3, &settings).wait_until_ready();
        visibility.extend(capture.contains_marker(&[&internode_ports]));
        visibility
    }

    #[tokio::test]
    #[ignore = "requires permission to capture packets"]
    async fn packets_of_writes_repair_and_bootstrap_reveal_data_only_without_tls() {
        assert_eq!(marker_visibility(false).await, [true; 4]);
        assert_eq!(marker_visibility(true).await, [false; 4]);
    }
}
