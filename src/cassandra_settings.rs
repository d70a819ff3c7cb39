//! Checks that a node in the image has the protection that Cassandra's settings ask for.
//!
//! The entrypoint translates the variables that have an equivalent. This check runs on the resulting
//! configuration, so it also accepts protection that comes from Helenus's own settings.

mod yaml;

use std::path::{Path, PathBuf};

use helenus_client::terminal::{ReadTextError, read_text};
use helenus_config::{InternodeTlsMode, TlsMode};
use helenus_node::config::{Authenticator, Config};

/// Where the official image and Bitnami's look for cassandra.yaml.
const DIRECTORIES: [&str; 4] = [
    "/etc/cassandra",
    "/opt/cassandra/conf",
    "/bitnami/cassandra/conf",
    "/opt/bitnami/cassandra/conf",
];
const DIRECTORY_VARIABLES: [&str; 2] = ["CASSANDRA_CONF", "CASSANDRA_MOUNTED_CONF_DIR"];
const JVM_VARIABLES: [&str; 4] = ["JVM_OPTS", "JVM_EXTRA_OPTS", "JAVA_OPTS", "JAVA_TOOL_OPTIONS"];
/// What precedes a key of cassandra.yaml in a variable or a JVM option, in the form of
/// [`Setting::key`]. The first match applies.
const KEY_PREFIXES: [&str; 3] = ["cassandra_settings_", "cassandra_cfg_yaml_", "cassandra_"];

/// A setting of Cassandra that stops the start.
#[derive(Debug, thiserror::Error)]
pub(super) enum CassandraSettingsError {
    #[error("cannot tell whether {0} asks for protection: {1}")]
    Read(PathBuf, ReadTextError),
    #[error("cannot tell whether {0} asks for protection: {1}")]
    Syntax(PathBuf, saphyr_parser::ScanError),
    #[error("the node would lack protection that Cassandra's settings ask for. {}", .0.join(". "))]
    Unprotected(Vec<String>),
}

/// A value from cassandra.yaml, a variable or a JVM option.
struct Setting {
    /// The key of cassandra.yaml, in lower case, with `_` between its levels.
    key: String,
    /// The value in lower case. It may be a password.
    value: String,
    /// The setting's name and place, as the user knows them.
    origin: String,
}

impl Setting {
    fn new(name: &str, value: &str, origin: String) -> Setting {
        let name = name.to_lowercase().replace('.', "_");
        let key = KEY_PREFIXES.iter().find_map(|prefix| name.strip_prefix(prefix));
        let value = value.trim_matches(['"', '\'', ' ']).to_lowercase();
        Setting { key: key.unwrap_or(&name).to_owned(), value, origin }
    }

    /// Returns whether the value turns something on. An unknown value does.
    fn is_on(&self) -> bool {
        let class = self.value.rsplit('.').next().unwrap_or_default();
        !class.starts_with("allowall")
            && !["", "~", "null", "none", "false", "no", "off", "0"].contains(&self.value.as_str())
    }

    /// Returns what this setting asks for, in the context of all `settings`.
    fn protections(&self, settings: &[Setting]) -> &'static [Protection] {
        use Protection::*;
        let is_on = |key: &str| settings.iter().any(|other| other.key == key && other.is_on());
        if !self.is_on() {
            return &[];
        }
        match self.key.trim_end_matches("_class_name") {
            "authenticator" if self.value.ends_with("mutualtlsauthenticator") => {
                &[Login, ClientCertificates]
            }
            "authenticator" | "authorizer" | "network_authorizer" | "cidr_authorizer" => &[Login],
            "internode_authenticator" => &[PeerAuthentication],
            "client_encryption_options_enabled" if is_on("client_encryption_options_optional") => {
                &[OptionalClientTls]
            }
            "client_encryption_options_enabled" | "client_encryption" => &[ClientTls],
            "client_encryption_options_require_client_auth"
                if self.value != "optional" && is_on("client_encryption_options_enabled") =>
            {
                &[ClientCertificates]
            }
            "server_encryption_options_internode_encryption" | "internode_encryption" => {
                &[InternodeTls]
            }
            "transparent_data_encryption_options_enabled" => &[EncryptionAtRest],
            "audit_logging_options_enabled" => &[Audit],
            _ => &[],
        }
    }
}

#[derive(Clone, Copy)]
enum Protection {
    Login,
    OptionalClientTls,
    ClientTls,
    ClientCertificates,
    InternodeTls,
    PeerAuthentication,
    EncryptionAtRest,
    Audit,
}

