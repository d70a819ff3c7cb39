//! The list of all commands, and the decoding of requests.
//!
//! [`AllNodes`] is defined here because it holds another command of the list.

use std::sync::Arc;
use std::time::Duration;

use helenus_backup::{RestoreOptions, UndropOptions};
use helenus_import::ImportOptions;
use helenus_node::managed::ManagedServices;
use helenus_request::error::Error;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::access::{Access, RemoteClient};
use crate::command::{AnyCommand, Command, Filter, Reply, Scope};
use crate::commands::import::ImportArgs;
use crate::commands::*;
use crate::error::{AdminError, Result};
use crate::peers::{PEER_TIMEOUT, execute_on_members};
use crate::protocol::{ALL_NODES, NodeResult, Request, VERSION, WaitTask};
use crate::registration::{Decoder, Registration, SubcommandEntry, command, request, subcommand};

/// Every command, under its heading and in its order in `helenus --help`.
pub(crate) const TOPICS: &[(&str, &[Registration])] = &[
    (
        "Server",
        &[
            command::<Ready>(),
            subcommand::<AliveArgs>("alive"),
            command::<CanStop>(),
            command::<ListTasks>().named("tasks"),
            request::<WaitTask>(),
            request::<CancelTask>(),
            request::<AllNodes>(),
            command::<Drain>().nodetool(&[]),
        ],
    ),
    (
        "Settings",
        &[
            command::<ReloadConfig>().nodetool(&[]),
            command::<GetLoggingLevels>().nodetool(&[]),
            command::<SetLoggingLevel>().nodetool(&[]),
            command::<GetTimeout>().nodetool(&[]),
            command::<SetTimeout>().nodetool(&[]),
            command::<EnableAuditLog>().nodetool(&[
                "--archive-command",
                "--blocking",
                "--excluded-categories",
                "--excluded-keyspaces",
                "--excluded-users",
                "--included-categories",
                "--included-keyspaces",
                "--included-users",
                "--logger",
                "--max-archive-retries",
                "--max-log-size",
                "--max-queue-weight",
                "--roll-cycle",
            ]),
            command::<DisableAuditLog>().nodetool(&[]),
        ],
    ),
    (
        "Client connections",
        &[
            command::<ClientStats>().nodetool(&["--by-protocol", "--clear-history"]),
            command::<DisableBinary>().nodetool(&["-f", "--force"]),
            command::<EnableBinary>().nodetool(&[]),
        ],
    ),
    (
        "Cluster",
        &[
            command::<Status>().nodetool(&["-r", "--resolve-ip"]),
            request::<Problems>(),
            command::<Ring>().nodetool(&["-r", "--resolve-ip"]),
            command::<DescribeCluster>().nodetool(&[]),
            command::<FinalizeUpgrade>(),
            request::<FindFutureTimestamps>(),
            command::<GetEndpoints>().nodetool(&[]),
            command::<GossipInfo>().nodetool(&["-r", "--resolve-ip"]),
            command::<DescribeRing>().nodetool(&[]),
            command::<Repair>().nodetool(&[
                "-pl",
                "--pull",
                "-tr",
                "--trace",
                "-vd",
                "--validate",
                "--paxos-only",
            ]),
            request::<RepairStatus>(),
            command::<Decommission>().nodetool(&[]),
            command::<RemoveNode>().nodetool(&[]),
            request::<ForceRemovals>(),
            command::<Rebuild>().nodetool(&[
                "-ts",
                "--tokens",
                "-s",
                "--sources",
                "--exclude-local-dc",
            ]),
            command::<SetWeight>(),
            command::<Cleanup>().nodetool(&[]),
            command::<Operations>(),
            request::<ResumeOperation>(),
            request::<AbortOperation>(),
            command::<GetStreamThroughput>().nodetool(&["-d", "--precise-mbit"]),
            command::<SetStreamThroughput>().nodetool(&[]),
            command::<RecoverMetadata>(),
        ],
    ),
    (
        "Storage and compaction",
        &[
            command::<Flush>().nodetool(&[]),
            command::<Compact>().nodetool(&["-s", "--split-output", "--partition"]),
            request::<CompactFiles>(),
            command::<GarbageCollect>().nodetool(&[]),
            command::<UpgradeSsTables>().nodetool(&["-t", "--max-timestamp"]),
            subcommand::<DisableAutoCompactionArgs>("disableautocompaction")
                .all_nodes()
                .nodetool(&[]),
            subcommand::<EnableAutoCompactionArgs>("enableautocompaction")
                .all_nodes()
                .nodetool(&[]),
            request::<SetAutoCompaction>(),
            command::<StatusAutoCompaction>().nodetool(&[]),
            command::<CompactionStats>().nodetool(&["-V", "--vtable"]),
            command::<StopCompaction>().named("stop").nodetool(&["-id", "--compaction-id"]),
            command::<SetCompactionThroughput>().nodetool(&[]),
            command::<Verify>().nodetool(&[
                "-c",
                "--check-version",
                "-d",
                "--dfp",
                "-q",
                "--quick",
                "-r",
                "--rsc",
                "-t",
                "--check-tokens",
            ]),
            command::<Scrub>().nodetool(&[
                "-n",
                "--no-validate",
                "-ns",
                "--no-snapshot",
                "-r",
                "--reinsert-overflowed-ttl",
            ]),
            command::<Quarantine>(),
            command::<RebuildIndex>().named("rebuild_index").nodetool(&[]),
        ],
    ),
    (
        "Materialized views",
        &[
            command::<ViewBuildStatus>().nodetool(&[]),
            command::<RebuildView>(),
            command::<SweepView>(),
        ],
    ),
    (
        "Security",
        &[
            subcommand::<EncryptionArgs>("encryption"),
            request::<EncryptionStatus>(),
            request::<EncryptionRewrite>(),
            request::<EncryptionRewrap>(),
            command::<ReloadSsl>().nodetool(&[]),
            command::<ResetPassword>(),
        ],
    ),
    (
        "Backups",
        &[
            subcommand::<BackupArgs>("backup"),
            request::<Backup>(),
            request::<BackupStatus>(),
            subcommand::<RestoreArgs>("restore"),
            request::<RestoreOptions>(),
            subcommand::<UndropArgs>("undrop"),
            request::<UndropOptions>(),
            request::<ListRemovals>(),
            subcommand::<ImportArgs>("import"),
            request::<ImportOptions>(),
        ],
    ),
    (
        "Snapshots",
        &[
            command::<Snapshot>().nodetool(&["-sf", "--skip-flush", "--ttl"]),
            command::<ListSnapshots>().nodetool(&[]),
            command::<ClearSnapshot>().nodetool(&["--older-than", "--older-than-timestamp"]),
        ],
    ),
    (
        "Hints",
        &[
            command::<StatusHandoff>().nodetool(&[]),
            command::<EnableHandoff>().nodetool(&[]),
            command::<DisableHandoff>().nodetool(&[]),
            command::<GetMaxHintWindow>().nodetool(&[]),
            command::<SetMaxHintWindow>().nodetool(&[]),
            command::<ListPendingHints>().nodetool(&[]),
            command::<TruncateHints>().nodetool(&[]),
        ],
    ),
    (
        "Diagnostics",
        &[
            command::<Info>().nodetool(&["-O", "--out-of-range-ops"]),
            subcommand::<StatusBinaryArgs>("statusbinary").nodetool(&[]),
            subcommand::<StatusGossipArgs>("statusgossip").nodetool(&[]),
            command::<TableStats>().nodetool(&["-l", "--sstable-location-check"]),
            command::<TableHistograms>().nodetool(&[]),
            command::<ProxyHistograms>().nodetool(&[]),
            request::<RequestHistory>(),
            command::<StatementStats>(),
            command::<TopPartitions>().nodetool(&[
                "-a",
                "-s",
                "-i",
                "--interval",
                "-l",
                "--list",
                "-t",
                "--stop",
            ]),
            command::<Trace>(),
            request::<TraceStatement>(),
            command::<GetTraceProbability>().nodetool(&[]),
            command::<SetTraceProbability>().nodetool(&[]),
            command::<TpStats>().nodetool(&[]),
            command::<NetStats>().nodetool(&[]),
        ],
    ),
];

