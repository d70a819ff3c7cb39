//! The manifest, which lists the contents of a backup or a snapshot. Writing it commits them.
//!
//! ```text
//! {"crc32": "0123abcd", "manifest": {"version":3,"name":...,"keyspaces":[...],"nodes":[...]}}
//! ```
//!
//! The checksum is the CRC-32 of the `manifest` value's exact text. A snapshot's manifest has one
//! node.
#![cfg_attr(not(test), deny(clippy::indexing_slicing))]

pub(crate) mod absent;
mod archive_base;
pub(crate) mod removal;
mod v2;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Component, Path};
use std::sync::Arc;

use cql_lite::types::text::{hex, parse_hex, print_timestamp_iso};
use helenus_auth::{RoleChange, Roles};
use helenus_cluster::feature_level::RequiredLevel;
use helenus_cluster::members::{BACKUP_LEVEL, FEATURE_LEVEL};
use helenus_cluster::operation::OperationKind;
use helenus_cluster::placement::{Placement, ReplicationFactors};
use helenus_cluster::quorums::quorum;
use helenus_cluster::state::ClusterState;
use helenus_cluster::table_set::TableSet;
use helenus_gossip::{ClusterId, HostId};
use helenus_platform::checksum::crc32;
use helenus_platform::codec::CodecError;
use helenus_platform::disk::Disk;
use helenus_platform::encoding;
use helenus_schema::{Change, Keyspace, KeyspaceDefinition, Schema, Table};
use helenus_storage::Engine;
use helenus_storage::model::{TableId, Token, TokenRanges};
use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use self::absent::AbsentTable;
pub(crate) use self::archive_base::{ArchiveBase, ClockSpread, lookback_micros};
use self::removal::Removal;
use crate::error::{BackupError, Result, describe_invalid_json};

/// The format version.
pub const VERSION: u32 = 3;
/// The name of the manifest in a snapshot directory.
pub const SNAPSHOT_FILE_NAME: &str = "manifest.json";
/// Maximum encoded size, enough for more than a million SSTables.
pub(crate) const BYTES_MAX: u64 = 256 << 20;

/// The contents and origin of a backup or snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    pub(crate) version: u32,
    /// The backup's name or the snapshot's tag.
    pub name: String,
    /// The start time in microseconds since the Unix epoch.
    pub created_at_micros: i64,
    /// The Helenus version that wrote the manifest.
    pub program: String,
    /// The feature level of the cluster, whose formats the files may use.
    #[serde(default)]
    pub(crate) feature_level: u32,
    /// The version of the first release that supports `feature_level`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) required_release: Option<String>,
    pub(crate) cluster_id: String,
    pub(crate) ring_epoch: u64,
    pub(crate) keyspaces: BTreeMap<String, KeyspaceEntry>,
    /// The encoded changes that create the roles, in hex. Snapshots have none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) roles: Vec<String>,
    /// The statement before which an automatic snapshot was taken.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub removal: Option<Removal>,
    /// Present in a backup of a cluster that archives its commit log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) archive: Option<ArchiveBase>,
    /// The tables that a backup omits or lacks. From feature level 3.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) absent: Vec<AbsentTable>,
    /// What else the backup may lack, as sentences. From feature level 5.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) defects: Vec<String>,
    /// The value of `auth.authenticator` that the cluster required. From feature level 5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) authenticator: Option<String>,
    /// The nodes that took part.
    pub nodes: Vec<NodeEntry>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KeyspaceEntry {
    pub(crate) required_replicas: Vec<RequiredReplicas>,
    /// The encoded schema changes that create the keyspace, its types and its tables, in hex.
    pub(crate) definitions: Vec<String>,
}

/// The number of replicas of each token that intersects every write quorum.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RequiredReplicas {
    /// The data center for `LOCAL_QUORUM`, or `None` for `QUORUM`.
    data_center: Option<String>,
    count: usize,
}

/// One node's share of the data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct NodeEntry {
    /// The node's host id.
    #[n(0)]
    pub host_id: String,
    #[n(1)]
    data_center: String,
    /// The inclusive token ranges that the node replicated, by keyspace. Its other data is stale.
    #[n(2)]
    pub(crate) ranges: BTreeMap<String, Vec<(i64, i64)>>,
    /// The node's tables.
    #[n(3)]
    pub tables: Vec<TableEntry>,
}

