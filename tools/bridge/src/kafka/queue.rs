//! The unacknowledged records of one partition, and their division into batches.

use std::collections::VecDeque;
use std::ops::Range;

use helenus_driver::cdc::Location;
use helenus_telemetry::Counter;
use rskafka::client::error::ProtocolError;
use rskafka::protocol::record::{Record, RecordHeader};

use super::error::KafkaError;
use super::leader::{Leader, Sequence};
use crate::error::EventError;
use crate::skip::{SkipArgs, Undeliverable};

/// Half of the broker's default `message.max.bytes`, which limits a record batch.
const BATCH_BYTES_MAX: usize = 512 << 10;

/// A record that Kafka has not acknowledged.
#[derive(Clone)]
pub(crate) struct PendingRecord {
    pub(super) key: Option<String>,
    value: Option<String>,
    header: Option<(String, Vec<u8>)>,
    pub(super) location: Option<Location>,
}

impl PendingRecord {
    /// A record without a key goes to every partition. One without a value is a tombstone.
    pub(crate) fn new(
        key: Option<String>,
        value: Option<String>,
        location: Option<Location>,
    ) -> Self {
        Self { key, value, header: None, location }
    }

    pub(crate) fn with_header(self, name: String, value: Vec<u8>) -> Self {
        Self { header: Some((name, value)), ..self }
    }

    fn bytes(&self) -> usize {
        let key = self.key.as_ref().map_or(0, String::len);
        let value = self.value.as_ref().map_or(0, String::len);
        let header = self.header.as_ref().map_or(0, |(name, value)| name.len() + value.len());
        key + value + header
    }

    fn to_record(&self, offset_delta: i32) -> Record {
        let header = self.header.clone().map(|(key, value)| RecordHeader { key, value });
        Record {
            timestamp_delta: 0,
            offset_delta,
            key: self.key.clone().map(String::into_bytes),
            value: self.value.clone().map(String::into_bytes),
            headers: Vec::from_iter(header),
        }
    }
}

/// Outlives the connections to the partition's leaders.
#[derive(Default)]
pub(super) struct Queue {
    pub(super) records: VecDeque<PendingRecord>,
    /// The offsets that Kafka has assigned to the records of the current send.
    pub(super) appended: Vec<Range<i64>>,
    /// That of the first record. Each partition has its own producer id, which it can replace alone.
    sequence: Option<Sequence>,
    /// The length of a batch that Kafka may have appended without acknowledging it.
    ///
    /// Kafka recognizes a duplicate by its first and last sequence numbers, so a retry must have
    /// exactly the same records.
    in_doubt: Option<usize>,
}

impl Queue {
    /// Produces the records in order, and removes those that are acknowledged or skipped.
    pub(super) async fn drain(
        &mut self,
        leader: &mut Leader,
        acknowledged: &Counter,
        skips: &SkipArgs,
    ) -> Result<(), KafkaError> {
        let mut limit = BATCH_BYTES_MAX;
        while !self.records.is_empty() {
            let is_retry = self.in_doubt.is_some();
            let count = self.in_doubt.unwrap_or_else(|| self.count_within(limit));
            let Err(error) = self.produce(leader, count).await else {
                acknowledged.add(count as u64);
                continue;
            };
            let bytes = self.records.range(..count).map(PendingRecord::bytes).sum();
            let reason = match error.code() {
                Some(ProtocolError::MessageTooLarge | ProtocolError::RecordListTooLarge) => {
                    EventError::TooLarge { bytes }
                }
                Some(ProtocolError::InvalidRecord) => EventError::InvalidRecord,
                Some(code) if is_sequence_lost(code) => {
                    self.sequence = None;
                    return Err(error);
                }
                _ => return Err(error),
            };
            self.in_doubt = None;
            // If an earlier attempt was appended, Kafka would mistake other records for duplicates.
            if is_retry {
                self.sequence = None;
            }
            if count > 1 {
                limit = bytes / 2;
                continue;
            }
            self.skip_first(reason, skips)?;
            limit = BATCH_BYTES_MAX;
        }
        Ok(())
    }

    /// Returns how many of the first records fit into `limit` bytes, but at least 1.
    fn count_within(&self, limit: usize) -> usize {
        let mut bytes = 0;
        for (index, record) in self.records.iter().enumerate() {
            bytes += record.bytes();
            if bytes > limit {
                return index.max(1);
            }
        }
        self.records.len()
    }

    async fn produce(&mut self, leader: &mut Leader, count: usize) -> Result<(), KafkaError> {
        let sequence = match self.sequence {
            Some(sequence) => sequence,
            None => leader.start_sequence().await?,
        };
        self.sequence = Some(sequence);
        self.in_doubt = Some(count);
        let batch = self.records.range(..count).zip(0..);
        let batch = batch.map(|(pending, index)| pending.to_record(index)).collect();
        let offset = leader.produce(batch, sequence).await?;
        self.sequence = Some(sequence.after(count));
        self.in_doubt = None;
        self.appended.push(offset..offset.saturating_add(count as i64));
        self.records.drain(..count);
        Ok(())
    }

    fn skip_first(&mut self, reason: EventError, skips: &SkipArgs) -> Result<(), KafkaError> {
        let first = &self.records[0];
        // Without a signal, a downstream copy would keep rows that are gone.
        if first.key.is_none() {
            return Err(KafkaError::SignalRejected(reason));
        }
        let event = Undeliverable { location: first.location, key: first.key.clone(), reason };
        skips.skip_or_fail(event).map_err(KafkaError::Rejected)?;
        self.records.pop_front();
        Ok(())
    }
}

/// Whether the leader expects another sequence, as after an unclean election or a long pause.
fn is_sequence_lost(code: ProtocolError) -> bool {
    matches!(
        code,
        ProtocolError::OutOfOrderSequenceNumber
            | ProtocolError::DuplicateSequenceNumber
            | ProtocolError::UnknownProducerId
            | ProtocolError::InvalidProducerEpoch
    )
}
