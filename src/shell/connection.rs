//! A native protocol connection: handshake, requests and responses.
//!
//! Negotiates the newest protocol version that both sides support, and LZ4 if the node offers it.

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::BytesMut;
use cql_lite::wire::{
    ClientCodec, ErrorBody, ErrorKind, ProtocolVersion, RESPONSE_BYTES_MAX, Request, Response,
    ResponseBody,
};
use helenus_platform::net::{Network, Stream, write_all};
use helenus_platform::runtime::Runtime;

use super::error::ShellError;
use super::wait::with_timeout;

/// Maximum size of one socket read.
const READ_BYTES_MAX: usize = 256 << 10;

/// Credentials and handshake settings.
#[derive(Debug, Clone)]
pub(super) struct ConnectOptions {
    /// The user name, used only if the node requires authentication.
    pub(super) username: Option<String>,
    /// The password.
    pub(super) password: Option<String>,
    /// The protocol version to use, or `None` to try each, newest first.
    pub(super) version: Option<ProtocolVersion>,
    /// Whether to request LZ4 compression.
    pub(super) compression: bool,
    /// Timeout for connecting and the handshake.
    pub(super) timeout: Duration,
}

/// An open connection.
pub(super) struct Connection {
    stream: Box<dyn Stream>,
    codec: ClientCodec,
    out: BytesMut,
    next_stream: i16,
    lz4: bool,
}

impl std::fmt::Debug for Connection {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Connection").field("version", &self.version()).finish()
    }
}

impl Connection {
    /// Connects to `address` and authenticates, within `login.timeout`.
    pub(super) async fn open(
        network: &dyn Network,
        runtime: &dyn Runtime,
        address: SocketAddr,
        login: &ConnectOptions,
    ) -> Result<Self, ShellError> {
        let result =
            with_timeout(runtime, login.timeout, Self::negotiate(network, address, login)).await;
        result.unwrap_or_else(|| {
            let seconds = login.timeout.as_secs_f32();
            let hint = "use --connect-timeout to increase the limit";
            Err(ShellError::connection(format!(
                "connecting to {address} timed out after {seconds} s; {hint}"
            )))
        })
    }

    async fn negotiate(
        network: &dyn Network,
        address: SocketAddr,
        login: &ConnectOptions,
    ) -> Result<Self, ShellError> {
        let all = ProtocolVersion::ALL;
        let versions: Vec<_> = login
            .version
            .map_or_else(|| all.iter().rev().copied().collect(), |version| vec![version]);
        let mut rejection = None;
        for version in versions {
            let stream = network.connect(address).await;
            let stream = stream.map_err(|error| {
                ShellError::connection(format!("cannot connect to {address}: {error}"))
            })?;
            match Self::handshake(stream, version, login).await {
                Err(ShellError::Server(body)) if body.kind == ErrorKind::Protocol => {
                    rejection = Some(ShellError::Server(body));
                }
                result => return result,
            }
        }
        Err(rejection
            .unwrap_or_else(|| ShellError::connection("no supported protocol version".to_owned())))
    }

    /// Performs the `OPTIONS`, `STARTUP` and authentication exchange.
    async fn handshake(
        stream: Box<dyn Stream>,
        version: ProtocolVersion,
        login: &ConnectOptions,
    ) -> Result<Self, ShellError> {
        let codec = ClientCodec::new(version, false);
        let mut connection =
            Self { stream, codec, out: BytesMut::new(), next_stream: 0, lz4: false };
        let supported = connection.call(&Request::Options, false).await?;
        let Response::Supported(options) = supported.response else {
            return Err(ShellError::unexpected(&supported.response));
        };
        let offers = |name: &str, value: &str| {
            options.iter().any(|(key, values)| key == name && values.iter().any(|v| v == value))
        };
        connection.lz4 = login.compression && offers("COMPRESSION", "lz4");
        connection.codec = ClientCodec::new(version, connection.lz4);
        let mut startup = connection.codec.startup_options();
        startup.push(("DRIVER_NAME", "helenus shell"));
        startup.push(("DRIVER_VERSION", env!("CARGO_PKG_VERSION")));
        let reply = connection.call(&Request::Startup(startup), false).await?;
        match reply.response {
            Response::Ready => Ok(connection),
            Response::Authenticate(_) => connection.authenticate(login).await,
            other => Err(ShellError::unexpected(&other)),
        }
    }

