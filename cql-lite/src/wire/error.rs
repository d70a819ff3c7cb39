//! Protocol decoding errors.

use std::borrow::Cow;

use helenus_platform::codec::CodecError;

/// The severity of a decoding error, which determines whether the connection is still usable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WireErrorKind {
    /// One message is malformed, but the start of the next is known.
    Malformed,
    /// Framing is lost because of a bad checksum or length. No later bytes can be trusted.
    Corrupt,
}

/// An error from decoding protocol bytes.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct WireError {
    /// Whether the connection is still usable.
    pub kind: WireErrorKind,
    /// A description of the error, suitable for sending to the peer.
    pub message: Cow<'static, str>,
}

impl WireError {
    /// Creates a [`WireErrorKind::Malformed`] error.
    pub fn malformed(message: impl Into<Cow<'static, str>>) -> Self {
        WireError { kind: WireErrorKind::Malformed, message: message.into() }
    }

    /// Creates a [`WireErrorKind::Corrupt`] error.
    pub fn corrupt(message: impl Into<Cow<'static, str>>) -> Self {
        WireError { kind: WireErrorKind::Corrupt, message: message.into() }
    }
}

impl From<CodecError> for WireError {
    fn from(error: CodecError) -> Self {
        WireError::malformed(format!("truncated message: {error}"))
    }
}

/// The result of decoding.
pub type Result<T> = std::result::Result<T, WireError>;
