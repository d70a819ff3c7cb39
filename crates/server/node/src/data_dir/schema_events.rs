//! Derives client schema change events by comparing two schemas.

use std::sync::Arc;

use cql_lite::wire::{SchemaChange, SchemaChangeKind, SchemaTarget};
use rpds::RedBlackTreeMapSync;

use helenus_schema::{Schema, changed_entries};

/// Returns the events between two schemas, in dependency order.
pub(crate) fn schema_events(old_schema: &Schema, new_schema: &Schema) -> Vec<SchemaChange> {
    let mut events = Vec::new();
    if old_schema.schema_version == new_schema.schema_version {
        return events;
    }
    let changes = new_schema.changed_keyspaces(old_schema);
    for entry in changes.iter().filter(|entry| entry.new.is_none()) {
        events.push(SchemaChange::keyspace(SchemaChangeKind::Dropped, entry.key));
    }
    for entry in changes {
        let name = entry.key;
        let Some(new) = entry.new else { continue };
        // A keyspace that was dropped and recreated has a different id.
        let old = entry.old.filter(|old| old.id == new.id);
        match old {
            None => {
                if entry.old.is_some() {
                    events.push(SchemaChange::keyspace(SchemaChangeKind::Dropped, name));
                }
                events.push(SchemaChange::keyspace(SchemaChangeKind::Created, name));
            }
            Some(old) if old.options != new.options => {
                events.push(SchemaChange::keyspace(SchemaChangeKind::Updated, name));
            }
            Some(_) => {}
        }
        let no_tables = RedBlackTreeMapSync::default();
        let no_types = RedBlackTreeMapSync::default();
        let old_tables = old.map_or(&no_tables, |old| &old.tables);
        let old_types = old.map_or(&no_types, |old| &old.types);
        // Tables depend on types, so types are created first and dropped last.
        let type_events =
            diff_objects(SchemaTarget::Type, name, old_types, &new.types, |_, _| true);
        let table_events =
            diff_objects(SchemaTarget::Table, name, old_tables, &new.tables, |old, new| {
                old.id == new.id
            });
        let (type_drop_events, other_type_events): (Vec<_>, Vec<_>) =
            type_events.into_iter().partition(|event| event.change == SchemaChangeKind::Dropped);
        events.extend(other_type_events);
        events.extend(table_events);
        events.extend(type_drop_events);
    }
    events
}

/// Returns the events for the tables or types of one keyspace.
fn diff_objects<T: PartialEq>(
    target: SchemaTarget,
    keyspace: &str,
    old_items: &RedBlackTreeMapSync<String, Arc<T>>,
    new_items: &RedBlackTreeMapSync<String, Arc<T>>,
    is_same: impl Fn(&T, &T) -> bool,
) -> Vec<SchemaChange> {
    let event = |kind, name: &str| SchemaChange::object(kind, target, keyspace, name);
    let mut events = Vec::new();
    let changes = changed_entries(old_items, new_items);
    for entry in &changes {
        let Some(old) = entry.old else { continue };
        if entry.new.is_none_or(|new| !is_same(old, new)) {
            events.push(event(SchemaChangeKind::Dropped, entry.key));
        }
    }
    for entry in changes {
        let name = entry.key;
        let Some(new) = entry.new else { continue };
        match entry.old.filter(|old| is_same(old, new)) {
            None => events.push(event(SchemaChangeKind::Created, name)),
            Some(old) if old != new => {
                events.push(event(SchemaChangeKind::Updated, name));
            }
            Some(_) => {}
        }
    }
    events
}