/// One node's SSTables of a table.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct TableEntry {
    /// The keyspace name.
    #[n(0)]
    pub keyspace: String,
    /// The table name.
    #[n(1)]
    pub table: String,
    /// The table id stored in the SSTables.
    #[n(2)]
    pub id: u32,
    /// Inclusive token ranges that lost data to corruption or await a rebuild. They do not count as
    /// covered.
    #[n(3)]
    incomplete: Vec<(i64, i64)>,
    /// The SSTables.
    #[n(4)]
    pub files: Vec<FileEntry>,
}

impl TableEntry {
    fn new(table: &Table) -> TableEntry {
        let keyspace = table.keyspace.clone();
        TableEntry { keyspace, table: table.name.clone(), id: table.id.0, ..TableEntry::default() }
    }
}

/// One SSTable.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct FileEntry {
    /// The path relative to the repository or the snapshot directory.
    #[n(0)]
    pub path: String,
    /// The file size.
    #[n(1)]
    pub bytes: u64,
    /// The CRC-32 of the whole file. Snapshots rely on the SSTable's own checksums instead.
    #[n(2)]
    pub crc32: Option<u32>,
    /// The lowest and highest token in the file, if known.
    #[n(3)]
    pub tokens: Option<(i64, i64)>,
    /// Set in a file of a log tail, whose data counts also outside the node's ranges. From feature
    /// level 5.
    #[n(4)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub is_tail: Option<bool>,
}

impl FileEntry {
    /// Returns the tokens that the file may contain.
    pub(crate) fn token_ranges(&self) -> TokenRanges {
        from_stored(&[self.tokens.unwrap_or(WHOLE_RING)])
    }
}

impl Manifest {
    /// Returns whether the backup's SSTables lack the current formats, and its cluster state the
    /// required authenticator.
    pub(crate) fn predates_level_4(&self) -> bool {
        self.feature_level < 4
    }

    /// Creates a manifest without keyspaces or nodes.
    pub fn new(name: &str, now_micros: i64, cluster: ClusterId, state: &ClusterState) -> Manifest {
        let written = state.written_level();
        Manifest {
            version: VERSION,
            name: name.to_owned(),
            created_at_micros: now_micros,
            program: env!("CARGO_PKG_VERSION").to_owned(),
            feature_level: written.level,
            required_release: written.release,
            cluster_id: hex(&cluster.0),
            ring_epoch: state.ring_epoch,
            authenticator: (state.feature_level >= BACKUP_LEVEL)
                .then(|| state.authentication.required.to_string()),
            ..Manifest::default()
        }
    }

    /// Records the definitions of `keyspace`, its types and those of `tables` that belong to it.
    pub fn add_keyspace(
        &mut self,
        state: &ClusterState,
        keyspace: &Keyspace,
        tables: &[Arc<Table>],
    ) {
        let name = &keyspace.name;
        let definition = definition_of(keyspace);
        let tables = tables.iter().filter(|table| table.keyspace == *name);
        let changes = std::iter::once(Change::PutKeyspace(definition))
            .chain(keyspace.types.values().cloned().map(Change::PutType))
            .chain(tables.cloned().map(Change::PutTable));
        let encode = |change: Change| hex(&encoding::encode(&change));
        let entry = KeyspaceEntry {
            required_replicas: required_replicas(&Placement::new(state, keyspace, &HostId::NIL)),
            definitions: changes.map(encode).collect(),
        };
        self.keyspaces.insert(name.clone(), entry);
    }

    /// Records the roles with their password hashes, permissions and identities.
    pub(crate) fn set_roles(&mut self, roles: &Roles) {
        let encode = |change: &RoleChange| hex(&encoding::encode(change));
        self.roles = roles.as_changes().iter().map(encode).collect();
    }

    /// Decodes the roles.
    pub(crate) fn roles(&self) -> Result<Roles> {
        let corrupt =
            |detail: String| BackupError::corrupt(format!("{}'s role list", self.name), detail);
        let decode = |text: &String| {
            let bytes = parse_hex(text).ok_or_else(|| corrupt("invalid hex".to_owned()))?;
            encoding::decode::<RoleChange>(&bytes).map_err(|error| corrupt(error.to_string()))
        };
        let changes = self.roles.iter().map(decode).collect::<Result<Vec<_>>>()?;
        Roles::default().apply(&changes).map_err(|error| corrupt(error.to_string()))
    }

