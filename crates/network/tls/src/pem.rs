//! Reads and validates PEM files.

use std::fmt::Display;
use std::io::{self, Read};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use helenus_config::text::decode_lossy;
use helenus_platform::disk::Disk;
use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::sign::{CertifiedKey, SigningKey};
use x509_parser::prelude::{FromDer, GeneralName, Validity, X509Certificate, X509Version};

use crate::remedy::{self, Owner, Reissue, quote_path};
use crate::{TlsError, provider};

/// Several times the size of an operating system's CA bundle.
const FILE_BYTES_MAX: u64 = 4 << 20;

/// The content of a file. It has no `Debug` implementation, because it may be a private key.
#[derive(PartialEq, Eq)]
pub(crate) struct PemFile {
    pub(crate) path: PathBuf,
    bytes: Vec<u8>,
}

/// The validated content of a file.
pub(crate) struct Loaded<T> {
    pub(crate) value: Arc<T>,
    /// The time at which the file becomes unusable, in seconds since the epoch.
    pub(crate) expires_at: i64,
}

impl PemFile {
    pub(crate) fn read(disk: &dyn Disk, path: &Path) -> Result<PemFile, TlsError> {
        let read = || {
            let file = disk.open(path)?;
            let len = file.len()?;
            if len > FILE_BYTES_MAX {
                return Err(io::Error::from(io::ErrorKind::FileTooLarge));
            }
            let mut bytes = vec![0; len as usize];
            file.read_exact_at(0, &mut bytes)?;
            Ok(bytes)
        };
        Self::decode(path, read())
    }

    /// Reads a client's file through the standard library, which also works on Windows.
    #[expect(clippy::disallowed_methods, reason = "the platform's real disk exists only on Unix")]
    pub(crate) fn read_local(path: &Path) -> Result<PemFile, TlsError> {
        let read = || {
            let file = std::fs::File::open(path)?;
            let mut bytes = Vec::new();
            file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
            if bytes.len() as u64 > FILE_BYTES_MAX {
                return Err(io::Error::from(io::ErrorKind::FileTooLarge));
            }
            Ok(bytes)
        };
        Self::decode(path, read())
    }

    fn decode(path: &Path, content: io::Result<Vec<u8>>) -> Result<PemFile, TlsError> {
        // A byte order mark would hide the first section.
        let normalize = |bytes: Vec<u8>| decode_lossy(&bytes).into_owned().into_bytes();
        let path = path.to_owned();
        match content.map(normalize) {
            Ok(bytes) => Ok(PemFile { path, bytes }),
            // A relative path is resolved against the working directory, which may be unexpected.
            Err(error) => Err(TlsError::File {
                path: std::path::absolute(&path).unwrap_or(path),
                reason: error.to_string(),
            }),
        }
    }

    pub(crate) fn error(&self, reason: impl Display) -> TlsError {
        TlsError::File { path: self.path.clone(), reason: reason.to_string() }
    }

