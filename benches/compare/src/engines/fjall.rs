//! Fjall adapter, using its default leveled compaction.

use std::ops::Bound;
use std::thread;
use std::time::Duration;

use fjall::config::{BloomConstructionPolicy, CompressionPolicy, FilterPolicy, FilterPolicyEntry};
use fjall::{CompressionType, Database, Iter, Keyspace, KeyspaceCreateOptions, PersistMode};

use super::{Durability, Engine, column_key};
use crate::rows::{COLUMNS, Key, Shape, VALUE_BYTES};
use crate::{Result, Settings};

pub struct Fjall {
    db: Database,
    pairs: Keyspace,
    shape: Shape,
    persist: PersistMode,
}

impl Fjall {
    pub fn open(settings: &Settings, shape: Shape, durability: Durability) -> Result<Fjall> {
        let db = Database::builder(&settings.dir)
            .cache_size(settings.cache_bytes as u64)
            .worker_threads(2)
            .open()?;
        let bloom = BloomConstructionPolicy::BitsPerKey(10.0);
        let options = || {
            KeyspaceCreateOptions::default()
                .max_memtable_size(settings.memtable_bytes as u64)
                .filter_policy(FilterPolicy::all(FilterPolicyEntry::Bloom(bloom)))
                .data_block_compression_policy(CompressionPolicy::all(CompressionType::Lz4))
        };
        let pairs = db.keyspace("pairs", options)?;
        let persist = match durability {
            Durability::Written => PersistMode::Buffer,
            Durability::Synced => PersistMode::SyncData,
        };
        Ok(Fjall { db, pairs, shape, persist })
    }

    fn persist(&self) -> Result<()> {
        // Fjall already passes each write to the operating system.
        if self.persist != PersistMode::Buffer {
            self.db.persist(self.persist)?;
        }
        Ok(())
    }

    fn count(&self, pairs: Iter, pairs_max: usize) -> Result<(usize, usize)> {
        let (mut count, mut bytes) = (0, 0);
        for pair in pairs.take(pairs_max) {
            count += 1;
            bytes += pair.value()?.len();
        }
        Ok((count, bytes))
    }
}

impl Engine for Fjall {
    fn put(&self, key: &Key, value: &[u8; VALUE_BYTES]) -> Result<()> {
        if self.shape != Shape::Columns {
            self.pairs.insert(key.bytes, value)?;
            return self.persist();
        }
        let mut batch = self.db.batch().durability(Some(self.persist));
        for (column, value) in value.chunks(VALUE_BYTES / COLUMNS).enumerate() {
            batch.insert(&self.pairs, column_key(key, column), value);
        }
        Ok(batch.commit()?)
    }

    fn delete(&self, key: &Key) -> Result<()> {
        if self.shape != Shape::Columns {
            self.pairs.remove(key.bytes)?;
            return self.persist();
        }
        let mut batch = self.db.batch().durability(Some(self.persist));
        (0..COLUMNS).for_each(|column| batch.remove(&self.pairs, column_key(key, column)));
        Ok(batch.commit()?)
    }

    fn get(&self, key: &Key) -> Result<usize> {
        if self.shape != Shape::Columns {
            return Ok(self.pairs.get(key.bytes)?.map_or(0, |value| value.len()));
        }
        Ok(self.count(self.pairs.prefix(key.bytes), COLUMNS)?.1)
    }

    fn slice(&self, from: &Key, rows_max: usize) -> Result<usize> {
        let mut end_key = [0xFF; 16];
        end_key[..from.partition_bytes].copy_from_slice(from.split().0);
        let range = (Bound::Included(from.bytes), Bound::Included(end_key));
        Ok(self.count(self.pairs.range(range), rows_max)?.0)
    }

    fn scan(&self) -> Result<u64> {
        Ok(self.count(self.pairs.iter(), usize::MAX)?.0 as u64)
    }

    fn flush_and_wait_idle(&self) -> Result<()> {
        self.pairs.rotate_memtable_and_wait()?;
        // Fjall does not report pending compactions, so wait until it stays idle for 50 ms.
        let mut idle_polls = 0;
        while idle_polls < 10 {
            thread::sleep(Duration::from_millis(5));
            let is_busy = self.db.active_compactions() > 0 || self.db.outstanding_flushes() > 0;
            idle_polls = if is_busy { 0 } else { idle_polls + 1 };
        }
        Ok(())
    }

    fn compact(&self) -> Result<()> {
        self.flush_and_wait_idle()?;
        self.pairs.major_compact()?;
        self.flush_and_wait_idle()
    }
}
