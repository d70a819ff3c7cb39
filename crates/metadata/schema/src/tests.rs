//! Tests for schema snapshots, change encoding and table options.

use std::collections::BTreeMap;
use std::sync::Arc;

use cql_lite::types::{CqlType, NESTING_DEPTH_MAX};
use helenus_platform::encoding::{decode, encode};
use helenus_storage::model::{ColumnId, KeyspaceId, TableId};

use super::fixtures::{sample_table, sample_type};
use super::*;

fn sample_changes() -> Vec<Change> {
    let options = KeyspaceOptions::new(
        BTreeMap::from([("class".to_owned(), "SimpleStrategy".to_owned())]),
        true,
    );
    vec![
        Change::PutKeyspace(KeyspaceDefinition {
            id: KeyspaceId(70),
            name: "ks".to_owned(),
            kind: KeyspaceKind::User,
            options,
        }),
        Change::PutType(sample_type()),
        Change::PutTable(Arc::new(sample_table())),
        Change::Truncate { table: TableId(2000) },
        Change::DropTable { keyspace: "ks".to_owned(), name: "t".to_owned(), id: TableId(2000) },
        Change::DropType { keyspace: "ks".to_owned(), name: "address".to_owned() },
        Change::DropKeyspace { name: "ks".to_owned() },
    ]
}

#[test]
fn changes_round_trip() {
    for change in sample_changes() {
        assert_eq!(decode(&encode(&change)), Ok(change));
    }
}

/// Returns whether the sample table decodes after `edit`. If it does, it must be unchanged.
fn decodes_after(edit: impl FnOnce(&mut Table)) -> bool {
    let mut table = sample_table();
    edit(&mut table);
    let change = Change::PutTable(Arc::new(table));
    let Ok(decoded) = decode::<Change>(&encode(&change)) else { return false };
    assert_eq!(decoded, change);
    true
}

#[test]
fn oversized_values_are_rejected() {
    let edits: [fn(&mut Table, usize); 4] = [
        |table, size| table.options.comment = "x".repeat(size),
        |table, size| table.options.compaction = [("x".into(), "x".repeat(size))].into(),
        |table, size| table.options.extensions = [("x".into(), vec![0; size])].into(),
        |table, size| table.masks = [(ColumnId(5), mask(size))].into(),
    ];
    for edit in edits {
        assert!(decodes_after(|table| edit(table, 1 << 20)));
        assert!(!decodes_after(|table| edit(table, (1 << 20) + 1)));
    }
}

#[test]
fn type_nesting_is_bounded() {
    let nested = |depth| (0..depth).fold(CqlType::Int, |ty, _| CqlType::List(Box::new(ty)));
    assert!(decodes_after(|table| table.regulars[0].ty = nested(2 * NESTING_DEPTH_MAX)));
    assert!(!decodes_after(|table| table.regulars[0].ty = nested(2 * NESTING_DEPTH_MAX + 1)));
}

#[test]
fn decoding_sorts_columns() {
    let mut table = sample_table();
    table.regulars.reverse();
    let bytes = encode(&Change::PutTable(Arc::new(table)));
    assert_eq!(decode(&bytes), Ok(Change::PutTable(Arc::new(sample_table()))));
}

/// Returns a table with an index on the column with the given id.
fn indexed_table(column: u32) -> Change {
    let mut table = sample_table();
    table.insert_index(Index {
        name: "i".to_owned(),
        column: ColumnId(column),
        target: IndexTarget::Entries,
        class: IndexClass::Sai,
        options: BTreeMap::from([("class_name".to_owned(), "sai".to_owned())]),
        analyzer_version: None,
    });
    Change::PutTable(Arc::new(table))
}

#[test]
fn index_decodes_only_if_its_column_exists() {
    let round_trip = |change: Change| decode::<Change>(&encode(&change)).ok();
    assert_eq!(round_trip(indexed_table(5)), Some(indexed_table(5)));
    assert_eq!(round_trip(indexed_table(7)), None, "column 7 is dropped");
}

fn mask(argument_bytes: usize) -> ColumnMask {
    ColumnMask { function: "m".to_owned(), arguments: vec![Some(vec![9; argument_bytes]), None] }
}

#[test]
fn mask_decodes_only_if_its_column_exists() {
    let decodes =
        |column| decodes_after(|table| table.masks = [(ColumnId(column), mask(1))].into());
    assert!(decodes(5));
    assert!(!decodes(7), "column 7 is dropped");
}

#[test]
fn corrupt_changes_do_not_panic() {
    let bytes = encode(&indexed_table(5));
    for length in 0..bytes.len() {
        assert!(decode::<Change>(&bytes[..length]).is_err(), "{length}");
    }
    for offset in 0..bytes.len() {
        let mut corrupted_bytes = bytes.clone();
        corrupted_bytes[offset] ^= 0xff;
        // Decoding may succeed, since checksums are verified elsewhere, but must not panic or
        // allocate excessively.
        drop(decode::<Change>(&corrupted_bytes));
    }
}