    fn certificates(&self) -> Result<Vec<(CertificateDer<'static>, Validity)>, TlsError> {
        let parse = |der: Result<CertificateDer<'static>, _>| {
            // The PEM parser's errors quote the input, which may include a private key.
            let der = der.map_err(|_| self.error("malformed PEM section"))?;
            let validity = X509Certificate::from_der(&der)
                .map(|(_, certificate)| certificate.validity().clone())
                .map_err(|error| self.error(format!("malformed certificate: {error}")))?;
            Ok((der, validity))
        };
        let certificates: Vec<_> = CertificateDer::pem_slice_iter(&self.bytes)
            .map(parse)
            .collect::<Result<_, TlsError>>()?;
        if certificates.is_empty() {
            let file = quote_path(&self.path);
            let converted = quote_path(&self.path.with_added_extension("pem"));
            return Err(self.error(format!(
                "it contains no PEM certificate; convert DER with `openssl x509 -inform DER -in \
                 {file} -out {converted}`, or PKCS #12 with `openssl pkcs12 -in {file} -nokeys \
                 -out {converted}`, and use the new file"
            )));
        }
        Ok(certificates)
    }

    /// Parses a CA bundle, skipping the CAs that have expired at `now` (seconds since the epoch).
    pub(crate) fn roots(&self, now: i64) -> Result<Loaded<RootCertStore>, TlsError> {
        let mut roots = RootCertStore::empty();
        let mut expires_at = i64::MIN;
        for (der, validity) in self.certificates()? {
            expires_at = expires_at.max(validity.not_after.timestamp());
            if now <= validity.not_after.timestamp() {
                roots.add(der).map_err(|error| self.error(error))?;
            }
        }
        if roots.is_empty() {
            return Err(self.error("all of its CA certificates have expired; add a current one"));
        }
        Ok(Loaded { value: Arc::new(roots), expires_at })
    }

    fn signing_key(&self) -> Result<Arc<dyn SigningKey>, TlsError> {
        let file = quote_path(&self.path);
        let converted = quote_path(&self.path.with_extension("plain.key"));
        // PKCS #8 has the word in its label, and the older formats have it in a header.
        let text = String::from_utf8_lossy(&self.bytes);
        if text.contains("BEGIN ENCRYPTED") || text.contains("4,ENCRYPTED") {
            return Err(self.error(format!(
                "the key is encrypted; decrypt it with `openssl pkey -in {file} -out {converted}`, \
                 and use the new file"
            )));
        }
        let key = PrivateKeyDer::from_pem_slice(&self.bytes).map_err(|_| {
            self.error(format!(
                "it contains no unencrypted PEM private key; convert DER or PKCS #12 with `openssl \
                 pkey -in {file} -out {converted}`, and use the new file"
            ))
        })?;
        provider().key_provider.load_private_key(key).map_err(|_| {
            self.error(format!(
                "the key is not RSA with 2048 to 4096 bits, ECDSA on P-256 or P-384, or Ed25519; \
                 create one with `openssl genpkey -algorithm RSA -out {converted}`, and use the \
                 new file with a new certificate"
            ))
        })
    }
}

/// The files with which a node or a client identifies itself.
pub(crate) struct Credentials<'a> {
    pub(crate) certificate: &'a PemFile,
    pub(crate) key: &'a PemFile,
    pub(crate) owner: Owner<'a>,
    /// The CA that has probably signed the certificate, for error messages.
    pub(crate) ca_file: Option<&'a Path>,
}

