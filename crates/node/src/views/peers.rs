//! The other members, as drivers read them.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use super::{LiveViews, token_set};
use helenus_cluster::gossiping::{GossipReader, host_number};
use helenus_cluster::members::{Member, MemberState};
use helenus_common::RELEASE_VERSION;
use helenus_schema::Schema;
use helenus_schema::system::values::{Cell, inet, int, text, uuid};

impl LiveViews {
    /// Those that own ranges: who joins is none of a driver's business yet. Drivers take one node for
    /// each address: where a node has lost its directory and joined again, it is the new one.
    fn others(&self) -> Vec<Arc<Member>> {
        let own = self.identity().host_id;
        let state = self.metadata.state();
        let owns = |member: &&Arc<Member>| {
            matches!(member.state, MemberState::Normal | MemberState::Leaving)
        };
        let view = self.heard.get().map(GossipReader::view);
        let began = |member: &Member| {
            let known = view.as_ref()?.get(host_number(&member.host_id))?;
            Some(known.generation)
        };
        let mut newest: BTreeMap<SocketAddr, &Arc<Member>> = BTreeMap::new();
        for member in state.members.all().filter(owns) {
            let known = newest.entry(member.cql_address).or_insert(member);
            if began(member) > began(known) {
                *known = member;
            }
        }
        newest.into_values().filter(|member| member.host_id != own).cloned().collect()
    }

    /// Drivers wait after a change of the schema until all members have this node's version. A change waits for
    /// them itself, so they find it at once; who is behind for longer has another one, which no schema has.
    fn schema_version_of(&self, member: &Member, schema: &Schema) -> [u8; 16] {
        let view = self.heard.get().map(GossipReader::view);
        let heard = view.as_ref().and_then(|view| view.get(host_number(&member.host_id)));
        match heard.and_then(|heard| heard.metadata_version) {
            Some(version) if self.metadata.is_schema_behind(version) => {
                u128::from(version).to_be_bytes()
            }
            _ => schema.schema_version,
        }
    }

    pub(super) fn peers(&self, schema: &Schema) -> Vec<Vec<Cell>> {
        let row = |member: Arc<Member>| {
            let (nodes, clients) = (member.internode_address, member.cql_address);
            vec![
                inet(nodes.ip()),
                text(&member.data_center),
                uuid(member.host_id),
                inet(nodes.ip()),
                text(&member.rack),
                text(RELEASE_VERSION),
                inet(clients.ip()),
                uuid(self.schema_version_of(&member, schema)),
                token_set(&member.tokens),
            ]
        };
        self.others().into_iter().map(row).collect()
    }

    pub(super) fn peers_v2(&self, schema: &Schema) -> Vec<Vec<Cell>> {
        let row = |member: Arc<Member>| {
            let (nodes, clients) = (member.internode_address, member.cql_address);
            vec![
                inet(nodes.ip()),
                int(i32::from(nodes.port())),
                text(&member.data_center),
                uuid(member.host_id),
                inet(clients.ip()),
                int(i32::from(clients.port())),
                inet(nodes.ip()),
                int(i32::from(nodes.port())),
                text(&member.rack),
                text(RELEASE_VERSION),
                uuid(self.schema_version_of(&member, schema)),
                token_set(&member.tokens),
            ]
        };
        self.others().into_iter().map(row).collect()
    }
}