fn registrations() -> impl Iterator<Item = &'static Registration> {
    TOPICS.iter().flat_map(|(_, registrations)| *registrations)
}

/// Returns the name and the decoder of each command that nodes accept.
pub fn all_requests() -> impl Iterator<Item = (&'static str, Decoder)> {
    registrations().filter_map(|registration| registration.request)
}

pub(crate) fn all_subcommands() -> impl Iterator<Item = SubcommandEntry> {
    registrations().filter_map(|registration| registration.subcommand)
}

pub(crate) fn find_subcommand(name: &str) -> Option<SubcommandEntry> {
    all_subcommands().find(|subcommand| subcommand.name == name)
}

/// Decodes a line of the admin protocol.
pub fn parse_request(bytes: &[u8]) -> Result<Box<dyn AnyCommand>> {
    // Check the version first, since a newer request may not deserialize.
    let value: Value = serde_json::from_slice(bytes).map_err(AdminError::MalformedRequest)?;
    let requested = value.get("version").and_then(Value::as_u64);
    if requested != Some(u64::from(VERSION)) {
        return Err(AdminError::UnsupportedVersion { supported: VERSION, requested });
    }
    let command = serde_json::from_value(value).and_then(|request| decode_command(&request));
    command.map_err(AdminError::MalformedRequest)
}

