//! `helenus migrate` compares the authentication of its clusters. tests/compatibility/migration
//! has the other tests, which need Cassandra.

use std::process::Command;

use helenus_launcher::{Node, TempDir, binary};

const SCHEMA: &str = "CREATE KEYSPACE hr WITH replication = \
    {'class': 'SimpleStrategy', 'replication_factor': 1}; \
    CREATE TABLE hr.pay (k int PRIMARY KEY); INSERT INTO hr.pay (k) VALUES (1)";
const REFUSAL: &str = "--allow-weaker-authentication";

/// A node, and the options with which a client connects to it.
struct Cluster {
    node: Node,
    options: Vec<String>,
    dir: TempDir,
}

impl Cluster {
    fn with_authenticator(name: &str) -> Cluster {
        let dir = TempDir::new();
        let authenticator = format!("auth.authenticator={name}");
        let settings = [&authenticator, "auth.superuser_password=secret", "auth.bcrypt_cost=4"];
        let node = Node::start(dir.path(), if name == "none" { &[] } else { &settings });
        Cluster { node, options: vec!["username=cassandra".into(), "password=secret".into()], dir }
    }

    /// Starts a node without passwords that requires client certificates.
    fn with_certificates() -> Cluster {
        let dir = TempDir::new();
        let path = dir.path().display();
        for kind in [&["ca"][..], &["node", "node", "--host", "127.0.0.1"], &["client", "app"]] {
            assert_eq!(
                run(Command::new(binary()).arg("cert").args(kind).arg("--dir").arg(dir.path())).0,
                0
            );
        }
        let settings = [
            "tls.client=required",
            "tls.require_client_auth=true",
            &format!("tls.certificate_file={path}/node.pem"),
            &format!("tls.key_file={path}/node.key"),
            &format!("tls.client_ca_file={path}/ca.pem"),
        ];
        let files = [("ca", "ca.pem"), ("cert", "app.pem"), ("key", "app.key")];
        let options = files.map(|(kind, file)| format!("{kind}-file={path}/{file}")).into();
        Cluster { node: Node::start(dir.path(), &settings), options, dir }
    }

    fn flags(&self, prefix: &str) -> Vec<String> {
        self.options.iter().map(|option| format!("{prefix}{option}")).collect()
    }

    fn shell(&self, script: &str) -> (i32, String) {
        let host = self.node.address.to_string();
        run(Command::new(binary()).args(["shell", &host, "-e", script]).args(self.flags("--")))
    }

    fn migrate_to(&self, target: &Cluster, arguments: &[&str]) -> (i32, String) {
        let mut command = Command::new(binary());
        command.arg("migrate").args(arguments).current_dir(target.dir.path());
        command.args(["--from", &self.node.address.to_string()]).args(self.flags("--from-"));
        run(command.args(["--to", &target.node.address.to_string()]).args(target.flags("--")))
    }
}

fn run(command: &mut Command) -> (i32, String) {
    let output = command.output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    (output.status.code().unwrap(), text)
}

#[track_caller]
fn assert_output((code, text): (i32, String), expected_code: i32, expected: &str) {
    assert!(code == expected_code && text.contains(expected), "{code}: {text}");
}

#[test]
fn target_that_serves_anonymous_clients_is_refused_before_any_write() {
    let source = Cluster::with_authenticator("password");
    assert_output(source.shell(SCHEMA), 0, "");
    for authenticator in ["none", "transitional"] {
        let target = Cluster::with_authenticator(authenticator);
        for step in [&["--schema"][..], &["--skip-unsupported"], &["--finish"]] {
            assert_output(source.migrate_to(&target, step), 1, REFUSAL);
        }
        assert_output(source.migrate_to(&target, &["--check"]), 1, "unsafe: the source requires");
        assert!(!target.shell("DESCRIBE KEYSPACES").1.split_whitespace().any(|name| name == "hr"));

        assert_output(source.migrate_to(&target, &[REFUSAL]), 0, "The copy is complete");
        assert_output(source.migrate_to(&target, &["--verify"]), 0, "No differences");
    }
}

#[test]
fn only_a_source_that_refuses_anonymous_clients_needs_such_a_target() {
    let password = Cluster::with_authenticator("password");
    let certificates = Cluster::with_certificates();
    let transitional = Cluster::with_authenticator("transitional");
    let open = Cluster::with_authenticator("none");
    assert_output(certificates.migrate_to(&open, &["--check"]), 1, REFUSAL);
    for (source, target) in [
        (&certificates, &password),
        (&password, &certificates),
        (&transitional, &open),
        (&open, &transitional),
    ] {
        assert_output(source.migrate_to(target, &["--check"]), 0, "Tables that can be migrated");
    }
}
