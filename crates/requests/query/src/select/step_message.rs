//! The messages that run a step of a range scan on a peer (`docs/format/internode.md`).

use helenus_internode::{BASE_LEVEL, Encoded, Rpc, Verb};
use helenus_storage::model::Slice;
use minicbor::bytes::ByteSlice;
use minicbor::{Decode, Encode};

use super::aggregator::Checkpoint;
use super::read_stats::ReadStats;
use crate::restriction::decorate_key;

/// Requests a partial aggregate. The receiver plans the statement again.
#[derive(Encode, Decode)]
pub struct AggregateRequest<'a> {
    #[n(0)]
    pub(super) client: u64,
    /// The receiver waits for this schema, and fails if its own is newer.
    #[n(1)]
    pub(super) schema_epoch: u64,
    #[n(2)]
    pub(super) keyspace: &'a str,
    #[n(3)]
    pub(super) statement: &'a str,
    /// As in the native protocol.
    #[n(4)]
    pub(super) consistency: u16,
    #[n(5)]
    pub(super) is_masked: bool,
    #[n(6)]
    pub(super) now_micros: i64,
    #[n(7)]
    pub(super) page_rows: u64,
    #[n(8)]
    pub(super) rows_max: u64,
    #[n(9)]
    pub(super) groups_max: u64,
    #[n(10)]
    pub(super) per_partition: u64,
    #[b(11)]
    pub(super) terms: Vec<Option<&'a ByteSlice>>,
    #[b(12)]
    pub(super) resume: Option<CheckpointRef<'a>>,
    /// A replica command, encoded as in a read.
    #[cbor(n(13), with = "minicbor::bytes")]
    pub(super) command: &'a [u8],
    #[n(14)]
    pub(super) digest_rows: Option<u64>,
}

impl Rpc for AggregateRequest<'_> {
    const VERB: Verb = Verb::Aggregate;
    const FEATURE_LEVEL: u32 = BASE_LEVEL;
    type Response = Encoded<AggregateResponse<'static>>;
}

/// A partial aggregate.
#[derive(Encode, Decode)]
pub struct AggregateResponse<'a> {
    #[n(0)]
    pub(super) stats: ReadStats,
    #[b(1)]
    pub(super) checkpoint: Option<CheckpointRef<'a>>,
    /// Only the statement's plan can decode the states of the groups.
    #[cbor(n(2), with = "minicbor::bytes")]
    pub(super) groups: &'a [u8],
    #[n(3)]
    pub(super) is_confirmed: Option<bool>,
}

/// A [`Checkpoint`] without its token, which the receiver computes.
#[derive(Encode, Decode)]
pub(super) struct CheckpointRef<'a> {
    #[cbor(n(0), with = "minicbor::bytes")]
    key: &'a [u8],
    /// Empty after the whole partition.
    #[cbor(n(1), with = "minicbor::bytes")]
    position: &'a [u8],
    #[n(2)]
    partition_groups: u64,
    #[cbor(n(3), with = "minicbor::bytes")]
    open_group: &'a [u8],
}

impl<'a> From<&'a Checkpoint> for CheckpointRef<'a> {
    fn from(checkpoint: &'a Checkpoint) -> Self {
        CheckpointRef {
            key: &checkpoint.key.key,
            position: checkpoint.position.as_deref().unwrap_or_default(),
            partition_groups: checkpoint.partition_groups,
            open_group: &checkpoint.open_group,
        }
    }
}

impl From<CheckpointRef<'_>> for Checkpoint {
    fn from(checkpoint: CheckpointRef<'_>) -> Self {
        let CheckpointRef { key, position, partition_groups, open_group } = checkpoint;
        Checkpoint {
            key: decorate_key(key),
            position: if position.is_empty() { None } else { Some(Slice::copy(position)) },
            partition_groups,
            open_group: open_group.to_vec(),
        }
    }
}