#[test]
fn apply_creates_and_drops_objects() {
    let changes = sample_changes();
    let empty = Schema::new();
    let populated = empty.apply_all(&changes[..3], 3).unwrap();
    assert_eq!(populated.epoch, 3);
    assert_ne!(populated.schema_version, empty.schema_version);
    assert_eq!(populated.schema_version[6] >> 4, 3);
    let table = populated.table("ks", "t").unwrap();
    assert_eq!(populated.table_by_id(TableId(2000)).unwrap().name, "t");
    assert_eq!(populated.next_table_id(), TableId(2001));
    assert_eq!(populated.next_keyspace_id(), KeyspaceId(71));
    let names: Vec<&str> = table.columns().map(|c| c.name.as_str()).collect();
    assert_eq!(names, ["k", "c1", "c2", "s", "a", "z"]);
    assert!(table.uses_type("ks", "address"));

    let rebuilt = Schema::new().apply_all(&populated.as_changes(), 9).unwrap();
    assert_eq!(rebuilt.schema_version, populated.schema_version);

    let after_drop = populated.apply_all(&changes[4..], 4).unwrap();
    assert!(after_drop.keyspace("ks").is_none());
    assert!(after_drop.tables().is_empty());
    assert_eq!(after_drop.schema_version, empty.schema_version);
    assert_eq!(after_drop.next_table_id(), TableId(2001), "ids are never reused");
    assert!(populated.table("ks", "t").is_some(), "the older snapshot is unchanged");
}

#[test]
fn option_errors_match_cassandra() {
    let with_option = |name: &str, value: &str| {
        let mut input = Properties::default();
        input.add(name, Property::Text(value.to_owned())).unwrap();
        TableOptions::default().with_properties(&input).map_err(|error| error.to_string())
    };
    assert_eq!(with_option("gc_grace_seconds", "60").unwrap().gc_grace_seconds, 60);
    assert_eq!(with_option("colour", "red").unwrap_err(), "Unknown property 'colour'");
    assert_eq!(
        with_option("gc_grace_seconds", "-1").unwrap_err(),
        "gc_grace_seconds must be greater than or equal to 0 (got -1)"
    );
    assert_eq!(
        with_option("gc_grace_seconds", "x").unwrap_err(),
        "Invalid integer value x for 'gc_grace_seconds'"
    );
    assert_eq!(
        with_option("default_time_to_live", "630720001").unwrap_err(),
        "default_time_to_live must be less than or equal to 630720000 (got 630720001)"
    );
    assert_eq!(
        with_option("compaction", "x").unwrap_err(),
        "Invalid value for property 'compaction'. It should be a map."
    );
    let mut input = Properties::default();
    let map = [("x".to_owned(), "0x0aFF".to_owned()), ("y".to_owned(), "0x".to_owned())];
    input.add("extensions", Property::Map(map.into())).unwrap();
    let extensions = TableOptions::default().with_properties(&input).unwrap().extensions;
    assert_eq!(extensions["x"], [10, 255]);
    assert!(extensions["y"].is_empty());
    assert_eq!(with_option("speculative_retry", "99PERCENTILE").unwrap().speculative_retry, "99p");
}

#[test]
fn ignored_options_produce_warnings() {
    let warnings = |input: &[(&str, Property)]| {
        let mut properties = Properties::default();
        for (name, value) in input {
            properties.add(name, value.clone()).unwrap();
        }
        TableOptions::default().with_properties(&properties).unwrap().warnings(&properties)
    };
    let text = |value: &str| Property::Text(value.to_owned());
    let map = |pairs: &[(&str, &str)]| {
        let pairs = pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        Property::Map(pairs.collect())
    };
    let zstd = warnings(&[("compression", map(&[("class", "ZstdCompressor")]))]);
    assert!(zstd.is_empty());
    assert!(warnings(&[("compression", map(&[("class", "NoopCompressor")]))]).is_empty());
    let lz4_high = map(&[("class", "LZ4Compressor"), ("lz4_compressor_type", "high")]);
    assert_eq!(
        warnings(&[("compression", lz4_high), ("memtable", text("trie")), ("comment", text("x"))]),
        ["These table options are kept but have no effect in this version of Helenus: memtable, \
          compression.lz4_compressor_type"]
    );
    let defaults = map(&[("class", "SizeTieredCompactionStrategy"), ("min_threshold", "4")]);
    assert!(warnings(&[("compaction", defaults), ("read_repair", text("none"))]).is_empty());
    assert!(warnings(&[("speculative_retry", text("NEVER"))]).is_empty());
    assert!(warnings(&[("allow_auto_snapshot", text("false"))]).is_empty());
}
