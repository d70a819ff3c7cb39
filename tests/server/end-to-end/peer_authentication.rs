//! Peers must prove that they belong to a cluster that has authentication or a secret.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::Command;
use std::time::Duration;

use bytes::BytesMut;
use cql_lite::wire::ProtocolVersion;
use helenus_client::raw::RawClient;
use helenus_gossip::HostId;
use helenus_internode::{Handshake, NodeIdentity, RejectReason, Rejection, Welcome};
use helenus_launcher::{Node, binary};

use crate::admin::{helenus, helenus_ok};
use crate::cluster::{NODES, TestCluster, await_status};
use crate::demo::wait_until;
use crate::startup::assert_fails;

const PASSWORDS: &[&str] =
    &["auth.authenticator=password", "auth.superuser_password=root", "auth.bcrypt_cost=4"];
const SECRET: &str = "cluster.secret=marker-0123456789abcdef";
const OTHER_SECRET: &str = "cluster.secret=marker-fedcba9876543210";

/// Starts `node` with the first node as its only seed.
fn spawn(cluster: &TestCluster, node: usize, settings: &[&str]) -> Node {
    let seeds = format!("cluster.seeds={}", cluster.internode(0));
    let settings = [&[seeds.as_str()], settings].concat();
    Node::spawn_member(cluster.dirs[node].path(), cluster.addresses[node], &settings)
}

fn start(cluster: &TestCluster, node: usize, settings: &[&str]) -> Node {
    let mut node = spawn(cluster, node, settings);
    node.wait_until_ready();
    node
}

#[test]
fn node_with_passwords_but_no_secret_has_no_peers() {
    let cluster = TestCluster::new(&[]);
    let first = start(&cluster, 0, PASSWORDS);
    first.wait_for_log("so this node accepts no peers");
    assert_fails(spawn(&cluster, 1, &[]), &["has authentication but no cluster secret"]);
    first.wait_for_log("rejected inbound connection: the contacted node has authentication");
    assert_fails(spawn(&cluster, 1, PASSWORDS), &["has peers or seeds", "cluster.secret_file"]);
    await_status(&cluster, 0, 1, 0);
}

#[test]
fn only_nodes_with_the_secret_join() {
    let cluster = TestCluster::new(&[]);
    let first = start(&cluster, 0, &[PASSWORDS, &[SECRET]].concat());
    assert_fails(spawn(&cluster, 1, &[OTHER_SECRET]), &["different cluster secrets"]);
    first.wait_for_log("different cluster secrets");
    assert_fails(spawn(&cluster, 1, &[]), &["give it the cluster.secret"]);
    await_status(&cluster, 0, 1, 0);

    let file = cluster.dirs[1].path().join("secret");
    let from_file = format!("cluster.secret_file={}", file.display());
    assert_fails(spawn(&cluster, 1, &[&from_file]), &["cannot read cluster.secret_file"]);
    std::fs::write(&file, "marker-0123456789abcdef\n").unwrap();
    let second = start(&cluster, 1, &[PASSWORDS, &[&from_file]].concat());
    await_status(&cluster, 0, 2, 0);
    second.stop();

    // A member needs the secret as much as a new node.
    assert_fails(spawn(&cluster, 1, &[OTHER_SECRET]), &["different cluster secrets"]);
    assert!(!first.log().contains("marker-"));
    first.stop();
    assert_fails(spawn(&cluster, 0, PASSWORDS), &["has peers or seeds"]);
}

#[test]
fn running_cluster_adds_and_rotates_its_secret() {
    let mut cluster = TestCluster::new(&[]);
    let mut nodes = cluster.start([0, 1, 2], Duration::ZERO);
    let steps: [&[&str]; 4] = [
        &[SECRET, "cluster.require_secret=false"],
        &[SECRET],
        &[OTHER_SECRET, "cluster.previous_secret=marker-0123456789abcdef"],
        &[OTHER_SECRET],
    ];
    for settings in steps {
        cluster.settings = settings;
        for node in 0..NODES {
            nodes.remove(node).stop();
            nodes.insert(node, cluster.spawn(node));
            nodes[node].wait_until_ready();
            await_status(&cluster, node, NODES, 0);
            await_status(&cluster, (node + 1) % NODES, NODES, 0);
            assert!(!nodes[node].log().contains("cluster secret"), "{}", nodes[node].log());
        }
        let mut client = RawClient::open(nodes[0].address, ProtocolVersion::V4, false);
        let rows = client.rows("SELECT value FROM system_views.settings");
        let mut values = rows.iter().flatten().flatten();
        assert!(!values.any(|value| value.starts_with(b"marker-")));
    }
}

/// One side of a handshake.
struct Wire(TcpStream);

impl Wire {
    fn send(&mut self, message: &Handshake) {
        let mut encoded = BytesMut::new();
        message.encode(&mut encoded);
        assert!(!encoded.windows(7).any(|bytes| bytes == b"marker-"));
        // The next `receive` reports a closed connection.
        drop(self.0.write_all(&encoded));
    }

