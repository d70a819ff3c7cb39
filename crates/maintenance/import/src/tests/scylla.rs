//! Tests of ScyllaDB's layout. tests/compatibility/migration/scylla_files.py made the fixture from `deletions`.

use helenus_platform::codec::Put;

use super::*;

const LZ4: &str = "ms-3h2a_0k1x_000000000000000000-big";
const ZSTD: &str = "mt-3h2a_0k1x_000000000000000001-big";

fn file(name: &str) -> PathBuf {
    table_dir("scylla").join(name)
}

fn component(sstable: &str, name: &str) -> PathBuf {
    file(&format!("{sstable}-{name}"))
}

pub(super) fn has_warning(plan: &ImportPlan, text: &str) -> bool {
    plan.warnings.iter().any(|warning| warning.contains(text))
}

/// An uncompressed SSTable with one partition, whose key is an `int` unless `text_key` is set.
/// All lengths are below 128.
#[derive(Default)]
pub(super) struct SsTable<'a> {
    text_key: Option<&'a str>,
    /// The timestamp of the partition's deletion.
    deleted_at: Option<i64>,
    clustering: &'a [&'a str],
    /// The name and the class of each column.
    statics: &'a [[&'a str; 2]],
    regulars: &'a [[&'a str; 2]],
    rows: &'a [u8],
}

impl SsTable<'_> {
    fn statistics(&self) -> Vec<u8> {
        let partitioner = b"org.apache.cassandra.dht.Murmur3Partitioner";
        let header_start = 22 + partitioner.len() as u32;
        let mut bytes = [2, 0, 20, 3, header_start].map(u32::to_be_bytes).concat();
        bytes.put_u16_be(partitioner.len() as u16);
        bytes.put_bytes(partitioner);
        bytes.put_bytes(&[0; 3]);
        let key_type = if self.text_key.is_some() { "UTF8Type" } else { "Int32Type" };
        bytes.put_bytes_varint(key_type.as_bytes());
        for (count, names) in [
            (self.clustering.len(), self.clustering),
            (self.statics.len(), self.statics.as_flattened()),
            (self.regulars.len(), self.regulars.as_flattened()),
        ] {
            bytes.push(count as u8);
            for name in names {
                bytes.put_bytes_varint(name.as_bytes());
            }
        }
        bytes
    }

    pub(super) fn write(&self, setup: &Setup, dir: &Path, generation: usize) {
        let key = self.text_key.map_or([0, 0, 0, 1].as_slice(), str::as_bytes);
        let mut data = vec![0, key.len() as u8];
        data.put_bytes(key);
        data.put_bytes(&i32::MAX.to_be_bytes());
        data.put_bytes(&self.deleted_at.unwrap_or(i64::MIN).to_be_bytes());
        data.put_bytes(self.rows);
        data.push(1);
        let checksums = [1 << 16, crc32(&data)].map(u32::to_be_bytes).concat();
        let path = |name: &str| dir.join(format!("me-{generation}-big-{name}"));
        setup.write(&path("Statistics.db"), &self.statistics());
        setup.write(&path("Data.db"), &data);
        setup.write(&path("CRC.db"), &checksums);
    }

    /// Returns the contents of the converted file.
    fn convert(&self, schema: &str) -> Result<Vec<u8>, SsTableError> {
        let setup = Setup::new(&[]);
        setup.write(&file("schema.cql"), schema.as_bytes());
        self.write(&setup, &table_dir("scylla"), 1);
        Ok(setup.read(&setup.convert(&setup.plan().unwrap(), 0, u64::MAX)?[0]))
    }
}

#[test]
fn both_formats_and_compressors_give_the_original_rows() {
    let setup = Setup::new(&["scylla"]);
    assert_eq!(setup.converted_rows(u64::MAX), Setup::new(&["deletions"]).converted_rows(u64::MAX));
    let plan = setup.plan().unwrap();
    assert!(has_warning(&plan, "IncrementalCompactionStrategy"), "{:?}", plan.warnings);
    assert!(!has_warning(&plan, "malformed") && !has_warning(&plan, "dropped"));
}

