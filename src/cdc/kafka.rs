//! The Kafka producer: partitions messages as the Java client does, and retries without limit.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::{Args, ValueEnum};
use futures_util::future::{join_all, try_join_all};
use helenus_client::terminal::read_password;
use helenus_driver::cdc::Location;
use helenus_platform::backoff::{Backoff, retry_delay};
use helenus_platform::clock::{Clock, RealClock};
use helenus_platform::runtime::Runtime;
use helenus_telemetry::{Counter, Registry};
use helenus_tls::ClientTls;
use rskafka::BackoffConfig;
use rskafka::chrono::DateTime;
use rskafka::client::error::{Error, ProtocolError};
use rskafka::client::partition::{Compression, OffsetAt, PartitionClient, UnknownTopicHandling};
use rskafka::client::{ClientBuilder, Credentials, SaslConfig};
use rskafka::record::{Record, RecordAndOffset};

use super::envelope::Message;
use super::error::EventError;
use super::kafka_admin::KafkaAdmin;
use super::skip::{SkipArgs, Undeliverable};
use super::{BridgeArgs, BridgeError, Client, Mode, Result};

pub(super) const CLIENT_ID: &str = "helenus-cdc";
const HEADING: &str = "Kafka options";
/// Half of the broker's default `message.max.bytes`, which limits a record batch.
const REQUEST_BYTES_MAX: usize = 512 << 10;
/// Longer than the 30 seconds for which a broker waits for its replicas.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(40);
const FETCH_BYTES_MAX: i32 = 1 << 20;
const BACKOFF: Backoff = Backoff::up_to(Duration::from_secs(5));

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Mechanism {
    Plain,
    #[value(name = "scram-sha-256")]
    ScramSha256,
    #[value(name = "scram-sha-512")]
    ScramSha512,
}

/// The brokers, the topic, and the credentials and TLS settings for Kafka.
#[derive(Debug, Args)]
#[command(next_help_heading = HEADING)]
pub(super) struct KafkaArgs {
    /// Bootstrap brokers, separated by commas
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', required = true)]
    #[arg(value_parser = parse_broker)]
    brokers: Vec<String>,
    /// Topic, which is created if it does not exist [default: KEYSPACE.TABLE]
    #[arg(long)]
    topic: Option<String>,
    /// Number of partitions of a new topic [default: the broker's num.partitions]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(i32).range(1..))]
    partitions: Option<i32>,
    /// With --mode rows, accept a topic from which Kafka deletes rows by their age or its size
    #[arg(long, requires = "state_dir")]
    allow_retention: bool,
    /// Connect with TLS, trusting the system's certificate authorities by default
    #[arg(long)]
    kafka_tls: bool,
    /// PEM file of the certificate authorities to trust; implies --kafka-tls
    #[arg(long, value_name = "FILE")]
    kafka_ca_file: Option<PathBuf>,
    /// PEM file of a client certificate; implies --kafka-tls
    #[arg(long, value_name = "FILE", requires = "kafka_key_file")]
    kafka_cert_file: Option<PathBuf>,
    /// PEM file of the client certificate's private key
    #[arg(long, value_name = "FILE", requires = "kafka_cert_file")]
    kafka_key_file: Option<PathBuf>,
    /// SASL mechanism
    #[arg(long, value_name = "MECHANISM", ignore_case = true)]
    #[arg(requires_all = ["sasl_username", "sasl_password_file"])]
    sasl_mechanism: Option<Mechanism>,
    /// SASL user name
    #[arg(long, value_name = "NAME", requires = "sasl_mechanism")]
    sasl_username: Option<String>,
    /// File that contains the SASL password
    #[arg(long, value_name = "FILE", requires = "sasl_mechanism")]
    sasl_password_file: Option<PathBuf>,
}

fn parse_broker(text: &str) -> Result<String, &'static str> {
    match text.rsplit_once(':') {
        Some((host, port)) if !host.contains('/') && port.parse::<u16>().is_ok() => Ok(text.into()),
        _ => Err("expected HOST:PORT, such as kafka1:9092"),
    }
}

