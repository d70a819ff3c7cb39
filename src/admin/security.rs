//! `encryption`, `reloadssl` and `resetpassword`.

use std::io::{self, IsTerminal};

use clap::Subcommand;
use helenus_admin::{Password, ReloadSsl, ResetPassword};

use super::Topic;
use super::args::NodeArgs;
use super::encryption::{self, EncryptionCommand};

pub(crate) const TOPIC: Topic = Topic {
    has_command: SecurityCommand::has_subcommand,
    nodetool_commands: &[("reloadssl", &[])],
};

#[derive(Debug, Subcommand)]
pub(crate) enum SecurityCommand {
    /// Show the state of encryption at rest, or finish a change of its keys
    #[command(subcommand, after_help = encryption::HELP)]
    Encryption(EncryptionCommand),
    /// Reload the TLS certificate, key and CA files
    #[command(after_help = "New connections use the new files. If one is invalid, the node keeps \
        the previous certificates. It also checks the files every tls.reload_interval.\n\n\
        Examples:\n  helenus reloadssl")]
    Reloadssl(NodeArgs),
    /// Set a new password for a superuser whose password is lost
    #[command(
        after_help = "Run it on the host of any running node; it does not work with --host. \
        The password is read from a prompt, or from the first line of standard input.\n\n\
        Examples:\n  helenus resetpassword\n  helenus resetpassword admin < password.txt"
    )]
    Resetpassword {
        #[command(flatten)]
        node: NodeArgs,
        /// The role [default: auth.superuser_name]
        role: Option<String>,
        /// Create the role, or make it a superuser, if necessary
        #[arg(long)]
        create: bool,
    },
}

impl SecurityCommand {
    pub(super) fn run(self) -> Result<(), String> {
        match self {
            Self::Encryption(command) => command.run(),
            Self::Reloadssl(node) => node.execute(ReloadSsl),
            Self::Resetpassword { node, role, create } => resetpassword(&node, role, create),
        }
    }
}

fn resetpassword(node: &NodeArgs, role: Option<String>, create: bool) -> Result<(), String> {
    if node.host.is_some() {
        return Err("resetpassword does not work with --host; run it on a node's host".to_owned());
    }
    let read_error = |error| format!("cannot read the password: {error}");
    let password = if io::stdin().is_terminal() {
        let password = rpassword::prompt_password("New password: ").map_err(read_error)?;
        if rpassword::prompt_password("Repeat the password: ").map_err(read_error)? != password {
            return Err("the passwords differ".to_owned());
        }
        password
    } else {
        let mut line = Vec::new();
        io::BufRead::read_until(&mut io::stdin().lock(), b'\n', &mut line).map_err(read_error)?;
        let text = helenus_config::text::decode(&line).map_err(io::Error::other);
        text.map_err(read_error)?.trim_end_matches(['\r', '\n']).to_owned()
    };
    let command = ResetPassword { role, create, password: Password(password) };
    node.execute_and_print(command, |out, role: String| {
        writeln!(out, "Role {role} is a superuser and can log in with the new password")
    })
}
