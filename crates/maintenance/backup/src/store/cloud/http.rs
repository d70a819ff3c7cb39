//! The HTTP transport of the object stores, which limits the idle time of a request.
//!
//! The read timeout of `object_store`'s own transport includes the whole upload of a request's body,
//! and cannot be longer for the completion of a multipart upload.

use std::error::Error;
use std::fmt;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::{TryStreamExt, stream};
use helenus_platform::BoxError;
use helenus_platform::clock::Clock;
use helenus_platform::runtime::Runtime;
use http_body_util::BodyExt;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use object_store::{ClientConfigKey, ClientOptions};
use parking_lot::Mutex;
use reqwest::header::RANGE;
use reqwest::{Certificate, ClientBuilder, Method, NoProxy, Proxy};

/// The default of `AWS_READ_TIMEOUT` and its equivalents.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// A server may take minutes to assemble the parts of an object.
const COMPLETION_IDLE_TIMEOUT: Duration = Duration::from_secs(900);
/// The progress of an upload is observed in steps of this size.
const FRAME_BYTES: usize = 64 << 10;
/// The end of an upload leaves the socket's buffer unobserved. It gets the time that a slow link takes.
const SOCKET_BUFFER_BYTES: usize = 4 << 20;
const SLOW_BYTES_PER_SECOND: usize = 32 << 10;
/// The limit on a response, unless a longer range was requested.
const RESPONSE_BYTES_MAX: usize = 32 << 20;
/// A request has one of these if it asks the machine's metadata service for credentials.
const METADATA_HEADERS: [&str; 3] =
    ["x-aws-ec2-metadata-token-ttl-seconds", "metadata-flavor", "metadata"];

/// A request that got no complete response.
#[derive(Debug, thiserror::Error)]
pub(super) enum TransportError {
    #[error("cannot connect to {host}: {cause}")]
    Connect { host: String, cause: String },
    #[error("the connection to {host} failed: {cause}")]
    Interrupted { host: String, cause: String },
    #[error("found no credentials, and no metadata service that provides them")]
    NoCredentials,
    /// Repeating the request cannot help.
    #[error("cannot use {host}: {cause}")]
    Unusable { host: String, cause: String },
}

#[derive(Clone)]
pub(super) struct Connector {
    pub(super) runtime: Arc<dyn Runtime>,
    pub(super) clock: Arc<dyn Clock>,
}

impl fmt::Debug for Connector {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("Connector")
    }
}

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let transport = Transport::new(self.clone(), &Options(options));
        let failed = |source| object_store::Error::Generic { store: "HTTP", source };
        transport.map(HttpClient::new).map_err(failed)
    }
}

struct Options<'a>(&'a ClientOptions);

