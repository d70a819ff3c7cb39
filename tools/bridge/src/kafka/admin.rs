//! Creates the topic, and makes sure that its settings let a consumer keep a correct copy.

use rskafka::client::error::ProtocolError;
use rskafka::protocol::messages::{
    CreateTopicConfig, CreateTopicRequest, CreateTopicResponse, CreateTopicsRequest,
};
use rskafka::protocol::primitives::{Boolean, Int16, Int32, NullableString, String_};

use super::cluster::{Cluster, Metadata};
use super::connection::{BROKER_TIMEOUT_MILLIS, Connection};
use super::error::KafkaError;
use super::requests::{DescribeConfigs, IncrementalAlterConfigs, Setting};
use crate::Mode;

const TOMBSTONE_RETENTION: &str = "delete.retention.ms";
/// A consumer that pauses for longer misses deletions. Kafka's default is one day.
const TOMBSTONE_RETENTION_MILLIS: u64 = 30 * 24 * 60 * 60 * 1000;
/// Kafka's default is 1.
const REPLICATION_FACTOR: usize = 3;

struct NewTopic {
    /// -1 selects the broker's default, here and in `replication_factor`.
    partitions: i32,
    replication_factor: i16,
    settings: Vec<(&'static str, String)>,
}

impl Cluster {
    /// Creates the topic. The broker's defaults apply where they are safer than the bridge's.
    pub(super) async fn create_topic(
        &self,
        metadata: &Metadata,
        partitions: i32,
        mode: Mode,
    ) -> Result<(), KafkaError> {
        let settings = match mode {
            Mode::Changes => vec![("cleanup.policy", "delete".to_owned())],
            Mode::Rows => vec![
                ("cleanup.policy", "compact".to_owned()),
                ("compression.type", "producer".to_owned()),
            ],
        };
        let mut topic = NewTopic { partitions, replication_factor: -1, settings };
        // In a cluster with ZooKeeper, only the controller creates topics.
        let mut controller = self.connector.connect(&metadata.controller()?).await?;

        // A dry run reveals the defaults, if the bridge has the permission DescribeConfigs.
        let dry_run = CreateTopicsRequest {
            validate_only: Some(Boolean(true)),
            ..self.create_request(&topic)
        };
        let defaults = create(&mut controller, dry_run).await?;
        let replicas = metadata.broker_count().min(REPLICATION_FACTOR) as i16;
        topic.replication_factor = replicas.max(defaults.replication_factor.map_or(0, |n| n.0));
        if matches!(mode, Mode::Rows) {
            let config = defaults.configs.iter().find(|c| c.name.0 == TOMBSTONE_RETENTION);
            let default = config.and_then(|config| config.value.0.as_ref()?.parse().ok());
            let millis = TOMBSTONE_RETENTION_MILLIS.max(default.unwrap_or(0));
            topic.settings.push((TOMBSTONE_RETENTION, millis.to_string()));
        }

        create(&mut controller, self.create_request(&topic)).await?;
        let NewTopic { replication_factor, settings, .. } = topic;
        tracing::info!(
            topic = self.topic,
            replication_factor,
            ?settings,
            "created the Kafka topic"
        );
        Ok(())
    }

    fn create_request(&self, topic: &NewTopic) -> CreateTopicsRequest {
        let config = |(name, value): &(&str, String)| CreateTopicConfig {
            name: String_((*name).to_owned()),
            value: NullableString(Some(value.clone())),
            tagged_fields: None,
        };
        let topic = CreateTopicRequest {
            name: String_(self.topic.clone()),
            num_partitions: Int32(topic.partitions),
            replication_factor: Int16(topic.replication_factor),
            assignments: Vec::new(),
            configs: topic.settings.iter().map(config).collect(),
            tagged_fields: None,
        };
        CreateTopicsRequest {
            topics: vec![topic],
            timeout_ms: Int32(BROKER_TIMEOUT_MILLIS),
            validate_only: None,
            tagged_fields: None,
        }
    }