/// A failed attempt to publish.
#[derive(Debug, thiserror::Error)]
pub(crate) enum KafkaError {
    #[error("{}", describe(.0))]
    Client(Box<Error>),
    #[error("cannot connect to {0}: {1}")]
    Connect(String, std::io::Error),
    #[error("the cluster has no controller")]
    NoController,
    #[error(
        "with cleanup.policy={policy}, Kafka would delete the rows that have not changed for a \
         while. Run `kafka-configs.sh --bootstrap-server {brokers} --alter --topic {topic} \
         --add-config cleanup.policy=compact`, or accept that with --allow-retention"
    )]
    DeletesRows { policy: String, brokers: String, topic: String },
    #[error(
        "cannot check that it is compacted; grant DescribeConfigs on the topic, or skip the check \
         with --allow-retention"
    )]
    SettingsDenied,
    #[error(
        "Kafka compresses its records, and the bridge cannot read those back. Name another topic \
         with --topic, or delete this one. The bridge creates it with compression.type=producer, \
         and publishes every row again"
    )]
    Compressed,
    #[error("the topic has no partitions yet")]
    NoPartitions,
    #[error("no response within {REQUEST_TIMEOUT:?}")]
    Timeout,
    #[error(
        "cannot deliver a signal: {0}. Signals have no key, so the topic must not be compacted"
    )]
    SignalRejected(EventError),
    /// Kafka rejects the first record of a queue, and it may not be skipped.
    #[error(transparent)]
    Rejected(Box<Undeliverable>),
}

/// A record that Kafka has not acknowledged.
#[derive(Clone)]
pub(super) struct PendingRecord {
    record: Record,
    location: Option<Location>,
}

impl PendingRecord {
    /// A record without a key goes to every partition. One without a value is a tombstone.
    pub(super) fn new(
        key: Option<String>,
        value: Option<String>,
        location: Option<Location>,
    ) -> Self {
        let record = Record {
            key: key.map(String::into_bytes),
            value: value.map(String::into_bytes),
            headers: BTreeMap::new(),
            timestamp: DateTime::default(),
        };
        Self { record, location }
    }

    pub(super) fn with_header(mut self, name: String, value: Vec<u8>) -> Self {
        self.record.headers.insert(name, value);
        self
    }
}

impl From<Error> for KafkaError {
    fn from(error: Error) -> Self {
        // rskafka reports a codec that it was built without only as text.
        if error.to_string().contains("Unimplemented compression") {
            return KafkaError::Compressed;
        }
        KafkaError::Client(Box::new(error))
    }
}

impl KafkaError {
    fn is_transient(&self) -> bool {
        match self {
            KafkaError::Client(error) => !is_refused(error) && !is_handshake_failure(error),
            KafkaError::Connect(..)
            | KafkaError::NoController
            | KafkaError::NoPartitions
            | KafkaError::Timeout => true,
            KafkaError::Compressed
            | KafkaError::DeletesRows { .. }
            | KafkaError::SettingsDenied
            | KafkaError::SignalRejected(_)
            | KafkaError::Rejected(_) => false,
        }
    }
}

fn is_refused(error: &Error) -> bool {
    matches!(
        protocol_error(error),
        Some(
            ProtocolError::TopicAuthorizationFailed
                | ProtocolError::ClusterAuthorizationFailed
                | ProtocolError::InvalidTopicException
                | ProtocolError::InvalidConfig
                | ProtocolError::InvalidPartitions
                | ProtocolError::InvalidRecord
                | ProtocolError::PolicyViolation
        )
    )
}

/// rskafka collects the causes of a failed connection in a private type, which exposes only text.
fn is_handshake_failure(error: &Error) -> bool {
    let causes =
        ["Sasl handshake failed: API error", "invalid peer certificate", "received fatal alert"];
    let message = error.to_string();
    causes.iter().any(|cause| message.contains(cause))
}

/// Omits the mention of rskafka's own retries, which are disabled.
fn describe(error: &Error) -> String {
    let message = error.to_string();
    message.rsplit("Retry exceeded deadline. Source: ").next().unwrap_or_default().to_owned()
}

fn protocol_error(error: &Error) -> Option<ProtocolError> {
    if let Error::ServerError { protocol_error, .. } = error { Some(*protocol_error) } else { None }
}

/// Publishes to one topic with `acks=all`.
pub(super) struct Producer {
    admin: KafkaAdmin,
    /// The number of partitions of a new topic, or -1 for the broker's default.
    new_partitions: i32,
    mode: Mode,
    skips: SkipArgs,
    allows_retention: bool,
    tls: Option<Arc<rustls::ClientConfig>>,
    runtime: Arc<dyn Runtime>,
    /// The unacknowledged records of each partition. Empty until the first connection, which fixes
    /// the number of partitions.
    queues: Vec<VecDeque<PendingRecord>>,
    /// The offsets that the last `send` was assigned in each partition.
    appended: Vec<Vec<Range<i64>>>,
    /// A client for each partition, or none while disconnected.
    clients: Vec<PartitionClient>,
    records: Arc<Counter>,
    failures: Arc<Counter>,
}

