//! Keeps a restore from showing its rows to more roles than their own table did.
//!
//! Permissions belong to names, and any role with `CREATE` can take the name of a dropped keyspace
//! or table. So only an object with the source's id is trusted with its grants and masks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use cql_lite::types::CqlType;
use helenus_auth::{Permission, PermissionSet, Resource, Roles};
use helenus_schema::{Column, ColumnMask, Keyspace, Schema, Table};

use crate::manifest::absent::list_names;

const READING: PermissionSet =
    PermissionSet::of(&[Permission::Select, Permission::Unmask, Permission::SelectMasked]);
/// With `SELECT`, these let a role drop a mask or let others read.
const WIDENING: PermissionSet = PermissionSet::of(&[Permission::Alter, Permission::Authorize]);

/// Where a source was taken.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    ThisCluster,
    /// Another cluster, or an import. Its ids mean nothing here.
    Elsewhere,
}

impl Origin {
    pub(crate) fn is_own_keyspace(self, source: &Keyspace, other: &Keyspace) -> bool {
        self == Origin::ThisCluster && (source.id, &source.name) == (other.id, &other.name)
    }

    /// The UUID alone proves nothing, because `CREATE TABLE … WITH ID` chooses it.
    pub(crate) fn is_own_table(self, source: &Table, other: &Table) -> bool {
        self == Origin::ThisCluster && (source.id, source.uuid) == (other.id, other.uuid)
    }
}

/// The keyspaces and tables that receive rows but are not the source's own, each with whether any of
/// those rows have a masked column.
pub(crate) type ForeignTargets = BTreeMap<Resource, bool>;

/// Names the roles that can read through a grant on one of the `foreign` resources, or drop its masks
/// for other readers, and those resources. Returns `None` if there are none, except superusers.
pub(crate) fn describe_readers(roles: &Roles, foreign: &ForeignTargets) -> Option<String> {
    let mut readers = BTreeSet::new();
    let mut granted = BTreeSet::new();
    for role in roles.iter() {
        let privileges = roles.privileges(role.id).filter(|found| !found.is_superuser());
        let Some(privileges) = privileges else { continue };
        for inherited in roles.inherited(role) {
            for (resource, permissions) in &inherited.grants {
                let Some(&has_masks) = foreign.get(resource) else { continue };
                let has_any = |set: PermissionSet| !permissions.intersection(set).is_empty();
                let may_select = || privileges.on(resource).contains(Permission::Select);
                let may_drop_masks = has_masks && permissions.contains(Permission::Alter);
                if has_any(READING) || may_drop_masks || has_any(WIDENING) && may_select() {
                    // A role's name can contain terminal escapes.
                    readers.insert(role.name.escape_debug().to_string());
                    granted.insert(resource.to_string());
                }
            }
        }
    }
    if readers.is_empty() {
        return None;
    }
    Some(format!(
        "the rows do not come from {}, where these roles may read them: {}",
        list_names(&Vec::from_iter(granted)),
        Vec::from_iter(readers).join(", ")
    ))
}

/// The definitions whose masks a restored table keeps.
pub(crate) struct MaskSources<'a> {
    source: &'a Table,
    /// The table that the source was taken from, if it still exists.
    own: Option<&'a Table>,
    /// Other tables that have the source's name or the target's.
    foreign: Vec<&'a Table>,
}

