//! RocksDB adapter, using its default leveled compaction.

use std::thread;
use std::time::Duration;

use rocksdb::{
    BlockBasedOptions, BottommostLevelCompaction, Cache, CompactOptions, DB, DBCompressionType,
    Options, ReadOptions, WriteBatch, WriteOptions,
};

use super::{Durability, Engine, column_key};
use crate::rows::{COLUMNS, Key, Shape, VALUE_BYTES};
use crate::{Result, Settings};

pub struct Rocks {
    db: DB,
    shape: Shape,
    write_options: WriteOptions,
}

impl Rocks {
    pub fn open(settings: &Settings, shape: Shape, durability: Durability) -> Result<Rocks> {
        let mut block_options = BlockBasedOptions::default();
        block_options.set_block_cache(&Cache::new_lru_cache(settings.cache_bytes)?);
        block_options.set_bloom_filter(10.0, false);
        block_options.set_format_version(5);
        let mut options = Options::default();
        options.create_if_missing(true);
        options.set_block_based_table_factory(&block_options);
        options.set_compression_type(DBCompressionType::Lz4);
        options.set_write_buffer_size(settings.memtable_bytes);
        options.set_max_write_buffer_number(4);
        options.set_max_background_jobs(2);
        let mut write_options = WriteOptions::default();
        write_options.set_sync(durability == Durability::Synced);
        Ok(Rocks { db: DB::open(&options, &settings.dir)?, shape, write_options })
    }

    fn int_property(&self, property: &str) -> Result<u64> {
        Ok(self.db.property_int_value(property)?.unwrap_or(0))
    }

    /// Iterates from `from` while keys share its first `prefix_len` bytes. Returns the number of
    /// key-value pairs and the total size of their values.
    fn scan_prefix(&self, from: &[u8], prefix_len: usize, pairs_max: usize) -> (usize, usize) {
        let mut iterator = self.db.raw_iterator_opt(ReadOptions::default());
        iterator.seek(from);
        let (mut pairs, mut bytes) = (0, 0);
        while pairs < pairs_max
            && let (Some(key), Some(value)) = (iterator.key(), iterator.value())
            && key.starts_with(&from[..prefix_len])
        {
            pairs += 1;
            bytes += value.len();
            iterator.next();
        }
        (pairs, bytes)
    }
}

impl Engine for Rocks {
    fn put(&self, key: &Key, value: &[u8; VALUE_BYTES]) -> Result<()> {
        if self.shape != Shape::Columns {
            return Ok(self.db.put_opt(key.bytes, value, &self.write_options)?);
        }
        let mut batch = WriteBatch::default();
        for (column, value) in value.chunks(VALUE_BYTES / COLUMNS).enumerate() {
            batch.put(column_key(key, column), value);
        }
        Ok(self.db.write_opt(batch, &self.write_options)?)
    }

    fn delete(&self, key: &Key) -> Result<()> {
        if self.shape != Shape::Columns {
            return Ok(self.db.delete_opt(key.bytes, &self.write_options)?);
        }
        let mut batch = WriteBatch::default();
        (0..COLUMNS).for_each(|column| batch.delete(column_key(key, column)));
        Ok(self.db.write_opt(batch, &self.write_options)?)
    }

    fn get(&self, key: &Key) -> Result<usize> {
        if self.shape != Shape::Columns {
            return Ok(self.db.get_pinned(key.bytes)?.map_or(0, |value| value.len()));
        }
        Ok(self.scan_prefix(&key.bytes, 16, COLUMNS).1)
    }

    fn slice(&self, from: &Key, rows_max: usize) -> Result<usize> {
        Ok(self.scan_prefix(&from.bytes, from.partition_bytes, rows_max).0)
    }

    fn scan(&self) -> Result<u64> {
        Ok(self.scan_prefix(&[], 0, usize::MAX).0 as u64)
    }

    fn flush_and_wait_idle(&self) -> Result<()> {
        self.db.flush()?;
        while self.int_property("rocksdb.compaction-pending")? > 0
            || self.int_property("rocksdb.num-running-compactions")? > 0
            || self.int_property("rocksdb.num-running-flushes")? > 0
        {
            thread::sleep(Duration::from_millis(5));
        }
        Ok(())
    }

    fn compact(&self) -> Result<()> {
        self.flush_and_wait_idle()?;
        // By default RocksDB skips files that are already in the bottommost level.
        let mut options = CompactOptions::default();
        options.set_bottommost_level_compaction(BottommostLevelCompaction::Force);
        self.db.compact_range_opt::<&[u8], &[u8]>(None, None, &options);
        self.flush_and_wait_idle()
    }
}
