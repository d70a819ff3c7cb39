//! The `[auth]`, `[tls]` and `[audit]` sections, and the cluster secret.

use std::path::PathBuf;
use std::time::Duration;

use super::key::{Key, ValueRange, name, number, size};
use super::policies::{parse_policy, policy_name};
use super::{Config, units};

/// The subject alternative name that `helenus cert node` puts in node certificates.
pub const NODE_IDENTITY: &str = "urn:helenus:node";

/// Displayed in place of a secret.
const REDACTED: &str = "<redacted>";

/// A string that is never formatted.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(String);

impl Secret {
    /// Wraps `value`.
    pub fn new(value: impl Into<String>) -> Secret {
        Secret(value.into())
    }

    /// Returns the secret value.
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl std::fmt::Debug for Secret {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(REDACTED)
    }
}

/// How clients are authenticated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Authenticator {
    /// Clients are anonymous and may access all data.
    None,
    /// Clients log in, but a failed login is admitted as anonymous, and permissions on data are not
    /// enforced. A step towards [`Authenticator::Password`] that needs no downtime.
    Transitional,
    /// Clients must log in, and permissions are enforced.
    Password,
}

/// Authentication settings.
#[derive(Clone, Debug)]
pub struct AuthConfig {
    /// How clients are authenticated.
    pub authenticator: Authenticator,
    /// The name of the first superuser.
    pub superuser_name: String,
    /// The first superuser's password.
    pub superuser_password: Option<Secret>,
    /// A file that contains the first superuser's password.
    pub superuser_password_file: Option<PathBuf>,
    /// The base-2 logarithm of the bcrypt rounds of new hashes.
    pub bcrypt_cost: u32,
}

impl Default for AuthConfig {
    fn default() -> Self {
        AuthConfig {
            authenticator: Authenticator::None,
            superuser_name: "cassandra".into(),
            superuser_password: None,
            superuser_password_file: None,
            bcrypt_cost: 10,
        }
    }
}

/// The shared secret with which nodes prove that they belong to the cluster.
#[derive(Clone, Debug)]
pub struct ClusterSecretConfig {
    /// The secret.
    pub secret: Option<Secret>,
    /// A file that contains the secret.
    pub secret_file: Option<PathBuf>,
    /// The secret that is being replaced.
    pub previous_secret: Option<Secret>,
    /// A file that contains the secret that is being replaced.
    pub previous_secret_file: Option<PathBuf>,
    /// Whether peers that have neither a secret nor a certificate are rejected.
    pub is_required: bool,
}

impl ClusterSecretConfig {
    /// Returns whether the node has a secret.
    pub fn is_set(&self) -> bool {
        self.secret.is_some() || self.secret_file.is_some()
    }
}

impl Default for ClusterSecretConfig {
    fn default() -> Self {
        ClusterSecretConfig {
            secret: None,
            secret_file: None,
            previous_secret: None,
            previous_secret_file: None,
            is_required: true,
        }
    }
}

/// Whether a listener accepts TLS and plaintext connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TlsMode {
    /// Accepts only plaintext.
    Disabled,
    /// Accepts both.
    Optional,
    /// Accepts only TLS.
    Required,
}

/// How connections between nodes are encrypted. Nodes in adjacent modes can communicate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InternodeTlsMode {
    /// Uses only plaintext.
    Disabled,
    /// Accepts both, and connects in plaintext.
    Optional,
    /// Accepts both, and connects with TLS.
    Preferred,
    /// Uses only TLS.
    Required,
}

/// TLS settings. All files are in PEM format.
#[derive(Clone, Debug)]
pub struct TlsConfig {
    /// The mode of the native protocol port.
    pub client: TlsMode,
    /// The mode of connections between nodes.
    pub internode: InternodeTlsMode,
    /// The mode of the HTTP port.
    pub http: TlsMode,
    /// This node's certificate chain.
    pub certificate_file: Option<PathBuf>,
    /// This node's private key.
    pub key_file: Option<PathBuf>,
    /// The CAs that sign node certificates.
    pub ca_file: Option<PathBuf>,
    /// The CAs that sign client certificates.
    pub client_ca_file: Option<PathBuf>,
    /// Whether native protocol clients must present a certificate.
    pub require_client_auth: bool,
    /// The subject alternative names that identify a certificate as a node's.
    pub node_identities: Vec<String>,
    /// How often the files are checked for changes. Zero disables the check.
    pub reload_interval: Duration,
}

impl TlsConfig {
    /// Returns whether any port uses TLS.
    pub fn is_enabled(&self) -> bool {
        self.client != TlsMode::Disabled
            || self.http != TlsMode::Disabled
            || self.internode != InternodeTlsMode::Disabled
    }
}

