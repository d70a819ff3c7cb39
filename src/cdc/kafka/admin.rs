//! Creates a topic with settings, and reads the settings of a topic.
//!
//! rskafka's client can do neither, so this module sends the requests over rskafka's protocol
//! layer, which provides the framing, the version negotiation and SASL.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::sync::Arc;

use futures_util::future::select_ok;
use helenus_platform::net::{Network, TokioIo, TokioNetwork};
use helenus_tls::ClientTls;
use rskafka::ConnectionError;
use rskafka::client::SaslConfig;
use rskafka::client::error::{Error, ProtocolError, RequestContext};
use rskafka::messenger::Messenger;
use rskafka::protocol::api_key::ApiKey;
use rskafka::protocol::api_version::{ApiVersion, ApiVersionRange};
use rskafka::protocol::messages::{
    CreateTopicConfig, CreateTopicRequest, CreateTopicsRequest, MetadataRequest,
    ReadVersionedError, ReadVersionedType, RequestBody, WriteVersionedError, WriteVersionedType,
};
use rskafka::protocol::primitives::{Array, Boolean, Int8, Int16, Int32, NullableString, String_};
use rskafka::protocol::traits::{ReadType, WriteType};

use crate::cdc::kafka::{CLIENT_ID, KafkaError};

const CREATE_TOPIC_TIMEOUT_MILLIS: i32 = 30_000;
const RESPONSE_BYTES_MAX: usize = 1 << 20;
const TOPIC_RESOURCE: i8 = 2;

/// Opens a connection for each request, since requests are rare.
pub(super) struct KafkaAdmin {
    pub(super) brokers: Vec<String>,
    pub(super) tls: Option<ClientTls>,
    pub(super) sasl: Option<SaslConfig>,
    pub(super) topic: String,
}

impl KafkaAdmin {
    /// Creates the topic with the broker's default replication factor.
    pub(super) async fn create_topic(
        &self,
        partitions: i32,
        settings: &[(&str, &str)],
    ) -> Result<(), KafkaError> {
        let config = |&(name, value): &(&str, &str)| CreateTopicConfig {
            name: String_(name.to_owned()),
            value: NullableString(Some(value.to_owned())),
            tagged_fields: None,
        };
        let topic = CreateTopicRequest {
            name: String_(self.topic.clone()),
            num_partitions: Int32(partitions),
            replication_factor: Int16(-1),
            assignments: Vec::new(),
            configs: settings.iter().map(config).collect(),
            tagged_fields: None,
        };
        let request = CreateTopicsRequest {
            topics: vec![topic],
            timeout_ms: Int32(CREATE_TOPIC_TIMEOUT_MILLIS),
            validate_only: None,
            tagged_fields: None,
        };
        let controller = self.connect_to_controller().await?;
        for result in controller.request(request).await.map_err(Error::from)?.topics {
            self.check(result.error, result.error_message.and_then(|message| message.0))?;
        }
        Ok(())
    }

    /// Fails if the topic's settings let Kafka delete the last record of a key, or compress it.
    pub(super) async fn check_settings(&self) -> Result<(), KafkaError> {
        let broker = self.connect_to_any().await?;
        let response = broker.request(DescribeConfigs(&self.topic)).await.map_err(Error::from)?;
        if response.error == Some(ProtocolError::TopicAuthorizationFailed) {
            return Err(KafkaError::SettingsDenied);
        }
        self.check(response.error, response.message)?;
        let setting = |name: &str| response.settings.get(name).map_or("", String::as_str);
        let policy = setting("cleanup.policy");
        let is_unlimited = setting("retention.ms") == "-1" && setting("retention.bytes") == "-1";
        if policy.contains("delete") && !is_unlimited {
            return Err(KafkaError::DeletesRows {
                policy: policy.to_owned(),
                brokers: self.brokers.join(","),
                topic: self.topic.clone(),
            });
        }
        if !matches!(setting("compression.type"), "producer" | "uncompressed" | "") {
            return Err(KafkaError::Compressed);
        }
        Ok(())
    }

    fn check(
        &self,
        error: Option<ProtocolError>,
        error_message: Option<String>,
    ) -> Result<(), KafkaError> {
        let Some(protocol_error) = error else { return Ok(()) };
        Err(KafkaError::from(Error::ServerError {
            protocol_error,
            error_message,
            request: RequestContext::Topic(self.topic.clone()),
            response: None,
            is_virtual: false,
        }))
    }

