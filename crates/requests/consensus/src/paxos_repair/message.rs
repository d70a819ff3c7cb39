//! The request that the coordinator of a Paxos repair sends to each member, and its response.

use std::collections::{BTreeMap, BTreeSet};

use helenus_gossip::HostId;
use helenus_internode::{BASE_LEVEL, Rpc, Verb};
use helenus_storage::model::{KeyspaceId, PartitionKey, Token};
use minicbor::{Decode, Encode};

use super::KeyspaceBallots;

/// A request of the leader. Without `bounds` it is a Status request.
#[derive(Clone, Debug, Default, PartialEq, Encode, Decode)]
pub(crate) struct Request {
    /// The metadata epoch that the member must reach first.
    #[n(0)]
    pub(super) epoch: u64,
    #[n(1)]
    pub(super) bounds: KeyspaceBallots,
    /// The members that do not take part, or may have lost state.
    #[n(2)]
    pub(super) absent: BTreeSet<HostId>,
    /// The end of the previous page.
    #[n(3)]
    pub(super) after: Option<PartitionKey>,
    /// The inclusive ranges to resolve. `None` selects all.
    #[n(4)]
    pub(super) tokens: Option<BTreeMap<KeyspaceId, Vec<(Token, Token)>>>,
    /// Whether the repair ends an ownership transition. `None` means that it does if there is one.
    #[n(5)]
    pub(super) ends_transition: Option<bool>,
}

impl Rpc for Request {
    const VERB: Verb = Verb::PaxosRepair;
    const FEATURE_LEVEL: u32 = BASE_LEVEL;
    type Response = Response;
}

#[derive(Debug, Default, PartialEq, Encode, Decode)]
pub(crate) struct Response {
    #[n(0)]
    pub(super) now_micros: i64,
    /// The ceiling of each keyspace that has unrepaired ballots.
    #[n(1)]
    pub(super) ceilings: KeyspaceBallots,
    /// The keyspaces whose state the member may have lost.
    #[n(2)]
    pub(super) incomplete: BTreeSet<KeyspaceId>,
    /// The keyspaces in which a partition has no live quorum.
    #[n(3)]
    pub(super) unavailable: BTreeSet<KeyspaceId>,
    /// The keyspaces in which a round failed otherwise.
    #[n(4)]
    pub(super) failed: BTreeSet<KeyspaceId>,
    /// The end of this page, unless it is the last.
    #[n(5)]
    pub(super) last_key: Option<PartitionKey>,
    /// The tokens of the rounds behind `unavailable` and `failed`, if the request has ranges.
    #[n(6)]
    pub(super) failed_tokens: Option<BTreeMap<KeyspaceId, Vec<Token>>>,
}

#[cfg(test)]
mod tests {
    use helenus_platform::encoding::{decode, encode};
    use helenus_storage::model::Slice;

    use super::*;
    use crate::Ballot;

    #[test]
    fn messages_round_trip() {
        let key = Some(PartitionKey { token: Token(-3), key: Slice::copy(b"key") });
        let ballots =
            KeyspaceBallots::from([(KeyspaceId(4), Ballot(9)), (KeyspaceId(5), Ballot(1))]);
        let absent = BTreeSet::from([HostId([7; 16])]);
        let tokens = Some([(KeyspaceId(4), vec![(Token(1), Token(2))])].into());
        let request = Request {
            epoch: 3,
            bounds: ballots.clone(),
            absent,
            after: key.clone(),
            tokens,
            ends_transition: Some(true),
        };
        assert_eq!(decode(&encode(&request)), Ok(request));
        let incomplete = [KeyspaceId(4)].into();
        let failed = [KeyspaceId(5)].into();
        let response = Response {
            now_micros: 8,
            ceilings: ballots,
            incomplete,
            unavailable: BTreeSet::new(),
            failed,
            last_key: key,
            failed_tokens: Some([(KeyspaceId(5), vec![Token(-4)])].into()),
        };
        assert_eq!(decode(&encode(&response)), Ok(response));
        assert!(decode::<Request>(&[0x83, 0, 0xBA, 0x7F, 0xFF, 0xFF, 0xFF]).is_err());
    }
}