#[test]
fn a_compact_table_without_clustering_columns_has_two_more_layouts() {
    let schema = "CREATE TABLE k.t (k int PRIMARY KEY, v int) WITH COMPACT STORAGE";
    let columns = &[["v", "Int32Type"]];
    let body: &[u8] = &[7, 0, 0, 5, 0, 0, 0, 42];
    let static_row = [&[0xa0, 1], body].concat();
    let row = [&[0x20], body].concat();
    let current = SsTable {
        statics: columns,
        regulars: &[["value", "BytesType"]],
        rows: &static_row,
        ..SsTable::default()
    };
    let cassandra = SsTable { clustering: &["UTF8Type"], ..current }.convert(schema).unwrap();
    assert_eq!(current.convert(schema).unwrap(), cassandra);
    let old = SsTable { regulars: columns, rows: &row, ..SsTable::default() };
    assert_eq!(old.convert(schema).unwrap(), cassandra);
    let two_rows = SsTable { rows: &row.repeat(2), ..old }.convert(schema);
    assert!(matches!(two_rows, Err(SsTableError::Mismatch(_))));
}

#[test]
fn a_dropped_column_of_cassandra_3_0_does_not_shift_the_others() {
    let schema = "CREATE TABLE k.t (k int PRIMARY KEY, a frozen<tuple<int>>, b int, c int);
        ALTER TABLE k.t DROP a USING TIMESTAMP 1";
    let regulars = &[["a", "UserType(k,75,66:Int32Type)"], ["b", "Int32Type"], ["c", "Int32Type"]];
    let only_b = &[0, 8, 0, 0b101, 0, 5, 0, 0, 0, 42];
    let result = SsTable { regulars, rows: only_b, ..SsTable::default() }.convert(schema);
    let message = result.unwrap_err().to_string();
    assert!(message.contains("whether a dropped column was frozen"), "{message}");
}

#[test]
fn an_expired_row_keeps_its_grace_period_and_a_row_of_a_view_is_rejected() {
    let convert = |rows: &[u8]| {
        SsTable { rows, ..SsTable::default() }.convert("CREATE TABLE k.t (k int PRIMARY KEY)")
    };
    let expired = convert(&[0x2c, 8, 0, 5, 0xf0, 0x7f, 0xff, 0xff, 0xff, 100]).unwrap();
    assert_eq!(expired, convert(&[0x2c, 4, 0, 5, 1, 100]).unwrap());
    assert_ne!(expired, convert(&[0x2c, 4, 0, 5, 2, 100]).unwrap());
    let message = convert(&[0xa0, 0x80, 3, 0, 5, 100]).unwrap_err().to_string();
    assert!(message.contains("import the base table"), "{message}");
}

#[test]
fn damage_to_any_byte_of_the_metadata_is_reported() {
    let setup = Setup::new(&["scylla"]);
    let plan = setup.plan().unwrap();
    for (index, input) in plan.sstables().enumerate() {
        let each_mutation = |name: &str, step: usize, check: &mut dyn FnMut()| {
            let path = component(&input.name, name);
            let original = setup.read(&path);
            for offset in (0..original.len()).step_by(step) {
                let mut flipped = original.clone();
                flipped[offset] ^= 1 << setup.random.below(8);
                for damaged in [&original[..offset], &flipped[..]] {
                    setup.write(&path, damaged);
                    check();
                }
            }
            setup.write(&path, &original);
        };
        let is_rejected = || setup.convert(&plan, index, u64::MAX).is_err();
        each_mutation("CompressionInfo.db", 1, &mut || assert!(is_rejected()));
        each_mutation("Statistics.db", 50, &mut || assert!(is_rejected()));
        each_mutation("Scylla.db", 1, &mut || {
            assert!(input.metadata_warning(&*setup.disk).is_some());
        });

        // Without the digests, the damage reaches the decoders.
        setup.write(&component(&input.name, "Scylla.db"), b"");
        assert!(has_warning(&setup.plan().unwrap(), "Scylla.db is malformed"));
        assert!(!is_rejected());
        let mut rejected = 0;
        each_mutation("CompressionInfo.db", 1, &mut || rejected += usize::from(is_rejected()));
        assert!(rejected > 400, "{rejected}");
    }
}

