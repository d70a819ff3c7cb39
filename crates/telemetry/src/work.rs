//! What requests do, as far as their latencies are counted apart.

/// What a request does with rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Work {
    /// Reads named partitions.
    Read = 0,
    /// Reads a range of partitions.
    Range = 1,
    /// Writes.
    Write = 2,
    /// Nothing of that: the schema, the node's own tables, what is refused at once.
    #[default]
    Other = 3,
}
