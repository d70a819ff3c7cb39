//! Address, credential and TLS options shared by the commands that are clients of a node.

use std::convert::Infallible;
use std::io::{self, IsTerminal};
use std::net::ToSocketAddrs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::Args;
use cql_lite::wire::Consistency;
use helenus_config::Secret;
use helenus_platform::net::{Network, TokioNetwork};
use helenus_tls::{ClientTls, TlsError};

use crate::terminal::file::{ReadTextError, read_text};
use crate::{ConnectOptions, Endpoint};

/// The default native protocol port.
pub const DEFAULT_PORT: u16 = 9042;
const HEADING: &str = "Connection options";

/// Credentials and TLS settings for a node's native protocol port.
#[derive(Debug, Default, Clone, PartialEq, Eq, Args)]
pub struct ConnectionArgs {
    /// Role to log in as
    #[arg(short, long, value_name = "ROLE", help_heading = HEADING)]
    pub username: Option<String>,
    /// Password, which other users can see in the process list [default: prompt for it]
    #[arg(short, long, value_name = "PASSWORD", requires = "username", help_heading = HEADING)]
    #[arg(allow_hyphen_values = true)]
    #[arg(value_parser = |text: &str| Ok::<_, Infallible>(Secret::new(text)))]
    pub password: Option<Secret>,
    /// Read the password from a file
    #[arg(long, value_name = "FILE", requires = "username", help_heading = HEADING)]
    #[arg(conflicts_with = "password")]
    pub password_file: Option<PathBuf>,
    /// Connect with TLS, trusting the system's certificate authorities unless --ca-file is given
    #[arg(long, visible_alias = "ssl", help_heading = HEADING)]
    pub tls: bool,
    /// PEM file of the certificate authorities to trust; implies --tls
    #[arg(long, value_name = "FILE", help_heading = HEADING)]
    pub ca_file: Option<PathBuf>,
    /// PEM file of a client certificate; implies --tls
    #[arg(long, value_name = "FILE", requires = "key_file", help_heading = HEADING)]
    pub cert_file: Option<PathBuf>,
    /// PEM file of the client certificate's private key
    #[arg(long, value_name = "FILE", requires = "cert_file", help_heading = HEADING)]
    pub key_file: Option<PathBuf>,
}

/// Connection options that cannot be applied.
#[derive(Debug, thiserror::Error)]
pub enum ConnectionArgsError {
    /// The lookup of this host name failed.
    #[error("cannot resolve {0}: {1}")]
    Resolve(String, io::Error),
    /// This host name has no address.
    #[error("{0} did not resolve to any address")]
    NoAddress(String),
    /// A certificate or key is unusable.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// This role has no password, and there is no terminal on which to ask for it.
    #[error("no password for {0}; use --password-file or --password")]
    NoPassword(String),
    /// The password file is unreadable.
    #[error("cannot read the password from {0}: {1}")]
    PasswordFile(PathBuf, ReadTextError),
    /// The password prompt failed.
    #[error("cannot read the password from the terminal: {0}")]
    Prompt(io::Error),
}

impl ConnectionArgs {
    /// Returns whether none of the options is given.
    pub fn is_empty(&self) -> bool {
        *self == ConnectionArgs::default()
    }

    /// Returns whether an option asks for TLS.
    pub fn uses_tls(&self) -> bool {
        self.tls || self.ca_file.is_some() || self.cert_file.is_some()
    }

    /// Resolves `host` and loads the TLS files. The node's certificate must be valid for `host`.
    pub fn endpoint(&self, host: &Host) -> Result<Endpoint, ConnectionArgsError> {
        let name = host.name.as_str();
        let port = host.port;
        let addresses = (name, port).to_socket_addrs();
        let addresses =
            addresses.map_err(|error| ConnectionArgsError::Resolve(name.to_owned(), error))?;
        // Prefer IPv4, on which nodes listen by default.
        let address = addresses.min_by_key(|address| !address.is_ipv4());
        let address = address.ok_or_else(|| ConnectionArgsError::NoAddress(name.to_owned()))?;
        let uses_tls = self.uses_tls();
        let mut network: Arc<dyn Network> = Arc::new(TokioNetwork);
        if uses_tls {
            let tls = ClientTls {
                ca_file: self.ca_file.clone(),
                certificate_file: self.cert_file.clone(),
                key_file: self.key_file.clone(),
            };
            network = tls.network(network, Some(name))?;
        }
        Ok(Endpoint { network, address, name: host.to_string(), uses_tls })
    }

