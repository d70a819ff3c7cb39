//! Ownership transitions: the period after ranges change replicas in which reads may still use the
//! previous ring.
//!
//! When a range movement completes, ranges have new replicas from one epoch on. Nodes that have not
//! applied that epoch keep reading from the previous replicas. These therefore keep receiving every
//! write until enough of them know the new epoch to reject all such reads. Only then does a log
//! entry end the transition, and only then may ownership change again.

use std::collections::BTreeMap;
use std::sync::Arc;

use helenus_platform::encoding::{self as encoding, EncodeResult};
use helenus_storage::model::KeyspaceId;
use minicbor::decode::Error;
use minicbor::encode::Write;
use minicbor::{Decode, Decoder, Encode, Encoder};

use super::ring::{MEMBERS_MAX, Ring};

/// Maximum length of a replication option's name or value, in bytes.
pub(super) const OPTION_BYTES_MAX: usize = 1 << 16;

/// The replication options of a keyspace.
pub type Replication = BTreeMap<String, String>;

/// An ownership transition in progress; see the module documentation.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct OwnershipTransition {
    /// The epoch at which ownership changed.
    #[n(0)]
    pub start_epoch: u64,
    /// The previous ring, including the members that have left since.
    #[cbor(n(1), encode_with = "encode_ring", decode_with = "decode_ring")]
    pub ring: Arc<Ring>,
    /// The previous replication options of the keyspaces whose replication changed. The end of
    /// [single-copy mode](crate::single_copy) changes that of all.
    #[cbor(n(2), decode_with = "encoding::bounded_text::<OPTION_BYTES_MAX, _>")]
    pub replications: BTreeMap<KeyspaceId, Replication>,
}

fn encode_ring<W: Write>(
    ring: &Ring,
    encoder: &mut Encoder<W>,
    _: &mut impl Sized,
) -> EncodeResult<W> {
    encoder.encode(ring.members())?.ok()
}

fn decode_ring(decoder: &mut Decoder<'_>, context: &mut impl Sized) -> Result<Arc<Ring>, Error> {
    let owners = encoding::bounded::<MEMBERS_MAX, Vec<_>>(decoder, context)?;
    Ring::new(owners).map(Arc::new).map_err(Error::message)
}