#[test]
fn unsupported_files_have_remedies_for_scylladb() {
    let setup = Setup::new(&["scylla"]);
    let mut encrypted = [1, 3, 37, 1, 25].map(u32::to_be_bytes).concat();
    encrypted.put_bytes(b"scylla_encryption_options\0\0\0\0");
    setup.write(&component(LZ4, "Scylla.db"), &encrypted);
    setup.write(&component(ZSTD, "Scylla.db"), &[0; 4]);
    let info = component(ZSTD, "CompressionInfo.db");
    setup.replace(&info, "Zstd", "Lzma");
    setup.write(&file("mu-1-big-Data.db"), b"");
    setup.write(&file("mu-1-big-Scylla.db"), &[0; 4]);
    let message = setup.stage_error();
    for remedy in ["{'key_provider': 'none'}", "to LZ4Compressor", "`sstable_format: me`"] {
        assert!(message.contains(remedy), "{message}");
    }
    for (from, to) in [(".00000001", ".00000003"), (".00000003", ".00000002")] {
        setup.replace(&info, from, to);
        assert!(setup.stage_error().contains("missing or misnumbered parts"));
    }
    let option = "AND scylla_encryption_options = {'cipher_algorithm': 'AES'} AND caching";
    setup.replace(&file("schema.cql"), "AND caching", option);
    assert!(setup.plan_error().contains("cannot check that the cluster encrypts"));
}