    /// Returns handshake settings with the credentials. Prompts for a missing password.
    pub fn credentials(&self) -> Result<ConnectOptions, ConnectionArgsError> {
        let password = match (&self.username, &self.password, &self.password_file) {
            (None, ..) => None,
            (_, Some(password), _) => Some(password.expose().to_owned()),
            (_, _, Some(file)) => Some(read_password(file)?),
            // Standard input may be a script, so the prompt uses the controlling terminal.
            (Some(role), ..) if io::stderr().is_terminal() => Some(prompt_password(role)?),
            (Some(role), ..) => {
                return Err(ConnectionArgsError::NoPassword(role.clone()));
            }
        };
        Ok(ConnectOptions { username: self.username.clone(), password, ..Default::default() })
    }

    /// Formats the options, except the password, for a suggested command line.
    pub fn to_arguments(&self) -> String {
        let mut text = self.username.as_ref().map_or(String::new(), |role| format!(" -u {role}"));
        text += if self.tls { " --tls" } else { "" };
        for (flag, file) in [
            ("--password-file", &self.password_file),
            ("--ca-file", &self.ca_file),
            ("--cert-file", &self.cert_file),
            ("--key-file", &self.key_file),
        ] {
            text.extend(file.iter().map(|file| format!(" {flag} {}", file.display())));
        }
        text
    }
}

/// Returns the consistency levels that a client may request, separated by commas.
pub fn consistency_names() -> String {
    let levels = Consistency::ALL.iter().filter(|level| **level != Consistency::NodeLocal);
    let names: Vec<&str> = levels.map(|level| level.name()).collect();
    names.join(", ")
}

/// Parses a consistency level, ignoring case.
pub fn parse_consistency(text: &str) -> Result<Consistency, String> {
    let level = Consistency::from_name(&text.to_uppercase());
    level.ok_or_else(|| format!("expected one of {}", consistency_names()))
}

/// Reads a password from `file`, without its final line break.
pub fn read_password(file: &Path) -> Result<String, ConnectionArgsError> {
    let text = read_text(file)
        .map_err(|error| ConnectionArgsError::PasswordFile(file.to_owned(), error))?;
    Ok(text.trim_end_matches(['\r', '\n']).to_owned())
}

/// Reads the password of `role` from the terminal without echoing it.
pub fn prompt_password(role: &str) -> Result<String, ConnectionArgsError> {
    rpassword::prompt_password(format!("Password for {role}: "))
        .map_err(ConnectionArgsError::Prompt)
}

/// A command-line argument of the form `HOST`, `HOST:PORT` or `[IPv6]:PORT`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Host {
    /// A DNS name or an IP address.
    pub name: String,
    /// The port, which is [`DEFAULT_PORT`] if the argument has none.
    pub port: u16,
}

impl std::str::FromStr for Host {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Host, Self::Err> {
        const EXPECTED: &str = "expected HOST or HOST:PORT";
        let (name, port) = match (text.strip_prefix('['), text.split_once(':')) {
            (Some(rest), _) => match rest.split_once(']').ok_or(EXPECTED)? {
                (name, "") => (name, None),
                (name, rest) => (name, Some(rest.strip_prefix(':').ok_or(EXPECTED)?)),
            },
            (None, Some((name, port))) if !port.contains(':') => (name, Some(port)),
            (None, _) => (text, None),
        };
        let port = port.map_or(Ok(DEFAULT_PORT), str::parse).map_err(|_| EXPECTED)?;
        Ok(Host { name: name.to_owned(), port })
    }
}

impl std::fmt::Display for Host {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.name.contains(':') {
            write!(formatter, "[{}]:{}", self.name, self.port)
        } else {
            write!(formatter, "{}:{}", self.name, self.port)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_host_and_optional_port() {
        for (text, expected) in [
            ("db", "db:9042"),
            ("db:9043", "db:9043"),
            ("::1", "[::1]:9042"),
            ("[::1]:1", "[::1]:1"),
            ("[::1]", "[::1]:9042"),
        ] {
            assert_eq!(text.parse::<Host>().unwrap().to_string(), expected);
        }
        for text in ["db:x", "[::1", "[::1]1"] {
            assert!(text.parse::<Host>().is_err(), "{text}");
        }
    }
}
