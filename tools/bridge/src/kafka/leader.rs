//! The requests to the leader of one partition.

use helenus_platform::clock::{Clock, RealClock};
use rskafka::protocol::messages::{
    FetchRequest, FetchRequestPartition, FetchRequestTopic, IsolationLevel, ListOffsetsRequest,
    ListOffsetsRequestPartition, ListOffsetsRequestTopic, NORMAL_CONSUMER, ProduceRequest,
    ProduceRequestPartitionData, ProduceRequestTopicData,
};
use rskafka::protocol::primitives::{Int16, Int32, Int64, NullableString, Records, String_};
use rskafka::protocol::record::{
    ControlBatchOrRecords, Record, RecordBatch, RecordBatchCompression, RecordBatchTimestampType,
};

use super::cluster::{Cluster, Metadata};
use super::connection::{BROKER_TIMEOUT_MILLIS, Connection};
use super::error::KafkaError;
use super::requests::InitProducerId;

const FETCH_BYTES_MAX: i32 = 1 << 20;
const ACKS_ALL: i16 = -1;
/// The timestamps by which `ListOffsets` names the two ends of a partition.
const EARLIEST: i64 = -2;
const LATEST: i64 = -1;

/// Identifies a batch of an idempotent producer, so that Kafka appends it only once (KIP-98).
#[derive(Clone, Copy, PartialEq)]
pub(super) struct Sequence {
    producer_id: i64,
    epoch: i16,
    number: i32,
}

impl Sequence {
    /// That of a producer that is not idempotent.
    const NONE: Self = Self { producer_id: -1, epoch: -1, number: -1 };

    /// Returns the sequence of the batch that follows `records` records.
    pub(super) fn after(self, records: usize) -> Self {
        if self == Self::NONE {
            return self;
        }
        Self { number: self.number.wrapping_add(records as i32) & i32::MAX, ..self }
    }
}

/// A connection to the broker that led a partition when it was opened.
pub(super) struct Leader {
    connection: Connection,
    topic: String,
    partition: i32,
}

impl Leader {
    pub(super) async fn connect(
        cluster: &Cluster,
        metadata: &Metadata,
        partition: i32,
    ) -> Result<Self, KafkaError> {
        let connection = cluster.connector.connect(&metadata.leader(partition)?).await?;
        Ok(Self { connection, topic: cluster.topic.clone(), partition })
    }

    /// Returns the first sequence of a new producer id, or none if Kafka does not grant one.
    pub(super) async fn start_sequence(&mut self) -> Result<Sequence, KafkaError> {
        let result = self.connection.request(InitProducerId).await.and_then(|response| {
            KafkaError::check(response.error, None)?;
            Ok(Sequence { producer_id: response.producer_id, epoch: response.epoch, number: 0 })
        });
        match result {
            Err(error) if !error.is_transient() => {
                tracing::warn!(
                    %error,
                    partition = self.partition,
                    "cannot get a producer id, so a retry may repeat records; grant IdempotentWrite"
                );
                Ok(Sequence::NONE)
            }
            result => result,
        }
    }

    /// Appends `records` on all in-sync replicas, and returns the offset of the first.
    pub(super) async fn produce(
        &mut self,
        records: Vec<Record>,
        sequence: Sequence,
    ) -> Result<i64, KafkaError> {
        let timestamp = RealClock::new().wall_micros() / 1000;
        let batch = RecordBatch {
            base_offset: 0,
            partition_leader_epoch: 0,
            last_offset_delta: records.len() as i32 - 1,
            first_timestamp: timestamp,
            max_timestamp: timestamp,
            producer_id: sequence.producer_id,
            producer_epoch: sequence.epoch,
            base_sequence: sequence.number,
            records: ControlBatchOrRecords::Records(records),
            compression: RecordBatchCompression::NoCompression,
            is_transactional: false,
            timestamp_type: RecordBatchTimestampType::CreateTime,
        };
        let partition = ProduceRequestPartitionData {
            index: Int32(self.partition),
            records: Records(vec![batch]),
        };
        let topic = ProduceRequestTopicData {
            name: String_(self.topic.clone()),
            partition_data: vec![partition],
        };
        let request = ProduceRequest {
            transactional_id: NullableString(None),
            acks: Int16(ACKS_ALL),
            timeout_ms: Int32(BROKER_TIMEOUT_MILLIS),
            topic_data: vec![topic],
        };
        let response = self.connection.request(request).await?;
        // The broker has processed a throttled batch like any other.
        self.connection.throttle(response.throttle_time_ms);
        let partition = only(only(response.responses)?.partition_responses)?;
        KafkaError::check(partition.error, None)?;
        Ok(partition.base_offset.0)
    }

