//! Finds a broker that responds, and through it the controller and the leaders of the topic.

use rskafka::client::error::ProtocolError;
use rskafka::protocol::messages::{
    MetadataRequest, MetadataRequestTopic, MetadataResponse, MetadataResponseBroker,
};
use rskafka::protocol::primitives::{Boolean, Int32, String_};

use super::connection::{Connection, Connector};
use super::error::KafkaError;

/// The brokers that can be asked about one topic.
pub(super) struct Cluster {
    pub(super) connector: Connector,
    pub(super) bootstrap_brokers: Vec<String>,
    pub(super) topic: String,
    /// Its brokers keep the cluster reachable while all bootstrap brokers are down.
    last_metadata: Option<MetadataResponse>,
    lookups: usize,
}

/// One broker's knowledge of the cluster and the topic.
pub(super) struct Metadata {
    /// The connection to that broker.
    pub(super) connection: Connection,
    response: MetadataResponse,
}

impl Cluster {
    pub(super) fn new(connector: Connector, bootstrap_brokers: Vec<String>, topic: String) -> Self {
        Self { connector, bootstrap_brokers, topic, last_metadata: None, lookups: 0 }
    }

    /// Returns the metadata of the first broker that responds.
    pub(super) async fn metadata(&mut self) -> Result<Metadata, KafkaError> {
        let mut brokers = self.bootstrap_brokers.clone();
        for broker in self.last_metadata.iter().flat_map(|metadata| &metadata.brokers) {
            let address = address(broker);
            if !brokers.contains(&address) {
                brokers.push(address);
            }
        }
        // Otherwise a broker that is cut off from the controller could give stale leaders forever.
        let first = self.lookups % brokers.len();
        brokers.rotate_left(first);
        self.lookups += 1;
        let attempts = brokers.iter().map(|broker| self.ask(broker));
        let metadata = self.connector.race(attempts).await?;
        self.last_metadata = Some(metadata.response.clone());
        Ok(metadata)
    }

    async fn ask(&self, broker: &String) -> Result<Metadata, KafkaError> {
        let request = MetadataRequest {
            topics: Some(vec![MetadataRequestTopic { name: String_(self.topic.clone()) }]),
            // The broker would create the topic without the bridge's settings.
            allow_auto_topic_creation: Some(Boolean(false)),
        };
        let mut connection = self.connector.connect(broker).await?;
        let response = connection.request(request).await?;
        if let Some(last) = &self.last_metadata
            && last.cluster_id != response.cluster_id
            && !self.bootstrap_brokers.contains(broker)
        {
            return Err(KafkaError::OtherCluster(broker.clone()));
        }
        let topic = response.topics.first().ok_or(KafkaError::IncompleteResponse)?;
        if topic.error != Some(ProtocolError::UnknownTopicOrPartition) {
            KafkaError::check(topic.error, None)?;
        }
        Ok(Metadata { connection, response })
    }
}

impl Metadata {
    pub(super) fn broker_count(&self) -> usize {
        self.response.brokers.len()
    }

    /// Returns 0 if the topic does not exist.
    pub(super) fn partition_count(&self) -> usize {
        self.response.topics.iter().map(|topic| topic.partitions.len()).sum()
    }

    pub(super) fn controller(&self) -> Result<String, KafkaError> {
        let address = self.response.controller_id.and_then(|id| self.address_of(id));
        address.ok_or(KafkaError::NoController)
    }

    pub(super) fn leader(&self, index: i32) -> Result<String, KafkaError> {
        let mut partitions = self.response.topics.iter().flat_map(|topic| &topic.partitions);
        let partition = partitions.find(|partition| partition.partition_index.0 == index);
        let address = partition.and_then(|partition| self.address_of(partition.leader_id));
        address.ok_or(KafkaError::NoLeader(index))
    }

    fn address_of(&self, id: Int32) -> Option<String> {
        self.response.brokers.iter().find(|broker| broker.node_id == id).map(address)
    }
}

fn address(broker: &MetadataResponseBroker) -> String {
    format!("{}:{}", broker.host.0, broker.port.0)
}