    /// Returns `None` if the peer closes the connection.
    fn receive(&mut self) -> Option<Handshake> {
        let mut input = BytesMut::new();
        loop {
            if let Some(message) = Handshake::decode(&mut input).unwrap() {
                return Some(message);
            }
            let mut byte = [0];
            self.0.read_exact(&mut byte).ok()?;
            input.extend_from_slice(&byte);
        }
    }
}

fn is_unauthenticated(message: Option<Handshake>) -> bool {
    let reason = Some(RejectReason::Unauthenticated);
    matches!(message, Some(Handshake::Rejected(rejection)) if rejection.reason == reason)
}

#[test]
fn recorded_handshake_cannot_be_replayed() {
    let cluster = TestCluster::new(&[]);
    let _member = start(&cluster, 0, &[SECRET]);
    let connect = || Wire(TcpStream::connect(cluster.internode(0)).unwrap());
    let relay = TcpListener::bind(cluster.internode(2)).unwrap();
    let _joining =
        spawn(&cluster, 1, &[SECRET, &format!("cluster.seeds={}", cluster.internode(2))]);
    let record = || {
        let mut initiator = Wire(relay.accept().unwrap().0);
        let mut acceptor = connect();
        let hello = initiator.receive()?;
        acceptor.send(&hello);
        initiator.send(&acceptor.receive()?);
        let proof = initiator.receive()?;
        acceptor.send(&proof);
        assert!(matches!(acceptor.receive()?, Handshake::Proof { .. }));
        Some((hello, proof))
    };
    // A handshake can time out on a busy machine.
    let (hello, proof) = (0..5).find_map(|_| record()).unwrap();

    for forged in [proof, Handshake::Proof { tags: Vec::new(), response: Vec::new() }] {
        let mut attacker = connect();
        attacker.send(&hello);
        attacker.send(&forged);
        assert!(matches!(attacker.receive(), Some(Handshake::Challenge(_))));
        assert!(is_unauthenticated(attacker.receive()));
        assert_eq!(attacker.receive(), None);
    }
    helenus_ok(cluster.dirs[0].path(), &["ready"]);
}

#[test]
fn node_believes_no_seed_that_lacks_the_secret() {
    for attack in ["welcome", "fence", "reflect"] {
        let cluster = TestCluster::new(&[]);
        let impostor = TcpListener::bind(cluster.internode(0)).unwrap();
        let identity = NodeIdentity {
            cluster_id: None,
            host_id: HostId([1; 16]),
            address: impostor.local_addr().unwrap(),
            feature_level: 1,
        };
        let version = helenus_internode::SUPPORTED_VERSIONS.highest;
        let welcome = Handshake::Welcome(Welcome {
            version,
            identity,
            instance: 1,
            codecs: Default::default(),
        });
        let fence = Rejection { reason: Some(RejectReason::Left), text: "left".into(), epoch: 0 };
        let respond = move |mut wire: Wire| {
            wire.receive()?;
            match attack {
                "welcome" => wire.send(&welcome),
                "fence" => wire.send(&Handshake::Rejected(fence.clone())),
                _ => {
                    wire.send(&Handshake::Challenge([0; 32]));
                    let reflected = wire.receive()?;
                    wire.send(&reflected);
                }
            }
            wire.receive()
        };
        std::thread::spawn(move || {
            for stream in impostor.incoming() {
                respond(Wire(stream.unwrap()));
            }
        });
        let expected = if attack == "reflect" { "different cluster" } else { "did not prove" };
        assert_fails(spawn(&cluster, 1, &[SECRET]), &["cannot connect to the node at", expected]);
    }
}

#[test]
fn member_without_passwords_refuses_clients_and_is_a_problem() {
    let cluster = TestCluster::new(&[]);
    let secured = [PASSWORDS, &[SECRET]].concat();
    let _first = start(&cluster, 0, &secured);
    start(&cluster, 1, &secured).stop();
    let weak_dir = cluster.dirs[1].path();
    let address = cluster.addresses[1].to_string();
    let read = ["shell", &address, "-e", "SELECT key FROM system.local"];
    let await_problem = |title: &str| {
        let status = || helenus_ok(cluster.dirs[0].path(), &["status"]);
        wait_until("the problem is listed", || status().contains(title));
    };

    let weak = start(&cluster, 1, &[SECRET]);
    let output = Command::new(binary()).args(read).output().unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(error.contains("auth.allow_weaker_authenticator = true"), "{output:?}");
    weak.wait_for_log("this node refuses clients");
    assert_eq!(helenus(weak_dir, &["ready"]).0, 1);
    await_problem("refuses clients");
    weak.stop();

    let _weak = start(&cluster, 1, &[SECRET, "auth.allow_weaker_authenticator=true"]);
    assert!(Command::new(binary()).args(read).output().unwrap().status.success());
    helenus_ok(weak_dir, &["ready"]);
    await_problem("has weaker authentication");
}
