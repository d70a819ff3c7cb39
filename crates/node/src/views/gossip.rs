//! `system_views.gossip_info`: what gossip knows, a row for each node, with Cassandra's columns.

use std::collections::BTreeMap;

use helenus_gossip::NodeView;

use super::LiveViews;
use crate::gossip_states::said;
use helenus_schema::Table;
use helenus_schema::system::values::{Cell, inet, int, text};

/// As Cassandra's columns have it: more than that was never said.
fn small(number: u64) -> Cell {
    int(i32::try_from(number).unwrap_or(i32::MAX))
}

impl LiveViews {
    pub(super) fn gossip_info(&self, table: &Table) -> Vec<Vec<Cell>> {
        let Some(heard) = self.heard.get() else { return Vec::new() };
        let (state, pulses) = (self.metadata.state(), heard.pulses());
        let row = |node: &NodeView| {
            let address = node.address?;
            let pulse = pulses.iter().find(|pulse| pulse.host == node.host);
            let mut cells: BTreeMap<String, Cell> = BTreeMap::new();
            for one in said(node, &state) {
                let name = one.name.to_lowercase();
                cells.insert(format!("{name}_version"), small(one.version));
                cells.insert(name, text(one.value));
            }
            cells.insert("generation".to_owned(), small(node.generation.0));
            cells.insert("heartbeat".to_owned(), pulse.and_then(|pulse| small(pulse.heartbeat)));
            cells.insert("hostname".to_owned(), text(address.ip().to_string()));
            cells.insert("host_id".to_owned(), text(node.host.to_string()));
            let keys = [inet(address.ip()), int(i32::from(address.port()))];
            let others = table.regulars.iter().map(|column| cells.remove(&column.name).flatten());
            Some(keys.into_iter().chain(others).collect())
        };
        heard.view().nodes().filter_map(row).collect()
    }
}
