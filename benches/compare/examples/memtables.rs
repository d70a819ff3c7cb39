//! Compares data structures for the memtable's partition map: a sharded, locked `BTreeMap`, and a
//! lock-free skip list like those of RocksDB and Fjall.
//!
//! ```text
//! cargo run --release --example memtables           130,000 partitions, about 32 MiB
//! cargo run --release --example memtables -- 300000
//! ```
//!
//! Prints CPU nanoseconds per partition for random inserts, random lookups and an ordered scan, as
//! in a flush. Runs three interleaved rounds on one thread.

use std::collections::BTreeMap;
use std::hint::black_box;
use std::sync::{Arc, Mutex, PoisonError};

use crossbeam_skiplist::SkipMap;
use rustix::time::{ClockId, clock_gettime};

#[path = "../src/rows.rs"]
#[expect(dead_code, reason = "only `mix` is used here")]
mod rows;

use rows::mix;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Size of a packed partition: key, position and row.
const PARTITION_BYTES: usize = 250;

type Partition = Arc<[u8]>;

trait PartitionMap {
    fn put(&self, token: u64, partition: Partition);
    fn get(&self, token: u64) -> Option<Partition>;
    /// Visits every partition in token order.
    fn for_each_ordered(&self, visit: &mut dyn FnMut(u64, &Partition));
}

/// A map sharded by the top bits of the token.
struct ShardedBTreeMap {
    bits: u32,
    shards: Vec<Mutex<BTreeMap<u64, Partition>>>,
}

impl ShardedBTreeMap {
    fn new(bits: u32) -> ShardedBTreeMap {
        ShardedBTreeMap { bits, shards: (0..1 << bits).map(|_| Mutex::default()).collect() }
    }

    fn shard(&self, token: u64) -> &Mutex<BTreeMap<u64, Partition>> {
        &self.shards[(token >> (64 - self.bits)) as usize]
    }
}

impl PartitionMap for ShardedBTreeMap {
    fn put(&self, token: u64, partition: Partition) {
        let mut shard = self.shard(token).lock().unwrap_or_else(PoisonError::into_inner);
        shard.insert(token, partition);
    }

    fn get(&self, token: u64) -> Option<Partition> {
        let shard = self.shard(token).lock().unwrap_or_else(PoisonError::into_inner);
        shard.get(&token).cloned()
    }

    fn for_each_ordered(&self, visit: &mut dyn FnMut(u64, &Partition)) {
        for shard in &self.shards {
            let shard = shard.lock().unwrap_or_else(PoisonError::into_inner);
            shard.iter().for_each(|(token, partition)| visit(*token, partition));
        }
    }
}

impl PartitionMap for SkipMap<u64, Partition> {
    fn put(&self, token: u64, partition: Partition) {
        self.insert(token, partition);
    }

    fn get(&self, token: u64) -> Option<Partition> {
        SkipMap::get(self, &token).map(|entry| entry.value().clone())
    }

    fn for_each_ordered(&self, visit: &mut dyn FnMut(u64, &Partition)) {
        self.iter().for_each(|entry| visit(*entry.key(), entry.value()));
    }
}

/// Returns this thread's CPU time in nanoseconds.
fn thread_cpu_nanos() -> f64 {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    time.tv_sec as f64 * 1e9 + time.tv_nsec as f64
}

fn measure(name: &str, partitions: u64, map: &dyn PartitionMap) {
    let bytes = [7; PARTITION_BYTES];
    let start = thread_cpu_nanos();
    (0..partitions).for_each(|number| map.put(mix(number), Arc::from(&bytes[..])));
    let put_nanos = thread_cpu_nanos();
    for number in 0..partitions {
        black_box(map.get(mix(number * 7919 % partitions)));
    }
    let get_nanos = thread_cpu_nanos();
    let mut sum = 0;
    map.for_each_ordered(&mut |token, partition| sum ^= token ^ u64::from(partition[0]));
    black_box(sum);
    let scan_nanos = thread_cpu_nanos();
    let [put_nanos, get_nanos, scan_nanos] =
        [put_nanos - start, get_nanos - put_nanos, scan_nanos - get_nanos]
            .map(|nanos| nanos / partitions as f64);
    println!("{name:<24} put {put_nanos:5.0}   get {get_nanos:5.0}   walk {scan_nanos:5.0}");
}

fn main() {
    let partitions = std::env::args().nth(1).and_then(|number| number.parse().ok());
    let partitions = partitions.unwrap_or(130_000);
    for _ in 0..3 {
        for bits in [4, 8, 10] {
            let name = format!("B-tree, {} shards", 1 << bits);
            measure(&name, partitions, &ShardedBTreeMap::new(bits));
        }
        measure("skip list", partitions, &SkipMap::new());
    }
}
