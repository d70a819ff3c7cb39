//! Reads and validates PEM files.

use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use helenus_platform::disk::Disk;
use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use x509_parser::prelude::{FromDer, GeneralName, Validity, X509Certificate};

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
            helenus_common::text::reject_wide_encoding(&bytes).map_err(io::Error::other)?;
            // A byte order mark would hide the first section.
            Ok(helenus_common::text::strip_byte_order_mark(&bytes).to_vec())
        };
        let path = path.to_owned();
        match read() {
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
            return Err(self.error("it contains no PEM certificate"));
        }
        Ok(certificates)
    }

    /// Parses a CA bundle, skipping the CAs that have expired at `now` (seconds since the epoch).
    pub(crate) fn roots(&self, now: i64) -> Result<Loaded<RootCertStore>, TlsError> {
        let (mut roots, mut expires_at) = (RootCertStore::empty(), i64::MIN);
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

    /// Parses a certificate chain that is valid at `now` and belongs to the private key in `key`.
    pub(crate) fn certified_key(
        &self,
        key: &PemFile,
        now: i64,
    ) -> Result<Loaded<CertifiedKey>, TlsError> {
        let (mut chain, mut expires_at) = (Vec::new(), i64::MAX);
        for (der, Validity { not_before, not_after }) in self.certificates()? {
            if now > not_after.timestamp() {
                return Err(self.error(format!("the certificate expired on {not_after}; renew it")));
            }
            if now < not_before.timestamp() {
                let reason = format!("the certificate is not valid until {not_before}");
                return Err(self.error(reason + "; check this machine's clock"));
            }
            expires_at = expires_at.min(not_after.timestamp());
            chain.push(der);
        }
        let private_key = PrivateKeyDer::from_pem_slice(&key.bytes)
            .map_err(|_| key.error("it contains no unencrypted PEM private key"))?;
        let private_key =
            provider().key_provider.load_private_key(private_key).map_err(|e| key.error(e))?;
        let certified_key = CertifiedKey::new(chain, private_key);
        certified_key.keys_match().map_err(|error| match error {
            rustls::Error::InconsistentKeys(_) => key.error(format!(
                "the key does not match the first certificate in {}",
                self.path.display()
            )),
            error => self.error(error),
        })?;
        Ok(Loaded { value: Arc::new(certified_key), expires_at })
    }
}

/// The subject alternative names of a certificate.
#[derive(Default)]
pub(crate) struct AlternativeNames {
    pub(crate) uris: Vec<String>,
    pub(crate) dns_names: Vec<String>,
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
                _ => {}
            }
        }
        names
    }
}