impl Default for TlsConfig {
    fn default() -> Self {
        TlsConfig {
            client: TlsMode::Disabled,
            internode: InternodeTlsMode::Disabled,
            http: TlsMode::Disabled,
            certificate_file: None,
            key_file: None,
            ca_file: None,
            client_ca_file: None,
            require_client_auth: false,
            node_identities: vec![NODE_IDENTITY.into()],
            reload_interval: Duration::from_secs(60),
        }
    }
}

/// Which data statements the audit log records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AuditDataAccess {
    /// None.
    None,
    /// `INSERT`, `UPDATE`, `DELETE` and batches.
    Writes,
    /// Writes and `SELECT`.
    All,
}

/// Audit log settings.
#[derive(Clone, Debug)]
pub struct AuditConfig {
    /// Whether the audit log is written.
    pub enabled: bool,
    /// The directory of the log files; `None` for `audit` in the data directory.
    pub directory: Option<PathBuf>,
    /// Which data statements are recorded.
    pub data_access: AuditDataAccess,
    /// The size at which a file is rotated, in bytes.
    pub max_file_size: u64,
    /// The number of files retained in each series.
    pub max_files: usize,
}

impl Default for AuditConfig {
    fn default() -> Self {
        AuditConfig {
            enabled: false,
            directory: None,
            data_access: AuditDataAccess::None,
            max_file_size: 64 << 20,
            max_files: 10,
        }
    }
}

macro_rules! choice {
    (
        $name:literal, $section:ident.$field:ident, [$($text:literal => $value:expr),+],
        $help:literal
    ) => {
        Key {
            name: $name,
            help: $help,
            range: ValueRange::Choice(&[$($text),+]),
            set: |config, text| {
                config.$section.$field = parse_policy(&[$(($text, $value)),+], text)?;
                Some(())
            },
            show: |config| policy_name(&[$(($text, $value)),+], &config.$section.$field),
        }
    };
}

macro_rules! optional_path {
    ($name:literal, $section:ident.$field:ident, $help:literal) => {
        Key {
            name: $name,
            help: $help,
            range: ValueRange::OptionalPath,
            set: |config, text| {
                config.$section.$field = (!text.is_empty()).then(|| PathBuf::from(text));
                Some(())
            },
            show: |config| {
                let path = config.$section.$field.as_ref();
                path.map(|path| path.display().to_string()).unwrap_or_default()
            },
        }
    };
}

macro_rules! secret {
    ($name:literal, $section:ident.$field:ident, $help:literal) => {
        Key {
            name: $name,
            help: $help,
            range: ValueRange::Secret,
            set: |config, text| {
                // Reusing the output of `helenus config` must not set a well-known secret.
                if text == REDACTED {
                    return None;
                }
                config.$section.$field = (!text.is_empty()).then(|| Secret::new(text));
                Some(())
            },
            show: |config| config.$section.$field.as_ref().map_or("", |_| REDACTED).to_owned(),
        }
    };
}

const DAY: Duration = Duration::from_secs(24 * 3600);

pub(super) const CLUSTER_SECRET: Key = secret!(
    "cluster.secret",
    cluster_secret.secret,
    "Secret that all nodes share, and with which they prove to each other that they belong to the \
     cluster. A cluster with authentication needs it or internode TLS. It does not encrypt \
     traffic. Prefer cluster.secret_file: other users of a machine can see command lines."
);

pub(super) const CLUSTER_SECRET_FILE: Key = optional_path!(
    "cluster.secret_file",
    cluster_secret.secret_file,
    "File that contains the cluster secret, optionally followed by a newline."
);

pub(super) const CLUSTER_PREVIOUS_SECRET: Key = secret!(
    "cluster.previous_secret",
    cluster_secret.previous_secret,
    "A second secret that is accepted and proven, while the nodes change to a new cluster.secret."
);

pub(super) const CLUSTER_PREVIOUS_SECRET_FILE: Key = optional_path!(
    "cluster.previous_secret_file",
    cluster_secret.previous_secret_file,
    "File that contains the previous secret, optionally followed by a newline."
);

pub(super) const CLUSTER_REQUIRE_SECRET: Key = Key {
    name: "cluster.require_secret",
    help: "With false, a node that has a secret also accepts peers that have none, so anyone can \
        join. Use it only while you add the secret to a running cluster.",
    range: ValueRange::Switch,
    set: |config, text| {
        config.cluster_secret.is_required = text.parse().ok()?;
        Some(())
    },
    show: |config| config.cluster_secret.is_required.to_string(),
};