impl Protection {
    fn is_given_by(self, config: &Config) -> bool {
        let Config { auth, tls, encryption, audit, cluster, .. } = config;
        let has_internode_tls = tls.internode == InternodeTlsMode::Required;
        match self {
            Protection::Login => auth.authenticator == Authenticator::Password,
            Protection::OptionalClientTls => tls.client != TlsMode::Disabled,
            Protection::ClientTls => tls.client == TlsMode::Required,
            Protection::ClientCertificates => tls.require_client_auth,
            Protection::InternodeTls => has_internode_tls,
            Protection::PeerAuthentication => {
                has_internode_tls || (cluster.secret.is_set() && cluster.secret.is_required)
            }
            Protection::EncryptionAtRest => {
                encryption.key_file.is_some() || encryption.key_command.is_some()
            }
            Protection::Audit => audit.enabled,
        }
    }

    fn name_and_remedy(self) -> &'static str {
        match self {
            Protection::Login => {
                "a login: set HELENUS_AUTH_AUTHENTICATOR=password and \
                 HELENUS_AUTH_SUPERUSER_PASSWORD, and with several nodes the same \
                 HELENUS_CLUSTER_SECRET on each"
            }
            Protection::OptionalClientTls | Protection::ClientTls => {
                "TLS for clients: set HELENUS_TLS_CLIENT=required, HELENUS_TLS_CERTIFICATE_FILE \
                 and HELENUS_TLS_KEY_FILE"
            }
            Protection::ClientCertificates => {
                "client certificates: set HELENUS_TLS_REQUIRE_CLIENT_AUTH=true and \
                 HELENUS_TLS_CLIENT_CA_FILE"
            }
            Protection::InternodeTls => {
                "TLS between nodes: set HELENUS_TLS_INTERNODE=required, \
                 HELENUS_TLS_CERTIFICATE_FILE, HELENUS_TLS_KEY_FILE and HELENUS_TLS_CA_FILE"
            }
            Protection::PeerAuthentication => {
                "authenticated nodes: set the same HELENUS_CLUSTER_SECRET on each"
            }
            Protection::EncryptionAtRest => "encryption at rest: set HELENUS_ENCRYPTION_KEY_FILE",
            Protection::Audit => "an audit log: set HELENUS_AUDIT_ENABLED=true",
        }
    }
}

/// Compares `config` with the environment's `variables`, the JVM options among them, and every
/// cassandra.yaml. Returns a warning for each such file.
pub(super) fn check(
    config: &Config,
    variables: &[(String, String)],
) -> Result<Vec<String>, CassandraSettingsError> {
    let mut settings = Vec::new();
    let mut directories = Vec::from(DIRECTORIES);
    let mut files = Vec::new();
    for (name, value) in variables {
        if DIRECTORY_VARIABLES.contains(&name.as_str()) {
            directories.push(value);
        } else if name.starts_with("CASSANDRA_") {
            settings.push(Setting::new(name, value, name.clone()));
        } else if JVM_VARIABLES.contains(&name.as_str()) {
            for (property, value) in system_properties(value) {
                if property == "cassandra.config" {
                    files.push(PathBuf::from(value.trim_start_matches("file:")));
                }
                settings.push(Setting::new(property, value, format!("-D{property}")));
            }
        }
    }
    for directory in directories {
        let file = Path::new(directory).join("cassandra.yaml");
        // A directory that cannot be searched may hide a file.
        if file.try_exists().unwrap_or(true) {
            files.push(file);
        }
    }
    for file in &files {
        settings.extend(read_file(file)?);
    }

    let mut missing = Vec::new();
    for setting in &settings {
        for protection in setting.protections(&settings) {
            if !protection.is_given_by(config) {
                let request = protection.name_and_remedy();
                missing.push(format!("{} asks for {request}", setting.origin));
            }
        }
    }
    if !missing.is_empty() {
        return Err(CassandraSettingsError::Unprotected(missing));
    }
    let warning = |file: &PathBuf| {
        format!(
            "ignoring {}: use HELENUS_* variables, which `helenus config` lists",
            file.display()
        )
    };
    Ok(files.iter().map(warning).collect())
}

/// Returns the name and value of each `-Dname=value` in `options`.
fn system_properties(options: &str) -> impl Iterator<Item = (&str, &str)> {
    let words = options.split_whitespace().map(|word| word.trim_matches(['"', '\'']));
    words.filter_map(|word| word.strip_prefix("-D")?.split_once('='))
}

fn read_file(file: &Path) -> Result<Vec<Setting>, CassandraSettingsError> {
    let text = read_text(file).map_err(|error| CassandraSettingsError::Read(file.into(), error))?;
    let scalars =
        yaml::scalars(&text).map_err(|error| CassandraSettingsError::Syntax(file.into(), error))?;
    let setting = |(path, value): &yaml::Scalar| {
        let name = path.join(".");
        Setting::new(&name, value, format!("{name} in {}", file.display()))
    };
    Ok(scalars.iter().map(setting).collect())
}
