//! The Kafka producer: partitions messages as the Java client does, and retries without limit.

mod admin;
mod cluster;
mod connection;
mod error;
mod leader;
mod queue;
mod requests;

use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::{Args, ValueEnum};
use futures_util::future::{join_all, try_join_all};
use futures_util::{StreamExt, TryStreamExt, stream};
use helenus_client::terminal::read_password;
use helenus_driver::cdc::Location;
use helenus_platform::backoff::{Backoff, Retry};
use helenus_telemetry::{Counter, Registry};
use helenus_tls::ClientTls;
use parking_lot::Mutex;
use rskafka::client::{Credentials, SaslConfig};
use rskafka::protocol::record::Record;

use super::envelope::Message;
use super::skip::SkipArgs;
use super::{BridgeArgs, BridgeError, Client, Mode, Result};
use cluster::Cluster;
use connection::Connector;
pub(crate) use error::KafkaError;
use leader::Leader;
pub(super) use queue::PendingRecord;
use queue::Queue;

const HEADING: &str = "Kafka options";
/// Limits the handshakes that compete for the CPU within their timeouts.
const CONCURRENT_CONNECTS: usize = 16;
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

/// Publishes to one topic with `acks=all` and idempotence.
pub(super) struct Producer {
    cluster: Cluster,
    /// The number of partitions of a new topic, or -1 for the broker's default.
    new_partitions: i32,
    mode: Mode,
    skips: SkipArgs,
    allows_retention: bool,
    /// A queue for each partition. Empty until the first connection, which fixes their number.
    queues: Vec<Queue>,
    /// The leader of each partition, or none while disconnected.
    leaders: Vec<Leader>,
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
        // Report an unusable file now, instead of with every attempt to connect.
        if let Some(tls) = &tls {
            tls.config()?;
        }
        let topic = args.topic.clone().unwrap_or_else(|| client.log.to_string());
        let counter = |name, help| registry.counter(name, help, labels.clone());
        let connector = Connector {
            tls,
            sasl,
            runtime: client.runtime.clone(),
            throttled_responses: counter(
                "helenus_cdc_kafka_throttled_responses_total",
                "Responses after which a Kafka quota delayed the bridge",
            ),
            tls_networks: Mutex::default(),
        };
        Ok(Producer {
            new_partitions: args.partitions.unwrap_or(-1),
            mode: bridge.mode,
            skips: bridge.skips.clone(),
            allows_retention: args.allow_retention,
            cluster: Cluster::new(connector, args.brokers.clone(), topic),
            queues: Vec::new(),
            leaders: Vec::new(),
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
        for queue in &mut self.queues {
            queue.appended.clear();
        }
        self.retry(async |producer| producer.produce(&mut records).await).await
    }

    pub(super) fn topic(&self) -> &str {
        &self.cluster.topic
    }

    /// Returns the offsets that Kafka acknowledged during the last send, for each partition.
    pub(super) fn appended(&self) -> impl Iterator<Item = &[Range<i64>]> {
        self.queues.iter().map(|queue| queue.appended.as_slice())
    }

    /// Returns the partition of `key`. The producer must have been connected.
    pub(super) fn partition_of(&self, key: &[u8]) -> usize {
        (murmur2(key) & 0x7fff_ffff) as usize % self.queues.len()
    }

    /// Returns the offset after the last record of each partition.
    pub(super) async fn end_offsets(&mut self) -> Result<Vec<i64>> {
        self.retry(async |producer| {
            try_join_all(producer.leaders.iter_mut().map(Leader::end_offset)).await
        })
        .await
    }

    /// Returns some retained records from `offset` on, by offset, and the offset to continue at.
    pub(super) async fn fetch(
        &mut self,
        partition: usize,
        offset: i64,
    ) -> Result<(Vec<(i64, Record)>, i64)> {
        self.retry(async |producer| producer.leaders[partition].fetch(offset).await).await
    }

    /// Makes a compacted topic keep its tombstones for long enough that a consumer can pause.
    pub(super) async fn retain_tombstones(&mut self) -> Result<()> {
        let result = self.retry(async |producer| producer.cluster.retain_tombstones().await).await;
        match result {
            Err(BridgeError::Kafka { cause: KafkaError::SettingsDenied, .. })
                if self.allows_retention =>
            {
                Ok(())
            }
            result => result,
        }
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
                    return Err(BridgeError::Kafka { topic: self.topic().to_owned(), cause });
                }
            };
            self.leaders.clear();
            self.failures.increment();
            let topic = self.topic();
            let error = error.to_string();
            let Retry { delay, is_log_due } = backoff.record_failure();
            if is_log_due {
                tracing::warn!(retry_in = ?delay, topic, error, "Kafka request failed, retrying");
            }
            self.cluster.connector.runtime.sleep(delay).await;
        }
    }

    /// Returns the locations of the records that a failed [`Self::send`] has left unacknowledged.
    /// Returns `None` if they include one without a location, or if the producer is disconnected.
    pub(super) fn unacknowledged(&self) -> Option<Vec<Location>> {
        if self.leaders.is_empty() {
            return None;
        }
        self.queues.iter().flat_map(|queue| &queue.records).map(|record| record.location).collect()
    }

    async fn ensure_connected(&mut self) -> Result<(), KafkaError> {
        if self.leaders.is_empty() {
            self.leaders = Box::pin(self.connect()).await?;
            let partitions = self.leaders.len();
            self.queues.resize_with(partitions, Queue::default);
            tracing::info!(topic = self.topic(), partitions, "connected to Kafka");
        }
        Ok(())
    }

    async fn produce(&mut self, records: &mut Vec<PendingRecord>) -> Result<(), KafkaError> {
        for record in records.drain(..) {
            if let Some(key) = &record.key {
                let partition = self.partition_of(key.as_bytes());
                self.queues[partition].records.push_back(record);
                continue;
            }
            for queue in &mut self.queues {
                queue.records.push_back(record.clone());
            }
        }
        let partitions = self.queues.iter_mut().zip(&mut self.leaders);
        // A request that is abandoned in flight could be appended after later records.
        let drains =
            partitions.map(|(queue, leader)| queue.drain(leader, &self.records, &self.skips));
        join_all(drains).await.into_iter().collect()
    }

    async fn connect(&mut self) -> Result<Vec<Leader>, KafkaError> {
        let is_first_connection = self.queues.is_empty();
        let is_rows_mode = matches!(self.mode, Mode::Rows);
        let mut metadata = self.cluster.metadata().await?;
        // Rows can be published again, so their topic is also restored if it is deleted meanwhile.
        if (is_first_connection || is_rows_mode) && metadata.partition_count() == 0 {
            let partitions =
                if is_first_connection { self.new_partitions } else { self.queues.len() as i32 };
            self.cluster.create_topic(&metadata, partitions, self.mode).await?;
            metadata = self.cluster.metadata().await?;
        }
        if metadata.partition_count() == 0 {
            return Err(KafkaError::NoPartitions);
        }
        if is_rows_mode && !self.allows_retention {
            self.cluster.check_settings(&mut metadata.connection).await?;
        }
        if !is_rows_mode && is_first_connection {
            self.cluster.check_keeps_changes(&mut metadata.connection).await?;
        }
        let count =
            if is_first_connection { metadata.partition_count() } else { self.queues.len() };
        let connect = |partition| Leader::connect(&self.cluster, &metadata, partition);
        let connects = stream::iter((0..).take(count).map(connect));
        connects.buffered(CONCURRENT_CONNECTS).try_collect().await
    }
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
