//! SSTable test support: a random partition generator, a slice model and a block accessor that
//! injects misses.

use std::cell::{Cell, RefCell};
use std::path::Path;
use std::sync::Arc;

use helenus_platform::disk::{Disk, MemoryDisk};
use helenus_platform::random::{Random, SeededRandom};
use helenus_storage::model::{
    Cell as RowCell, ColumnId, Deletion, Liveness, PartitionHeader, PartitionKey, PositionRange,
    RowBuilder, Slice, SsTableId, TableId, Token, Unfiltered,
};
use helenus_storage::sstable::{
    Block, BlockAccess, BlockCache, BlockRef, CacheAccess, ReadStop, SsTable, SsTableWriter,
    WriterOptions, murmur3_token,
};

/// A partition in the model.
#[derive(Clone, Debug)]
pub(crate) struct ModelPartition {
    pub header: PartitionHeader,
    pub items: Vec<Unfiltered>,
}

pub(crate) fn key(token: i64, bytes: &[u8]) -> PartitionKey {
    PartitionKey { token: Token(token), key: Slice::copy(bytes) }
}

pub(crate) fn row(timestamp: i64, value: &[u8]) -> Slice {
    let mut builder = RowBuilder::new();
    builder.liveness(Liveness::new(timestamp));
    builder.cell(RowCell::live(ColumnId(1), timestamp, value));
    Slice::from(builder.finish().unwrap())
}

/// Returns the position of a row in a table with one integer clustering column.
pub(crate) fn numbered_position(number: u32) -> Slice {
    let [a, b, c, d] = number.to_be_bytes();
    Slice::copy(&[0x30, a, b, c, d, 0x80])
}

/// Returns a partition of rows numbered from 0, with values of `value_bytes` bytes.
pub(crate) fn numbered_rows(key: PartitionKey, rows: u32, value_bytes: usize) -> ModelPartition {
    let header = PartitionHeader { key, deletion: Deletion::NONE, static_row: None };
    let items = (0..rows).map(|number| {
        let row = row(i64::from(number), &vec![number as u8; value_bytes]);
        Unfiltered::Row { position: numbered_position(number), row }
    });
    ModelPartition { header, items: items.collect() }
}

pub(crate) fn write(
    disk: &Arc<dyn Disk>,
    id: u8,
    options: WriterOptions,
    partitions: &[ModelPartition],
    cache: &BlockCache,
) -> Arc<SsTable> {
    let dir = Path::new("/data");
    disk.create_dir_all(dir).unwrap();
    let mut writer = SsTableWriter::create(disk, dir, SsTableId([id; 16]), options).unwrap();
    for partition in partitions {
        writer.start_partition(&partition.header).unwrap();
        partition.items.iter().for_each(|item| writer.push(item).unwrap());
        writer.end_partition().unwrap();
    }
    writer.finish(cache).unwrap()
}

pub(crate) fn memory_disk() -> Arc<dyn Disk> {
    Arc::new(MemoryDisk::new())
}

pub(crate) fn options() -> WriterOptions {
    WriterOptions::new(TableId(7))
}

/// Computes the expected items of a slice.
pub(crate) fn expected(
    items: &[Unfiltered],
    range: &PositionRange,
    reversed: bool,
) -> Vec<Unfiltered> {
    if range.is_empty() {
        return Vec::new();
    }
    let mut open_deletion = Deletion::NONE;
    let mut items_in_range = Vec::new();
    for item in items {
        let precedes_range = item.position() < &range.start
            || (item.position() == &range.start && matches!(item, Unfiltered::Marker { .. }));
        match item {
            Unfiltered::Marker { after, .. } if precedes_range => open_deletion = *after,
            _ if !precedes_range && item.position() < &range.end => {
                items_in_range.push(item.clone())
            }
            _ => {}
        }
    }
    let mut out = Vec::new();
    if !open_deletion.is_none() {
        let position = range.start.clone();
        out.push(Unfiltered::Marker { position, before: Deletion::NONE, after: open_deletion });
    }
    for item in &items_in_range {
        if let Unfiltered::Marker { after, .. } = item {
            open_deletion = *after;
        }
    }
    out.extend(items_in_range);
    if !open_deletion.is_none() {
        let position = range.end.clone();
        out.push(Unfiltered::Marker { position, before: open_deletion, after: Deletion::NONE });
    }
    if reversed {
        out.reverse();
    }
    out
}

