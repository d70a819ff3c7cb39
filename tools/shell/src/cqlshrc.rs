//! Reads the node, the TLS settings and the login from cqlsh's configuration files.

use std::fmt::Display;
use std::path::{Path, PathBuf};

use configparser::ini::{Ini, IniDefault};
use helenus_client::terminal::{ConnectionArgs, read_text};
use helenus_config::Secret;

use super::ShellOptions;
use super::batch::expand_home;
use super::error::UsageError;

/// The default files, of which the first that exists applies.
const DEFAULT_FILES: [&str; 2] = ["~/.cassandra/cqlshrc", "~/.cqlshrc"];

/// A file in the syntax of Python's `configparser`.
struct IniFile {
    path: PathBuf,
    ini: Ini,
}

impl IniFile {
    fn read(path: PathBuf) -> Result<IniFile, UsageError> {
        let mut file = IniFile::empty(path);
        let text = read_text(&file.path).map_err(|error| file.error(error))?;
        file.ini.read(text).map_err(|error| file.error(error))?;
        Ok(file)
    }

    /// Like [`IniFile::read`], but a file that does not exist has no settings.
    fn read_if_present(path: PathBuf) -> Result<IniFile, UsageError> {
        if path.exists() { IniFile::read(path) } else { Ok(IniFile::empty(path)) }
    }

    fn empty(path: PathBuf) -> IniFile {
        let mut syntax = IniDefault::default();
        // A password may contain `#` and `;`.
        syntax.enable_inline_comments = false;
        syntax.cascade_defaults = true;
        IniFile { path, ini: Ini::new_from_defaults(syntax) }
    }

    fn get(&self, section: &str, key: &str) -> Option<String> {
        self.ini.get(section, key).filter(|value| !value.is_empty())
    }

    fn error(&self, reason: impl Display) -> UsageError {
        UsageError::Cqlshrc(self.path.clone(), reason.to_string())
    }
}

/// Fills the options that neither an argument nor a variable has set.
///
/// A file that cannot be understood is an error, because it may ask for TLS.
pub(super) fn apply(options: &mut ShellOptions) -> Result<(), UsageError> {
    let cqlshrc = match &options.cqlshrc {
        Some(name) => IniFile::read(expand_home(name))?,
        None => {
            let [current, old] = DEFAULT_FILES.map(expand_home);
            IniFile::read_if_present(if old.exists() && !current.exists() { old } else { current })?
        }
    };
    if options.default_host.is_none()
        && let Some(host) = cqlshrc.get("connection", "hostname")
    {
        let host = host.parse().map_err(|error| cqlshrc.error(format!("hostname: {error}")))?;
        options.default_host = Some(host);
    }
    if options.default_port.is_none()
        && let Some(port) = cqlshrc.get("connection", "port")
    {
        let port = port.parse().map_err(|_| cqlshrc.error("port: expected a port number"))?;
        options.default_port = Some(port);
    }
    if options.keyspace.is_none() {
        options.keyspace = cqlshrc.get("authentication", "keyspace");
    }
    let host = options.node().name;
    apply_tls(&cqlshrc, &host, &mut options.connection)?;
    apply_login(&cqlshrc, options)
}

fn apply_tls(
    cqlshrc: &IniFile,
    host: &str,
    connection: &mut ConnectionArgs,
) -> Result<(), UsageError> {
    let ssl = cqlshrc.ini.getboolcoerce("connection", "ssl");
    let ssl = ssl.map_err(|_| cqlshrc.error("ssl: expected true or false"))?;
    // Guides for older releases of cqlsh turn on TLS with `cqlshlib.ssl.ssl_transport_factory`.
    let has_ssl_factory =
        cqlshrc.get("connection", "factory").is_some_and(|factory| factory.contains("ssl"));
    connection.tls |= ssl.unwrap_or(has_ssl_factory);
    if !connection.uses_tls() {
        return Ok(());
    }
    if connection.ca_file.is_none() {
        let variable = std::env::var("SSL_CERTFILE").ok().filter(|name| !name.is_empty());
        let name = variable.or(cqlshrc.get("certfiles", host)).or(cqlshrc.get("ssl", "certfile"));
        connection.ca_file = name.as_deref().map(expand_home);
    }
    if connection.cert_file.is_none() {
        connection.cert_file = cqlshrc.get("ssl", "usercert").as_deref().map(expand_home);
        // One file may hold both the certificate and its key.
        let key_file = cqlshrc.get("ssl", "userkey").as_deref().map(expand_home);
        connection.key_file = key_file.or(connection.cert_file.clone());
    }
    Ok(())
}

fn apply_login(cqlshrc: &IniFile, options: &mut ShellOptions) -> Result<(), UsageError> {
    let credentials = match (&options.credentials, cqlshrc.get("authentication", "credentials")) {
        (Some(name), _) => IniFile::read(expand_home(name))?,
        (None, Some(name)) => IniFile::read_if_present(expand_home(&name))?,
        (None, None) => {
            let directory = cqlshrc.path.parent().unwrap_or(Path::new(""));
            IniFile::read_if_present(directory.join("credentials"))?
        }
    };
    // In cqlsh's order of precedence.
    let sections = [
        (&credentials, "plain_text_auth"),
        (cqlshrc, "authentication"),
        (&credentials, "PlainTextAuthProvider"),
        (cqlshrc, "auth_provider"),
    ];
    let find = |key| sections.iter().find_map(|(file, section)| file.get(section, key));
    let connection = &mut options.connection;
    if connection.username.is_none() {
        connection.username = find("username");
    }
    if connection.password.is_none() && connection.password_file.is_none() {
        connection.password = find("password").as_deref().map(Secret::new);
    }
    Ok(())
}
