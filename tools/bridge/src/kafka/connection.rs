//! A connection to one broker, with timeouts and throttling.
//!
//! Only rskafka's protocol layer is used, which provides the framing, the version negotiation and
//! SASL. Its client sends an accepted batch again if the response is throttled, waits for a silent
//! broker without limit, and has neither idempotence nor topic settings.

use std::collections::BTreeMap;
use std::io::{self, Cursor};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use helenus_platform::net::{Network, TokioIo, TokioNetwork};
use helenus_platform::runtime::{BoxFuture, Runtime};
use helenus_telemetry::Counter;
use helenus_tls::ClientTls;
use parking_lot::Mutex;
use rskafka::SaslError;
use rskafka::client::SaslConfig;
use rskafka::messenger::Messenger;
use rskafka::protocol::messages::{ReadVersionedType, RequestBody, WriteVersionedType};
use rskafka::protocol::primitives::Int32;

use super::error::KafkaError;

const CLIENT_ID: &str = "helenus-cdc";
const RESPONSE_BYTES_MAX: usize = 100 << 20;
/// The time for which a broker may wait for its replicas, or for a topic to be created.
pub(super) const BROKER_TIMEOUT_MILLIS: i32 = 30_000;
/// Longer than [`BROKER_TIMEOUT_MILLIS`].
const REQUEST_TIMEOUT: Duration = Duration::from_secs(40);
/// Includes TLS and SASL, like the Java client's `socket.connection.setup.timeout.ms`.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The head start of each attempt to connect over the next one, as in RFC 8305.
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// Opens connections.
pub(super) struct Connector {
    pub(super) tls: Option<ClientTls>,
    pub(super) sasl: Option<SaslConfig>,
    pub(super) runtime: Arc<dyn Runtime>,
    pub(super) throttled_responses: Arc<Counter>,
    /// By host name. Each partition has a connection, and loading the certificates is slow.
    pub(super) tls_networks: Mutex<BTreeMap<String, Arc<dyn Network>>>,
}

impl Connector {
    /// Connects to the first address of `broker`, a `HOST:PORT`, that completes the handshake.
    pub(super) async fn connect(&self, broker: &str) -> Result<Connection, KafkaError> {
        let attempt = async {
            let (network, addresses) =
                self.resolve(broker).await.map_err(|cause| connect_error(broker, cause))?;
            let attempts =
                addresses.into_iter().map(|address| self.handshake(broker, &*network, address));
            self.race(attempts).await
        };
        let messenger = with_timeout(&self.runtime, broker, CONNECT_TIMEOUT, attempt).await??;
        Ok(Connection {
            broker: broker.to_owned(),
            messenger,
            runtime: self.runtime.clone(),
            throttle: None,
            throttled_responses: self.throttled_responses.clone(),
        })
    }

    /// Starts `attempts`, of which there must be at least one, in turn. Returns the first success.
    ///
    /// If all fail, a permanent error takes precedence, so that a broker that is down does not
    /// conceal a wrong password.
    pub(super) async fn race<T>(
        &self,
        attempts: impl Iterator<Item = impl Future<Output = Result<T, KafkaError>>>,
    ) -> Result<T, KafkaError> {
        let mut running = FuturesUnordered::new();
        for (index, attempt) in (0..).zip(attempts) {
            running.push(async move {
                self.runtime.sleep(ATTEMPT_DELAY * index).await;
                attempt.await
            });
        }
        let mut errors = Vec::new();
        while let Some(result) = running.next().await {
            match result {
                Ok(output) => return Ok(output),
                Err(error) => errors.push(error),
            }
        }
        let permanent = errors.iter().position(|error| !error.is_transient());
        Err(errors.swap_remove(permanent.unwrap_or(0)))
    }

    async fn resolve(&self, broker: &str) -> io::Result<(Arc<dyn Network>, Vec<SocketAddr>)> {
        let (host, port) = broker.rsplit_once(':').ok_or(io::ErrorKind::InvalidInput)?;
        let host = host.trim_matches(['[', ']']);
        let port: u16 = port.parse().map_err(io::Error::other)?;
        let network = self.network(host)?;
        let addresses = TokioNetwork.resolve(host.to_owned()).await?;
        if addresses.is_empty() {
            return Err(io::ErrorKind::AddrNotAvailable.into());
        }
        Ok((network, addresses.into_iter().map(|address| (address, port).into()).collect()))
    }

