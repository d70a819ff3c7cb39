//! The requests of Kafka's protocol that rskafka lacks.

use std::io::{Read, Write};

use rskafka::client::error::ProtocolError;
use rskafka::protocol::api_key::ApiKey;
use rskafka::protocol::api_version::{ApiVersion, ApiVersionRange};
use rskafka::protocol::messages::{
    ReadVersionedError, ReadVersionedType, RequestBody, WriteVersionedError, WriteVersionedType,
};
use rskafka::protocol::primitives::{
    Array, Boolean, Int8, Int16, Int32, Int64, NullableString, String_,
};
use rskafka::protocol::traits::{ReadType, WriteType};

const TOPIC_RESOURCE: i8 = 2;
const TOPIC_CONFIG_SOURCE: i8 = 1;
const SET_OPERATION: i8 = 0;

/// The outcome of a request about the settings of one topic.
pub(super) struct Status {
    pub(super) error: Option<ProtocolError>,
    pub(super) message: Option<String>,
}

impl<R: Read> ReadVersionedType<R> for Status {
    fn read_versioned(reader: &mut R, _: ApiVersion) -> Result<Self, ReadVersionedError> {
        let _throttle_millis = Int32::read(reader)?;
        let _resource_count = Int32::read(reader)?;
        let error = ProtocolError::new(Int16::read(reader)?.0);
        let message = NullableString::read(reader)?.0;
        let _resource_type = Int8::read(reader)?;
        let _topic = String_::read(reader)?;
        Ok(Self { error, message })
    }
}

/// Asks for all settings of one topic. Versions 1 and 2 of the request have the same layout.
pub(super) struct DescribeConfigs<'a>(pub(super) &'a str);

pub(super) struct DescribeConfigsResponse {
    pub(super) status: Status,
    pub(super) settings: Vec<Setting>,
}

pub(super) struct Setting {
    pub(super) name: String,
    pub(super) value: String,
    /// Whether the topic has its own value, instead of the broker's default.
    pub(super) is_explicit: bool,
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
    fn read_versioned(reader: &mut R, version: ApiVersion) -> Result<Self, ReadVersionedError> {
        let status = Status::read_versioned(reader, version)?;
        let mut settings = Vec::new();
        for _ in 0..Int32::read(reader)?.0 {
            let name = String_::read(reader)?.0;
            let value = NullableString::read(reader)?.0.unwrap_or_default();
            let _is_read_only = Boolean::read(reader)?;
            let is_explicit = Int8::read(reader)?.0 == TOPIC_CONFIG_SOURCE;
            let _is_sensitive = Boolean::read(reader)?;
            for _synonym in 0..Int32::read(reader)?.0 {
                let _name = String_::read(reader)?;
                let _value = NullableString::read(reader)?;
                let _source = Int8::read(reader)?;
            }
            settings.push(Setting { name, value, is_explicit });
        }
        Ok(Self { status, settings })
    }
}

/// Changes one setting of a topic, and leaves the others as they are.
pub(super) struct IncrementalAlterConfigs<'a> {
    pub(super) topic: &'a str,
    pub(super) name: &'a str,
    pub(super) value: String,
}

impl RequestBody for IncrementalAlterConfigs<'_> {
    type ResponseBody = Status;
    const API_KEY: ApiKey = ApiKey::IncrementalAlterConfigs;
    const API_VERSION_RANGE: ApiVersionRange =
        ApiVersionRange::new(ApiVersion(Int16(0)), ApiVersion(Int16(0)));
    const FIRST_TAGGED_FIELD_IN_REQUEST_VERSION: ApiVersion = ApiVersion(Int16(1));
}

impl<W: Write> WriteVersionedType<W> for IncrementalAlterConfigs<'_> {
    fn write_versioned(&self, writer: &mut W, _: ApiVersion) -> Result<(), WriteVersionedError> {
        Int32(1).write(writer)?; // The number of resources.
        Int8(TOPIC_RESOURCE).write(writer)?;
        String_(self.topic.to_owned()).write(writer)?;
        Int32(1).write(writer)?; // The number of settings.
        String_(self.name.to_owned()).write(writer)?;
        Int8(SET_OPERATION).write(writer)?;
        NullableString(Some(self.value.clone())).write(writer)?;
        Boolean(false).write(writer)?; // Not a dry run.
        Ok(())
    }
}

/// Asks for the id of an idempotent producer. Versions 0 and 1 have the same layout.
pub(super) struct InitProducerId;

pub(super) struct InitProducerIdResponse {
    pub(super) error: Option<ProtocolError>,
    pub(super) producer_id: i64,
    pub(super) epoch: i16,
}

impl RequestBody for InitProducerId {
    type ResponseBody = InitProducerIdResponse;
    const API_KEY: ApiKey = ApiKey::InitProducerId;
    const API_VERSION_RANGE: ApiVersionRange =
        ApiVersionRange::new(ApiVersion(Int16(0)), ApiVersion(Int16(1)));
    const FIRST_TAGGED_FIELD_IN_REQUEST_VERSION: ApiVersion = ApiVersion(Int16(2));
}

impl<W: Write> WriteVersionedType<W> for InitProducerId {
    fn write_versioned(&self, writer: &mut W, _: ApiVersion) -> Result<(), WriteVersionedError> {
        NullableString(None).write(writer)?; // No transactional id.
        Int32(i32::MAX).write(writer)?; // The timeout of transactions, which is unused.
        Ok(())
    }
}

impl<R: Read> ReadVersionedType<R> for InitProducerIdResponse {
    fn read_versioned(reader: &mut R, _: ApiVersion) -> Result<Self, ReadVersionedError> {
        let _throttle_millis = Int32::read(reader)?;
        let error = ProtocolError::new(Int16::read(reader)?.0);
        let producer_id = Int64::read(reader)?.0;
        let epoch = Int16::read(reader)?.0;
        Ok(Self { error, producer_id, epoch })
    }
}
