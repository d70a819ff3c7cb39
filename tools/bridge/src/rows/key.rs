//! The primary key of a row, in the forms that Kafka, CQL and the state directory need.

use cql_lite::types::serialization::{CollectionBuilder, list_elements};
use sha2::{Digest, Sha256};

/// Returns a 128-bit hash. It is cryptographic because clients choose the keys and the values.
pub(super) fn hash<T: AsRef<[u8]>>(parts: &[T]) -> Vec<u8> {
    let mut hasher = Sha256::new();
    for part in parts {
        hasher.update((part.as_ref().len() as u64).to_be_bytes());
        hasher.update(part.as_ref());
    }
    hasher.finalize()[..16].to_vec()
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RowKey {
    /// The key of the Kafka record.
    pub(super) json: String,
    /// The serialized key columns, without the nulls that end the key of a static row or of a
    /// compact table's row.
    pub(super) values: Vec<Vec<u8>>,
}

impl RowKey {
    /// Returns `None` unless `encoded` is a result of [`Self::encode_values`].
    pub(super) fn decode(json: String, encoded: &[u8]) -> Option<Self> {
        let mut values = Vec::new();
        for value in list_elements(encoded).ok()? {
            values.push(value.ok()?.to_vec());
        }
        Some(Self { json, values })
    }

    /// Serializes the values as a CQL `list<blob>`.
    pub(super) fn encode_values(&self) -> Vec<u8> {
        let mut list = CollectionBuilder::new();
        for value in &self.values {
            list.element(value);
        }
        list.finish()
    }

    /// Identifies the key as Kafka does.
    pub(super) fn id(&self) -> Vec<u8> {
        hash(&[&self.json])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Topics outlive releases, so this encoding is frozen.
    #[test]
    fn header_matches_the_documented_example() {
        let header = [0, 0, 0, 1, 0, 0, 0, 4, 0, 0, 0, 7];
        let key = RowKey::decode(String::new(), &header).unwrap();
        assert_eq!(key.values, [[0, 0, 0, 7]]);
        assert_eq!(key.encode_values(), header);
        assert_eq!(RowKey::decode(String::new(), &header[..11]), None);
        assert_eq!(RowKey::decode(String::new(), &[0x7f, 0xff, 0xff, 0xff]), None);
    }
}
