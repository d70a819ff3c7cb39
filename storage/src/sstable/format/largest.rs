//! The largest partitions of an SSTable.
//!
//! ```text
//! section `largest` := per partition, in descending order of size:
//!                        varint bytes, measured as for the largest partition in `stats`
//!                        token (8 bytes, big-endian, sign bit inverted)
//!                        varint length, key; empty if the key exceeds 256 bytes
//! ```
//!
//! The section lists up to 8 partitions of at least 1 MiB, and is omitted if there are none.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use helenus_platform::codec::{CodecError, Put, Reader};

use super::composite::{put_token, read_token};
use crate::model::{PartitionKeyRef, PartitionLabel};

const PARTITIONS_MAX: usize = 8;
const PARTITION_BYTES_MIN: u64 = 1 << 20;

/// Partitions and their sizes in bytes, largest first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LargestPartitions(pub(crate) Vec<(PartitionLabel, u64)>);

impl LargestPartitions {
    /// Records a partition, if it is among the largest.
    #[inline]
    pub(crate) fn add(&mut self, key: PartitionKeyRef<'_>, bytes: u64) {
        if bytes >= PARTITION_BYTES_MIN {
            let index = self.0.partition_point(|(_, larger)| *larger >= bytes);
            self.0.insert(index, (PartitionLabel::new(key), bytes));
            self.0.truncate(PARTITIONS_MAX);
        }
    }

    /// Returns the heap usage in bytes.
    pub(crate) fn heap_bytes(&self) -> usize {
        let keys = self.0.iter().filter_map(|(partition, _)| partition.key.as_deref());
        keys.map(<[u8]>::len).sum::<usize>()
            + self.0.capacity() * size_of::<(PartitionLabel, u64)>()
    }

    /// Appends the section.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        for (partition, bytes) in &self.0 {
            out.put_varint(*bytes);
            put_token(out, partition.token);
            out.put_bytes_varint(partition.key.as_deref().unwrap_or_default());
        }
    }

    /// Reads the section. An empty key yields a label that has only the token.
    pub(crate) fn decode(section: &[u8]) -> Result<LargestPartitions, CodecError> {
        let mut reader = Reader::new(section);
        let mut largest = LargestPartitions::default();
        while !reader.is_empty() {
            let bytes = reader.varint()?;
            let token = read_token(&mut reader)?;
            largest.add(PartitionKeyRef { token, key: reader.bytes_varint(usize::MAX)? }, bytes);
        }
        Ok(largest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::Token;

    #[test]
    fn keeps_the_largest_partitions_and_round_trips() {
        let mut largest = LargestPartitions::default();
        largest.add(PartitionKeyRef { token: Token(0), key: b"small" }, PARTITION_BYTES_MIN - 1);
        assert!(largest.0.is_empty());
        for number in [3, 12, 1, 9, 4, 11, 2, 10, 5, 8, 6, 7] {
            let key = PartitionKeyRef { token: Token(number as i64), key: &vec![1; number * 22] };
            largest.add(key, (number as u64) << 20);
        }
        let tokens: Vec<i64> = largest.0.iter().map(|(partition, _)| partition.token.0).collect();
        assert_eq!(tokens, [12, 11, 10, 9, 8, 7, 6, 5]);
        assert!(largest.0[0].0.key.is_none() && largest.0[1].0.key.is_some());
        let mut section = Vec::new();
        largest.encode(&mut section);
        assert_eq!(LargestPartitions::decode(&section), Ok(largest));
        assert!(LargestPartitions::decode(&section[..section.len() - 1]).is_err());
    }
}