#[test]
fn a_snapshot_must_have_the_sstables_in_its_manifest() {
    let setup = Setup::new(&["scylla"]);
    setup.replace(&file("manifest.json"), "{", r#"{"files": ["notes.txt"], "#);
    setup.plan().unwrap();
    setup.replace(&file("manifest.json"), LZ4, "ms-7-big");
    assert!(setup.plan_error().contains("lacks ms-7-big-Data.db"));
    setup.write(&file("manifest.json"), b"{}");
    assert!(setup.plan_error().contains("has no list of SSTables"));

    let empty = Setup::new(&[]);
    empty.write(&file("manifest.json"), b"{}");
    empty.write(&file("schema.cql"), b"CREATE TABLE k.t (k int PRIMARY KEY)");
    empty.plan().unwrap();
}

#[test]
fn indexes_join_their_table_and_internal_tables_are_skipped() {
    let setup = Setup::new(&["scylla"]);
    for node in ["first", "second"] {
        for (table, script) in [
            ("imported/by_v_index", "CREATE INDEX by_v ON imported.deletions(v);"),
            ("imported/other_index", "CREATE INDEX other ON imported.absent(v);"),
            ("imported/deletions$paxos", "CREATE TABLE"),
            ("imported/deletions_scylla_cdc_log", r#"CREATE TABLE log ("cdc$stream_id" blob"#),
            ("system_distributed_everywhere/generations", "CREATE TABLE"),
        ] {
            let dir = PathBuf::from(format!("/cassandra/{node}/{table}-{ID}/snapshots/export"));
            setup.copy_fixture("counters", &dir);
            setup.write(&dir.join("schema.cql"), script.as_bytes());
        }
    }
    let plan = setup.plan().unwrap();
    assert_eq!((plan.tables.len(), plan.sstables().count()), (1, 2));
    assert_eq!(plan.tables[0].table.indexes.len(), 1);
    let skipped = plan.warnings.iter().filter(|warning| warning.starts_with("skipped"));
    assert_eq!(skipped.count(), 3, "{:?}", plan.warnings);
}

#[test]
fn a_live_directory_gives_only_the_sstables_that_scylladb_reads() {
    let mut setup = Setup::new(&[]);
    setup.options.snapshot = None;
    let live = PathBuf::from(format!("/cassandra/imported/deletions-{ID}"));
    for dir in ["staging", "upload", "7.sstable"] {
        setup.copy_fixture("scylla", &live.join(dir));
    }
    assert_eq!(setup.plan().unwrap().sstables().count(), 2);
    for marker in ["me-7-big-TOC.txt.tmp", "pending_delete/sstables-1-2.log"] {
        setup.write(&live.join(marker), b"");
        assert!(setup.plan_error().contains("unfinished flush or compaction"));
        setup.disk.remove(&live.join(marker)).unwrap();
    }
}

#[test]
fn a_column_may_be_added_again_with_another_type() {
    let table = parse_table(
        "CREATE TABLE k.t (k int, c int, v int, PRIMARY KEY (k, c));
         ALTER TABLE k.t DROP v USING TIMESTAMP 7;
         ALTER TABLE k.t ADD v text static;",
    );
    let table = table.unwrap();
    assert_eq!((table.statics.len(), table.dropped["v"].dropped_at), (1, 7));
}

/// Returns the fixture with the script of a release that omits dropped columns.
fn without_internals() -> Setup {
    let setup = Setup::new(&["scylla"]);
    setup.replace(&file("schema.cql"), "WITH ID", "WITH comment = '' --");
    setup
}

fn drops_snapshot() -> PathBuf {
    format!("/cassandra/system_schema/{}/snapshots/export", discovery::DROPPED_COLUMNS).into()
}

pub(super) fn drops_sstable(rows: &[u8]) -> SsTable<'_> {
    SsTable {
        text_key: Some("imported"),
        clustering: &["UTF8Type", "UTF8Type"],
        regulars: &[["dropped_time", "TimestampType"], ["type", "UTF8Type"]],
        rows,
        ..SsTable::default()
    }
}

/// Returns the row that records the drop of column `v`.
pub(super) fn drop_row(table: &str, written_at: u8, dropped_at: i64) -> Vec<u8> {
    let mut row = vec![0, 0];
    row.put_bytes_varint(table.as_bytes());
    row.put_bytes(&[1, b'v', 12, 0, 0b10, 0, written_at]);
    row.put_bytes(&dropped_at.to_be_bytes());
    row
}

#[test]
fn a_generated_script_without_drops_needs_their_snapshot_or_a_confirmation() {
    let mut setup = without_internals();
    let snapshot = drops_snapshot();
    let is_rejected = |setup: &Setup| setup.plan_error().contains("--no-readded-columns");
    assert!(is_rejected(&setup));
    // Neither the live files nor an incomplete copy show that nothing was dropped.
    drops_sstable(&[]).write(&setup, snapshot.ancestors().nth(2).unwrap(), 1);
    setup.write(&snapshot.join("schema.cql"), b"");
    assert!(is_rejected(&setup));
    setup.options.no_readded_columns = true;
    assert!(!has_warning(&setup.plan().unwrap(), "dropped"));

    setup.options.no_readded_columns = false;
    setup.write(&snapshot.join("manifest.json"), br#"{"files": []}"#);
    assert!(!has_warning(&setup.plan().unwrap(), "dropped"));
    setup.replace(&snapshot.join("manifest.json"), "[]", r#"["me-1-big-Data.db"]"#);
    assert!(setup.plan_error().contains("lacks me-1-big-Data.db"));
    drops_sstable(&drop_row("scylla", 5, 70)).write(&setup, &snapshot, 1);
    setup.replace(&snapshot.join("me-1-big-Data.db"), "scylla", "rotten");
    assert!(setup.plan_error().contains("me-1-big-Data.db is corrupt"));
}

#[test]
fn live_drops_count_only_for_live_files_and_only_if_they_were_copied() {
    for witness in [discovery::DROPPED_COLUMNS, discovery::SCHEMA_TABLES] {
        let setup = without_internals();
        setup.write(&drops_snapshot().join("manifest.json"), br#"{"files": []}"#);
        let table = Path::new("/cassandra/shop/orders-5e7583b5f3f43af19a39b7e1d6f5f110");
        let find = |dir: &Path| discovery::dropped_columns_dir(&*setup.disk, dir).unwrap();
        assert_eq!(find(table), None);

        drops_sstable(&[]).write(&setup, &Path::new("/cassandra/system_schema").join(witness), 1);
        assert_eq!(find(table).as_deref(), drops_snapshot().ancestors().nth(2));
        assert_eq!(find(&table.join("backups")), None);
    }
}

#[test]
fn a_handwritten_script_and_tables_that_cannot_add_a_column_again_are_accepted() {
    let setup = Setup::new(&["scylla"]);
    let handwritten = "CREATE KEYSPACE k WITH replication = {'class': 'SimpleStrategy'};
        CREATE TABLE k.t (k int PRIMARY KEY, v int) WITH compression = {}";
    setup.write(&file("schema.cql"), handwritten.as_bytes());
    assert!(has_warning(&setup.plan().unwrap(), "must repeat that drop"));
    for columns in ["k int PRIMARY KEY", "k int PRIMARY KEY, n counter"] {
        let generated = format!(
            "CREATE TABLE k.t ({columns}) WITH bloom_filter_fp_chance = 0.01
                AND caching = {{'keys': 'ALL'}} AND speculative_retry = 'NONE'"
        );
        setup.write(&file("schema.cql"), generated.as_bytes());
        assert!(!has_warning(&setup.plan().unwrap(), "dropped"));
    }
}

#[test]
fn the_newest_record_of_a_drop_applies_unless_it_is_deleted() {
    let dropped_at = |second: &SsTable<'_>| {
        let setup = without_internals();
        let snapshot = drops_snapshot();
        setup.write(&snapshot.join("manifest.json"), br#"{"files": []}"#);
        drops_sstable(&drop_row("scylla", 5, 70)).write(&setup, &snapshot, 1);
        second.write(&setup, &snapshot, 2);
        let plan = setup.plan().unwrap();
        let dropped = plan.tables[0].table.dropped.get("v");
        assert_eq!(has_warning(&plan, "older values are left out"), dropped.is_some());
        dropped.map(|dropped| dropped.dropped_at)
    };
    let row_deletion = |at: u8| [b"\x10\0\x06scylla\x01v".as_slice(), &[4, 0, at, 0, 3]].concat();
    let range_deletion = |table: &[u8], at: u8| {
        let marker = |kind: u8| [&[2, kind, 0, 1, 0, 6], table, &[3, 0, at, 0]].concat();
        [marker(1), marker(6)].concat()
    };
    for (rows, expected) in [
        (drop_row("scylla", 6, 80), Some(80)),
        (drop_row("scylla", 4, 60), Some(70)),
        (drop_row("others", 6, 80), Some(70)),
        (row_deletion(5), None),
        (row_deletion(4), Some(70)),
        (range_deletion(b"scylla", 5), None),
        (range_deletion(b"scylla", 4), Some(70)),
        (range_deletion(b"others", 5), Some(70)),
    ] {
        assert_eq!(dropped_at(&drops_sstable(&rows)), expected, "{rows:?}");
    }
    let deleted = SsTable { deleted_at: Some(1 << 60), ..drops_sstable(&[]) };
    assert_eq!(dropped_at(&deleted), None);
    assert_eq!(dropped_at(&SsTable { text_key: Some("other"), ..deleted }), Some(70));
}
