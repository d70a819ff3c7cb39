//! Sums over the definitions of a schema, which a change updates without visiting the others.

use std::sync::Arc;

use cql_lite::types::UdtType;
use helenus_platform::encoding;
use md5::{Digest, Md5};
use rpds::RedBlackTreeMapSync;

use super::change::{Change, KeyspaceDefinition};
use super::difference::changed_entries;
use super::keyspace::{Keyspace, KeyspaceKind};
use super::system;
use super::table::Table;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Totals {
    /// The wrapping sum of the MD5 digests of the user-modifiable definitions.
    digest: u128,
    pub(super) encoded_bytes: usize,
    pub(super) columns: usize,
    pub(super) user_keyspaces: usize,
    pub(super) user_tables: usize,
}

impl Totals {
    /// Returns an RFC 4122 version 3 (name-based, MD5) UUID, like Cassandra's schema versions.
    pub(super) fn schema_version(&self) -> [u8; 16] {
        let mut uuid: [u8; 16] = Md5::digest(self.digest.to_be_bytes()).into();
        uuid[6] = (uuid[6] & 0x0f) | 0x30;
        uuid[8] = (uuid[8] & 0x3f) | 0x80;
        uuid
    }

    /// Accounts for the creation, change or removal of a keyspace, with its tables and types.
    pub(super) fn replace_keyspace(&mut self, old: Option<&Keyspace>, new: Option<&Keyspace>) {
        self.replace(old, new, Totals::of_keyspace);

        let is_user = new.or(old).is_some_and(|keyspace| keyspace.kind == KeyspaceKind::User);
        let no_tables = RedBlackTreeMapSync::default();
        let old_tables = old.map_or(&no_tables, |keyspace| &keyspace.tables);
        let new_tables = new.map_or(&no_tables, |keyspace| &keyspace.tables);
        for entry in changed_entries(old_tables, new_tables) {
            self.replace(entry.old, entry.new, |table| Totals::of_table(table, is_user));
        }

        let no_types = RedBlackTreeMapSync::default();
        let old_types = old.map_or(&no_types, |keyspace| &keyspace.types);
        let new_types = new.map_or(&no_types, |keyspace| &keyspace.types);
        for entry in changed_entries(old_types, new_types) {
            self.replace(entry.old, entry.new, Totals::of_type);
        }
    }

    fn replace<T>(&mut self, old: Option<&T>, new: Option<&T>, measure: impl Fn(&T) -> Totals) {
        let old = old.map(&measure).unwrap_or_default();
        let new = new.map(&measure).unwrap_or_default();
        self.digest = self.digest.wrapping_add(new.digest).wrapping_sub(old.digest);
        self.encoded_bytes = self.encoded_bytes + new.encoded_bytes - old.encoded_bytes;
        self.columns = self.columns + new.columns - old.columns;
        self.user_keyspaces = self.user_keyspaces + new.user_keyspaces - old.user_keyspaces;
        self.user_tables = self.user_tables + new.user_tables - old.user_tables;
    }

    fn of_keyspace(keyspace: &Keyspace) -> Totals {
        let Some(change) = keyspace_change(keyspace) else { return Totals::default() };
        let user_keyspaces = usize::from(keyspace.kind == KeyspaceKind::User);
        Totals { user_keyspaces, ..Totals::of_change(&change) }
    }

    fn of_table(table: &Arc<Table>, is_user: bool) -> Totals {
        let columns = table.column_count() + table.dropped.len();
        if !is_user {
            return Totals { columns, ..Totals::default() };
        }
        Totals { columns, user_tables: 1, ..Totals::of_change(&Change::PutTable(table.clone())) }
    }

    fn of_type(udt: &Arc<UdtType>) -> Totals {
        Totals { columns: udt.fields.len(), ..Totals::of_change(&Change::PutType(udt.clone())) }
    }

    fn of_change(change: &Change) -> Totals {
        let bytes = encoding::encode(change);
        let digest = u128::from_be_bytes(Md5::digest(&bytes).into());
        Totals { digest, encoded_bytes: bytes.len(), ..Totals::default() }
    }
}

/// Returns the change that defines a keyspace, unless it is an unaltered system keyspace.
pub(super) fn keyspace_change(keyspace: &Keyspace) -> Option<Change> {
    let is_user = keyspace.kind == KeyspaceKind::User;
    if !is_user && keyspace.options == system::default_options(&keyspace.name) {
        return None;
    }
    Some(Change::PutKeyspace(KeyspaceDefinition {
        id: keyspace.id,
        name: keyspace.name.clone(),
        kind: keyspace.kind,
        options: keyspace.options.clone(),
    }))
}
