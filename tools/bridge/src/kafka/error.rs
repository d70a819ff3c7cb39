//! The errors of the Kafka client, and which of them a retry can fix.

use std::time::Duration;

use rskafka::client::error::{ProtocolError, RequestError};

use crate::error::EventError;
use crate::skip::Undeliverable;

/// A failed attempt to publish.
#[derive(Debug, thiserror::Error)]
pub(crate) enum KafkaError {
    #[error("cannot connect to {broker}: {cause}")]
    Connect { broker: String, cause: Box<dyn std::error::Error + Send + Sync> },
    #[error("{broker} refuses the login with {code}; check the --sasl options")]
    Login { broker: String, code: ProtocolError },
    #[error("a request to {broker} failed: {cause}")]
    Request { broker: String, cause: RequestError },
    #[error("no response from {broker} within {timeout:?}")]
    Timeout { broker: String, timeout: Duration },
    #[error("Kafka responds with {code}{}", detail(.message.as_deref()))]
    Server { code: ProtocolError, message: Option<String> },
    #[error("Kafka's response omits the topic or the partition")]
    IncompleteResponse,
    #[error("{0} now belongs to another Kafka cluster")]
    OtherCluster(String),
    #[error("the cluster has no controller")]
    NoController,
    #[error("the topic has no partitions yet")]
    NoPartitions,
    #[error("partition {0} has no leader")]
    NoLeader(i32),
    #[error(
        "with cleanup.policy={policy}, Kafka would delete the rows that have not changed for a \
         while. Run `kafka-configs.sh --bootstrap-server {brokers} --alter --topic {topic} \
         --add-config cleanup.policy=compact`, or accept that with --allow-retention"
    )]
    DeletesRows { policy: String, brokers: String, topic: String },
    #[error(
        "it is compacted, so Kafka would discard all but the last change of each row. Publish whole \
         rows with --mode rows, or run `kafka-configs.sh --bootstrap-server {brokers} --alter \
         --topic {topic} --add-config cleanup.policy=delete`"
    )]
    CompactsChanges { brokers: String, topic: String },
    #[error(
        "with delete.retention.ms={current}, a consumer that pauses for longer would keep deleted \
         rows, and the bridge cannot raise it ({cause}). Grant AlterConfigs on the topic, or run \
         `kafka-configs.sh --bootstrap-server {brokers} --alter --topic {topic} --add-config \
         delete.retention.ms={wanted}`"
    )]
    DropsTombstones {
        current: u64,
        wanted: u64,
        brokers: String,
        topic: String,
        cause: Box<KafkaError>,
    },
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
    #[error(
        "cannot deliver a signal: {0}. Signals have no key, so the topic must not be compacted"
    )]
    SignalRejected(EventError),
    /// Kafka rejects the first record of a queue, and it may not be skipped.
    #[error(transparent)]
    Rejected(Box<Undeliverable>),
}

impl KafkaError {
    /// Turns the error code of a response into a result.
    pub(super) fn check(code: Option<ProtocolError>, message: Option<String>) -> Result<(), Self> {
        match code {
            Some(code) => Err(KafkaError::Server { code, message }),
            None => Ok(()),
        }
    }

    pub(super) fn code(&self) -> Option<ProtocolError> {
        if let KafkaError::Server { code, .. } = self { Some(*code) } else { None }
    }

    pub(super) fn is_transient(&self) -> bool {
        match self {
            KafkaError::Server { code, .. } => !is_refusal(*code),
            KafkaError::Connect { cause, .. } => !is_tls_refusal(&cause.to_string()),
            KafkaError::Request { cause, .. } => {
                !matches!(cause, RequestError::NoVersionMatch { .. })
            }
            KafkaError::IncompleteResponse
            | KafkaError::NoController
            | KafkaError::NoLeader(_)
            | KafkaError::NoPartitions
            | KafkaError::OtherCluster(_)
            | KafkaError::Timeout { .. } => true,
            KafkaError::CompactsChanges { .. }
            | KafkaError::Compressed
            | KafkaError::DeletesRows { .. }
            | KafkaError::DropsTombstones { .. }
            | KafkaError::Login { .. }
            | KafkaError::SettingsDenied
            | KafkaError::SignalRejected(_)
            | KafkaError::Rejected(_) => false,
        }
    }
}

fn detail(message: Option<&str>) -> String {
    message.map(|message| format!(": {message}")).unwrap_or_default()
}

fn is_refusal(code: ProtocolError) -> bool {
    matches!(
        code,
        ProtocolError::TopicAuthorizationFailed
            | ProtocolError::ClusterAuthorizationFailed
            | ProtocolError::InvalidTopicException
            | ProtocolError::InvalidConfig
            | ProtocolError::InvalidPartitions
            | ProtocolError::InvalidRecord
            | ProtocolError::InvalidRequest
            | ProtocolError::PolicyViolation
    )
}

/// `helenus-tls` reports a rejected certificate and a fatal alert only as text.
fn is_tls_refusal(message: &str) -> bool {
    let causes = [
        "rejected the peer's TLS certificate",
        "rejected the local TLS certificate",
        "requires a TLS client certificate",
        "received fatal alert",
    ];
    causes.iter().any(|cause| message.contains(cause))
}