/// Seeded generator of random SSTable content.
pub(crate) struct Generator {
    pub random: SeededRandom,
}

impl Generator {
    pub(crate) fn new(seed: u64) -> Generator {
        Generator { random: SeededRandom::new(seed) }
    }

    pub(crate) fn below(&self, n: u64) -> u64 {
        self.random.next_u64() % n.max(1)
    }

    fn bytes(&self, length_max: u64) -> Vec<u8> {
        let mut bytes = vec![0; self.below(length_max + 1) as usize];
        self.random.fill(&mut bytes);
        // Make half of the values compressible.
        if self.below(2) == 0 {
            bytes.fill(b'x');
        }
        bytes
    }

    fn component(&self, component_range: u64) -> Vec<u8> {
        let mut out = vec![0x30];
        out.extend_from_slice(&(self.below(component_range) as u16).to_be_bytes());
        out
    }

    /// Returns a random row position, prefix bound or partition bound.
    pub(crate) fn position(&self, component_range: u64) -> Slice {
        let mut out = Vec::new();
        let components = self.below(3);
        for _ in 0..components {
            out.extend(self.component(component_range));
        }
        let end = match (components, self.below(4)) {
            (2, 0 | 1) => 0x80,
            (_, 2) => 0x00,
            _ => 0xFF,
        };
        out.push(end);
        Slice::from(out)
    }

    pub(crate) fn range(&self, component_range: u64) -> PositionRange {
        match self.below(6) {
            0 => PositionRange::full(),
            1 => {
                let (prefix, row) =
                    (self.component(component_range), self.component(component_range));
                PositionRange::for_prefix(&[prefix, row].concat())
            }
            _ => {
                let (a, b) = (self.position(component_range), self.position(component_range));
                // Occasionally return an empty or inverted range.
                if self.below(10) == 0 || a <= b {
                    PositionRange::new(a, b)
                } else {
                    PositionRange::new(b, a)
                }
            }
        }
    }

    fn deletion(&self) -> Deletion {
        Deletion::new(self.below(1000) as i64, self.below(1_000_000) as i64)
    }

    fn items(&self, count: u64, component_range: u64, value_max: u64) -> Vec<Unfiltered> {
        let mut positions: Vec<Slice> =
            (0..count).map(|_| self.position(component_range)).collect();
        positions.sort();
        positions.dedup();
        let mut items = Vec::new();
        let mut open_deletion = Deletion::NONE;
        for position in positions {
            let is_row = position.last() == Some(&0x80);
            if !is_row || self.below(50) == 0 {
                let opens_tombstone = position.as_ref() != [0xFF] && self.below(3) > 0;
                let after = if opens_tombstone { self.deletion() } else { Deletion::NONE };
                if after != open_deletion {
                    let position = position.clone();
                    items.push(Unfiltered::Marker { position, before: open_deletion, after });
                    open_deletion = after;
                }
            }
            if is_row {
                let timestamp = self.below(1 << 40) as i64;
                let row = row(timestamp, &self.bytes(value_max));
                items.push(Unfiltered::Row { position, row });
            }
        }
        if !open_deletion.is_none() {
            let position = Slice::copy(&[0xFF]);
            items.push(Unfiltered::Marker {
                position,
                before: open_deletion,
                after: Deletion::NONE,
            });
        }
        items
    }