    /// In a cluster with ZooKeeper, only the controller creates topics.
    async fn connect_to_controller(&self) -> Result<Messenger<TokioIo>, KafkaError> {
        let request = MetadataRequest { topics: Some(Vec::new()), allow_auto_topic_creation: None };
        let metadata = self.connect_to_any().await?.request(request).await.map_err(Error::from)?;
        let controller =
            metadata.brokers.iter().find(|broker| Some(broker.node_id) == metadata.controller_id);
        let controller = controller.ok_or(KafkaError::NoController)?;
        self.connect(&format!("{}:{}", controller.host.0, controller.port.0)).await
    }

    /// Tries all brokers at once, so that one that hangs does not matter.
    async fn connect_to_any(&self) -> Result<Messenger<TokioIo>, KafkaError> {
        let attempts = self.brokers.iter().map(|broker| Box::pin(self.connect(broker)));
        Ok(select_ok(attempts).await?.0)
    }

    async fn connect(&self, broker: &str) -> Result<Messenger<TokioIo>, KafkaError> {
        let stream = self.open_stream(broker).await;
        let stream = stream.map_err(|error| KafkaError::Connect(broker.to_owned(), error))?;
        let mut messenger = Messenger::new(stream, RESPONSE_BYTES_MAX, CLIENT_ID.into());
        messenger.sync_versions().await.map_err(connection_error)?;
        if let Some(sasl) = &self.sasl {
            messenger.do_sasl(sasl.clone()).await.map_err(connection_error)?;
        }
        Ok(messenger)
    }

    async fn open_stream(&self, broker: &str) -> io::Result<TokioIo> {
        let (host, port) = broker.rsplit_once(':').ok_or(io::ErrorKind::InvalidInput)?;
        let host = host.trim_matches(['[', ']']);
        let port: u16 = port.parse().map_err(io::Error::other)?;
        let mut network: Arc<dyn Network> = Arc::new(TokioNetwork);
        if let Some(tls) = &self.tls {
            network = tls.network(network, Some(host)).map_err(io::Error::other)?;
        }
        let mut last_error = io::Error::from(io::ErrorKind::AddrNotAvailable);
        for address in TokioNetwork.resolve(host.to_owned()).await? {
            match network.connect((address, port).into()).await {
                Ok(stream) => return Ok(TokioIo(stream)),
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }
}

fn connection_error(error: impl Into<ConnectionError>) -> KafkaError {
    Error::Connection(error.into()).into()
}

/// Asks for all settings of one topic. Versions 1 and 2 of the request have the same layout.
struct DescribeConfigs<'a>(&'a str);

struct DescribeConfigsResponse {
    error: Option<ProtocolError>,
    message: Option<String>,
    settings: BTreeMap<String, String>,
}

impl RequestBody for DescribeConfigs<'_> {
    type ResponseBody = DescribeConfigsResponse;
    const API_KEY: ApiKey = ApiKey::DescribeConfigs;
    const API_VERSION_RANGE: ApiVersionRange =
        ApiVersionRange::new(ApiVersion(Int16(1)), ApiVersion(Int16(2)));
    const FIRST_TAGGED_FIELD_IN_REQUEST_VERSION: ApiVersion = ApiVersion(Int16(4));
}

impl<W: Write> WriteVersionedType<W> for DescribeConfigs<'_> {
    fn write_versioned(&self, writer: &mut W, _: ApiVersion) -> Result<(), WriteVersionedError> {
        Int32(1).write(writer)?; // The number of resources.
        Int8(TOPIC_RESOURCE).write(writer)?;
        String_(self.0.to_owned()).write(writer)?;
        Array::<String_>(None).write(writer)?; // No filter on the names of the settings.
        Boolean(false).write(writer)?; // No synonyms.
        Ok(())
    }
}

impl<R: Read> ReadVersionedType<R> for DescribeConfigsResponse {
    fn read_versioned(reader: &mut R, _: ApiVersion) -> Result<Self, ReadVersionedError> {
        let _throttle_millis = Int32::read(reader)?;
        let _resource_count = Int32::read(reader)?;
        let error = ProtocolError::new(Int16::read(reader)?.0);
        let message = NullableString::read(reader)?.0;
        let _resource_type = Int8::read(reader)?;
        let _topic = String_::read(reader)?;
        let mut settings = BTreeMap::new();
        for _ in 0..Int32::read(reader)?.0 {
            let name = String_::read(reader)?.0;
            let value = NullableString::read(reader)?.0;
            let _is_read_only = Boolean::read(reader)?;
            let _source = Int8::read(reader)?;
            let _is_sensitive = Boolean::read(reader)?;
            for _synonym in 0..Int32::read(reader)?.0 {
                let _name = String_::read(reader)?;
                let _value = NullableString::read(reader)?;
                let _source = Int8::read(reader)?;
            }
            settings.insert(name, value.unwrap_or_default());
        }
        Ok(Self { error, message, settings })
    }
}