impl Producer {
    /// Reads the TLS and password files, but does not connect.
    pub(super) fn new(
        client: &Client<'_>,
        bridge: &BridgeArgs,
        registry: &Registry,
        labels: &helenus_telemetry::Labels,
    ) -> Result<Self> {
        let args = &bridge.kafka;
        let tls = ClientTls {
            ca_file: args.kafka_ca_file.clone(),
            certificate_file: args.kafka_cert_file.clone(),
            key_file: args.kafka_key_file.clone(),
        };
        let tls = (args.kafka_tls || tls != ClientTls::default()).then_some(tls);
        let sasl = match (args.sasl_mechanism, &args.sasl_username, &args.sasl_password_file) {
            (Some(mechanism), Some(username), Some(file)) => {
                let credentials = Credentials::new(username.clone(), read_password(file)?);
                Some(match mechanism {
                    Mechanism::Plain => SaslConfig::Plain(credentials),
                    Mechanism::ScramSha256 => SaslConfig::ScramSha256(credentials),
                    Mechanism::ScramSha512 => SaslConfig::ScramSha512(credentials),
                })
            }
            _ => None,
        };
        if matches!(args.sasl_mechanism, Some(Mechanism::Plain)) && tls.is_none() {
            tracing::warn!("SASL PLAIN without --kafka-tls sends the password in clear text");
        }
        let topic = args.topic.clone().unwrap_or_else(|| client.log.to_string());
        let counter = |name, help| registry.counter(name, help, labels.clone());
        Ok(Producer {
            new_partitions: args.partitions.unwrap_or(-1),
            mode: bridge.mode,
            skips: bridge.skips.clone(),
            allows_retention: args.allow_retention,
            tls: tls.as_ref().map(ClientTls::config).transpose()?,
            admin: KafkaAdmin { brokers: args.brokers.clone(), tls, sasl, topic },
            runtime: client.runtime.clone(),
            queues: Vec::new(),
            appended: Vec::new(),
            clients: Vec::new(),
            records: counter("helenus_cdc_kafka_records_total", "Records that Kafka acknowledged"),
            failures: counter("helenus_cdc_kafka_failures_total", "Failed attempts to reach Kafka"),
        })
    }

    /// Returns once each of `messages` is acknowledged or skipped. Connects even if there are none.
    pub(super) async fn send(&mut self, messages: Vec<Message>) -> Result<()> {
        let record =
            |Message { key, value, location }| PendingRecord::new(key, Some(value), location);
        self.send_records(messages.into_iter().map(record).collect()).await
    }

    /// Like [`Self::send`], for records that are not events.
    pub(super) async fn send_records(&mut self, mut records: Vec<PendingRecord>) -> Result<()> {
        self.appended.fill(Vec::new());
        self.retry(async |producer| producer.produce(&mut records).await).await
    }

    pub(super) fn topic(&self) -> &str {
        &self.admin.topic
    }

    /// Returns the offsets that Kafka acknowledged during the last send, for each partition.
    pub(super) fn appended(&self) -> &[Vec<Range<i64>>] {
        &self.appended
    }

    /// Returns the partition of `key`. The producer must have been connected.
    pub(super) fn partition_of(&self, key: &[u8]) -> usize {
        (murmur2(key) & 0x7fff_ffff) as usize % self.queues.len()
    }

    /// Returns the offset after the last record of each partition.
    pub(super) async fn end_offsets(&mut self) -> Result<Vec<i64>> {
        self.retry(async |producer| {
            let requests =
                producer.clients.iter().map(|client| client.get_offset(OffsetAt::Latest));
            Ok(with_timeout(&*producer.runtime, try_join_all(requests)).await??)
        })
        .await
    }

    /// Returns some of the retained records from `offset` on, and the offset to continue at.
    pub(super) async fn fetch(
        &mut self,
        partition: usize,
        offset: i64,
    ) -> Result<(Vec<RecordAndOffset>, i64)> {
        self.retry(async |producer| {
            let request = fetch(&producer.clients[partition], offset);
            with_timeout(&*producer.runtime, request).await?
        })
        .await
    }