    /// Returns the offset after the last record.
    pub(super) async fn end_offset(&mut self) -> Result<i64, KafkaError> {
        self.offset_at(LATEST).await
    }

    /// Returns some retained records from `offset` on, by offset, and the offset to continue at.
    pub(super) async fn fetch(
        &mut self,
        offset: i64,
    ) -> Result<(Vec<(i64, Record)>, i64), KafkaError> {
        let start = offset.max(self.offset_at(EARLIEST).await?);
        if start >= self.end_offset().await? {
            return Ok((Vec::new(), start));
        }
        let response = loop {
            let response = self.connection.request(self.fetch_request(start)).await?;
            self.connection.throttle(response.throttle_time_ms);
            // A broker withholds the records of a throttled fetch.
            if !response.responses.is_empty() || !self.connection.is_throttled() {
                break response;
            }
        };
        let partition = only(only(response.responses)?.partitions)?;
        KafkaError::check(partition.error_code, None)?;
        let mut records = Vec::new();
        for batch in partition.records.0 {
            let ControlBatchOrRecords::Records(batch_records) = batch.records else { continue };
            for record in batch_records {
                let offset = batch.base_offset.saturating_add(record.offset_delta.into());
                // A response starts with a whole batch.
                if offset >= start {
                    records.push((offset, record));
                }
            }
        }
        // Compaction can leave a batch without records.
        let next = records.last().map_or(start, |(offset, _)| *offset).saturating_add(1);
        Ok((records, next.min(partition.high_watermark.0)))
    }

    fn fetch_request(&self, offset: i64) -> FetchRequest {
        let partition = FetchRequestPartition {
            partition: Int32(self.partition),
            fetch_offset: Int64(offset),
            partition_max_bytes: Int32(FETCH_BYTES_MAX),
        };
        let topic =
            FetchRequestTopic { topic: String_(self.topic.clone()), partitions: vec![partition] };
        FetchRequest {
            replica_id: NORMAL_CONSUMER,
            max_wait_ms: Int32(0),
            min_bytes: Int32(1),
            max_bytes: Some(Int32(FETCH_BYTES_MAX)),
            isolation_level: Some(IsolationLevel::ReadCommitted),
            topics: vec![topic],
        }
    }

    async fn offset_at(&mut self, timestamp: i64) -> Result<i64, KafkaError> {
        let partition = ListOffsetsRequestPartition {
            partition_index: Int32(self.partition),
            timestamp: Int64(timestamp),
            max_num_offsets: None,
        };
        let topic = ListOffsetsRequestTopic {
            name: String_(self.topic.clone()),
            partitions: vec![partition],
        };
        let request = ListOffsetsRequest {
            replica_id: NORMAL_CONSUMER,
            isolation_level: Some(IsolationLevel::ReadCommitted),
            topics: vec![topic],
        };
        let response = self.connection.request(request).await?;
        let partition = only(only(response.topics)?.partitions)?;
        KafkaError::check(partition.error_code, None)?;
        Ok(partition.offset.ok_or(KafkaError::IncompleteResponse)?.0)
    }
}

/// Returns the result for the one topic or partition that a request named.
fn only<T>(mut results: Vec<T>) -> Result<T, KafkaError> {
    results.pop().ok_or(KafkaError::IncompleteResponse)
}