impl Options<'_> {
    fn text(&self, key: ClientConfigKey) -> Option<String> {
        self.0.get_config_value(&key)
    }

    fn is_set(&self, key: ClientConfigKey) -> bool {
        let value = self.text(key).unwrap_or_default().to_ascii_lowercase();
        matches!(value.as_str(), "1" | "true" | "on" | "yes" | "y")
    }

    fn duration(&self, key: ClientConfigKey) -> Result<Option<Duration>, BoxError> {
        let Some(text) = self.text(key) else { return Ok(None) };
        let invalid = |_| format!("{} is '{text}', not a duration such as 30s", key.as_ref());
        Ok(Some(humantime::parse_duration(&text).map_err(invalid)?))
    }

    fn builder(&self) -> Result<ClientBuilder, BoxError> {
        let agent = concat!("helenus/", env!("CARGO_PKG_VERSION"));
        let mut builder = ClientBuilder::new()
            .http1_only()
            .user_agent(self.text(ClientConfigKey::UserAgent).unwrap_or_else(|| agent.to_owned()))
            .https_only(!self.is_set(ClientConfigKey::AllowHttp))
            .tls_danger_accept_invalid_certs(
                self.is_set(ClientConfigKey::AllowInvalidCertificates),
            );
        if let Some(timeout) = self.duration(ClientConfigKey::Timeout)? {
            builder = builder.timeout(timeout);
        }
        if let Some(timeout) = self.duration(ClientConfigKey::ConnectTimeout)? {
            builder = builder.connect_timeout(timeout);
        }
        if let Some(timeout) = self.duration(ClientConfigKey::PoolIdleTimeout)? {
            builder = builder.pool_idle_timeout(timeout);
        }
        if let Some(count) = self.text(ClientConfigKey::PoolMaxIdlePerHost) {
            builder = builder.pool_max_idle_per_host(count.parse()?);
        }
        if let Some(url) = self.text(ClientConfigKey::ProxyUrl) {
            let proxy = Proxy::all(url).map_err(|_| "the URL of the proxy is invalid")?;
            let excludes = self.text(ClientConfigKey::ProxyExcludes).unwrap_or_default();
            builder = builder.proxy(proxy.no_proxy(NoProxy::from_string(&excludes)));
        }
        if let Some(pem) = self.text(ClientConfigKey::ProxyCaCertificate) {
            builder = builder.tls_certs_merge([Certificate::from_pem(pem.as_bytes())?]);
        }
        if self.is_set(ClientConfigKey::NoSystemCertificates) {
            builder = builder.tls_certs_only([]);
        }
        Ok(builder)
    }
}

#[derive(Debug)]
struct Transport {
    connector: Connector,
    client: reqwest::Client,
    idle_timeout: Duration,
}

impl Transport {
    fn new(connector: Connector, options: &Options<'_>) -> Result<Transport, BoxError> {
        #[expect(
            deprecated,
            reason = "ring lacks post-quantum ciphers, but needs only a C compiler"
        )]
        let provider = rustls::crypto::ring::default_provider();
        // Fails only if a provider is already installed.
        drop(provider.install_default());
        let client = match options.builder()?.build() {
            // A system without CA certificates can still use an http:// endpoint.
            Err(_) if options.is_set(ClientConfigKey::AllowHttp) => {
                options.builder()?.tls_certs_only([]).build()
            }
            result => result,
        };
        let client = client.map_err(|error| root_cause(&error).to_string())?;
        let idle_timeout = options.duration(ClientConfigKey::ReadTimeout)?.unwrap_or(IDLE_TIMEOUT);
        Ok(Transport { connector, client, idle_timeout })
    }

    /// Sends `request` and reads the whole response, and sets `active_at` whenever bytes move.
    async fn exchange(
        &self,
        request: HttpRequest,
        active_at: Arc<Mutex<Duration>>,
    ) -> Result<HttpResponse, BoxError> {
        let clock = self.connector.clock.clone();
        let record_activity = move || *active_at.lock() = clock.monotonic();
        let bytes_max = requested_bytes(&request).unwrap_or(0).max(RESPONSE_BYTES_MAX);
        let (head, body) = request.into_parts();
        let body = if let Some(bytes) = body.as_bytes() {
            reqwest::Body::from(bytes.clone())
        } else {
            let frames = body.into_data_stream().map_ok(frames).try_flatten();
            let record_activity = record_activity.clone();
            reqwest::Body::wrap_stream(frames.inspect_ok(move |_| record_activity()))
        };
        let request = self.client.request(head.method, head.uri.to_string());
        let mut incoming = request.headers(head.headers).body(body).send().await?;
        record_activity();
        let announced_bytes = incoming.content_length().unwrap_or(0) as usize;
        let mut body = Vec::with_capacity(announced_bytes.min(bytes_max));
        while let Some(chunk) = incoming.chunk().await? {
            if body.len() + chunk.len() > bytes_max {
                return Err(format!("its response has more than {bytes_max} bytes").into());
            }
            body.extend_from_slice(&chunk);
            record_activity();
        }
        let mut response = HttpResponse::new(body.into());
        *response.status_mut() = incoming.status();
        *response.headers_mut() = std::mem::take(incoming.headers_mut());
        Ok(response)
    }
}

