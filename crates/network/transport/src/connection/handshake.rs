//! Connection setup: OPTIONS and STARTUP (§4.1.1, §4.1.3). Messages match Cassandra's where drivers
//! may depend on them.

use std::time::Duration;

use cql_lite::wire::frame::{Opcode, put_legacy_frame};
use cql_lite::wire::{Compression, ErrorBody, ProtocolVersion, unsupported_version_message};
use cql_lite::wire::{Response, segment::SegmentMode};
use helenus_platform::codec::Put;
use helenus_request::CQL_VERSION;

use super::Connection;
use super::output::{Output, put_error};
use crate::metadata_refresh::MetadataRefresh;

/// Returns the SUPPORTED response to OPTIONS.
pub(super) fn supported_response() -> Response {
    let versions = ProtocolVersion::ALL.map(|version| version.to_string()).to_vec();
    let entry = |key: &str, values: Vec<String>| (key.to_owned(), values);
    Response::Supported(vec![
        entry("CQL_VERSION", vec![CQL_VERSION.to_owned()]),
        entry("COMPRESSION", vec!["snappy".to_owned(), "lz4".to_owned()]),
        entry("PROTOCOL_VERSIONS", versions),
        entry("HELENUS_VERSION", vec![env!("CARGO_PKG_VERSION").to_owned()]),
    ])
}

impl Connection {
    /// Handles STARTUP. Its response still uses the previous framing (v5 §2.3.1). Unknown keys are
    /// retained but have no effect.
    pub(super) fn handle_startup(
        &mut self,
        stream: i16,
        options: &[(&str, &str)],
    ) -> Result<(), ErrorBody> {
        let version = self.client.version;
        let options: Vec<(String, String)> = options
            .iter()
            .map(|(key, value)| (key.to_ascii_uppercase(), (*value).to_owned()))
            .collect();
        let find =
            |key: &str| options.iter().rfind(|(k, _)| k == key).map(|(_, value)| value.as_str());
        let Some(cql_version) = find("CQL_VERSION") else {
            return Err(ErrorBody::protocol("Missing value CQL_VERSION in STARTUP message"));
        };
        check_cql_version(cql_version)?;
        // The specification uses `true`; Cassandra and its drivers use `1`.
        let throws_on_overload = find("THROW_ON_OVERLOAD")
            .is_some_and(|value| value == "1" || value.eq_ignore_ascii_case("true"));
        let requested = find("COMPRESSION").map(str::to_ascii_lowercase);
        let compression = match requested.as_deref() {
            None => None,
            Some("lz4") => Some(Compression::Lz4),
            Some("snappy") if version.has_segments() => {
                return Err(ErrorBody::protocol(
                    "Snappy compression is not supported in protocol V5",
                ));
            }
            Some("snappy") => Some(Compression::Snappy),
            Some(other) => {
                return Err(ErrorBody::protocol(format!("Unknown compression algorithm: {other}")));
            }
        };
        let (segments, compression) = match (version.has_segments(), compression) {
            (false, compression) => (None, compression),
            (true, Some(_)) => (Some(SegmentMode::Lz4), None),
            (true, None) => (Some(SegmentMode::Plain), None),
        };
        let response = self.start_login();
        self.respond(stream, &response);
        self.admission.throws_on_overload = throws_on_overload;
        self.client.metadata_refresh = MetadataRefresh::for_client(version, &options);
        self.client.driver_timeout = driver_timeout(&options);
        self.client.options = options.into();
        let mut state = self.registration.state();
        state.version = version;
        state.options = self.client.options.clone();
        self.output.set_framing(segments, compression);
        self.input.segments = segments;
        debug_assert!(version.has_segments() || segments.is_none());
        Ok(())
    }
}

fn check_cql_version(text: &str) -> Result<(), ErrorBody> {
    let major = text.split('.').next().and_then(|major| major.parse::<u32>().ok());
    match major {
        None => Err(ErrorBody::protocol(format!("Invalid version value: {text}"))),
        Some(0..=2) => Err(ErrorBody::protocol(format!(
            "CQL version {text} is not supported by the binary protocol \
             (supported version are >= 3.0.0)"
        ))),
        Some(_) => Ok(()),
    }
}

/// Returns the default request timeout of the client's driver, if it is below the node's own. The
/// keys of the STARTUP options must be upper case.
fn driver_timeout(options: &[(String, String)]) -> Option<Duration> {
    is_java_driver(options).then_some(Duration::from_secs(2))
}

/// Returns whether the STARTUP options, whose keys must be upper case, name the Java driver.
pub(super) fn is_java_driver(options: &[(String, String)]) -> bool {
    let name = options.iter().rfind(|(key, _)| key == "DRIVER_NAME");
    name.is_some_and(|(_, name)| name.to_ascii_lowercase().contains("java driver"))
}

/// Rejects an unsupported version in a frame that the client can parse: its own format for versions
/// 1 and 2, otherwise the latest.
pub(super) fn reject_version(version: u8, stream: i16, output: &mut Output) {
    let error = ErrorBody::protocol(unsupported_version_message(version));
    if matches!(version, 1 | 2) {
        let mut body = Vec::new();
        error.put(ProtocolVersion::V3, &mut body);
        let mut frame = bytes::BytesMut::new();
        put_legacy_frame(&mut frame, version, stream as u8, Opcode::Error, &body);
        output.ready.put_bytes(&frame);
        return;
    }
    put_error(&mut output.ready, ProtocolVersion::LATEST, stream, &error);
}