    async fn authenticate(mut self, login: &ConnectOptions) -> Result<Self, ShellError> {
        let (Some(username), Some(password)) = (&login.username, &login.password) else {
            return Err(ShellError::AuthenticationRequired);
        };
        // SASL PLAIN: empty authorization id, user name, password.
        let token = format!("\0{username}\0{password}");
        let reply = self.call(&Request::AuthResponse(Some(token.as_bytes())), false).await?;
        match reply.response {
            Response::AuthSuccess(_) => Ok(self),
            other => Err(ShellError::unexpected(&other)),
        }
    }

    /// Returns the negotiated protocol version.
    pub(super) fn version(&self) -> ProtocolVersion {
        self.codec.version()
    }

    /// Returns whether frames are compressed.
    pub(super) fn is_compressed(&self) -> bool {
        self.lz4
    }

    /// Sends a request and waits for its response. An `ERROR` response becomes
    /// [`ShellError::Server`].
    pub(super) async fn call(
        &mut self,
        request: &Request<'_>,
        tracing: bool,
    ) -> Result<ResponseBody, ShellError> {
        let stream = self.send(request, tracing).await?;
        loop {
            let (response_stream, body) = self.receive().await?;
            if response_stream != stream {
                // A server event; no other request is in flight.
                continue;
            }
            return match body.response {
                Response::Error(error) => Err(ShellError::Server(error)),
                _ => Ok(body),
            };
        }
    }

    /// Sends a request and returns its stream id.
    pub(super) async fn send(
        &mut self,
        request: &Request<'_>,
        tracing: bool,
    ) -> Result<i16, ShellError> {
        let stream = self.queue(request, tracing);
        self.flush().await?;
        Ok(stream)
    }

    /// Buffers a request for the next [`Self::flush`] and returns its stream id. Callers must keep
    /// the number of in-flight requests well below the 32768 stream ids.
    pub(super) fn queue(&mut self, request: &Request<'_>, tracing: bool) -> i16 {
        let stream = self.next_stream;
        self.next_stream = stream.checked_add(1).unwrap_or(0);
        self.codec.encode(stream, request, tracing, &mut self.out);
        stream
    }

    /// Returns the number of buffered bytes.
    pub(super) fn queued_bytes(&self) -> usize {
        self.out.len()
    }

    /// Sends the buffered requests.
    pub(super) async fn flush(&mut self) -> Result<(), ShellError> {
        let result = write_all(self.stream.as_mut(), &self.out).await;
        self.out.clear();
        result.map_err(|error| connection_lost(&error))
    }

    /// Decodes a response from the input buffer, if a complete one has arrived.
    pub(super) fn try_receive(&mut self) -> Result<Option<(i16, ResponseBody)>, ShellError> {
        self.codec
            .decode()
            .map_err(|error| ShellError::connection(format!("malformed response: {error}")))
    }

    /// Waits for the next response and returns it with its stream id.
    pub(super) async fn receive(&mut self) -> Result<(i16, ResponseBody), ShellError> {
        loop {
            if let Some(reply) = self.try_receive()? {
                return Ok(reply);
            }
            let input = self.codec.input();
            if input.len() > RESPONSE_BYTES_MAX {
                return Err(ShellError::connection("response exceeds the size limit".to_owned()));
            }
            let stream = &mut self.stream;
            let read = poll_fn(|context| stream.poll_read(context, input, READ_BYTES_MAX)).await;
            if read.map_err(|error| connection_lost(&error))? == 0 {
                return Err(connection_lost(&io::ErrorKind::UnexpectedEof.into()));
            }
        }
    }
}

fn connection_lost(error: &io::Error) -> ShellError {
    ShellError::connection(match error.kind() {
        io::ErrorKind::UnexpectedEof => "the node closed the connection".to_owned(),
        _ => format!("connection failed: {error}"),
    })
}

/// Returns whether `error` indicates an invalid request rather than a server failure.
pub(super) fn is_client_error(error: &ErrorBody) -> bool {
    matches!(
        error.kind,
        ErrorKind::Syntax
            | ErrorKind::Invalid
            | ErrorKind::Config
            | ErrorKind::Unauthorized
            | ErrorKind::BadCredentials
            | ErrorKind::AlreadyExists { .. }
            | ErrorKind::Protocol
            | ErrorKind::FunctionFailure { .. }
            | ErrorKind::Unprepared { .. }
    )
}
