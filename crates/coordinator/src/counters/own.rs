//! Whose shards a node counts in.

use std::sync::atomic::{AtomicU32, Ordering};

use helenus_storage::model::counter::CounterId;

/// Whose shards this node's increments go to. New ones begin before any of what it has counted is lost:
/// counted on from what is left, the same shards would replace those that others still have.
///
/// Whoever counts reads the counter first, and then asks for this.
pub struct OwnCounterId {
    host: [u8; 16],
    generation: AtomicU32,
}

impl OwnCounterId {
    /// That of a node which has just been opened.
    pub fn new(id: CounterId) -> Self {
        Self { host: id.host, generation: AtomicU32::new(id.generation) }
    }

    /// As it is now.
    #[inline]
    pub fn get(&self) -> CounterId {
        CounterId { host: self.host, generation: self.generation.load(Ordering::SeqCst) }
    }

    /// Begins new shards.
    pub fn renew(&self, generation: u32) {
        self.generation.store(generation, Ordering::SeqCst);
    }
}