    /// Fails if the files may use formats that the cluster in `state` must not write yet.
    pub(crate) fn check_level(&self, state: &ClusterState) -> Result<()> {
        if self.feature_level <= state.feature_level {
            return Ok(());
        }
        let release = self.required_release.as_ref().unwrap_or(&self.program);
        Err(BackupError::Rejected(format!(
            "{} is at feature level {}, but the cluster is at level {}: upgrade every node to \
             Helenus {release} or later, then run `helenus finalizeupgrade`",
            self.name, self.feature_level, state.feature_level
        )))
    }

    /// Requires the feature level of `other` too, whose files are added to this manifest.
    pub(crate) fn raise_level_to(&mut self, other: &Manifest) {
        if other.feature_level > self.feature_level {
            self.feature_level = other.feature_level;
            self.required_release.clone_from(&other.required_release);
            self.authenticator.clone_from(&other.authenticator);
        }
    }

    /// Returns the start time in ISO 8601 format.
    pub fn created_at(&self) -> String {
        print_timestamp_iso(self.created_at_micros / 1000)
    }

    pub(crate) fn files(&self) -> impl Iterator<Item = &FileEntry> {
        self.nodes.iter().flat_map(NodeEntry::files)
    }

    /// Returns whether a table that the argument of `--only` selects has any data.
    pub(crate) fn has_rows(&self, only: Option<&str>) -> bool {
        let mut tables = self.nodes.iter().flat_map(|node| &node.tables);
        tables.any(|t| !t.files.is_empty() && absent::is_selected(only, &t.keyspace, &t.table))
    }

    /// Removes one node's copy of a table, which then no longer counts as a replica.
    pub(crate) fn remove_copy(&mut self, host_id: &str, table: u32) {
        for node in self.nodes.iter_mut().filter(|node| node.host_id == host_id) {
            node.tables.retain(|entry| entry.id != table);
        }
    }

    /// Returns the ranges of `table` of which some node has a complete copy.
    pub(crate) fn covered_ranges(&self, table: &Table) -> TokenRanges {
        self.nodes.iter().flat_map(|node| node.complete_ranges(table).to_vec()).collect()
    }

    /// Returns the files of `table` that hold data for `local`, each with its node and the ranges to
    /// import from it.
    ///
    /// A range that a node lost to corruption may hold rows whose tombstone was in the lost block,
    /// so it is imported only if no node has a complete copy.
    pub(crate) fn needed_files(
        &self,
        table: &Table,
        local: &TokenRanges,
    ) -> Vec<(&NodeEntry, &FileEntry, TokenRanges)> {
        let uncovered = local.difference(&self.covered_ranges(table));
        let mut files = Vec::new();
        for node in &self.nodes {
            let Some(entry) = node.table(table.id) else { continue };
            let intact = node.complete_ranges(table).intersection(local);
            let shared = intact.union(&node.replicated_ranges(table).intersection(&uncovered));
            for file in &entry.files {
                let counted = if file.is_tail == Some(true) { local } else { &shared };
                let ranges = file.token_ranges().intersection(counted);
                files.extend((!ranges.is_empty()).then_some((node, file, ranges)));
            }
        }
        files
    }

    /// Decodes the definitions.
    pub fn schema(&self) -> Result<Schema> {
        self.schema_without(&TableSet::default())
    }

    /// Decodes the definitions, except those of the `excluded` tables, of their views, and of the
    /// keyspaces that have no other tables.
    pub(crate) fn schema_without(&self, excluded: &TableSet) -> Result<Schema> {
        let corrupt =
            |detail: String| BackupError::corrupt(format!("{}'s schema", self.name), detail);
        let mut changes = Vec::new();
        for keyspace in self.keyspaces.values() {
            let mut definitions = Vec::new();
            for text in &keyspace.definitions {
                let bytes = parse_hex(text).ok_or_else(|| corrupt("invalid hex".to_owned()))?;
                let change = encoding::decode::<Change>(&bytes);
                definitions.push(change.map_err(|error| corrupt(error.to_string()))?);
            }
            changes.extend(absent::exclude_tables(definitions, excluded));
        }
        let mut names = BTreeSet::new();
        for change in &changes {
            if let Change::PutTable(table) = change
                && !names.insert((&table.keyspace, &table.name))
            {
                return Err(BackupError::Rejected(format!(
                    "the snapshots have different definitions of {}.{}; restore them one at a \
                     time with --partial",
                    table.keyspace, table.name
                )));
            }
        }
        Schema::new().apply_all(&changes, 0).map_err(|error| corrupt(error.to_string()))
    }