pub(super) const KEYS: &[Key] = &[
    choice!(
        "auth.authenticator",
        auth.authenticator,
        [
            "none" => Authenticator::None,
            "transitional" => Authenticator::Transitional,
            "password" => Authenticator::Password
        ],
        "none: every client may access all data. password: clients log in, as with Cassandra's \
         PasswordAuthenticator, and permissions are enforced. transitional: a step between the two \
         for a running cluster; failed logins are admitted, and permissions on data are not \
         enforced."
    ),
    Key {
        name: "auth.superuser_name",
        help: "Name of the superuser that is created when the cluster has no roles.",
        range: ValueRange::Name,
        set: |config, text| name(text).map(|name| config.auth.superuser_name = name),
        show: |config| config.auth.superuser_name.clone(),
    },
    secret!(
        "auth.superuser_password",
        auth.superuser_password,
        "Password of that superuser. There is no default password. Ignored once the cluster has \
         roles. Prefer auth.superuser_password_file: other users of a machine can see command \
         lines."
    ),
    optional_path!(
        "auth.superuser_password_file",
        auth.superuser_password_file,
        "File that contains the password of that superuser, optionally followed by a newline."
    ),
    Key {
        name: "auth.bcrypt_cost",
        help: "Cost of new password hashes. Each increment doubles the CPU time of a login.",
        range: ValueRange::Number(4, 14),
        set: |config, text| number(text, 4, 14).map(|cost| config.auth.bcrypt_cost = cost),
        show: |config| config.auth.bcrypt_cost.to_string(),
    },
    choice!(
        "tls.client",
        tls.client,
        [
            "disabled" => TlsMode::Disabled,
            "optional" => TlsMode::Optional,
            "required" => TlsMode::Required
        ],
        "TLS on the native protocol port. optional accepts both TLS and plaintext."
    ),
    choice!(
        "tls.internode",
        tls.internode,
        [
            "disabled" => InternodeTlsMode::Disabled,
            "optional" => InternodeTlsMode::Optional,
            "preferred" => InternodeTlsMode::Preferred,
            "required" => InternodeTlsMode::Required
        ],
        "Mutual TLS between nodes. optional and preferred accept both TLS and plaintext; optional \
         connects in plaintext, and preferred with TLS. On a running cluster, advance all nodes \
         one mode at a time."
    ),
    choice!(
        "tls.http",
        tls.http,
        [
            "disabled" => TlsMode::Disabled,
            "optional" => TlsMode::Optional,
            "required" => TlsMode::Required
        ],
        "TLS on the HTTP port. optional accepts both TLS and plaintext."
    ),
    optional_path!(
        "tls.certificate_file",
        tls.certificate_file,
        "PEM file with this node's certificate, followed by any intermediate certificates."
    ),
    optional_path!("tls.key_file", tls.key_file, "PEM file with this node's private key."),
    optional_path!(
        "tls.ca_file",
        tls.ca_file,
        "PEM file with the certificates of the CAs that sign node certificates."
    ),
    optional_path!(
        "tls.client_ca_file",
        tls.client_ca_file,
        "PEM file with the certificates of the CAs that sign client certificates. If empty, \
         clients are not asked for one. ADD IDENTITY maps a certificate to a role."
    ),
    Key {
        name: "tls.require_client_auth",
        help: "Rejects native protocol clients that present no valid certificate.",
        range: ValueRange::Switch,
        set: |config, text| text.parse().ok().map(|on| config.tls.require_client_auth = on),
        show: |config| config.tls.require_client_auth.to_string(),
    },
    Key {
        name: "tls.node_identities",
        help: "A peer is accepted as a node only if its certificate has one of these subject \
            alternative names. The default is the one that `helenus cert node` adds. A DNS name \
            may start with `*.`.",
        range: ValueRange::List("URIs or DNS names"),
        set: |config, text| {
            let names = text.split(',').map(str::trim).filter(|name| !name.is_empty());
            config.tls.node_identities = names.map(str::to_owned).collect();
            Some(())
        },
        show: |config| config.tls.node_identities.join(","),
    },
    Key {
        name: "tls.reload_interval",
        help: "How often the certificate, key and CA files are checked for changes. With 0, only \
            `helenus reloadssl` reloads them.",
        range: ValueRange::Time(Duration::ZERO, DAY),
        set: |config, text| {
            let interval = units::parse_duration(text).filter(|interval| *interval <= DAY)?;
            config.tls.reload_interval = interval;
            Some(())
        },
        show: |config| units::format_duration(config.tls.reload_interval),
    },
    Key {
        name: "audit.enabled",
        help: "Records logins, denials, DDL, role changes and admin commands as JSON lines.",
        range: ValueRange::Switch,
        set: |config, text| text.parse().ok().map(|on| config.audit.enabled = on),
        show: |config| config.audit.enabled.to_string(),
    },
    optional_path!(
        "audit.directory",
        audit.directory,
        "Directory of the audit log. If empty, <data_dir>/audit."
    ),
    choice!(
        "audit.data_access",
        audit.data_access,
        [
            "none" => AuditDataAccess::None,
            "writes" => AuditDataAccess::Writes,
            "all" => AuditDataAccess::All
        ],
        "Which data statements the audit log also records. Bound values are never recorded."
    ),
    Key {
        name: "audit.max_file_size",
        help: "Size at which an audit log file is rotated.",
        range: ValueRange::Size(16 << 10, 1 << 40),
        set: |config, text| size(text, 16 << 10, 1 << 40).map(|n| config.audit.max_file_size = n),
        show: |config| units::format_size(config.audit.max_file_size),
    },
    Key {
        name: "audit.max_files",
        help: "Number of files retained in each series of the audit log. Older ones are deleted.",
        range: ValueRange::Number(1, 100_000),
        set: |config, text| number(text, 1, 100_000).map(|n| config.audit.max_files = n),
        show: |config| config.audit.max_files.to_string(),
    },
];