impl<'a> MaskSources<'a> {
    /// Collects the tables of `schema` that matter to a restore of `source` into `target`.
    pub(crate) fn new(
        schema: &'a Schema,
        origin: Origin,
        source: &'a Table,
        target: &Table,
    ) -> MaskSources<'a> {
        let mut sources = MaskSources { source, own: None, foreign: Vec::new() };
        let namesakes = [source, target].map(|table| schema.table(&table.keyspace, &table.name));
        for table in namesakes.into_iter().flatten().map(Arc::as_ref) {
            if origin.is_own_table(source, table) {
                sources.own = Some(table);
            } else {
                sources.foreign.push(table);
            }
        }
        sources
    }

    /// Masks each column of `target` that any of the definitions masks. Returns a warning for each
    /// that the source or the target did not mask in that way.
    pub(crate) fn apply(&self, target: &mut Table) -> Vec<String> {
        let mut warnings = Vec::new();
        let mut masks = target.masks.clone();
        for original in self.source.columns() {
            let Some(column) = target.column(&original.name) else { continue };
            let Some(mask) = self.choose(original, &column.ty) else { continue };
            let definitions = [self.source.masks.get(&original.id), masks.get(&column.id)];
            if definitions.iter().any(|other| *other != Some(&mask)) {
                warnings.push(format!(
                    "column {} of {} stays masked, with {}: the source and the cluster differ in \
                     its mask. Change it with ALTER TABLE if that is unwanted",
                    column.name.escape_debug(),
                    target.qualified_name(),
                    mask.function
                ));
            }
            masks.insert(column.id, mask);
        }
        target.masks = masks;
        warnings
    }

    /// Returns the column of `table` that may be the source's key column `original` under a new name.
    /// An earlier restore may have recreated the table, so ids prove nothing.
    fn renamed_key_column(&self, original: &Column, table: &'a Table) -> Option<&'a Column> {
        let key_columns = |table: &'a Table| table.partition_key.iter().chain(&table.clustering);
        let mut pairs = key_columns(self.source).zip(key_columns(table));
        let (_, column) = pairs.find(|(source, _)| source.id == original.id)?;
        can_read(&column.ty, &original.ty).then_some(column)
    }

    /// Returns the mask for a column of type `ty` that receives the source's column `original`.
    fn choose(&self, original: &Column, ty: &CqlType) -> Option<ColumnMask> {
        let mask_of = |table: &'a Table, column: Option<&'a Column>| {
            column.and_then(|column| Some((table.masks.get(&column.id)?, &column.ty)))
        };
        let by_name = |table: &'a Table| mask_of(table, table.column(&original.name));
        // The own table's mask is a later decision than the source's. A key column may have been
        // renamed since.
        let by_id = |table: &'a Table| mask_of(table, table.column_by_id(original.id));
        let current = self.own.and_then(|own| by_id(own).or_else(|| by_name(own)));
        let mut candidates = Vec::from_iter(current.or_else(|| by_name(self.source)));
        let by_place = |table: &'a Table| mask_of(table, self.renamed_key_column(original, table));
        candidates.extend(
            self.foreign.iter().filter_map(|table| by_name(table).or_else(|| by_place(table))),
        );
        let (first, _) = *candidates.first()?;
        let fits = |(mask, masked_type): &(&ColumnMask, &CqlType)| {
            *mask == first && can_read(ty, masked_type)
        };
        if candidates.iter().all(fits) {
            return Some(first.clone());
        }
        // Either of two masks may reveal what the other hides, so use one that reveals nothing.
        let constant = |name: &str| ColumnMask { function: name.to_owned(), arguments: Vec::new() };
        let default = constant("mask_default");
        Some(if default.resolve(ty).is_ok() { default } else { constant("mask_null") })
    }
}

/// Returns whether the types are the same, except that user-defined types may have other names and
/// additional fields in `target`.
pub(crate) fn can_read(target: &CqlType, source: &CqlType) -> bool {
    let targets = target.children();
    let sources = source.children();
    let has_same_shape = match (target, source) {
        (CqlType::Udt(target), CqlType::Udt(source)) => {
            target.fields.len() >= source.fields.len()
                && target.fields.iter().zip(&source.fields).all(|(a, b)| a.0 == b.0)
        }
        (CqlType::Vector(_, target), CqlType::Vector(_, source)) => target == source,
        _ if sources.is_empty() => target == source,
        _ => {
            std::mem::discriminant(target) == std::mem::discriminant(source)
                && targets.len() == sources.len()
        }
    };
    has_same_shape && targets.iter().zip(&sources).all(|(target, source)| can_read(target, source))
}
