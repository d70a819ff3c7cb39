//! Raft group configuration: voters and learners.

use std::collections::BTreeSet;

use helenus_common::HostId;
use helenus_common::encoding;
use helenus_platform::codec::{CodecError, Put, Reader};
use minicbor::{Decode, Encode};

/// Sanity limit for decoding, above the maximum ring size.
const MEMBERS_MAX: usize = 16_384;

/// The membership of a Raft group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Config {
    /// Members that count toward election and commit quorums.
    #[cbor(n(0), decode_with = "encoding::bounded::<MEMBERS_MAX, _>")]
    pub voters: BTreeSet<HostId>,
    /// Non-voting members that only replicate the log.
    #[cbor(n(1), decode_with = "encoding::bounded::<MEMBERS_MAX, _>")]
    pub learners: BTreeSet<HostId>,
}

impl Config {
    /// Returns whether `nodes` includes a majority of the voters.
    pub fn is_majority(&self, nodes: &BTreeSet<HostId>) -> bool {
        2 * self.voters.intersection(nodes).count() > self.voters.len()
    }

    /// Returns the number of voters in a majority.
    pub fn majority(&self) -> usize {
        self.voters.len() / 2 + 1
    }

    /// Returns the number of voters that are in exactly one of the two configurations.
    pub fn voter_difference(&self, other: &Config) -> usize {
        self.voters.symmetric_difference(&other.voters).count()
    }

    /// Iterates over all members, voters first.
    pub fn members(&self) -> impl Iterator<Item = &HostId> {
        self.voters.iter().chain(&self.learners)
    }

    /// Encodes the voters and then the learners, each as a varint count followed by host ids.
    pub fn encode(&self, out: &mut Vec<u8>) {
        for set in [&self.voters, &self.learners] {
            out.put_varint(set.len() as u64);
            for id in set.iter() {
                out.put_bytes(&id.0);
            }
        }
    }

    /// Decodes a configuration written by [`Config::encode`].
    pub fn decode(reader: &mut Reader<'_>) -> Result<Config, CodecError> {
        let mut read_hosts = || -> Result<BTreeSet<HostId>, CodecError> {
            let error = reader.error("number of members");
            let count = reader.varint()?;
            if count > MEMBERS_MAX as u64 {
                return Err(error);
            }
            (0..count).map(|_| reader.array().map(HostId)).collect()
        };
        Ok(Config { voters: read_hosts()?, learners: read_hosts()? })
    }
}
