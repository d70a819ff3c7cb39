//! Tests of ScyllaDB's layout. tests/migration/scylla_files.py made the fixture from `deletions`.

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

fn has_warning(plan: &ImportPlan, text: &str) -> bool {
    plan.warnings.iter().any(|warning| warning.contains(text))
}

/// An uncompressed SSTable with one partition, whose key is an `int`. All lengths are below 128.
#[derive(Default)]
struct SsTable<'a> {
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
        bytes.put_bytes_varint(b"Int32Type");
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

    /// Returns the contents of the converted file.
    fn convert(&self, schema: &str) -> Result<Vec<u8>, SsTableError> {
        let mut data = vec![0, 4, 0, 0, 0, 1];
        data.put_bytes(&i32::MAX.to_be_bytes());
        data.put_bytes(&i64::MIN.to_be_bytes());
        data.put_bytes(self.rows);
        data.push(1);
        let checksums = [1 << 16, crc32(&data)].map(u32::to_be_bytes).concat();
        let setup = Setup::new(&[]);
        setup.write(&file("schema.cql"), schema.as_bytes());
        setup.write(&file("me-1-big-Statistics.db"), &self.statistics());
        setup.write(&file("me-1-big-Data.db"), &data);
        setup.write(&file("me-1-big-CRC.db"), &checksums);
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
        clustering: &[],
        statics: columns,
        regulars: &[["value", "BytesType"]],
        rows: &static_row,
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
fn dropped_columns_are_applied_or_their_absence_is_reported() {
    let table = parse_table(
        "CREATE TABLE k.t (k int, c int, v int, PRIMARY KEY (k, c));
         ALTER TABLE k.t DROP v USING TIMESTAMP 7;
         ALTER TABLE k.t ADD v text static;",
    );
    let table = table.unwrap();
    assert_eq!((table.statics.len(), table.dropped["v"].dropped_at), (1, 7));

    let setup = Setup::new(&["scylla"]);
    setup.replace(&file("schema.cql"), "WITH ID", "WITH comment = '' --");
    assert!(has_warning(&setup.plan().unwrap(), "omits dropped columns"));
}