    /// Describes the replicas that `table` lacks, unless its nodes intersect every write quorum.
    pub(crate) fn coverage_gap(&self, table: &Table) -> Option<String> {
        for required in &self.keyspaces.get(&table.keyspace)?.required_replicas {
            let data_center = required.data_center.as_ref();
            let nodes = self.nodes.iter();
            let nodes = nodes.filter(|n| data_center.is_none_or(|name| n.data_center == *name));
            let count = minimum_depth(nodes.map(|node| node.complete_ranges(table)));
            if count < required.count {
                let scope = data_center.map(|name| format!(" in {name}")).unwrap_or_default();
                return Some(format!(
                    "a range of {}.{} has {count} of {} required replicas{scope}",
                    table.keyspace, table.name, required.count
                ));
            }
        }
        None
    }

    /// Checks that, for every token of `tables`, the nodes intersect every write quorum.
    pub(crate) fn check_coverage(&self, tables: &[Arc<Table>], remedy: &str) -> Result<()> {
        let mut gaps = BTreeMap::new();
        for table in tables {
            if let Some(gap) = self.coverage_gap(table) {
                gaps.entry(&table.keyspace).or_insert(gap);
            }
        }
        if gaps.is_empty() {
            return Ok(());
        }
        let gaps = gaps.into_values().collect::<Vec<_>>().join("; ");
        Err(BackupError::Incomplete { gaps, remedy: remedy.to_owned() })
    }

    /// Returns the checksummed text.
    ///
    /// # Errors
    ///
    /// Fails if the result would be too large to read back.
    pub fn encode(&self) -> Result<Vec<u8>> {
        let body = serde_json::to_string(self)?;
        let crc = crc32(body.as_bytes());
        let text = format!("{{\"crc32\": \"{crc:08x}\", \"manifest\": {body}}}\n");
        if text.len() as u64 > BYTES_MAX {
            return Err(BackupError::store("write the manifest of", &self.name, "too many files"));
        }
        Ok(text.into_bytes())
    }

    /// Decodes the manifest that was read from `location`.
    pub(crate) fn decode(bytes: &[u8], location: &str) -> Result<Manifest> {
        #[derive(Deserialize)]
        struct Envelope<'a> {
            crc32: String,
            #[serde(borrow)]
            manifest: &'a RawValue,
        }
        #[derive(Deserialize)]
        struct Versioned {
            version: u32,
            #[serde(default)]
            feature_level: u32,
            required_release: Option<String>,
        }
        let corrupt = |error| BackupError::corrupt(location, error);
        let envelope: Envelope<'_> = serde_json::from_slice(bytes)
            .map_err(|error| BackupError::corrupt(location, describe_invalid_json(&error)))?;
        let body = envelope.manifest.get();
        if format!("{:08x}", crc32(body.as_bytes())) != envelope.crc32 {
            return Err(BackupError::corrupt(location, "checksum mismatch"));
        }
        let Versioned { version, feature_level, required_release } =
            serde_json::from_str(body).map_err(corrupt)?;
        let required = RequiredLevel { level: feature_level, release: required_release };
        if let Err(cause) = required.check(FEATURE_LEVEL) {
            return Err(BackupError::UnsupportedLevel { location: location.to_owned(), cause });
        }
        if version != VERSION && version != v2::VERSION {
            let location = location.to_owned();
            return Err(BackupError::UnsupportedVersion { location, version, supported: VERSION });
        }
        let mut manifest: Manifest = serde_json::from_str(body).map_err(corrupt)?;
        if version == v2::VERSION {
            manifest.convert_from_v2().map_err(|error| BackupError::corrupt(location, error))?;
        }
        let escapes = |file: &&FileEntry| {
            let mut components = Path::new(&file.path).components();
            file.path.is_empty() || components.any(|part| !matches!(part, Component::Normal(_)))
        };
        if let Some(file) = manifest.files().find(escapes) {
            let detail = format!("path '{}' escapes its directory", file.path);
            return Err(BackupError::corrupt(location, detail));
        }
        Ok(manifest)
    }

    fn convert_from_v2(&mut self) -> std::result::Result<(), CodecError> {
        let parse = |text: &str| parse_hex(text).ok_or(CodecError { offset: 0, expected: "hex" });
        for text in self.keyspaces.values_mut().flat_map(|keyspace| &mut keyspace.definitions) {
            *text = hex(&v2::convert_definition(&parse(text)?)?);
        }
        for text in &mut self.roles {
            *text = hex(&v2::convert_role(&parse(text)?)?);
        }
        self.version = VERSION;
        Ok(())
    }

    /// Reads the manifest of the snapshot in `dir`. Blocks on disk I/O.
    ///
    /// # Errors
    ///
    /// Fails if the file is missing, is corrupt or has another format version.
    pub fn load_snapshot(disk: &dyn Disk, dir: &Path) -> Result<Manifest> {
        Manifest::load(disk, &dir.join(SNAPSHOT_FILE_NAME))
    }

    /// Reads the manifest at `path`. Blocks on disk I/O.
    ///
    /// # Errors
    ///
    /// As for [`Manifest::load_snapshot`].
    pub fn load(disk: &dyn Disk, path: &Path) -> Result<Manifest> {
        let location = path.display().to_string();
        let failed = |error| BackupError::store("read", &location, error);
        Manifest::decode(&disk.read_file(path, BYTES_MAX).map_err(failed)?, &location)
    }
}

