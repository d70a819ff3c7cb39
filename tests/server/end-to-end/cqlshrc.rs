//! Under the name `cqlsh`, the shell takes its node, login and other settings from cqlshrc.

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Output};

use helenus_launcher::{Node, TempDir, binary, command, free_address};

use crate::copy::Fixture;
use crate::protection::{assert_refused, text};

const LOGIN: [&str; 3] =
    ["auth.authenticator=password", "auth.superuser_password=s3cret;#", "auth.bcrypt_cost=4"];

fn cqlsh(home: &Path, arguments: &[&str]) -> Output {
    let mut command = Command::new(binary());
    command.arg0("cqlsh").env_clear().env("HOME", home).current_dir(home).args(arguments);
    let select = "SELECT username, ssl_enabled FROM system_views.clients";
    command.args(["--output", "csv", "-e", select]).output().unwrap()
}

fn write(home: &Path, name: &str, contents: &str) {
    std::fs::create_dir_all(home.join(".cassandra")).unwrap();
    std::fs::write(home.join(name), contents).unwrap();
}

#[test]
fn password_is_not_sent_to_a_node_without_tls() {
    let dir = TempDir::new();
    let node = Node::start(dir.path(), &LOGIN);
    let address = node.address.to_string();
    let arguments = [&address, "-u", "cassandra", "-p", "s3cret;#"];
    assert!(cqlsh(dir.path(), &arguments).status.success());
    for (name, contents, expected) in [
        (".cassandra/cqlshrc", "[connection]\nssl = true", "TLS"),
        (".cassandra/cqlshrc", "[connection]\nSSL: On\n[ssl]\nvalidate = false", "TLS"),
        (".cqlshrc", "[connection]\nfactory = cqlshlib.ssl.ssl_transport_factory", "TLS"),
        (".cassandra/cqlshrc", "[connection]\nssl = required", "cqlshrc: ssl: expected true"),
        (".cassandra/cqlshrc", "[connection\nssl = true", "cqlshrc: line 1"),
    ] {
        let home = TempDir::new();
        write(home.path(), name, contents);
        assert_refused(&cqlsh(home.path(), &arguments), expected);
    }
    assert_refused(&cqlsh(dir.path(), &[&address, "--cqlshrc", "missing"]), "missing: ");
}

#[test]
fn node_certificates_and_login_come_from_the_files() {
    let dir = TempDir::new();
    let home = dir.path();
    for arguments in [&["ca"][..], &["node", "node", "--host", "127.0.0.1"], &["client", "app"]] {
        let output = Command::new(binary()).arg("cert").args(arguments).current_dir(home).output();
        assert!(output.unwrap().status.success());
    }
    let tls = [
        "tls.client=required",
        "tls.certificate_file=node.pem",
        "tls.key_file=node.key",
        "tls.client_ca_file=ca.pem",
        "tls.require_client_auth=true",
    ];
    let address = free_address();
    let mut serve = command(home, address, &[&LOGIN[..], &tls].concat());
    serve.current_dir(home);
    let mut node = Node::spawn_command(serve, address);
    node.wait_until_ready();
    let assert_logs_in = |arguments: &[&str]| {
        let output = text(&cqlsh(home, arguments));
        assert!(output.contains("cassandra,True"), "{output}");
    };

    let connection = format!("[connection]\nhostname = 127.0.0.1\nport = {}\n", address.port());
    let ssl = "[ssl]\ncertfile = ~/ca.pem\nusercert = ~/app.pem\nuserkey = ~/app.key\n";
    let login = "username = cassandra\npassword = s3cret;#\n";
    let cqlshrc = format!("{connection}ssl = true\n{ssl}[authentication]\n{login}");
    write(home, ".cassandra/cqlshrc", &cqlshrc);
    assert_logs_in(&[&address.to_string()]);
    assert_logs_in(&[]);
    assert_refused(&cqlsh(home, &["-u", "cassandra", "-p", "wrong"]), "Bad credentials");

    let ssl = ssl.replace("~/ca.pem", "missing");
    write(home, "other", &format!("{connection}{ssl}[certfiles]\n127.0.0.1 = ~/ca.pem\n"));
    write(home, "credentials", &format!("[PlainTextAuthProvider]\n{login}"));
    assert_logs_in(&["--cqlshrc", "~/other", "--ssl"]);
}

#[test]
fn copy_follows_cqlshrc_and_deletes_nulls() {
    let fixture = Fixture::new("(k int PRIMARY KEY, at timestamp, v text)");
    let home = fixture.dir.path();
    let cqlshrc = "[copy]\ndelimiter = :\n[copy-from:k.t]\ndatetimeformat = %d/%m/%Y\n\
                   [copy-to]\nheader = true\n[ui]\nbrowser = firefox\n";
    write(home, ".cassandra/cqlshrc", cqlshrc);
    let script = "INSERT INTO k.t (k, v) VALUES (1, 'old');\nCOPY k.t FROM STDIN;\n1:01/02/2025:\n\\.\n\
                  COPY k.t TO STDOUT WITH DELIMITER = '|';\n";
    fixture.write("script.cql", script);
    let mut command = Command::new(binary());
    command.arg0("cqlsh").env_clear().env("HOME", home).current_dir(home);
    let output = command.args([&fixture.node.address.to_string(), "-f", "script.cql"]).output();
    let output = text(&output.unwrap());
    assert!(output.contains("k|at|v\n1|2025-02-01 00:00:00.000+0000|\n"), "{output}");
    assert!(output.contains("browser"), "{output}");
}
