//! Translates the partition keys that a client names to those under which pointers are stored.

use std::collections::{BTreeMap, BTreeSet};

use helenus_platform::murmur3;
use helenus_request::error::Result;
use helenus_schema::ViewMapping;
use helenus_storage::Partitions;
use helenus_storage::model::{PartitionKey, Slice, Token};

/// The client's form of each stored partition key that differs from it, such as the decimal `1.00`.
/// See [`ViewMapping::canonical_partition_key`].
#[derive(Default)]
pub(super) struct KeyAliases(BTreeMap<PartitionKey, PartitionKey>);

impl KeyAliases {
    /// Replaces the listed `partitions` with the stored ones. Of several forms of one key, the first
    /// is kept.
    pub(super) fn translate(
        mapping: &ViewMapping,
        partitions: &mut Partitions,
    ) -> Result<KeyAliases> {
        let mut aliases = KeyAliases::default();
        let mut stored_keys = Vec::new();
        for key in partitions.keys() {
            stored_keys.push(mapping.canonical_partition_key(&key.key)?.map(decorate));
        }
        if stored_keys.iter().all(Option::is_none) {
            return Ok(aliases);
        }
        let mut keys = Vec::new();
        let mut seen = BTreeSet::new();
        for (key, stored) in partitions.keys().iter().zip(stored_keys) {
            let stored = stored.unwrap_or_else(|| key.clone());
            if seen.insert(stored.clone()) {
                aliases.0.insert(stored.clone(), key.clone());
                keys.push(stored);
            }
        }
        *partitions = Partitions::Many(keys);
        Ok(aliases)
    }

    pub(super) fn client_key<'a>(&'a self, stored: &'a PartitionKey) -> &'a PartitionKey {
        self.0.get(stored).unwrap_or(stored)
    }

    pub(super) fn stored_key<'a>(&'a self, key: &'a PartitionKey) -> &'a PartitionKey {
        let alias = self.0.iter().find(|(_, client_key)| *client_key == key);
        alias.map_or(key, |(stored, _)| stored)
    }
}

/// Pairs a serialized partition key with its token.
pub(super) fn decorate(key: Vec<u8>) -> PartitionKey {
    PartitionKey { token: Token(murmur3::token(&key)), key: Slice::from(key) }
}
