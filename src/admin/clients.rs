//! `clientstats`, `disablebinary` and `enablebinary`.

use std::io;

use clap::Subcommand;
use helenus_admin::{
    ClientConnection, ClientStats, ClientStatsReport, DisableBinary, EnableBinary,
};

use super::Topic;
use super::args::NodeArgs;
use super::layout::{Out, header_row, write_columns};

pub(crate) const TOPIC: Topic = Topic {
    has_command: ClientsCommand::has_subcommand,
    nodetool_commands: &[
        ("clientstats", &["--by-protocol", "--clear-history"]),
        ("disablebinary", &["-f", "--force"]),
        ("enablebinary", &[]),
    ],
};

#[derive(Debug, Subcommand)]
pub(crate) enum ClientsCommand {
    /// Show the connected clients
    #[command(after_help = "Examples:\n  helenus clientstats\n  helenus clientstats --all")]
    Clientstats {
        #[command(flatten)]
        node: NodeArgs,
        /// List each connection
        #[arg(long)]
        all: bool,
        /// List each connection with its STARTUP options
        #[arg(long)]
        client_options: bool,
    },
    /// Close the native protocol port and its connections; the node remains a replica
    #[command(
        after_help = "Requests in flight complete. The node is not ready, and its peers report it as \
        down to their clients, until `helenus enablebinary` or a restart. Run it on the node's \
        host: --host uses the port that it closes.\n\nExamples:\n  helenus disablebinary"
    )]
    Disablebinary(NodeArgs),
    /// Open the native protocol port again
    Enablebinary(NodeArgs),
}

impl ClientsCommand {
    pub(super) fn run(self) -> Result<(), String> {
        match self {
            Self::Clientstats { node, all, client_options } => {
                let command = ClientStats { list_connections: all || client_options };
                node.execute_and_print(command, |out, report| {
                    write_clientstats(out, &report, client_options)
                })
            }
            Self::Disablebinary(node) => node.execute(DisableBinary),
            Self::Enablebinary(node) => node.execute(EnableBinary),
        }
    }
}

fn write_clientstats(
    out: Out<'_>,
    report: &ClientStatsReport,
    with_options: bool,
) -> io::Result<()> {
    if !report.connections.is_empty() {
        let mut header = header_row([
            "Address",
            "SSL",
            "Cipher",
            "Protocol",
            "Version",
            "User",
            "Keyspace",
            "Requests",
            "Driver-Name",
            "Driver-Version",
        ]);
        if with_options {
            header.push("Client-Options".to_owned());
        }
        let mut rows = vec![header];
        for connection in &report.connections {
            rows.push(connection_row(connection, with_options));
        }
        write_columns(out, &rows)?;
        writeln!(out)?;
    }
    let total: u64 = report.connections_by_user.values().sum();
    writeln!(out, "Total connected clients: {total}\n")?;
    let mut rows = vec![header_row(["User", "Connections"])];
    for (user, count) in &report.connections_by_user {
        rows.push(vec![user.clone(), count.to_string()]);
    }
    write_columns(out, &rows)
}

fn connection_row(connection: &ClientConnection, with_options: bool) -> Vec<String> {
    // A client chooses its options, which must not send control characters to the terminal.
    let printable = |text: &str| text.replace(char::is_control, "?");
    let or_undefined = |text: Option<&String>| printable(text.map_or("undefined", String::as_str));
    let mut row = vec![
        format!("/{}", connection.address),
        connection.protocol.is_some().to_string(),
        or_undefined(connection.cipher.as_ref()),
        or_undefined(connection.protocol.as_ref()),
        connection.version.to_string(),
        connection.user.clone(),
        connection.keyspace.clone().unwrap_or_default(),
        connection.requests.to_string(),
        or_undefined(connection.options.get("DRIVER_NAME")),
        or_undefined(connection.options.get("DRIVER_VERSION")),
    ];
    if with_options {
        let options = connection.options.iter().map(|(name, value)| format!("{name}={value}"));
        row.push(printable(&options.collect::<Vec<_>>().join(", ")));
    }
    row
}
