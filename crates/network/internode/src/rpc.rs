//! The declaration of a request: its verb, payloads and feature level.

use std::fmt;
use std::marker::PhantomData;
use std::ops::Deref;

use bytes::Bytes;
use helenus_platform::encoding::{self as encoding, DecodeError};
use minicbor::{Decode, Encode};

use super::verb::Verb;

/// The lowest feature level at which this build runs: that of the previous release.
pub const BASE_LEVEL: u32 = 4;

/// A request between nodes. CONTRIBUTING.md has an example.
///
/// [`Internode::call`](crate::Internode::call) sends it, and
/// [`VerbRegistry::serve`](crate::VerbRegistry::serve) registers its handler. Both need a
/// [`Payload`]: the request itself, or its [`Encoded`] form.
pub trait Rpc {
    /// Identifies this type on the wire.
    const VERB: Verb;
    /// The feature level that introduced the request, or [`BASE_LEVEL`] if that is higher. Until the
    /// cluster reaches it, sending fails with
    /// [`RequestError::Unsupported`](crate::RequestError::Unsupported).
    const FEATURE_LEVEL: u32;
    /// A [`Payload`], or [`OneWay`].
    type Response;
}

/// A request or response that converts to and from the bytes of a message.
///
/// Every owned type that derives the [`encoding`] implements it.
pub trait Payload: Sized {
    /// Encodes the value.
    fn into_payload(self) -> Bytes;

    /// Returns the token of the partition that a request concerns, which selects its connection.
    fn token(&self) -> i64 {
        0
    }

    /// Decodes untrusted input.
    ///
    /// # Errors
    ///
    /// Fails if the payload is malformed.
    fn from_payload(payload: Bytes) -> Result<Self, DecodeError>;
}

impl<T: Encode<()> + for<'b> Decode<'b, ()>> Payload for T {
    fn into_payload(self) -> Bytes {
        encoding::encode(&self).into()
    }

    fn from_payload(payload: Bytes) -> Result<Self, DecodeError> {
        encoding::decode(&payload)
    }
}

/// The unvalidated payload of a `T`, which is sent and received as it is. Cheap to clone.
///
/// Use it to encode once for several recipients, to borrow from the payload, or to run the codec on
/// a worker. A received one keeps the connection's read buffer alive.
pub struct Encoded<T> {
    bytes: Bytes,
    token: i64,
    payload_type: PhantomData<fn() -> T>,
}

impl<T> Encoded<T> {
    /// Wraps the encoding of a `T`.
    pub fn from_bytes(bytes: impl Into<Bytes>) -> Self {
        Encoded { bytes: bytes.into(), token: 0, payload_type: PhantomData }
    }

    /// Sets [`Payload::token`], which is not sent.
    #[must_use]
    pub fn with_token(self, token: i64) -> Self {
        Encoded { token, ..self }
    }
}

impl<T: Payload> Encoded<T> {
    /// Encodes `value`.
    pub fn new(value: T) -> Self {
        Encoded::from_bytes(value.into_payload())
    }

    /// Decodes the value.
    ///
    /// # Errors
    ///
    /// Fails if the payload is malformed.
    pub fn decode(self) -> Result<T, DecodeError> {
        T::from_payload(self.bytes)
    }
}

impl<T> Payload for Encoded<T> {
    fn into_payload(self) -> Bytes {
        self.bytes
    }

    fn token(&self) -> i64 {
        self.token
    }

    fn from_payload(payload: Bytes) -> Result<Self, DecodeError> {
        Ok(Encoded::from_bytes(payload))
    }
}

impl<R: Rpc> Rpc for Encoded<R> {
    const VERB: Verb = R::VERB;
    const FEATURE_LEVEL: u32 = R::FEATURE_LEVEL;
    type Response = R::Response;
}

impl<T> Deref for Encoded<T> {
    type Target = Bytes;

    fn deref(&self) -> &Bytes {
        &self.bytes
    }
}

impl<T> Clone for Encoded<T> {
    fn clone(&self) -> Self {
        Encoded::from_bytes(self.bytes.clone()).with_token(self.token)
    }
}

impl<T> fmt::Debug for Encoded<T> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Encoded").field("bytes", &self.len()).finish()
    }
}

/// The response type of a message that has no response. Such a message can only be passed to
/// [`Internode::send`](crate::Internode::send).
pub enum OneWay {}

/// An empty response.
pub struct Ack;

impl Payload for Ack {
    #[inline]
    fn into_payload(self) -> Bytes {
        Bytes::new()
    }

    #[inline]
    fn from_payload(_: Bytes) -> Result<Self, DecodeError> {
        Ok(Ack)
    }
}

/// A liveness probe. The messaging layer responds to it, even while the node is starting.
#[derive(Encode, Decode)]
pub struct Ping;

impl Rpc for Ping {
    const VERB: Verb = Verb::Ping;
    const FEATURE_LEVEL: u32 = BASE_LEVEL;
    type Response = Pong;
}

/// The response to a [`Ping`].
#[derive(Encode, Decode)]
pub struct Pong {
    /// The peer's wall clock, in microseconds since the Unix epoch.
    #[n(0)]
    pub wall_micros: i64,
}