/// Returns the command that `request` names.
pub fn decode_command(request: &Request) -> serde_json::Result<Box<dyn AnyCommand>> {
    let Some(name) = request.name() else {
        return Err(serde::de::Error::missing_field("command"));
    };
    let Some((_, decode)) = all_requests().find(|(candidate, _)| *candidate == name) else {
        return Err(serde::de::Error::custom(format!("unknown command `{name}`")));
    };
    decode(Value::Object(request.arguments()))
}

const UNSUPPORTED: &str =
    "allnodes accepts only commands that report on one node or change a setting";
/// Time allowed for a peer to change a setting. A reload reads files.
const SETTING_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs a command on every member, and returns a [`NodeResult`] for each.
///
/// A member has two seconds to report, or ten to change a setting. The client needs the access that
/// the inner command requires.
#[derive(Debug, Serialize, Deserialize)]
pub struct AllNodes {
    /// A command that reports on one node or changes a setting.
    #[serde(deserialize_with = "deserialize_valid")]
    pub inner: Request,
}

impl Command for AllNodes {
    const NAME: &str = ALL_NODES;
    const ACCESS: Access = Access::Read;
    const FILTER: Option<Filter<Self>> = Some(|command, client, members| {
        let inner = decode_command(&command.inner)?;
        for output in members.iter_mut().filter_map(|member| member.result.as_mut()) {
            *output = inner.filter(client, output.take())?;
        }
        Ok(())
    });
    const SCOPE: Scope<Self> = Scope::Direct;
    type Output = Vec<NodeResult>;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let inner = decode_command(&self.inner)?;
        let properties = inner.properties();
        // The parts of a merged output cannot be filtered for the caller.
        if !properties.reports_on_one_node && !properties.changes_setting {
            return Err(AdminError::Invalid(UNSUPPORTED.to_owned()));
        }
        let timeout = if properties.changes_setting { SETTING_TIMEOUT } else { PEER_TIMEOUT };
        Ok(Reply::Done(execute_on_members(node, &*inner, timeout).await))
    }

    fn access(&self) -> Access {
        decode_command(&self.inner).map_or(Access::SocketOnly, |inner| inner.properties().access)
    }

    fn authorize(&self, node: &ManagedServices, client: &RemoteClient<'_>) -> Result<(), Error> {
        let inner =
            decode_command(&self.inner).map_err(|error| Error::invalid(error.to_string()))?;
        inner.check_access(node, client)
    }
}

/// Rejects a malformed inner request with the outer one, and keeps unknown fields out of the
/// audit log.
fn deserialize_valid<'de, D: serde::Deserializer<'de>>(input: D) -> Result<Request, D::Error> {
    let request = Request::deserialize(input)?;
    // Each level of nesting would hold another copy of the request.
    if request.name() == Some(AllNodes::NAME) {
        return Err(serde::de::Error::custom(UNSUPPORTED));
    }
    let command = decode_command(&request).map_err(serde::de::Error::custom)?;
    Ok(command.to_request())
}
