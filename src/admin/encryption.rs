//! `helenus encryption`.

use std::io;

use clap::Subcommand;
use helenus_admin::{EncryptionReport, EncryptionRewrap, EncryptionRewrite, EncryptionStatus};

use super::args::NodeArgs;
use super::backup::absolute;
use super::layout::Out;

pub(super) const HELP: &str = "Encryption starts, and a new master key takes effect, once every \
    node has been started with the same encryption.key_file or encryption.key_command. \
    docs/encryption.md has the steps.\n\nExamples:\n  helenus encryption status\n  helenus \
    encryption rewrite\n  helenus encryption rewrap s3://backups/production";

#[derive(Debug, Subcommand)]
pub(crate) enum EncryptionCommand {
    /// Show the keys in use and this node's unencrypted files
    Status(NodeArgs),
    /// Rewrite this node's SSTables and commit log with the current data key
    Rewrite(NodeArgs),
    /// Wrap the data keys in a backup repository with the current master key
    Rewrap {
        #[command(flatten)]
        node: NodeArgs,
        /// Repository or copied snapshot: s3://BUCKET/PREFIX or a directory
        url: String,
    },
}

impl EncryptionCommand {
    pub(super) fn run(self) -> Result<(), String> {
        match self {
            Self::Status(node) => node.execute_and_print(EncryptionStatus, write_report),
            Self::Rewrite(node) => node.execute_and_print(EncryptionRewrite, write_report),
            Self::Rewrap { node, url } => {
                let url = absolute(&node, url)?;
                node.execute_and_print(EncryptionRewrap { url }, |out, ()| {
                    writeln!(out, "The data keys are wrapped with the current master key")
                })
            }
        }
    }
}

fn write_report(out: Out<'_>, report: EncryptionReport) -> io::Result<()> {
    match report.master_key.as_ref().zip(report.data_key.as_ref()) {
        Some((master, data)) => {
            writeln!(out, "Encryption is on: master key {master}, data key {data}")?;
        }
        None => writeln!(out, "Encryption is off")?,
    }
    if let Some(configured) = &report.configured_master_key
        && report.configured_master_key != report.master_key
    {
        writeln!(out, "Master key {configured} takes effect once every member has it")?;
        for member in &report.awaited_members {
            writeln!(out, "  waiting for {member}")?;
        }
    }
    if report.master_key.is_none() {
        return Ok(());
    }
    writeln!(out, "SSTables without the current data key: {}", report.sstables_to_rewrite)?;
    writeln!(out, "Unencrypted files: {}", report.unencrypted_files.values().sum::<u64>())?;
    for (dir, count) in &report.unencrypted_files {
        let remedy = match dir.as_str() {
            "snapshots" => "remove them with `helenus clearsnapshot`",
            "hints" => "wait for their delivery, or run `helenus truncatehints`",
            "engine/quarantine" => "move them to encrypted storage, since they may hold lost rows",
            "engine/log" => {
                "run `helenus encryption rewrite` while backup.url, if set, is reachable, and \
                 move any corrupt-*.log to encrypted storage"
            }
            _ => "run `helenus encryption rewrite`",
        };
        writeln!(out, "  {count} in {dir}: {remedy}")?;
    }
    Ok(())
}
