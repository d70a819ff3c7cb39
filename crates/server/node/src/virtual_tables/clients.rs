//! `system_views.clients` and `system.prepared_statements`.

use std::collections::BTreeMap;

use helenus_schema::system::values::{Cell, boolean, inet, int, map, text};
use helenus_transport::ClientState;

use super::{NodeVirtualTables, number};

impl NodeVirtualTables {
    pub(super) fn clients(&self) -> Vec<Vec<Cell>> {
        let row = |client: ClientState| {
            let options: BTreeMap<&str, &str> =
                client.options.iter().map(|(key, value)| (key.as_str(), value.as_str())).collect();
            let option = |name| options.get(name).copied().and_then(text);
            vec![
                inet(client.address.ip()),
                int(i32::from(client.address.port())),
                map(&options),
                text(if client.is_ready { "ready" } else { "establishing" }),
                option("DRIVER_NAME"),
                option("DRIVER_VERSION"),
                text(client.address.ip().to_string()),
                client.keyspace.as_deref().and_then(text),
                int(i32::from(client.version.number())),
                number(client.requests),
                client.tls_cipher_suite.and_then(text),
                boolean(client.tls_protocol.is_some()),
                client.tls_protocol.and_then(text),
                text(client.identity.name()),
            ]
        };
        self.clients.snapshot().into_iter().map(row).collect()
    }

    pub(super) fn prepared_statements(&self) -> Vec<Vec<Cell>> {
        let statements = self.requests.statements.all().into_iter();
        let row = |prepared: std::sync::Arc<helenus_query::Prepared>| {
            let keyspace = prepared.keyspace.as_deref().and_then(text);
            vec![Some(prepared.id.to_vec()), keyspace, text(&prepared.text)]
        };
        statements.map(row).collect()
    }
}
