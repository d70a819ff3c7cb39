//! Commands that list client connections, and close and open the native protocol port.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use clap::Args;
use helenus_node::managed::ManagedServices;
use helenus_transport::ClientState;
use serde::{Deserialize, Serialize};

use crate::access::Access;
use crate::cli::args::NodeArgs;
use crate::cli::error::CliResult;
use crate::cli::layout::{Columns, Out};
use crate::command::{Command, Reply};
use crate::error::Result;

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

/// Show the connected clients
#[derive(Debug, Args, Serialize, Deserialize)]
#[command(after_help = "Examples:\n  helenus clientstats\n  helenus clientstats --all")]
pub struct ClientStats {
    /// List each connection
    #[arg(id = "all", long = "all")]
    pub list_connections: bool,
    /// List each connection with its STARTUP options
    #[arg(long)]
    #[serde(skip)]
    client_options: bool,
}

impl Command for ClientStats {
    const NAME: &str = "clientstats";
    const ACCESS: Access = Access::Read;
    type Output = ClientStatsReport;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let mut report = ClientStatsReport::default();
        for client in node.store.clients.snapshot() {
            *report.connections_by_user.entry(client.identity.name().to_owned()).or_default() += 1;
            if self.list_connections {
                report.connections.push(client.into());
            }
        }
        Ok(Reply::Done(report))
    }

    fn print(&self, out: Out<'_>, report: Self::Output) -> io::Result<()> {
        if !report.connections.is_empty() {
            write_connections(out, &report.connections, self.client_options)?;
            writeln!(out)?;
        }
        let total: u64 = report.connections_by_user.values().sum();
        writeln!(out, "Total connected clients: {total}\n")?;
        let users = Vec::from_iter(report.connections_by_user);
        let mut columns = Columns::new(&users);
        columns.add("User", &|(user, _)| user.clone());
        columns.add("Connections", &|(_, count)| count.to_string());
        columns.write(out)
    }

    fn invoke(mut self, node: &NodeArgs) -> CliResult {
        self.list_connections |= self.client_options;
        node.execute(self)
    }
}

/// Close the native protocol port and its connections; the node remains a replica
#[derive(Debug, Args, Serialize, Deserialize)]
#[command(
    after_help = "Requests in flight complete. The node is not ready, and its peers report it as \
    down to their clients, until `helenus enablebinary` or a restart. Run it on the node's \
    host: --host uses the port that it closes.\n\nExamples:\n  helenus disablebinary"
)]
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

/// Open the native protocol port again
#[derive(Debug, Args, Serialize, Deserialize)]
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

fn write_connections(
    out: Out<'_>,
    clients: &[ClientConnection],
    with_options: bool,
) -> io::Result<()> {
    // A client chooses its options, which must not send control characters to the terminal.
    let printable = |text: &str| text.replace(char::is_control, "?");
    let or_undefined = |text: Option<&String>| printable(text.map_or("undefined", String::as_str));
    let mut columns = Columns::new(clients);
    columns.add("Address", &|client| format!("/{}", client.address));
    columns.add("SSL", &|client| client.protocol.is_some().to_string());
    columns.add("Cipher", &|client| or_undefined(client.cipher.as_ref()));
    columns.add("Protocol", &|client| or_undefined(client.protocol.as_ref()));
    columns.add("Version", &|client| client.version.to_string());
    columns.add("User", &|client| client.user.clone());
    columns.add("Keyspace", &|client| client.keyspace.clone().unwrap_or_default());
    columns.add("Requests", &|client| client.requests.to_string());
    columns.add("Driver-Name", &|client| or_undefined(client.options.get("DRIVER_NAME")));
    columns.add("Driver-Version", &|client| or_undefined(client.options.get("DRIVER_VERSION")));
    if with_options {
        columns.add("Client-Options", &|client| {
            let options = client.options.iter().map(|(name, value)| format!("{name}={value}"));
            printable(&options.collect::<Vec<_>>().join(", "))
        });
    }
    columns.write(out)
}
