//! Commands that list client connections, and close and open the native protocol port.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use helenus_node::managed::ManagedServices;
use helenus_transport::ClientState;
use serde::{Deserialize, Serialize};

use crate::access::Access;
use crate::command::{Command, Registration, Reply, register};
use crate::error::Result;

pub(super) static COMMANDS: &[Registration] =
    &[register::<ClientStats>(), register::<DisableBinary>(), register::<EnableBinary>()];

/// The clients of a node (`nodetool clientstats`).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientStatsReport {
    /// The number of connections of each role.
    pub connections_by_user: BTreeMap<String, u64>,
    /// The connections, oldest first, if they were requested.
    pub connections: Vec<ClientConnection>,
}

/// One client connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientConnection {
    /// The client's address.
    pub address: SocketAddr,
    /// The TLS cipher suite, if the connection is encrypted.
    pub cipher: Option<String>,
    /// The TLS protocol version, if the connection is encrypted.
    pub protocol: Option<String>,
    /// The native protocol version.
    pub version: u8,
    /// The role, or `anonymous`.
    pub user: String,
    /// The keyspace selected by USE.
    pub keyspace: Option<String>,
    /// The number of requests.
    pub requests: u64,
    /// The STARTUP options, such as `DRIVER_NAME`.
    pub options: BTreeMap<String, String>,
}

impl From<ClientState> for ClientConnection {
    fn from(client: ClientState) -> Self {
        ClientConnection {
            address: client.address,
            cipher: client.tls_cipher_suite.map(str::to_owned),
            protocol: client.tls_protocol.map(str::to_owned),
            version: client.version.number(),
            user: client.identity.name().to_owned(),
            keyspace: client.keyspace.as_deref().map(str::to_owned),
            requests: client.requests,
            options: client.options.iter().cloned().collect(),
        }
    }
}

/// Returns [`ClientStatsReport`].
#[derive(Debug, Serialize, Deserialize)]
pub struct ClientStats {
    /// Whether to list each connection.
    pub list_connections: bool,
}

impl Command for ClientStats {
    const NAME: &str = "clientstats";
    const ACCESS: Access = Access::Read;
    type Output = ClientStatsReport;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let mut report = ClientStatsReport::default();
        for client in node.clients.snapshot() {
            *report.connections_by_user.entry(client.identity.name().to_owned()).or_default() += 1;
            if self.list_connections {
                report.connections.push(client.into());
            }
        }
        Ok(Reply::Done(report))
    }
}

/// Closes the native protocol port and its connections until the next restart.
#[derive(Debug, Serialize, Deserialize)]
pub struct DisableBinary;

impl Command for DisableBinary {
    const NAME: &str = "disablebinary";
    // Remote commands use that port, so a remote client could not open it again.
    const ACCESS: Access = Access::SocketOnly;
    type Output = ();

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        node.disable_native_transport().await?;
        Ok(Reply::Done(()))
    }
}

/// Opens the native protocol port again.
#[derive(Debug, Serialize, Deserialize)]
pub struct EnableBinary;

impl Command for EnableBinary {
    const NAME: &str = "enablebinary";
    const ACCESS: Access = Access::Execute;
    type Output = ();

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        node.enable_native_transport().await?;
        Ok(Reply::Done(()))
    }
}