impl Credentials<'_> {
    /// Parses a certificate chain that is valid at `now` and belongs to the private key.
    pub(crate) fn certified_key(&self, now: i64) -> Result<Loaded<CertifiedKey>, TlsError> {
        let mut chain = Vec::new();
        let mut expires_at = i64::MAX;
        for (der, Validity { not_before, not_after }) in self.certificate.certificates()? {
            if now > not_after.timestamp() {
                let reason = format!("the certificate expired on {not_after}; renew it");
                return Err(self.certificate.error(reason));
            }
            if now < not_before.timestamp() {
                let reason = format!("the certificate is not valid until {not_before}");
                return Err(self.certificate.error(reason + "; check this machine's clock"));
            }
            expires_at = expires_at.min(not_after.timestamp());
            chain.push(der);
        }
        let certified_key = CertifiedKey::new(chain, self.key.signing_key()?);
        let leaf = certified_key.end_entity_cert()?;
        let parsed = self.parse(leaf)?;
        if parsed.version() == X509Version::V1 {
            return Err(self.reissue_error(leaf, remedy::IS_VERSION_1));
        }
        match certified_key.keys_match() {
            Ok(()) => {}
            Err(rustls::Error::InconsistentKeys(_)) => {
                return Err(self.key.error(format!(
                    "the key does not match the first certificate in {}; use that certificate's \
                     key, put this key's certificate first, or {}",
                    self.certificate.path.display(),
                    self.reissue(&parsed, leaf).instructions(self.owner)
                )));
            }
            Err(error) => return Err(self.certificate.error(error)),
        }
        match self.owner {
            Owner::Client if parsed.is_ca() => return Err(self.reissue_error(leaf, remedy::IS_CA)),
            Owner::Client => {}
            // Many drivers accept these certificates, so the node still starts.
            Owner::Node { .. } if parsed.is_ca() => self.warn(leaf, remedy::IS_CA),
            Owner::Node { .. } if AlternativeNames::of(leaf).hosts().is_empty() => {
                self.warn(leaf, "it has no DNS name or IP address in subjectAltName");
            }
            Owner::Node { .. } => {}
        }
        Ok(Loaded { value: Arc::new(certified_key), expires_at })
    }

    /// Returns an error that gives `cause` and the command that replaces the certificate `leaf`.
    pub(crate) fn reissue_error(&self, leaf: &CertificateDer<'_>, cause: &str) -> TlsError {
        match self.parse(leaf) {
            Ok(parsed) => {
                let instructions = self.reissue(&parsed, leaf).instructions(self.owner);
                self.certificate.error(format!("{cause}; {instructions}"))
            }
            Err(error) => error,
        }
    }

    fn warn(&self, leaf: &CertificateDer<'_>, cause: &str) {
        let error = self.reissue_error(leaf, cause);
        tracing::warn!("the shell, admin commands and other strict TLS clients {error}");
    }

    fn parse<'d>(&self, der: &'d CertificateDer<'_>) -> Result<X509Certificate<'d>, TlsError> {
        match X509Certificate::from_der(der) {
            Ok((_, certificate)) => Ok(certificate),
            Err(error) => Err(self.certificate.error(format!("malformed certificate: {error}"))),
        }
    }

    /// Returns the arguments for a certificate that keeps the names and the issuer of `leaf`.
    fn reissue(&self, parsed: &X509Certificate<'_>, leaf: &CertificateDer<'_>) -> Reissue {
        let is_plain =
            |name: &&str| name.chars().all(|c| c.is_ascii_alphanumeric() || " *._-".contains(c));
        let common_name = parsed.subject().iter_common_name().next();
        let common_name = common_name.and_then(|name| name.as_str().ok()).filter(is_plain);
        let names = AlternativeNames::of(leaf);
        let mut hosts = names.hosts();
        if hosts.is_empty() && matches!(self.owner, Owner::Node { .. }) {
            hosts = vec!["localhost".to_owned(), "127.0.0.1".to_owned()];
            if let Some(name) = common_name
                && ServerName::try_from(name).is_ok()
                && !hosts.iter().any(|host| host == name)
            {
                hosts.push(name.to_owned());
            }
        }
        let default_ca = || self.certificate.path.with_file_name("ca.pem");
        let ca_file = self.ca_file.map_or_else(default_ca, Path::to_owned);
        Reissue {
            certificate_file: self.certificate.path.clone(),
            key_file: self.key.path.clone(),
            ca_file: (parsed.issuer() != parsed.subject()).then_some(ca_file),
            common_name: common_name.unwrap_or("helenus").to_owned(),
            hosts,
            uris: names.uris,
        }
    }
}

/// The subject alternative names of a certificate.
#[derive(Default)]
pub(crate) struct AlternativeNames {
    pub(crate) uris: Vec<String>,
    pub(crate) dns_names: Vec<String>,
    pub(crate) addresses: Vec<IpAddr>,
}

impl AlternativeNames {
    /// Returns no names if the certificate is malformed.
    pub(crate) fn of(der: &CertificateDer<'_>) -> AlternativeNames {
        let mut names = AlternativeNames::default();
        let Ok((_, certificate)) = X509Certificate::from_der(der) else { return names };
        let Ok(Some(extension)) = certificate.subject_alternative_name() else { return names };
        for name in &extension.value.general_names {
            match name {
                GeneralName::URI(uri) => names.uris.push((*uri).to_owned()),
                GeneralName::DNSName(name) => names.dns_names.push((*name).to_owned()),
                GeneralName::IPAddress(bytes) => {
                    let v4 = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
                    let v6 = <[u8; 16]>::try_from(*bytes).map(IpAddr::from);
                    names.addresses.extend(v4.or(v6).ok());
                }
                _ => {}
            }
        }
        names
    }

    /// Returns the DNS names and IP addresses.
    fn hosts(&self) -> Vec<String> {
        let addresses = self.addresses.iter().map(ToString::to_string);
        self.dns_names.iter().cloned().chain(addresses).collect()
    }
}