/// Returns what the change that creates `keyspace` holds.
pub(crate) fn definition_of(keyspace: &Keyspace) -> KeyspaceDefinition {
    let Keyspace { id, name, kind, options, .. } = keyspace;
    KeyspaceDefinition { id: *id, name: name.clone(), kind: *kind, options: options.clone() }
}

/// Returns the tables to back up. A restored table starts a new change log, and rebuilds its views.
pub(crate) fn user_tables(state: &ClusterState) -> Vec<Arc<Table>> {
    let tables = state.user_keyspaces().flat_map(|keyspace| keyspace.tables.values());
    tables.filter(|table| !table.is_derived()).cloned().collect()
}

/// Returns the part of a backup's name that identifies its cluster.
pub(crate) fn cluster_tag(cluster: ClusterId) -> String {
    hex(&cluster.0[..4])
}

/// Returns `tables` and their materialized views. A manifest has the definitions of those views, but
/// not their pointers: the restore builds them again.
pub fn with_views(state: &ClusterState, tables: &[Arc<Table>]) -> Vec<Arc<Table>> {
    let mappings = tables.iter().flat_map(|table| state.schema.views_of(table.id));
    tables.iter().chain(mappings.map(|mapping| &mapping.view)).cloned().collect()
}

/// Pending replicas are ignored: each one raises the acknowledgements that a write needs by one, so
/// an acknowledged write is always on a quorum of the natural replicas.
fn required_replicas(placement: &Placement) -> Vec<RequiredReplicas> {
    // Every range has the same number of replicas in each data center.
    let replicas = placement.resolve_nodes(&placement.replicas(0).natural);
    let required = |data_center: Option<&String>, factor: usize| {
        let is_counted = |name: &String| data_center.is_none_or(|counted| counted == name);
        let present = replicas.iter().filter(|node| is_counted(&node.data_center)).count();
        // With fewer replicas than a quorum, one is still needed for any data at all.
        let count = present.min(present.saturating_sub(quorum(factor)) + 1);
        RequiredReplicas { data_center: data_center.cloned(), count }
    };
    match &placement.factors {
        ReplicationFactors::Global(factor) => vec![required(None, *factor)],
        ReplicationFactors::PerDataCenter(factors) => {
            let local = factors.iter().map(|(name, factor)| required(Some(name), *factor));
            local.chain([required(None, factors.values().sum())]).collect()
        }
    }
}

/// Returns whether `hosts` intersect every write quorum of every range.
pub(crate) fn has_required_replicas(placement: &Placement, hosts: &BTreeSet<HostId>) -> bool {
    let required = required_replicas(placement);
    placement.ranges().iter().all(|range| {
        let mut replicas = placement.resolve_nodes(&range.replicas.natural);
        replicas.retain(|node| hosts.contains(&node.host_id));
        required.iter().all(|RequiredReplicas { data_center, count }| {
            let is_counted = |name: &String| data_center.as_ref().is_none_or(|only| only == name);
            replicas.iter().filter(|node| is_counted(&node.data_center)).count() >= *count
        })
    })
}