    /// Fails if the topic's settings let Kafka delete the last record of a key, or compress it.
    pub(super) async fn check_settings(&self, broker: &mut Connection) -> Result<(), KafkaError> {
        let settings = self.settings(broker).await?;
        let value = |name| value_of(&settings, name);
        let policy = value("cleanup.policy");
        let is_unlimited = value("retention.ms") == "-1" && value("retention.bytes") == "-1";
        if policy.contains("delete") && !is_unlimited {
            return Err(KafkaError::DeletesRows {
                policy: policy.to_owned(),
                brokers: self.bootstrap_brokers.join(","),
                topic: self.topic.clone(),
            });
        }
        if !matches!(value("compression.type"), "producer" | "uncompressed" | "") {
            return Err(KafkaError::Compressed);
        }
        Ok(())
    }

    /// Fails if Kafka would keep only the last change of each row.
    pub(super) async fn check_keeps_changes(
        &self,
        broker: &mut Connection,
    ) -> Result<(), KafkaError> {
        let topic = self.topic.clone();
        match self.settings(broker).await {
            Ok(settings) if value_of(&settings, "cleanup.policy").contains("compact") => {
                Err(KafkaError::CompactsChanges {
                    brokers: self.bootstrap_brokers.join(","),
                    topic,
                })
            }
            Err(KafkaError::SettingsDenied) => {
                tracing::warn!(topic, "cannot check that the topic is not compacted");
                Ok(())
            }
            other => other.map(drop),
        }
    }

    /// Raises the time for which a compacted topic keeps tombstones, unless somebody has chosen it.
    pub(super) async fn retain_tombstones(&mut self) -> Result<(), KafkaError> {
        let mut broker = self.metadata().await?.connection;
        let settings = self.settings(&mut broker).await?;
        if !value_of(&settings, "cleanup.policy").contains("compact") {
            return Ok(());
        }
        let retention = settings.iter().find(|setting| setting.name == TOMBSTONE_RETENTION);
        // Some servers that speak Kafka's protocol have no such setting.
        let Some(retention) = retention else { return Ok(()) };
        let Ok(current) = retention.value.parse::<u64>() else { return Ok(()) };
        let wanted = TOMBSTONE_RETENTION_MILLIS;
        if current >= wanted {
            return Ok(());
        }
        let topic = self.topic.as_str();
        if retention.is_explicit {
            tracing::warn!(
                topic,
                "the topic sets {TOMBSTONE_RETENTION}={current}; a consumer that pauses for longer \
                 keeps deleted rows"
            );
            return Ok(());
        }
        let request =
            IncrementalAlterConfigs { topic, name: TOMBSTONE_RETENTION, value: wanted.to_string() };
        let response = broker.request(request).await;
        match response.and_then(|status| KafkaError::check(status.error, status.message)) {
            Ok(()) => {
                tracing::info!(topic, "raised {TOMBSTONE_RETENTION} from {current} to {wanted}");
                Ok(())
            }
            Err(error) if error.is_transient() => Err(error),
            Err(cause) => Err(KafkaError::DropsTombstones {
                current,
                wanted,
                brokers: self.bootstrap_brokers.join(","),
                topic: topic.to_owned(),
                cause: Box::new(cause),
            }),
        }
    }

    async fn settings(&self, broker: &mut Connection) -> Result<Vec<Setting>, KafkaError> {
        let response = broker.request(DescribeConfigs(&self.topic)).await?;
        if response.status.error == Some(ProtocolError::TopicAuthorizationFailed) {
            return Err(KafkaError::SettingsDenied);
        }
        KafkaError::check(response.status.error, response.status.message)?;
        Ok(response.settings)
    }
}

async fn create(
    controller: &mut Connection,
    request: CreateTopicsRequest,
) -> Result<CreateTopicResponse, KafkaError> {
    let mut response = controller.request(request).await?;
    let mut topic = response.topics.pop().ok_or(KafkaError::IncompleteResponse)?;
    KafkaError::check(topic.error, topic.error_message.take().and_then(|message| message.0))?;
    Ok(topic)
}

fn value_of<'a>(settings: &'a [Setting], name: &str) -> &'a str {
    settings.iter().find(|setting| setting.name == name).map_or("", |setting| &setting.value)
}