#[async_trait]
impl HttpService for Transport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let Connector { runtime, clock } = &self.connector;
        let authority = request.uri().authority().map_or("", |authority| authority.as_str());
        let host = authority.rsplit('@').next().unwrap_or_default().to_owned();
        let is_metadata = METADATA_HEADERS.iter().any(|name| request.headers().contains_key(*name));
        let buffered_bytes = request.body().content_length().min(SOCKET_BUFFER_BYTES);
        let drain_time = Duration::from_secs((buffered_bytes / SLOW_BYTES_PER_SECOND) as u64);
        let mut idle_timeout = self.idle_timeout.saturating_add(drain_time);
        if is_completion(&request) {
            idle_timeout = idle_timeout.max(COMPLETION_IDLE_TIMEOUT);
        }
        let active_at = Arc::new(Mutex::new(clock.monotonic()));
        let mut exchange = pin!(self.exchange(request, active_at.clone()));
        let mut remaining = idle_timeout;
        let error = loop {
            match runtime.timeout(remaining, &mut exchange).await {
                Some(Ok(response)) => return Ok(response),
                Some(Err(error)) => break classify(error, host, is_metadata),
                None => {}
            }
            let idle_time = clock.monotonic().saturating_sub(*active_at.lock());
            remaining = idle_timeout.saturating_sub(idle_time);
            if remaining.is_zero() {
                let cause = format!("it was idle for {idle_timeout:?}");
                break TransportError::Interrupted { host, cause };
            }
        };
        Err(HttpError::new(HttpErrorKind::Unknown, error))
    }
}

fn frames(chunk: Bytes) -> impl stream::Stream<Item = Result<Bytes, HttpError>> {
    let starts = (0..chunk.len()).step_by(FRAME_BYTES);
    stream::iter(starts.map(move |at| Ok(chunk.slice(at..chunk.len().min(at + FRAME_BYTES)))))
}

fn requested_bytes(request: &HttpRequest) -> Option<usize> {
    let range = request.headers().get(RANGE)?.to_str().ok()?;
    let (first, last) = range.strip_prefix("bytes=")?.split_once('-')?;
    last.parse::<usize>().ok()?.checked_add(1)?.checked_sub(first.parse().ok()?)
}

fn is_completion(request: &HttpRequest) -> bool {
    let query = request.uri().query().unwrap_or_default();
    request.method() == Method::POST && query.contains("uploadId=")
        || query.contains("comp=blocklist")
}

fn root_cause<'a>(mut error: &'a (dyn Error + 'static)) -> &'a (dyn Error + 'static) {
    loop {
        // An I/O error skips the error that it wraps when asked for its source.
        let wrapped = error.downcast_ref::<std::io::Error>().and_then(std::io::Error::get_ref);
        match (wrapped, error.source()) {
            (Some(wrapped), _) => error = wrapped,
            (None, Some(source)) => error = source,
            (None, None) => return error,
        }
    }
}

fn classify(error: BoxError, host: String, is_metadata: bool) -> TransportError {
    let error = match error.downcast::<reqwest::Error>() {
        // The query may have a signature.
        Ok(error) => error.without_url(),
        Err(error) => return TransportError::Unusable { host, cause: error.to_string() },
    };
    let root = root_cause(&error);
    let cause = root.to_string();
    let is_tls_mismatch = root.downcast_ref::<rustls::Error>().is_some_and(|error| {
        *error != rustls::Error::AlertReceived(rustls::AlertDescription::InternalError)
    });
    if error.is_builder() || error.is_redirect() || error.is_connect() && is_tls_mismatch {
        TransportError::Unusable { host, cause }
    } else if !error.is_connect() {
        TransportError::Interrupted { host, cause }
    } else if is_metadata {
        TransportError::NoCredentials
    } else {
        TransportError::Connect { host, cause }
    }
}