/// Rejects combinations that would not provide the protection that they suggest.
pub(super) fn validate(config: &Config) -> Result<(), String> {
    let Config { cluster_secret: cluster, auth, tls, audit, .. } = config;
    let has_previous = cluster.previous_secret.is_some() || cluster.previous_secret_file.is_some();
    let has_internode_tls = tls.internode != InternodeTlsMode::Disabled;
    let violations = [
        (
            cluster.secret.is_some() && cluster.secret_file.is_some(),
            "set only one of cluster.secret and cluster.secret_file",
        ),
        (
            cluster.previous_secret.is_some() && cluster.previous_secret_file.is_some(),
            "set only one of cluster.previous_secret and cluster.previous_secret_file",
        ),
        (
            has_previous && !cluster.is_set(),
            "a previous secret requires cluster.secret or cluster.secret_file",
        ),
        (
            !cluster.is_required && !cluster.is_set(),
            "cluster.require_secret = false requires cluster.secret or cluster.secret_file",
        ),
        (
            auth.superuser_password.is_some() && auth.superuser_password_file.is_some(),
            "set only one of auth.superuser_password and auth.superuser_password_file",
        ),
        (
            tls.is_enabled() && (tls.certificate_file.is_none() || tls.key_file.is_none()),
            "TLS requires tls.certificate_file and tls.key_file; `helenus cert` creates them",
        ),
        (has_internode_tls && tls.ca_file.is_none(), "tls.internode requires tls.ca_file"),
        (
            has_internode_tls && tls.node_identities.is_empty(),
            "tls.internode requires at least one name in tls.node_identities",
        ),
        (
            tls.require_client_auth
                && (tls.client != TlsMode::Required || tls.client_ca_file.is_none()),
            "tls.require_client_auth requires tls.client = required and tls.client_ca_file",
        ),
        (
            audit.data_access != AuditDataAccess::None && !audit.enabled,
            "audit.data_access requires audit.enabled = true",
        ),
    ];
    match violations.into_iter().find(|(is_violated, _)| *is_violated) {
        Some((_, message)) => Err(message.to_owned()),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn password_is_never_displayed() {
        let mut config = Config::default();
        config.set("auth.superuser_password", "hunter2").unwrap();
        assert_eq!(config.auth.superuser_password.as_ref().unwrap().expose(), "hunter2");
        let printed = config.to_toml();
        assert!(!format!("{config:?}{printed}").contains("hunter2"));
        assert!(Config::default().set_file("printed.toml", &printed).is_err());

        for malformed in ["hunter2", "\"hunter2", "'a' hunter2", "['hunter2']"] {
            let text = format!("[auth]\nsuperuser_password = {malformed}\n");
            let error = Config::default().set_file("a.toml", &text).unwrap_err().to_string();
            assert!(error.starts_with("a.toml:2") && !error.contains("hunter2"), "{error}");
        }
    }

    #[test]
    fn incomplete_tls_settings_are_rejected() {
        let mut config = Config::default();
        let mut error_after = |key, value| {
            config.set(key, value).unwrap();
            config.validate().err().unwrap_or_default()
        };
        assert!(error_after("tls.internode", "required").contains("tls.certificate_file"));
        assert!(error_after("tls.certificate_file", "node.pem").contains("tls.key_file"));
        assert!(error_after("tls.key_file", "node.key").contains("tls.ca_file"));
        assert_eq!(error_after("tls.ca_file", "ca.pem"), "");
        assert!(error_after("tls.require_client_auth", "true").contains("tls.client = required"));
    }
}
