//! A node has the protection that its settings ask for, or it does not start.

use std::process::{Command, Output};

use helenus_launcher::binary;

const TLS_FILES: [&str; 2] = ["tls.certificate_file=node.pem", "tls.key_file=node.key"];

pub(crate) fn text(output: &Output) -> String {
    String::from_utf8_lossy(&[output.stdout.as_slice(), &output.stderr].concat()).into_owned()
}

fn config(settings: &[&str], variables: &[(&str, &str)]) -> Output {
    let mut command = Command::new(binary());
    command.arg("config").args(settings.iter().map(|setting| format!("--set={setting}")));
    command.envs(variables.iter().copied()).output().unwrap()
}

pub(crate) fn assert_refused(output: &Output, expected: &str) {
    let text = text(output);
    assert!(!output.status.success() && text.contains(expected), "{expected}: {text:.500}");
    assert!(!text.contains("s3cret"), "{text}");
}

#[test]
fn setting_without_effect_is_refused() {
    let client_tls = [&TLS_FILES[..], &["tls.client=required"]].concat();
    let http_tls = [&TLS_FILES[..], &["tls.http=required", "auth.authenticator=password"]].concat();
    for (others, setting, remedy) in [
        (&[][..], "auth.superuser_password=s3cret", "auth.authenticator = password"),
        (&[], "auth.superuser_password_file=password", "auth.authenticator = password"),
        (&[], "auth.superuser_name=root", "auth.authenticator = password"),
        (&[], "tls.certificate_file=node.pem", "tls.client"),
        (&[], "tls.key_file=node.key", "tls.client"),
        (&client_tls, "tls.ca_file=ca.pem", "tls.internode = required"),
        (&client_tls, "tls.node_identities=db.example.com", "tls.internode = required"),
        (&client_tls, "tls.client_ca_file=ca.pem", "tls.require_client_auth = true"),
        (&http_tls, "tls.client_ca_file=ca.pem", "tls.client = required"),
        (&[], "audit.directory=audit", "audit.enabled"),
    ] {
        assert!(config(others, &[]).status.success(), "{others:?}");
        let output = config(&[others, &[setting]].concat(), &[]);
        assert_refused(&output, remedy);
        assert_refused(&output, &format!("--set sets {}", setting.split('=').next().unwrap()));
    }
    assert!(config(&["audit.directory=audit", "audit.enabled=false"], &[]).status.success());
}

#[test]
fn misspelled_variable_for_protection_is_refused() {
    for name in [
        "HELENUS_AUTH_AUTHENTICATER",
        "HELENUS_TLS",
        "HELENUS_ENCRYPTION_KEY",
        "HELENUS_SUPERUSER_PASSWORD",
        "HELENUS_CLIENT_TLS",
    ] {
        assert_refused(&config(&[], &[(name, "s3cret")]), name);
    }
    let links = [("HELENUS_TLS_SERVICE_HOST", "127.0.0.1"), ("HELENUS_TLS_PORT", "tcp://[::1]:1")];
    assert!(config(&[], &links).status.success());
}
