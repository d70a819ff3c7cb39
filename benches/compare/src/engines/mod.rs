//! The common engine interface and its three implementations.

mod fjall;
mod helenus;
mod rocks;

use crate::rows::{Key, Shape, VALUE_BYTES};
use crate::{Result, Settings};

/// An engine under test.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EngineKind {
    Helenus,
    RocksDb,
    Fjall,
}

/// Durability guarantee of a completed write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// Survives `kill -9`.
    Written,
    /// Survives a power loss.
    Synced,
}

/// An open database with rows of one shape.
pub trait Engine: Sync {
    /// Writes all columns of a row.
    fn put(&self, key: &Key, value: &[u8; VALUE_BYTES]) -> Result<()>;
    /// Deletes a row.
    fn delete(&self, key: &Key) -> Result<()>;
    /// Reads a row and returns its value size in bytes, or 0 if it does not exist.
    fn get(&self, key: &Key) -> Result<usize>;
    /// Reads up to `rows_max` rows of a partition, starting at `from`. Returns the row count.
    fn slice(&self, from: &Key, rows_max: usize) -> Result<usize>;
    /// Scans all rows and returns the row count.
    fn scan(&self) -> Result<u64>;
    /// Flushes memtables and waits until no compaction is pending.
    fn flush_and_wait_idle(&self) -> Result<()>;
    /// Runs a major compaction.
    fn compact(&self) -> Result<()>;
}

impl EngineKind {
    pub const ALL: [EngineKind; 3] = [EngineKind::Helenus, EngineKind::RocksDb, EngineKind::Fjall];

    pub fn name(&self) -> &'static str {
        match self {
            EngineKind::Helenus => "helenus",
            EngineKind::RocksDb => "rocksdb",
            EngineKind::Fjall => "fjall",
        }
    }

    /// Opens the engine in the configured directory, which may be empty.
    pub fn open(
        self,
        settings: &Settings,
        shape: Shape,
        durability: Durability,
    ) -> Result<Box<dyn Engine>> {
        Ok(match self {
            EngineKind::Helenus => Box::new(helenus::Helenus::open(settings, shape, durability)?),
            EngineKind::RocksDb => Box::new(rocks::Rocks::open(settings, shape, durability)?),
            EngineKind::Fjall => Box::new(fjall::Fjall::open(settings, shape, durability)?),
        })
    }
}

/// Returns the key of one column of a row, for key-value engines.
fn column_key(key: &Key, column: usize) -> [u8; 17] {
    let mut bytes = [0; 17];
    bytes[..16].copy_from_slice(&key.bytes);
    bytes[16] = column as u8;
    bytes
}
