//! `system_views.gossip_info`: one row per endpoint, with Cassandra's columns.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use helenus_schema::Table;
use helenus_schema::system::values::{Cell, inet, int, text};

use super::{NodeVirtualTables, saturating_int};
use crate::reports::{GossipEndpoint, gossip_endpoints};

impl NodeVirtualTables {
    pub(super) fn gossip_info(&self, table: &Table) -> Vec<Vec<Cell>> {
        let Some(reader) = self.gossip.as_ref() else { return Vec::new() };
        let state = self.metadata.state();
        let row = |node: GossipEndpoint| {
            let address: SocketAddr = node.address.parse().ok()?;
            let mut cells: BTreeMap<String, Cell> = BTreeMap::new();
            for entry in node.states {
                let name = entry.name.to_lowercase();
                cells.insert(format!("{name}_version"), saturating_int(entry.version));
                cells.insert(name, text(entry.value));
            }
            cells.insert("generation".to_owned(), saturating_int(node.generation));
            cells.insert("heartbeat".to_owned(), node.heartbeat.and_then(saturating_int));
            cells.insert("hostname".to_owned(), text(address.ip().to_string()));
            cells.insert("host_id".to_owned(), text(node.host_id));
            let keys = [inet(address.ip()), int(i32::from(address.port()))];
            let regulars = table.regulars.iter().map(|column| cells.remove(&column.name).flatten());
            Some(keys.into_iter().chain(regulars).collect())
        };
        gossip_endpoints(reader, &state).into_iter().filter_map(row).collect()
    }
}