/// [`TokenRanges::WHOLE_RING`], as a manifest stores it.
const WHOLE_RING: (i64, i64) = (i64::MIN, i64::MAX);

pub(crate) fn to_stored(ranges: &[(Token, Token)]) -> Vec<(i64, i64)> {
    ranges.iter().map(|(first, last)| (first.0, last.0)).collect()
}

pub(crate) fn from_stored(ranges: &[(i64, i64)]) -> TokenRanges {
    ranges.iter().map(|(first, last)| (Token(*first), Token(*last))).collect()
}

/// Returns the smallest number of sets that contain any one token.
fn minimum_depth(sets: impl Iterator<Item = TokenRanges>) -> usize {
    let (mut starts, mut ends): (Vec<i64>, Vec<i64>) = sets.flat_map(|set| to_stored(&set)).unzip();
    starts.sort();
    ends.sort();
    let depth = |token: i64| {
        starts.partition_point(|start| *start <= token) - ends.partition_point(|end| *end < token)
    };
    // The depth only falls after the end of a range.
    let candidates = ends.iter().filter_map(|end| end.checked_add(1)).chain([i64::MIN]);
    candidates.map(depth).min().unwrap_or(0)
}

impl NodeEntry {
    /// Describes what `host` replicates of `tables` in `state`, without any files.
    pub fn new(state: &ClusterState, host: HostId, tables: &[Arc<Table>]) -> NodeEntry {
        let mut replicated = BTreeMap::new();
        for keyspace in tables.iter().filter_map(|table| state.schema.keyspace(&table.keyspace)) {
            replicated.entry(keyspace.name.clone()).or_insert_with(|| {
                to_stored(&Placement::new(state, keyspace, &host).natural_ranges(&host))
            });
        }
        // An operator rebuilds a node because it lacks data.
        let is_rebuilding = |table: &Table| {
            let id = state.schema.keyspace(&table.keyspace).map(|keyspace| keyspace.id);
            state.operations.active().any(|operation| {
                matches!(&operation.kind, OperationKind::Rebuild { host: rebuilt, keyspace, .. }
                    if *rebuilt == host && (keyspace.is_none() || *keyspace == id))
            })
        };
        let entry = |table: &Arc<Table>| TableEntry {
            incomplete: Vec::from_iter(is_rebuilding(table.as_ref()).then_some(WHOLE_RING)),
            ..TableEntry::new(table)
        };
        let member = state.members.get(&host);
        NodeEntry {
            host_id: host.to_string(),
            data_center: member.map(|member| member.data_center.clone()).unwrap_or_default(),
            ranges: replicated,
            tables: tables.iter().map(entry).collect(),
        }
    }

    /// Describes a copy of every range of `tables` that `host` holds, without any files.
    pub fn for_whole_ring(host: HostId, tables: &[Arc<Table>]) -> NodeEntry {
        let whole_ring = |table: &Arc<Table>| (table.keyspace.clone(), vec![WHOLE_RING]);
        NodeEntry {
            host_id: host.to_string(),
            data_center: String::new(),
            ranges: tables.iter().map(whole_ring).collect(),
            tables: tables.iter().map(|table| TableEntry::new(table)).collect(),
        }
    }

    /// Adds the ranges that `engine` has lost to corruption. Call it both before and after linking
    /// the SSTables, since a quarantine or a repair may complete in between.
    pub fn record_incomplete_ranges(&mut self, engine: &Engine) {
        for table in &mut self.tables {
            let incomplete = engine.integrity().incomplete_ranges(TableId(table.id));
            table.incomplete.extend(to_stored(&incomplete));
        }
    }

    /// Records that the node lacks data in the inclusive ranges `tokens` of a table.
    pub fn mark_incomplete(&mut self, id: TableId, tokens: &[(Token, Token)]) {
        for table in self.tables.iter_mut().filter(|table| table.id == id.0) {
            table.incomplete.extend(to_stored(tokens));
        }
    }

    /// Returns the ranges of `table` that the node replicated.
    pub(crate) fn replicated_ranges(&self, table: &Table) -> TokenRanges {
        self.ranges.get(&table.keyspace).map(|ranges| from_stored(ranges)).unwrap_or_default()
    }

