//! `system_views.internode_inbound` and `internode_outbound`: one row per peer.
//!
//! Cassandra's connections carry messages in one direction. Here a response uses the connection of
//! its request, so both tables add up the connections that either side has opened.

use std::collections::BTreeMap;

use helenus_internode::{ConnectionInfo, ConnectionState, Direction};
use helenus_query::virtual_table::VirtualRow;
use helenus_schema::Table;
use helenus_schema::system::values::{inet, int, text};

use super::{NodeVirtualTables, named_row, number};

impl NodeVirtualTables {
    pub(super) fn internode(&self, table: &Table, direction: Direction) -> Vec<VirtualRow> {
        let Some(peers) = self.coordinator.peers() else { return Vec::new() };
        let mut by_address: BTreeMap<_, BTreeMap<&str, u64>> = BTreeMap::new();
        for connection in peers.internode.connections() {
            let totals = by_address.entry(connection.address).or_default();
            for (column, count) in counts(&connection, direction) {
                *totals.entry(column).or_default() += count;
            }
        }
        let state = self.metadata.state();
        let mut rows = Vec::new();
        for member in state.members.active() {
            let address = member.internode_address;
            let Some(totals) = by_address.remove(&address) else { continue };
            let mut cells = vec![
                ("address", inet(address.ip())),
                ("port", int(i32::from(address.port()))),
                ("dc", text(&member.data_center)),
                ("rack", text(&member.rack)),
            ];
            for (column, total) in totals {
                cells.push((column, number(total)));
            }
            rows.push(named_row(table, cells));
        }
        rows
    }
}

/// Returns what a connection adds to the columns of the table of `direction`.
fn counts(connection: &ConnectionInfo, direction: Direction) -> Vec<(&'static str, u64)> {
    let mut counts = match direction {
        Direction::Inbound => vec![
            ("received_count", connection.received),
            ("received_bytes", connection.received_bytes),
        ],
        Direction::Outbound => {
            vec![("sent_count", connection.sent), ("sent_bytes", connection.sent_bytes)]
        }
    };
    if connection.direction != direction {
        return counts;
    }
    let is_open = matches!(connection.state, ConnectionState::Up | ConnectionState::Paused);
    match direction {
        Direction::Inbound => counts.push(("scheduled_count", connection.pending as u64)),
        Direction::Outbound => counts.extend([
            ("active_connections", u64::from(is_open)),
            ("successful_connection_attempts", connection.opened),
            ("pending_count", connection.queued as u64),
            ("pending_bytes", connection.queued_bytes as u64),
        ]),
    }
    counts
}
