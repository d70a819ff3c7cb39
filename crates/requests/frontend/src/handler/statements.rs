//! The prepared statement cache, bounded by size, which evicts the least recently used entries.

use std::collections::BTreeMap;
use std::sync::Arc;

use helenus_platform::stripe::{LocalArc, Striped};
use parking_lot::Mutex;
use quick_cache::sync::Cache;
use quick_cache::{OptionsBuilder, Weighter};

use helenus_query::Prepared;
use helenus_request::error::{Error, Result};
use helenus_request::identity::Identity;
use helenus_transport::{Client, MetadataRefresh};

/// Estimated size of a small plan and its statistics, excluding its text.
const PLAN_BYTES: u64 = 3072;
/// A statement must fit in one shard, so their number must not grow with the cores.
const SHARDS: usize = 2;
/// A statement of at most this weight fits in any cache.
const SMALL_STATEMENT_BYTES: u64 = 64 << 10;

/// A plan, with the state needed to detect clients that have cached stale metadata for it.
#[derive(Clone)]
pub(crate) struct CachedStatement {
    pub(crate) prepared: LocalArc<Prepared>,
    metadata_digest: [u8; 16],
    /// The schema version at which this digest was cached. Reverting a schema change restores the
    /// old digest but not the old version, so the version also detects clients that saw the
    /// intermediate metadata on another connection.
    metadata_version: u64,
    has_changeable_markers: bool,
}

impl CachedStatement {
    /// Builds the PREPARE response and records that `client` has the current metadata.
    pub(crate) fn prepare_response(&self, client: &Client) -> cql_lite::wire::Prepared {
        let mut response = self.prepared.to_response();
        match &client.metadata_refresh {
            MetadataRefresh::InResponse => {}
            MetadataRefresh::VersionedId => response.id.extend(self.metadata_digest),
            MetadataRefresh::PerConnection(versions) => {
                if self.has_changeable_markers || self.prepared.has_changeable_columns {
                    versions.insert(self.prepared.id, self.metadata_version);
                }
            }
        }
        response
    }

    /// Whether `client` must re-prepare before executing. `digest` is the suffix of the statement
    /// id that it sent, empty unless the id is versioned.
    pub(crate) fn is_stale_for(&self, client: &Client, digest: &[u8], skip_metadata: bool) -> bool {
        if !digest.is_empty() {
            return digest != self.metadata_digest;
        }
        let MetadataRefresh::PerConnection(versions) = &client.metadata_refresh else {
            return false;
        };
        let prepared = &self.prepared;
        (self.has_changeable_markers || (skip_metadata && prepared.has_changeable_columns))
            // Re-preparing under another keyspace yields another id, which drivers reject.
            && client.keyspace.as_deref() == prepared.keyspace.as_deref()
            && versions.get(&prepared.id) != Some(self.metadata_version)
    }
}

/// A statement id and, if the statement contains a password, the client that prepared it. Others
/// could otherwise test guesses of the password by executing the corresponding ids.
type Key = ([u8; 16], Option<Identity>);

#[derive(Clone)]
struct StatementWeighter;

impl Weighter<Key, CachedStatement> for StatementWeighter {
    fn weight(&self, _key: &Key, cached: &CachedStatement) -> u64 {
        // The syntax tree of an unplanned statement is several times its text.
        let prepared = &cached.prepared;
        PLAN_BYTES.max(prepared.plan_bytes as u64) + 4 * prepared.text_bytes as u64
    }
}

/// Prepared statements by id.
pub struct StatementCache {
    statements: Cache<Key, CachedStatement, StatementWeighter>,
    /// What each stripe of threads has found there since the last change, with its own reference
    /// counts. Only a change evicts, so `statements` still learns of each use that matters.
    found: Striped<Mutex<BTreeMap<u128, CachedStatement>>>,
}

impl StatementCache {
    /// Creates a cache that holds about `bytes_max` bytes of statements.
    pub fn new(bytes_max: usize) -> Self {
        let bytes_max = bytes_max as u64;
        let items = usize::try_from(bytes_max / PLAN_BYTES).unwrap_or(1).max(1);
        let mut options = OptionsBuilder::new();
        options.estimated_items_capacity(items).weight_capacity(bytes_max).shards(SHARDS);
        #[expect(clippy::expect_used, reason = "the required options are set")]
        let options = options.build().expect("the cache options are complete");
        let statements =
            Cache::with_options(options, StatementWeighter, Default::default(), Default::default());
        Self { statements, found: Striped::default() }
    }

    pub(crate) fn get(&self, id: &[u8; 16], identity: &Identity) -> Option<CachedStatement> {
        // The lock is held throughout, so that `put` cannot clear the map between lookup and insertion.
        let mut found = self.found.local().lock();
        let key = u128::from_ne_bytes(*id);
        if let Some(cached) = found.get(&key) {
            return Some(cached.clone());
        }
        let Some(mut cached) = self.statements.get(&(*id, None)) else {
            return self.statements.get(&(*id, Some(identity.clone())));
        };
        cached.prepared = Arc::clone(&cached.prepared).into();
        found.insert(key, cached.clone());
        Some(cached)
    }

    /// Caches a statement that was planned against `schema_version`.
    ///
    /// Fails if it is too large, since its client would otherwise prepare it again forever.
    pub(crate) fn put(
        &self,
        mut prepared: Prepared,
        identity: &Identity,
        schema_version: u64,
    ) -> Result<CachedStatement> {
        let metadata_digest = prepared.metadata_digest();
        let mut has_changeable_markers = prepared.has_udt_markers();
        let previous = self.get(&prepared.id, identity);
        let key = (prepared.id, prepared.has_password.then(|| identity.clone()));
        // Recreating a table or a column can change the types of any statement.
        if let Some(old) = &previous {
            has_changeable_markers |=
                old.has_changeable_markers || old.prepared.markers != prepared.markers;
            prepared.has_changeable_columns |= old.prepared.has_changeable_columns
                || old.prepared.metadata_id != prepared.metadata_id;
        }
        let same_metadata_entry = previous.filter(|old| old.metadata_digest == metadata_digest);
        let cached = CachedStatement {
            metadata_digest,
            metadata_version: same_metadata_entry
                .map_or(schema_version, |old| old.metadata_version),
            has_changeable_markers,
            prepared: LocalArc::new(prepared),
        };
        let bytes = StatementWeighter.weight(&key, &cached);
        self.statements.insert(key.clone(), cached.clone());
        for found in self.found.iter() {
            // Plans are freed after the lock.
            let _outdated = std::mem::take(&mut *found.lock());
        }
        if bytes > SMALL_STATEMENT_BYTES && !self.statements.contains_key(&key) {
            return Err(Error::invalid(format!(
                "Prepared statement of size {bytes} bytes does not fit in the cache; shorten it, \
                 execute it without preparing, or raise cache.prepared_statements_cache_size"
            )));
        }
        Ok(cached)
    }

    /// Returns the statements that contain no password, in no particular order.
    pub fn all(&self) -> Vec<Arc<Prepared>> {
        let statements = self.statements.iter().map(|(_, cached)| Arc::clone(&cached.prepared));
        statements.filter(|prepared| !prepared.has_password).collect()
    }

    /// Returns the number of cached statements.
    pub fn count(&self) -> usize {
        self.statements.len()
    }
}
