//! Reads the settings of cqlsh from its configuration files.

use std::path::Path;

use helenus_client::terminal::{ConnectionArgs, errln};
use helenus_config::Secret;

use super::copy::defaults::CopyDefaults;
use super::ini::{IniError, IniFile};
use super::print::datetime;
use super::session::Settings;
use super::user_file::expand_home;
use super::{ShellOptions, parse_protocol_version};

/// The default files, of which the first that exists applies.
const DEFAULT_FILES: [&str; 2] = ["~/.cassandra/cqlshrc", "~/.cqlshrc"];
/// The settings that apply, by section, apart from those of COPY and `[certfiles]`.
const FOLLOWED: [(&str, &[&str]); 8] = [
    ("auth_provider", &["classname", "module", "password", "username"]),
    ("authentication", &["credentials", "keyspace", "password", "username"]),
    ("connection", &["factory", "hostname", "port", "request_timeout", "ssl", "timeout"]),
    ("cql", &["version"]),
    // A field may be of any size that a node accepts.
    ("csv", &["field_size_limit"]),
    ("protocol", &["version"]),
    ("ssl", &["certfile", "usercert", "userkey"]),
    ("ui", &["color", "double_precision", "float_precision", "time_format"]),
];

/// Fills the options that neither an argument nor a variable has set, and returns the file.
///
/// A file that cannot be understood is an error, because it may ask for TLS.
pub(super) fn apply(options: &mut ShellOptions) -> Result<IniFile, IniError> {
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
    options.default_port =
        options.default_port.or(cqlshrc.parse("connection", "port", "a port number")?);
    options.connect_timeout =
        options.connect_timeout.or(cqlshrc.parse("connection", "timeout", "seconds")?);
    options.request_timeout =
        options.request_timeout.or(cqlshrc.parse("connection", "request_timeout", "seconds")?);
    if options.protocol_version.is_none()
        && let Some(number) = cqlshrc.get("protocol", "version")
    {
        let version = parse_protocol_version(&number)
            .map_err(|error| cqlshrc.error(format!("version: {error}")))?;
        options.protocol_version = Some(version);
    }
    if let Some(color) =
        cqlshrc.flag("ui", "color")?.filter(|_| !options.color && !options.no_color)
    {
        (options.color, options.no_color) = (color, !color);
    }
    if options.keyspace.is_none() {
        options.keyspace = cqlshrc.get("authentication", "keyspace");
    }
    let host = options.node().name;
    apply_tls(&cqlshrc, &host, &mut options.connection)?;
    apply_login(&cqlshrc, options)?;
    name_ignored_settings(&cqlshrc);
    Ok(cqlshrc)
}

/// Applies the settings that say how values are printed.
pub(super) fn apply_formats(cqlshrc: IniFile, settings: &mut Settings) -> Result<(), IniError> {
    let style = &mut settings.table_style;
    style.float_precision =
        cqlshrc.parse("ui", "float_precision", "a number")?.or(style.float_precision);
    style.double_precision =
        cqlshrc.parse("ui", "double_precision", "a number")?.or(style.double_precision);
    if let Some(format) = cqlshrc.get("ui", "time_format") {
        datetime::validate_format(&format)
            .map_err(|error| cqlshrc.error(format!("time_format: {error}")))?;
        settings.copy_defaults.add("DATETIMEFORMAT", &format);
        style.timestamp_format = format;
    }
    settings.cqlshrc = Some(cqlshrc);
    Ok(())
}

fn name_ignored_settings(cqlshrc: &IniFile) {
    let mut ignored = Vec::new();
    for (section, key, value) in cqlshrc.entries() {
        let applies_in = |name: &str, keys: &[&str]| {
            (name == section || section == "default") && keys.contains(&key)
        };
        let is_followed = match (section, key) {
            ("ssl", "validate") => {
                cqlshrc.flag(section, key).is_ok_and(|validates| validates == Some(true))
            }
            ("ui", "encoding") => value.replace('-', "").eq_ignore_ascii_case("utf8"),
            ("auth_provider", "classname") => value == "PlainTextAuthProvider",
            ("certfiles", _) => true,
            _ => {
                CopyDefaults::is_section(section)
                    || FOLLOWED.iter().any(|(name, keys)| applies_in(name, keys))
            }
        };
        if !is_followed && !value.is_empty() {
            ignored.push(format!("[{section}] {key}"));
        }
    }
    if !ignored.is_empty() {
        errln!("Warning: {}: ignoring {}", cqlshrc.path.display(), ignored.join(", "));
    }
}

fn apply_tls(
    cqlshrc: &IniFile,
    host: &str,
    connection: &mut ConnectionArgs,
) -> Result<(), IniError> {
    let ssl = cqlshrc.flag("connection", "ssl")?;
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

fn apply_login(cqlshrc: &IniFile, options: &mut ShellOptions) -> Result<(), IniError> {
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
