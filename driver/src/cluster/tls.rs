//! The TLS configuration of a cluster session.

use std::path::PathBuf;
use std::sync::Arc;

use helenus_tls::ClientTls;
use rustls::ClientConfig;

use crate::error::{Error, ErrorKind, Result};

/// The PEM files that secure a session.
#[derive(Clone, Debug, Default)]
pub(crate) struct TlsFiles {
    pub(crate) ca: Option<PathBuf>,
    /// The client's certificate chain and private key.
    pub(crate) client: Option<(PathBuf, PathBuf)>,
}

impl TlsFiles {
    /// Reads the files. Returns `None` if the session does not use TLS.
    pub(super) fn load(&self) -> Result<Option<Arc<ClientConfig>>> {
        let Some(ca) = &self.ca else {
            let message = "a client certificate requires TLS: call `SessionBuilder::tls` as well";
            return self.client.as_ref().map_or(Ok(None), |_| Err(invalid(message.to_owned())));
        };
        let (certificate_file, key_file) = self.client.clone().unzip();
        let tls = ClientTls { ca_file: Some(ca.clone()), certificate_file, key_file };
        tls.config().map(Some).map_err(|error| invalid(error.to_string()))
    }
}

fn invalid(message: String) -> Error {
    Error::new(ErrorKind::Invalid, message)
}
