//! The image's entrypoint gives a node the protection that Cassandra's settings ask for, or fails.

use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Output};

use helenus_launcher::{Node, TempDir, binary, free_address, with_serve_arguments};

use crate::demo::wait_until;
use crate::protection::{assert_refused, text};

/// The settings about protection that Cassandra 5.0 ships with.
const STOCK_YAML: &str = "
cluster_name: 'Test Cluster'
# authenticator: PasswordAuthenticator
authenticator:
  class_name: org.apache.cassandra.auth.AllowAllAuthenticator
authorizer: AllowAllAuthorizer
role_manager: CassandraRoleManager
network_authorizer: AllowAllNetworkAuthorizer
cidr_authorizer:
  class_name: AllowAllCIDRAuthorizer
server_encryption_options:
  internode_encryption: none
  legacy_ssl_storage_port_enabled: false
  keystore: conf/.keystore
  require_client_auth: false
client_encryption_options:
  enabled: false
  keystore: conf/.keystore
  require_client_auth: false
audit_logging_options:
  enabled: false
  logger:
    - class_name: BinAuditLogger
transparent_data_encryption_options:
  enabled: false
  key_provider:
    - class_name: org.apache.cassandra.security.JKSKeyProvider
      parameters:
        - keystore_password: cassandra
";

/// Returns a command that runs the image's entrypoint with only these `variables`.
fn entrypoint(dir: &Path, variables: &[(&str, &str)]) -> Command {
    // As root, the entrypoint would switch to the image's user.
    let script = std::fs::read_to_string("config/docker/docker-entrypoint.sh").unwrap();
    let mut command = Command::new("bash");
    command.args(["-c", &script.replace("$EUID", "999"), "docker-entrypoint.sh"]);
    let path = format!("{}:/usr/bin:/bin", binary().parent().unwrap().display());
    command.env_clear().env("PATH", path).env("HELENUS_DATA_DIR", dir.join("data"));
    command.env("HELENUS_CLUSTER_BROADCAST_ADDRESS", "127.0.0.1");
    command.envs(variables.iter().copied()).current_dir(dir);
    command
}

fn start_image(dir: &Path, variables: &[(&str, &str)], settings: &[&str]) -> Option<Node> {
    let address = free_address();
    let command = with_serve_arguments(entrypoint(dir, variables), dir, address, settings);
    await_image(dir, command, address)
}

/// Returns the node once it is ready, or `None` if it exits. Its output is in `dir/log`.
fn await_image(dir: &Path, mut command: Command, address: SocketAddr) -> Option<Node> {
    command.stdout(std::fs::File::create(dir.join("log")).unwrap());
    let node = Node::spawn_command(command, address);
    let is_ready = || log(dir).contains("Startup complete");
    let has_failed = || log(dir).contains("helenus: ") || log(dir).contains("\"ERROR\"");
    wait_until("the node starts or fails", || is_ready() || has_failed());
    is_ready().then_some(node)
}

fn log(dir: &Path) -> String {
    std::fs::read_to_string(dir.join("log")).unwrap()
}

fn assert_image_refuses(dir: &Path, variables: &[(&str, &str)], expected: &str) {
    assert!(start_image(dir, variables, &[]).is_none(), "started with {variables:?}: {expected}");
    let log = log(dir);
    assert!(log.contains(expected) && !log.contains("s3cret"), "{expected}: {log}");
}

fn location(dir: &Path, node: &Node, options: &[&str]) -> Output {
    let mut command = Command::new(binary());
    command.args(["shell", &node.address.to_string()]).args(options).current_dir(dir);
    command.args(["-e", "SELECT data_center FROM system.local"]).output().unwrap()
}

#[test]
fn image_honors_the_login_port_and_location_of_bitnami() {
    for password in [("CASSANDRA_PASSWORD", "'s3cret'"), ("CASSANDRA_PASSWORD_FILE", "password")] {
        let (dir, address) = (TempDir::new(), free_address());
        let dir = dir.path();
        std::fs::write(dir.join("password"), "'s3cret'\n").unwrap();
        let port = address.port().to_string();
        let variables = [
            password,
            ("CASSANDRA_USER", "root"),
            ("CASSANDRA_PASSWORD_SEEDER", "yes"),
            ("CASSANDRA_CQL_PORT_NUMBER", &port),
            ("CASSANDRA_TRANSPORT_PORT_NUMBER", "0"),
            ("CASSANDRA_ENDPOINT_SNITCH", "GossipingPropertyFileSnitch"),
            ("CASSANDRA_DATACENTER", "east"),
            ("HELENUS_HTTP_PORT", "0"),
            ("HELENUS_AUTH_BCRYPT_COST", "4"),
        ];
        let node = await_image(dir, entrypoint(dir, &variables), address).unwrap();
        assert_refused(&location(dir, &node, &[]), "requires authentication");
        let output = location(dir, &node, &["-u", "root", "-p", "'s3cret'"]);
        assert!(text(&output).contains("east"), "{output:?}");
        assert!(!log(dir).contains("ignoring CASSANDRA"), "{}", log(dir));
    }
}