    /// Returns the ranges of `table` that the node replicated, except the incomplete ones.
    pub(crate) fn complete_ranges(&self, table: &Table) -> TokenRanges {
        let Some(entry) = self.table(table.id) else { return TokenRanges::default() };
        self.replicated_ranges(table).difference(&from_stored(&entry.incomplete))
    }

    pub(crate) fn table(&self, id: TableId) -> Option<&TableEntry> {
        self.tables.iter().find(|table| table.id == id.0)
    }

    pub(crate) fn files(&self) -> impl Iterator<Item = &FileEntry> {
        self.tables.iter().flat_map(|table| &table.files)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Returns a manifest with one node and one table.
    pub(crate) fn manifest(name: &str, cluster: u8, paths: &[&str]) -> Manifest {
        let file = |path: &&str| FileEntry {
            path: path.to_string(),
            bytes: 1,
            crc32: None,
            tokens: None,
            is_tail: None,
        };
        let state = ClusterState::empty();
        let mut node = NodeEntry::new(&state, HostId::NIL, &[]);
        node.tables.push(TableEntry {
            keyspace: "k".into(),
            table: "t".into(),
            id: 42,
            incomplete: Vec::new(),
            files: paths.iter().map(file).collect(),
        });
        Manifest { nodes: vec![node], ..Manifest::new(name, 0, ClusterId([cluster; 16]), &state) }
    }

    #[test]
    fn flipped_bits_are_detected_or_harmless() {
        let original = manifest("a", 1, &["k/t/x.sst"]);
        let bytes = original.encode().unwrap();
        assert_eq!(Manifest::decode(&bytes, "m").unwrap(), original);
        for bit in 0..bytes.len() * 8 {
            let mut corrupted = bytes.clone();
            corrupted[bit / 8] ^= 1 << (bit % 8);
            // Whitespace outside the checksummed value may change.
            assert!(Manifest::decode(&corrupted, "m").map_or(true, |loaded| loaded == original));
        }
    }

    #[test]
    fn version_2_is_converted() {
        let manifest = Manifest::decode(include_bytes!("manifest/v2.json"), "m").unwrap();
        assert_eq!(Manifest::decode(&manifest.encode().unwrap(), "m").unwrap(), manifest);

        let schema = manifest.schema().unwrap();
        let table = schema.table("k", "t").unwrap();
        assert!(table.uses_type("k", "address"));
        assert!(table.clustering[0].descending);
        assert!(table.dropped.contains_key("old"));
        assert!(table.options.cdc_role.is_some());
        assert_eq!(table.options.comment, "kept");
        assert_eq!(table.options.extensions["x"], [10, 255]);
        assert_eq!(table.indexes[0].name, "by_tag");
        assert_eq!(table.masked_columns().next().unwrap().1.function, "mask_inner");

        let roles = manifest.roles().unwrap();
        assert!(roles.get("app").unwrap().member_of.contains("reader"));
        assert!(roles.get("app").unwrap().options.password_hash.is_some());
        assert_eq!(roles.get("reader").unwrap().grants.len(), 1);
    }

    #[test]
    fn paths_outside_the_directory_are_rejected() {
        for path in ["../x", "/etc/passwd", "", "a/../../b"] {
            let bytes = manifest("a", 1, &[path]).encode().unwrap();
            let error = Manifest::decode(&bytes, "m").unwrap_err().to_string();
            assert!(error.contains("escapes its directory"), "{error}");
        }
    }

    #[test]
    fn depth_finds_a_gap_of_one_token() {
        const MIN: i64 = i64::MIN;
        const MAX: i64 = i64::MAX;
        let depth = |sets: &[&[(i64, i64)]]| minimum_depth(sets.iter().copied().map(from_stored));
        assert_eq!(depth(&[]), 0);
        assert_eq!(depth(&[&[WHOLE_RING], &[(MIN, 4)], &[(5, MAX)]]), 2);
        assert_eq!(depth(&[&[WHOLE_RING], &[(MIN, 4)], &[(6, MAX)]]), 1);
        assert_eq!(depth(&[&[(MIN + 1, MAX)]]), 0);
        assert_eq!(depth(&[&[(MIN, MAX - 1)]]), 0);
    }
}