    /// Connects if necessary and runs `request`, for as long as their errors are transient.
    async fn retry<T>(
        &mut self,
        mut request: impl AsyncFnMut(&mut Self) -> Result<T, KafkaError>,
    ) -> Result<T> {
        let mut backoff = BACKOFF;
        loop {
            let result = match self.ensure_connected().await {
                Ok(()) => request(self).await,
                Err(error) => Err(error),
            };
            let error = match result {
                Ok(output) => return Ok(output),
                Err(error) if error.is_transient() => error,
                Err(KafkaError::Rejected(event)) => return Err(event.into()),
                Err(cause) => {
                    return Err(BridgeError::Kafka { topic: self.admin.topic.clone(), cause });
                }
            };
            self.clients.clear();
            self.failures.increment();
            let topic = self.topic();
            let error = error.to_string();
            let delay =
                retry_delay!(backoff, warn!(topic, error, "Kafka request failed, retrying"));
            self.runtime.sleep(delay).await;
        }
    }

    /// Returns the locations of the records that a failed [`Self::send`] has left unacknowledged.
    /// Returns `None` if they include one without a location, or if the producer is disconnected.
    pub(super) fn unacknowledged(&self) -> Option<Vec<Location>> {
        if self.clients.is_empty() {
            return None;
        }
        self.queues.iter().flatten().map(|pending| pending.location).collect()
    }

    async fn ensure_connected(&mut self) -> Result<(), KafkaError> {
        if self.clients.is_empty() {
            self.clients = with_timeout(&*self.runtime, Box::pin(self.connect())).await??;
            self.queues.resize_with(self.clients.len(), VecDeque::new);
            self.appended.resize_with(self.clients.len(), Vec::new);
            let partitions = self.clients.len();
            tracing::info!(topic = self.topic(), partitions, "connected to Kafka");
        }
        Ok(())
    }

    async fn produce(&mut self, records: &mut Vec<PendingRecord>) -> Result<(), KafkaError> {
        let timestamp = DateTime::from_timestamp_micros(RealClock::new().wall_micros());
        for mut pending in records.drain(..) {
            pending.record.timestamp = timestamp.unwrap_or_default();
            match pending.record.key.as_ref().map(|key| self.partition_of(key)) {
                Some(partition) => self.queues[partition].push_back(pending),
                None => self.queues.iter_mut().for_each(|queue| queue.push_back(pending.clone())),
            }
        }
        let partitions = self.clients.iter().zip(&mut self.queues).zip(&mut self.appended);
        let runtime = &*self.runtime;
        let records = &*self.records;
        let skips = &self.skips;
        // A request that is abandoned in flight could be appended after later records.
        let drains = partitions.map(|((client, queue), appended)| {
            drain(client, queue, appended, runtime, records, skips)
        });
        join_all(drains).await.into_iter().collect()
    }

    async fn connect(&self) -> Result<Vec<PartitionClient>, KafkaError> {
        // `retry` does the retrying, so that it can log every failure.
        let backoff = BackoffConfig { deadline: Some(Duration::ZERO), ..BackoffConfig::default() };
        let mut builder = ClientBuilder::new(self.admin.brokers.clone())
            .client_id(CLIENT_ID)
            .backoff_config(backoff);
        if let Some(tls) = &self.tls {
            builder = builder.tls_config(tls.clone());
        }
        if let Some(sasl) = &self.admin.sasl {
            builder = builder.sasl_config(sasl.clone());
        }
        let client = builder.build().await?;
        let is_first_connection = self.queues.is_empty();
        let is_rows_mode = matches!(self.mode, Mode::Rows);
        let find = || async {
            let topic =
                client.list_topics().await?.into_iter().find(|t| t.name == self.admin.topic);
            Ok::<_, Error>(topic.map_or(0, |topic| topic.partitions.len()))
        };
        // Rows can be published again, so their topic is also restored if it is deleted meanwhile.
        if (is_first_connection || is_rows_mode) && find().await? == 0 {
            let settings: &[_] = match self.mode {
                Mode::Changes => &[("cleanup.policy", "delete")],
                Mode::Rows => &[("cleanup.policy", "compact"), ("compression.type", "producer")],
            };
            let partitions =
                if is_first_connection { self.new_partitions } else { self.queues.len() as i32 };
            self.admin.create_topic(partitions, settings).await?;
            tracing::info!(topic = self.admin.topic, ?settings, "created the Kafka topic");
        }
        let count = if is_first_connection { find().await? } else { self.queues.len() };
        if count == 0 {
            return Err(KafkaError::NoPartitions);
        }
        if is_rows_mode && !self.allows_retention {
            self.admin.check_settings().await?;
        }
        let open = |partition| {
            client.partition_client(&self.admin.topic, partition, UnknownTopicHandling::Error)
        };
        Ok(try_join_all((0..).take(count).map(open)).await?)
    }
}