#[test]
fn image_honors_the_tls_of_bitnami() {
    let dir = TempDir::new();
    let dir = dir.path();
    for arguments in [&["ca"][..], &["node", "node", "--host", "127.0.0.1"]] {
        let output = Command::new(binary()).arg("cert").args(arguments).current_dir(dir).output();
        assert!(output.unwrap().status.success());
    }
    let variables = [
        ("CASSANDRA_CLIENT_ENCRYPTION", "true"),
        ("CASSANDRA_INTERNODE_ENCRYPTION", "all"),
        ("CASSANDRA_SSL_CERT_FILE", "node.pem"),
        ("CASSANDRA_SSL_KEY_FILE", "node.key"),
        ("CASSANDRA_SSL_CA_FILE", "ca.pem"),
    ];
    let node = start_image(dir, &variables, &[]).unwrap();
    assert!(!location(dir, &node, &[]).status.success());
    assert!(location(dir, &node, &["--ca-file", "ca.pem"]).status.success());
}

#[test]
fn image_refuses_variables_and_jvm_options_that_it_cannot_honor() {
    for (name, value, expected) in [
        ("CASSANDRA_AUTHENTICATOR", "PasswordAuthenticator", "auth.superuser_password"),
        ("CASSANDRA_USER", "root", "auth.superuser_password"),
        ("CASSANDRA_PASSWORD_FILE", "missing", "CASSANDRA_PASSWORD_FILE"),
        ("CASSANDRA_AUTHENTICATOR", "com.example.Ldap", "CASSANDRA_AUTHENTICATOR asks for a login"),
        ("CASSANDRA_AUTHORIZER", "CassandraAuthorizer", "CASSANDRA_AUTHORIZER asks for a login"),
        ("CASSANDRA_CLIENT_ENCRYPTION", "true", "HELENUS_TLS_CLIENT=required"),
        ("CASSANDRA_INTERNODE_ENCRYPTION", "dc", "HELENUS_TLS_INTERNODE=required"),
        ("CASSANDRA_CFG_YAML_AUDIT_LOGGING_OPTIONS_ENABLED", "true", "HELENUS_AUDIT_ENABLED"),
        ("JVM_OPTS", "-Xmx1G -Dcassandra.settings.authenticator=PasswordAuthenticator", "a login"),
        ("JVM_EXTRA_OPTS", "-Dcassandra.config=file:///missing.yaml", "missing.yaml"),
    ] {
        assert_image_refuses(TempDir::new().path(), &[(name, value)], expected);
    }
}

#[test]
fn image_refuses_a_file_that_asks_for_protection() {
    for (yaml, expected) in [
        ("authenticator: PasswordAuthenticator", "authenticator in ./cassandra.yaml"),
        (
            "authenticator: {class_name: 'org.example.MutualTlsAuthenticator'}",
            "client certificates",
        ),
        ("authorizer: CassandraAuthorizer", "a login"),
        ("internode_authenticator:\n  class_name: Custom", "HELENUS_CLUSTER_SECRET"),
        ("client_encryption_options:\n  enabled: yes\n  keystore_password: s3cret", "TLS for"),
        ("a: &tls {enabled: true}\nclient_encryption_options:\n  <<: *tls", "TLS for clients"),
        ("client_encryption_options: {enabled: true, require_client_auth: true}", "certificates"),
        ("server_encryption_options:\n  internode_encryption: rack", "TLS between nodes"),
        ("transparent_data_encryption_options:\n  enabled: true", "encryption at rest"),
        ("audit_logging_options:\n  enabled: true", "an audit log"),
        ("authenticator: [", "cannot tell whether ./cassandra.yaml"),
    ] {
        let dir = TempDir::new();
        std::fs::write(dir.path().join("cassandra.yaml"), format!("{STOCK_YAML}{yaml}")).unwrap();
        assert_image_refuses(dir.path(), &[("CASSANDRA_CONF", ".")], expected);
    }
}

#[test]
fn image_starts_if_nothing_is_missing() {
    let open = [("CASSANDRA_AUTHENTICATOR", "AllowAllAuthenticator"), ("CASSANDRA_PASSWORD", "a")];
    let login = ["auth.authenticator=password", "auth.superuser_password=a", "auth.bcrypt_cost=4"];
    for (yaml, variables, settings) in [
        ("", &[][..], &[][..]),
        ("", &open, &[]),
        ("", &[("ALLOW_EMPTY_PASSWORD", "yes"), ("CASSANDRA_USER", "cassandra")], &[]),
        ("authenticator: PasswordAuthenticator\nauthorizer: CassandraAuthorizer", &[], &login),
    ] {
        let dir = TempDir::new();
        let dir = dir.path();
        std::fs::write(dir.join("cassandra.yaml"), format!("{STOCK_YAML}{yaml}")).unwrap();
        let variables = [variables, &[("CASSANDRA_CONF", ".")]].concat();
        let node = start_image(dir, &variables, settings).unwrap_or_else(|| panic!("{}", log(dir)));
        assert_eq!(location(dir, &node, &[]).status.success(), settings.is_empty());
    }
}