    fn network(&self, host: &str) -> io::Result<Arc<dyn Network>> {
        let Some(tls) = &self.tls else { return Ok(Arc::new(TokioNetwork)) };
        let mut networks = self.tls_networks.lock();
        if let Some(network) = networks.get(host) {
            return Ok(network.clone());
        }
        let network = tls.network(Arc::new(TokioNetwork), Some(host)).map_err(io::Error::other)?;
        networks.insert(host.to_owned(), network.clone());
        Ok(network)
    }

    async fn handshake(
        &self,
        broker: &str,
        network: &dyn Network,
        address: SocketAddr,
    ) -> Result<Messenger<TokioIo>, KafkaError> {
        let stream =
            network.connect(address).await.map_err(|cause| connect_error(broker, cause))?;
        let mut messenger = Messenger::new(TokioIo(stream), RESPONSE_BYTES_MAX, CLIENT_ID.into());
        messenger.sync_versions().await.map_err(|cause| connect_error(broker, cause))?;
        let Some(sasl) = &self.sasl else { return Ok(messenger) };
        match messenger.do_sasl(sasl.clone()).await {
            Ok(()) => Ok(messenger),
            Err(SaslError::ApiError(code)) => {
                Err(KafkaError::Login { broker: broker.to_owned(), code })
            }
            Err(cause) => Err(connect_error(broker, cause)),
        }
    }
}

/// Has one request in flight at a time.
pub(super) struct Connection {
    broker: String,
    messenger: Messenger<TokioIo>,
    runtime: Arc<dyn Runtime>,
    /// Completes when the broker reads from this connection again.
    throttle: Option<BoxFuture<'static, ()>>,
    throttled_responses: Arc<Counter>,
}

impl Connection {
    pub(super) async fn request<R>(&mut self, request: R) -> Result<R::ResponseBody, KafkaError>
    where
        R: RequestBody + Send + WriteVersionedType<Vec<u8>>,
        R::ResponseBody: ReadVersionedType<Cursor<Vec<u8>>>,
    {
        // A quota can delay a request by more than its timeout, which therefore starts afterwards.
        if let Some(throttle) = &mut self.throttle {
            throttle.await;
            self.throttle = None;
        }
        let response = self.messenger.request(request);
        match with_timeout(&self.runtime, &self.broker, REQUEST_TIMEOUT, response).await? {
            Ok(response) => Ok(response),
            // rskafka reports a codec that it was built without only as text.
            Err(cause) if cause.to_string().contains("Unimplemented compression") => {
                Err(KafkaError::Compressed)
            }
            Err(cause) => Err(KafkaError::Request { broker: self.broker.clone(), cause }),
        }
    }

    /// Delays the next request by the `throttle_time_ms` of a response (KIP-219).
    pub(super) fn throttle(&mut self, millis: Option<Int32>) {
        if let Some(Int32(millis @ 1..)) = millis {
            let delay = Duration::from_millis(millis.unsigned_abs().into());
            self.throttled_responses.increment();
            self.throttle = Some(self.runtime.sleep(delay));
        }
    }

    pub(super) fn is_throttled(&self) -> bool {
        self.throttle.is_some()
    }
}

fn connect_error(
    broker: &str,
    cause: impl std::error::Error + Send + Sync + 'static,
) -> KafkaError {
    KafkaError::Connect { broker: broker.to_owned(), cause: Box::new(cause) }
}

async fn with_timeout<F: Future>(
    runtime: &Arc<dyn Runtime>,
    broker: &str,
    timeout: Duration,
    future: F,
) -> Result<F::Output, KafkaError> {
    let output = runtime.timeout(timeout, future).await;
    output.ok_or_else(|| KafkaError::Timeout { broker: broker.to_owned(), timeout })
}