async fn with_timeout<F: Future>(
    runtime: &(dyn Runtime + 'static),
    request: F,
) -> Result<F::Output, KafkaError> {
    let output = runtime.timeout(REQUEST_TIMEOUT, request).await;
    output.ok_or(KafkaError::Timeout)
}

async fn fetch(
    client: &PartitionClient,
    offset: i64,
) -> Result<(Vec<RecordAndOffset>, i64), KafkaError> {
    let start = offset.max(client.get_offset(OffsetAt::Earliest).await?);
    if start >= client.get_offset(OffsetAt::Latest).await? {
        return Ok((Vec::new(), start));
    }
    let (records, end) = client.fetch_records(start, 1..FETCH_BYTES_MAX, 0).await?;
    // Compaction can leave a batch without records.
    let next = records.last().map_or(start, |record| record.offset).saturating_add(1);
    Ok((records, next.min(end)))
}

/// Produces the records of `queue` in order, and removes those that are acknowledged or skipped.
async fn drain(
    client: &PartitionClient,
    queue: &mut VecDeque<PendingRecord>,
    appended: &mut Vec<Range<i64>>,
    runtime: &(dyn Runtime + 'static),
    acknowledged: &Counter,
    skips: &SkipArgs,
) -> Result<(), KafkaError> {
    let mut limit = REQUEST_BYTES_MAX;
    while let Some(first) = queue.front() {
        let mut count = 0;
        let mut bytes = 0;
        for PendingRecord { record, .. } in queue.iter() {
            if count > 0 && bytes + record.approximate_size() > limit {
                break;
            }
            count += 1;
            bytes += record.approximate_size();
        }
        let records = queue.range(..count).map(|pending| pending.record.clone()).collect();
        let request = client.produce(records, Compression::NoCompression);
        let error = match with_timeout(runtime, request).await? {
            Ok(offsets) => {
                appended.extend(offsets.first().map(|&first| first..first + count as i64));
                queue.drain(..count);
                acknowledged.add(count as u64);
                continue;
            }
            Err(error) => error,
        };
        let reason = match protocol_error(&error) {
            Some(ProtocolError::MessageTooLarge | ProtocolError::RecordListTooLarge) => {
                EventError::TooLarge { bytes }
            }
            Some(ProtocolError::InvalidRecord) => EventError::InvalidRecord(Box::new(error)),
            _ => return Err(error.into()),
        };
        if count > 1 {
            limit = bytes / 2;
            continue;
        }
        // Without a signal, a downstream copy would keep rows that are gone.
        let Some(key) = &first.record.key else {
            return Err(KafkaError::SignalRejected(reason));
        };
        let key = String::from_utf8_lossy(key).into_owned();
        let event = Undeliverable { location: first.location, key: Some(key), reason };
        skips.skip_or_fail(event).map_err(KafkaError::Rejected)?;
        queue.pop_front();
        limit = REQUEST_BYTES_MAX;
    }
    Ok(())
}

/// The hash of Kafka's default partitioner: 32-bit MurmurHash2 with Kafka's seed.
fn murmur2(data: &[u8]) -> u32 {
    const SEED: u32 = 0x9747_b28c;
    const M: u32 = 0x5bd1_e995;
    let (words, tail) = data.as_chunks();
    let mut hash = SEED ^ data.len() as u32;
    for &word in words {
        let k = u32::from_le_bytes(word).wrapping_mul(M);
        hash = hash.wrapping_mul(M) ^ (k ^ (k >> 24)).wrapping_mul(M);
    }
    if !tail.is_empty() {
        let rest = tail.iter().rev().fold(0, |rest, &byte| rest << 8 | u32::from(byte));
        hash = (hash ^ rest).wrapping_mul(M);
    }
    hash = (hash ^ (hash >> 13)).wrapping_mul(M);
    hash ^ (hash >> 15)
}

#[cfg(test)]
mod tests {
    /// The expected values are those of Kafka's `UtilsTest.testMurmur2`.
    #[test]
    fn murmur2_matches_the_java_client() {
        for (text, hash) in [("21", -973_932_308), ("foobar", -790_332_482), ("abc", 479_470_107)] {
            assert_eq!(super::murmur2(text.as_bytes()).cast_signed(), hash, "{text}");
        }
    }
}
