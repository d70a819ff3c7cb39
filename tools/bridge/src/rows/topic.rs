//! Writes rows to the topic, and keeps the state directory's record of the topic accurate.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use futures_util::future::try_join_all;
use rskafka::protocol::record::Record;

use super::RowBridge;
use super::key::{RowKey, hash};
use super::layout::Row;
use super::reader::Purpose;
use super::state::{State, Update};
use crate::kafka::PendingRecord;
use crate::{BridgeError, Result};

/// A row is read this long after its expiry, because the clocks of nodes differ slightly.
pub(super) const EXPIRY_MARGIN_SECONDS: i64 = 1;

fn digest(state: &State, key: &RowKey, value: &[u8]) -> Vec<u8> {
    hash(&[&state.progress.salt.to_be_bytes()[..], &key.encode_values(), value])
}

fn report_loss(state: &mut State, topic: &str, partition: usize) {
    tracing::warn!(topic, partition, "Kafka has lost records; publishing every row again");
    state.progress.topic_offsets[partition] = 0;
    state.progress.start_republishing();
}

impl RowBridge<'_> {
    fn record(&self, key: &RowKey, value: Option<&str>) -> PendingRecord {
        let pending = PendingRecord::new(Some(key.json.clone()), value.map(str::to_owned), None);
        pending.with_header(self.header.clone(), key.encode_values())
    }

    /// Publishes whatever differs from the last record of its key, and then stores the result.
    ///
    /// `rows` has the result of a read by Kafka key, and `keys` what was looked up. The keys
    /// without a row do not exist.
    pub(super) async fn publish(
        &mut self,
        keys: Vec<RowKey>,
        rows: BTreeMap<String, Row>,
        is_confirmed: bool,
        purpose: Purpose,
    ) -> Result<()> {
        let time = self.reader.cluster_time();
        let layout = self.layout.as_deref();
        let state = &self.state;
        let mut entries: Vec<_> = rows.values().map(|row| (&row.key, Some(row))).collect();
        entries
            .extend(keys.iter().filter(|key| !rows.contains_key(&key.json)).map(|key| (key, None)));
        let previous = try_join_all(entries.iter().map(|(key, _)| state.published(key))).await?;
        let mut records = Vec::new();
        let mut updates = Vec::new();
        for ((key, row), previous) in entries.into_iter().zip(previous) {
            let digest = row.map(|row| digest(state, key, row.json.as_bytes()));
            let differs = digest.as_ref() != previous.as_ref().map(|previous| &previous.digest);
            // Verification would otherwise make every key pending while a replica is down.
            if !is_confirmed && (differs || purpose == Purpose::Change) {
                updates.push((key, Update::Pending));
            }
            let position = layout.and_then(|layout| layout.position(key));
            if let (Some(row), Some(digest)) = (row, digest) {
                if differs {
                    records.push(self.record(key, Some(&row.json)));
                }
                // The new write timestamp tells verification that the row still exists.
                if differs || purpose == Purpose::Verification {
                    updates.push((key, Update::Published { digest }));
                }
                updates.extend(position.map(|position| (key, Update::AddPosition(position))));
                if let Some(ttl) = row.ttl {
                    let due = time.saturating_add(ttl).saturating_add(EXPIRY_MARGIN_SECONDS);
                    updates.push((key, Update::Schedule(due)));
                }
                continue;
            }
            if let Some(previous) = previous {
                // The key of a dropped table can have the JSON of a row of its successor.
                let is_same_row = previous.encoded_values == key.encode_values()
                    || layout.is_some_and(|layout| layout.is_current(key));
                if !is_same_row {
                    continue;
                }
                records.push(self.record(key, None));
                updates.push((key, Update::Deleted));
            }
            updates.extend(position.map(|position| (key, Update::RemovePosition(position))));
        }
        let count = records.len();
        self.producer.send_records(records).await?;
        let state = &mut self.state;
        state.update(&updates).await?;
        for (partition, ranges) in self.producer.appended().enumerate() {
            for range in ranges {
                match range.start.cmp(&state.progress.topic_offsets[partition]) {
                    Ordering::Equal => state.progress.topic_offsets[partition] = range.end,
                    Ordering::Less => report_loss(state, self.producer.topic(), partition),
                    // Unknown records came first. `catch_up` reads those, and then these.
                    Ordering::Greater => {}
                }
            }
        }
        self.has_new_pending |= !is_confirmed && (count > 0 || purpose == Purpose::Change);
        if purpose == Purpose::Verification {
            self.verifier.records.add(count as u64);
        }
        Ok(())
    }

    /// Stores the records that the state does not account for, and schedules their keys for a read.
    ///
    /// Such records remain after a crash, a delayed produce request or the loss of the directory.
    pub(super) async fn catch_up(&mut self) -> Result<()> {
        let ends = self.producer.end_offsets().await?;
        let is_new = self.state.progress.topic_offsets.is_empty();
        if is_new {
            self.state.progress.topic_offsets = vec![0; ends.len()];
        }
        if self.state.progress.topic_offsets.len() != ends.len() {
            return Err(BridgeError::Repartitioned { topic: self.producer.topic().to_owned() });
        }
        for (partition, end) in ends.into_iter().enumerate() {
            if end < self.state.progress.topic_offsets[partition] {
                report_loss(&mut self.state, self.producer.topic(), partition);
            }
            // A new directory has no digests that a removed record could have outdated.
            let mut is_gap_harmless = is_new;
            while self.state.progress.topic_offsets[partition] < end {
                let start = self.state.progress.topic_offsets[partition];
                let (records, next) = self.producer.fetch(partition, start).await?;
                if next <= start {
                    break;
                }
                if next - start != records.len() as i64 && !is_gap_harmless {
                    self.state.progress.start_republishing();
                    is_gap_harmless = true;
                }
                self.adopt(partition, records).await?;
                self.state.progress.topic_offsets[partition] = next;
                self.state.save_progress().await?;
            }
        }
        Ok(())
    }

    async fn adopt(&mut self, partition: usize, records: Vec<(i64, Record)>) -> Result<()> {
        let topic = self.producer.topic();
        let mut last_records = BTreeMap::new();
        for (offset, record) in records {
            let Some(key) = self.key_of(&record) else {
                if !self.options.skips.skips_all() {
                    let topic = topic.to_owned();
                    return Err(BridgeError::ForeignRecord { topic, partition, offset });
                }
                tracing::warn!(topic, partition, offset, "skipped a record of another producer");
                continue;
            };
            if self.producer.partition_of(key.json.as_bytes()) != partition {
                return Err(BridgeError::Repartitioned { topic: topic.to_owned() });
            }
            last_records.insert(key.json.clone(), (key, record.value));
        }
        let state = &mut self.state;
        let mut updates = Vec::new();
        for (key, value) in last_records.values() {
            // The record may hide a row whose key has the same JSON in the current schema.
            if self.layout.as_ref().is_some_and(|layout| !layout.is_current(key)) {
                state.progress.start_resync();
            }
            let update = match value {
                Some(value) => Update::Published { digest: digest(state, key, value) },
                None => Update::Deleted,
            };
            updates.push((key, update));
            updates.push((key, Update::Schedule(0)));
        }
        state.update(&updates).await
    }

    fn key_of(&self, record: &Record) -> Option<RowKey> {
        let json = String::from_utf8(record.key.clone()?).ok()?;
        let header = record.headers.iter().find(|header| header.key == self.header)?;
        RowKey::decode(json, &header.value)
    }
}
