//! Builds the rustls configurations of a node from its files.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use helenus_config::{InternodeTlsMode, NODE_IDENTITY, TlsConfig};
use helenus_platform::clock::Clock;
use helenus_platform::disk::Disk;
use rustls::client::Resumption;
use rustls::pki_types::UnixTime;
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::sign::SingleCertAndKey;
use rustls::time_provider::TimeProvider;
use rustls::version::TLS13;
use rustls::{ClientConfig, DEFAULT_VERSIONS, ServerConfig, SupportedProtocolVersion};

use crate::node_verifier::NodeVerifier;
use crate::pem::{Credentials, PemFile};
use crate::remedy::{self, Owner};
use crate::{TlsError, provider};

/// The content of the files that the configuration uses.
#[derive(PartialEq, Eq)]
pub(super) struct Files {
    certificate: PemFile,
    key: PemFile,
    /// Present if and only if internode TLS is enabled.
    node_cas: Option<PemFile>,
    client_cas: Option<PemFile>,
}

impl Files {
    pub(super) fn read(config: &TlsConfig, disk: &dyn Disk) -> Result<Files, TlsError> {
        let read = |path: &Option<PathBuf>, key: &str| match path {
            Some(path) => PemFile::read(disk, path),
            None => Err(TlsError::Settings(format!("TLS requires {key}"))),
        };
        let has_internode_tls = config.internode != InternodeTlsMode::Disabled;
        let client_cas = config.client_ca_file.as_ref().map(|path| PemFile::read(disk, path));
        Ok(Files {
            certificate: read(&config.certificate_file, "tls.certificate_file")?,
            key: read(&config.key_file, "tls.key_file")?,
            node_cas: has_internode_tls
                .then(|| read(&config.ca_file, "tls.ca_file"))
                .transpose()?,
            client_cas: client_cas.transpose()?,
        })
    }
}

/// The configurations that result from one version of the files.
pub(super) struct Certificates {
    pub(super) client: Arc<ServerConfig>,
    pub(super) http: Arc<ServerConfig>,
    /// Present if and only if internode TLS is enabled.
    internode: Option<(Arc<ServerConfig>, Arc<ClientConfig>)>,
    /// The time at which each file expires, in seconds since the epoch.
    pub(super) expiries: BTreeMap<PathBuf, i64>,
}

impl Certificates {
    pub(super) fn new(
        config: &TlsConfig,
        files: &Files,
        clock: &Arc<dyn Clock>,
    ) -> Result<Certificates, TlsError> {
        let time = Arc::new(PlatformTime(clock.clone()));
        let now = clock.wall_micros() / 1_000_000;
        let identity = config.node_identities.first().map_or(NODE_IDENTITY, String::as_str);
        let credentials = Credentials {
            certificate: &files.certificate,
            key: &files.key,
            owner: Owner::Node { identity },
            ca_file: config.ca_file.as_deref(),
        };
        let key = credentials.certified_key(now)?;
        let mut expiries = BTreeMap::from([(files.certificate.path.clone(), key.expires_at)]);
        let mut load_roots = |file: &PemFile| {
            let roots = file.roots(now)?;
            expiries.entry(file.path.clone()).or_insert(roots.expires_at);
            Ok::<_, TlsError>(roots.value)
        };
        let resolver = Arc::new(SingleCertAndKey::from(key.value.clone()));
        let server = |versions: &[&'static SupportedProtocolVersion],
                      verifier: Arc<dyn ClientCertVerifier>| {
            let mut server = ServerConfig::builder_with_details(provider(), time.clone())
                .with_protocol_versions(versions)?
                .with_client_cert_verifier(verifier)
                .with_cert_resolver(resolver.clone());
            server.session_storage = Arc::new(NoServerSessionStorage {});
            server.send_tls13_tickets = 0;
            Ok::<_, TlsError>(Arc::new(server))
        };

        let http = server(DEFAULT_VERSIONS, WebPkiClientVerifier::no_client_auth())?;
        let client = match &files.client_cas {
            None if config.require_client_auth => {
                let message = "tls.require_client_auth requires tls.client_ca_file";
                return Err(TlsError::Settings(message.to_owned()));
            }
            None => http.clone(),
            Some(file) => {
                let mut verifier =
                    WebPkiClientVerifier::builder_with_provider(load_roots(file)?, provider());
                if !config.require_client_auth {
                    verifier = verifier.allow_unauthenticated();
                }
                server(DEFAULT_VERSIONS, verifier.build().map_err(|error| file.error(error))?)?
            }
        };

        let mut internode = None;
        if let Some(file) = &files.node_cas {
            let verifier = NodeVerifier::new(load_roots(file)?, config.node_identities.clone());
            let verifier = Arc::new(verifier.map_err(|error| file.error(error))?);
            // A certificate that peers reject would isolate this node as its connections expire.
            let leaf = key.value.end_entity_cert()?;
            let intermediates = &key.value.cert[1..];
            verifier.verify(leaf, intermediates, time.now()).map_err(|error| {
                let prefix = format!("nodes that trust {} would reject it", file.path.display());
                let rustls::Error::InvalidCertificate(error) = error else {
                    return files.certificate.error(format!("{prefix}: {error}"));
                };
                let cause = format!("{prefix}: {}", remedy::describe(&error));
                if remedy::needs_reissue(&error) {
                    return credentials.reissue_error(leaf, &cause);
                }
                files.certificate.error(cause)
            })?;
            let mut outbound = ClientConfig::builder_with_details(provider(), time.clone())
                .with_protocol_versions(&[&TLS13])?
                .dangerous()
                .with_custom_certificate_verifier(verifier.clone())
                .with_client_cert_resolver(resolver.clone());
            outbound.resumption = Resumption::disabled();
            internode = Some((server(&[&TLS13], verifier)?, Arc::new(outbound)));
        }
        Ok(Certificates { client, http, internode, expiries })
    }

    /// Returns the configurations for inbound and outbound internode connections.
    pub(super) fn internode(&self) -> io::Result<(Arc<ServerConfig>, Arc<ClientConfig>)> {
        self.internode.clone().ok_or_else(|| io::Error::other("internode TLS is disabled"))
    }
}

struct PlatformTime(Arc<dyn Clock>);

impl PlatformTime {
    fn now(&self) -> UnixTime {
        UnixTime::since_unix_epoch(Duration::from_micros(self.0.wall_micros().max(0) as u64))
    }
}

impl TimeProvider for PlatformTime {
    fn current_time(&self) -> Option<UnixTime> {
        Some(self.now())
    }
}

impl std::fmt::Debug for PlatformTime {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("PlatformTime")
    }
}