    /// Returns sorted partitions of varied shapes, and the value range of their clustering
    /// components.
    pub(crate) fn partitions(&self) -> (Vec<ModelPartition>, u64) {
        let component_range = 1 + self.below(400);
        let tokens = [1, 20, 1 << 20][self.below(3) as usize];
        // Vary the mix of Murmur3 and custom tokens.
        let custom_percent = [0, 2, 98, 100][self.below(4) as usize];
        let mut keys: Vec<_> = (0..1 + self.below(200))
            .map(|_| {
                // Keys that are prefixes of one another, with bytes that need escaping.
                let bits = || (0..self.below(4)).map(|_| self.below(2) as u8 * 255).collect();
                let bytes: Vec<u8> = if self.below(3) == 0 { bits() } else { self.bytes(12) };
                let is_custom = self.below(100) < custom_percent;
                let token = if is_custom {
                    self.below(tokens) as i64 - 500
                } else {
                    murmur3_token(&bytes).0
                };
                key(token, &bytes)
            })
            .collect();
        keys.sort();
        keys.dedup();
        let value_max = [3, 60, 1000, 40_000][self.below(4) as usize];
        let partitions = keys.into_iter().map(|key| {
            let count = match self.below(20) {
                0 => 3000 / (1 + value_max / 50),
                1..4 => 100 / (1 + value_max / 500),
                _ => self.below(5),
            };
            let deletion = if self.below(5) == 0 { self.deletion() } else { Deletion::NONE };
            let static_row = (self.below(4) == 0).then(|| row(5, &self.bytes(value_max)));
            let header = PartitionHeader { key, deletion, static_row };
            ModelPartition { header, items: self.items(count, component_range, value_max) }
        });
        (partitions.collect(), component_range)
    }
}

/// A block accessor that reports a percentage of blocks as missing. The most recently fetched block
/// is always available.
pub(crate) struct FlakyAccess {
    table: Arc<SsTable>,
    miss_percent: u64,
    generator: Generator,
    fetched: RefCell<Option<(BlockRef, Arc<Block>)>>,
    pub requests: Cell<u64>,
}

impl FlakyAccess {
    pub(crate) fn new(table: &Arc<SsTable>, miss_percent: u64, seed: u64) -> FlakyAccess {
        let generator = Generator::new(seed);
        let fetched = RefCell::new(None);
        FlakyAccess {
            table: table.clone(),
            miss_percent,
            generator,
            fetched,
            requests: Cell::new(0),
        }
    }

    /// Retries `call`, fetching missing blocks, until it succeeds.
    pub(crate) fn retry<T>(&self, mut call: impl FnMut(&Self) -> Result<T, ReadStop>) -> T {
        for _ in 0..1000 {
            match call(self) {
                Ok(value) => return value,
                Err(ReadStop::Missing(block)) => {
                    let loaded_block = self.table.read_block(block).unwrap();
                    *self.fetched.borrow_mut() = Some((block, loaded_block));
                }
                Err(ReadStop::Error(error)) => panic!("{error}"),
            }
        }
        panic!("no progress");
    }
}

impl BlockAccess for FlakyAccess {
    fn block(&self, table: &SsTable, block: BlockRef) -> Result<Arc<Block>, ReadStop> {
        self.requests.set(self.requests.get() + 1);
        if let Some((block_ref, fetched_block)) = &*self.fetched.borrow()
            && *block_ref == block
        {
            return Ok(fetched_block.clone());
        }
        if self.generator.below(100) < self.miss_percent {
            return Err(ReadStop::Missing(block));
        }
        Ok(table.read_block(block)?)
    }
}

/// Non-blocking access that keeps the blocks that it has fetched, as a read does.
pub(super) struct PinningAccess<'a> {
    cache: CacheAccess<'a>,
    pinned: RefCell<Vec<(BlockRef, Arc<Block>)>>,
}

impl<'a> PinningAccess<'a> {
    pub(super) fn new(cache: &'a BlockCache) -> PinningAccess<'a> {
        PinningAccess { cache: CacheAccess::new(cache), pinned: RefCell::default() }
    }

    pub(super) fn fetch(&self, table: &SsTable, block: BlockRef) -> helenus_storage::Result<()> {
        let data = self.cache.fetch(table, block)?;
        self.pinned.borrow_mut().push((block, data));
        Ok(())
    }
}

impl BlockAccess for PinningAccess<'_> {
    fn block(&self, table: &SsTable, block: BlockRef) -> Result<Arc<Block>, ReadStop> {
        match self.pinned.borrow().iter().find(|(other, _)| other.is_same_block(block)) {
            Some((_, data)) => Ok(data.clone()),
            None => self.cache.block(table, block),
        }
    }
}
