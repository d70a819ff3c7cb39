//! Tests on SSTables that Cassandra wrote. tests/compatibility/migration compares their rows with Cassandra's.

mod manager;
mod scylla;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use helenus_cluster::state::ClusterState;
use helenus_gossip::{ClusterId, HostId};
use helenus_platform::checksum::crc32;
use helenus_platform::clock::RealClock;
use helenus_platform::disk::{Disk, MemoryDisk, RealDisk};
use helenus_platform::random::{Random, SeededRandom};
use helenus_schema::{CompactLayout, Schema};
use helenus_storage::model::{
    DroppedColumns, KeyspaceId, PartitionBound, RowRef, TableSpan, Token,
};
use helenus_storage::{Cursor, Engine, Flow, IngestOutcome, Options, Partitions, ReadCommand};

use super::*;

const ID: &str = "0123456789abcdef0123456789abcdef";
const SNAPSHOT_DIR: &str = "/helenus/snapshots/cassandra-import";
/// One table in each format. `deletions` and `counters` are not compressed.
const FIXTURES: [&str; 5] = ["deletions", "descending", "counters", "paths", "trained"];

struct Setup {
    disk: Arc<dyn Disk>,
    random: Arc<SeededRandom>,
    options: ImportOptions,
}

fn table_dir(table: &str) -> PathBuf {
    format!("/cassandra/imported/{table}-{ID}/snapshots/export").into()
}

impl Setup {
    fn new(tables: &[&str]) -> Setup {
        let options = ImportOptions {
            directories: vec!["/cassandra".to_owned()],
            snapshot: Some("export".to_owned()),
            replication_factor: NonZeroUsize::new(1),
            ..ImportOptions::default()
        };
        let random = Arc::new(SeededRandom::new(1));
        let setup = Setup { disk: Arc::new(MemoryDisk::new()), random, options };
        for table in tables {
            setup.copy_fixture(table, &table_dir(table));
        }
        setup
    }

    fn copy_fixture(&self, table: &str, to: &Path) {
        let from = Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures").join(table);
        let real_disk = RealDisk::new();
        for entry in real_disk.list(&from).unwrap() {
            let bytes = files::read(&real_disk, &from.join(&entry.name)).unwrap();
            self.write(&to.join(&entry.name), &bytes);
        }
    }

    fn read(&self, path: &Path) -> Vec<u8> {
        files::read(&*self.disk, path).unwrap()
    }

    fn write(&self, path: &Path, bytes: &[u8]) {
        let dir = path.parent().unwrap();
        self.disk.create_dir_all(dir).unwrap();
        self.disk.replace_file(path, bytes).unwrap();
    }

    fn plan(&self) -> Result<ImportPlan> {
        ImportPlan::new(&*self.disk, &Schema::new(), &self.options)
    }

    fn plan_error(&self) -> String {
        self.plan().err().unwrap().to_string()
    }

    fn stage(&self, available_bytes: u64, task: &Task) -> Result<usize> {
        let state = ClusterState::empty();
        let staging = Staging {
            disk: self.disk.clone(),
            random: self.random.clone(),
            dir: SNAPSHOT_DIR.into(),
            host: HostId::NIL,
            manifest: Manifest::new(SNAPSHOT_TAG, 0, ClusterId([1; 16]), &state),
        };
        staging.convert(&self.plan()?, available_bytes, task)
    }

    fn stage_error(&self) -> String {
        self.stage(u64::MAX, &Task::detached()).unwrap_err().to_string()
    }

    /// Replaces the first occurrence of `from` in a file.
    fn replace(&self, path: &Path, from: &str, to: &str) {
        let bytes = self.read(path);
        let start = bytes.windows(from.len()).position(|part| part == from.as_bytes()).unwrap();
        self.write(path, &[&bytes[..start], to.as_bytes(), &bytes[start + from.len()..]].concat());
    }

    fn staged_files(&self) -> Vec<String> {
        let manifest = Manifest::load_snapshot(&*self.disk, Path::new(SNAPSHOT_DIR)).unwrap();
        let files = manifest.nodes[0].tables.iter().flat_map(|table| &table.files);
        files.map(|file| file.path.clone()).collect()
    }

    /// Converts the `index`th SSTable of the first table, and verifies the resulting files.
    fn convert(
        &self,
        plan: &ImportPlan,
        index: usize,
        file_bytes: u64,
    ) -> Result<Vec<PathBuf>, SsTableError> {
        let dir = Path::new("/converted");
        self.disk.create_dir_all(dir).unwrap();
        let destination = Destination { disk: &self.disk, random: &*self.random, dir, file_bytes };
        let table = &plan.tables[0];
        let task = Task::detached();
        let files = sstable::convert(&table.sstables[index], &table.table, &destination, &task)?;
        let paths: Vec<PathBuf> = files.iter().map(|file| dir.join(&file.path)).collect();
        for path in &paths {
            helenus_storage::sstable::verify(&*self.disk, path).unwrap();
        }
        Ok(paths)
    }

    /// Returns the number of converted files of the first table, and their live rows.
    fn converted_rows(&self, file_bytes: u64) -> (usize, Vec<String>) {
        let plan = self.plan().unwrap();
        let table = &plan.tables[0].table;
        let options = Options::new(format!("/engine-{file_bytes}"));
        let clock = Arc::new(RealClock::new());
        let engine =
            Engine::open(options, self.disk.clone(), clock, self.random.clone(), &[]).unwrap();
        engine.create_table(table.id, KeyspaceId(1), table.engine_options()).unwrap();
        let columns = table.columns().map(|column| (column.id, column.id)).collect();
        let spans = [TableSpan::tokens(Token(i64::MIN), Token(i64::MAX))];
        let mut ingest = engine.begin_ingest(table.id).unwrap();
        let mut file_count = 0;
        for index in 0..plan.tables[0].sstables.len() {
            for path in self.convert(&plan, index, file_bytes).unwrap() {
                ingest.import(&path, &spans, &columns, &DroppedColumns::NONE).unwrap();
                file_count += 1;
            }
        }
        assert_eq!(ingest.commit(0).unwrap(), IngestOutcome::Committed);

        let partitions = Partitions::Range { start: PartitionBound::Min, end: PartitionBound::Max };
        let command = ReadCommand::new(table.id, partitions, i64::from(u32::MAX));
        let mut rows = Vec::new();
        let mut collect = |position: &[u8], row: RowRef<'_>| {
            rows.push(format!("{position:?} {:?}", row.entries().collect::<Vec<_>>()));
            Flow::Continue
        };
        let _ = engine.read_blocking(&command, &mut Cursor::new(&command), &mut collect).unwrap();
        (file_count, rows)
    }
}

#[test]
fn files_may_end_inside_partitions_and_range_tombstones() {
    let setup = Setup::new(&["deletions"]);
    let (file_count, rows) = setup.converted_rows(u64::MAX);
    assert_eq!(file_count, 2);
    assert!((50..9 * 12).contains(&rows.len()), "{}", rows.len());
    let (file_count, divided_rows) = setup.converted_rows(1);
    assert!(file_count > 9 * 12);
    assert_eq!(divided_rows, rows);
}

#[test]
fn compact_tables_keep_their_layout_and_rows() {
    let setup = Setup::new(&["compact_prefixes"]);
    assert_eq!(setup.plan().unwrap().tables[0].table.compact, Some(CompactLayout::Dense));
    // Two of the rows have only a prefix, which precedes the values of a descending composite.
    assert_eq!(setup.converted_rows(u64::MAX).1.len(), 5);

    let setup = Setup::new(&["compact_named"]);
    let plan = setup.plan().unwrap();
    let table = &plan.tables[0].table;
    let names: Vec<&str> = table.visible_columns().map(|column| column.name.as_str()).collect();
    assert_eq!(names, ["k", "a", "b"]);
    assert!(table.dropped.contains_key("c"));
    assert_eq!(setup.convert(&plan, 0, u64::MAX).unwrap().len(), 1);

    // Cassandra 6 abbreviates the id.
    let path = table_dir("compact_named").join("schema.cql");
    setup.replace(&path, "ID = fc383360-03cc-11f2-8ea0-67bcb938db19", "ID = tid:1f");
    setup.plan().unwrap();
}

#[test]
fn flipped_bits_and_truncations_are_detected() {
    for table in FIXTURES {
        let setup = Setup::new(&[table]);
        let plan = setup.plan().unwrap();
        let input = &plan.tables[0].sstables[0];
        setup.convert(&plan, 0, u64::MAX).unwrap();
        for component in
            ["Data.db", "CRC.db", "Digest.crc32", "Statistics.db", "CompressionInfo.db"]
        {
            let path = input.dir.join(format!("{}-{component}", input.name));
            if !setup.disk.exists(&path).unwrap() {
                continue;
            }
            let original = setup.read(&path);
            let has_checksum = match component {
                "Statistics.db" => !input.name.starts_with('m'),
                other => other == "Data.db",
            };
            for offset in (0..original.len()).step_by(original.len().div_ceil(100)) {
                setup.write(&path, &original[..offset]);
                let is_detected = setup.convert(&plan, 0, u64::MAX).is_err();
                // A compaction may list the checksum of an empty chunk.
                let is_harmless = original[offset..] == [0; 4];
                assert!(is_detected || is_harmless, "{} cut at {offset}", path.display());

                let mut flipped = original.clone();
                flipped[offset] ^= 1 << (offset % 8);
                setup.write(&path, &flipped);
                let is_detected = setup.convert(&plan, 0, u64::MAX).is_err();
                assert!(is_detected || !has_checksum, "{} flipped at {offset}", path.display());
            }
            setup.write(&path, &original);
        }
    }
}

#[test]
fn the_dictionary_of_cassandra_6_is_used_and_verified() {
    let setup = Setup::new(&["trained"]);
    assert_eq!(setup.converted_rows(u64::MAX).1.len(), 3);
    let path = table_dir("trained").join("ea-2-bti-CompressionInfo.db");
    let mut bytes = setup.read(&path);
    let in_dictionary = bytes.len() - 100;
    bytes[in_dictionary] ^= 1;
    setup.write(&path, &bytes);
    assert!(setup.stage_error().contains("a dictionary that fails its checksum"));
}

#[test]
fn malformed_data_with_valid_checksums_is_rejected_or_converted_to_a_valid_file() {
    for (table, index) in [("deletions", 1), ("counters", 0)] {
        let setup = Setup::new(&[table]);
        let plan = setup.plan().unwrap();
        let input = &plan.tables[0].sstables[index];
        let path = |component| input.dir.join(format!("{}-{component}", input.name));
        setup.disk.remove(&path("Digest.crc32")).unwrap();
        let original = setup.read(&input.data_path());
        let mut rejected = 0;
        for offset in 0..original.len() {
            let mut data = original.clone();
            data[offset] ^= 1 << setup.random.below(8);
            setup.write(&input.data_path(), &data);
            setup.write(&path("CRC.db"), &[1 << 16, crc32(&data)].map(u32::to_be_bytes).concat());
            rejected += usize::from(setup.convert(&plan, index, u64::MAX).is_err());
        }
        assert!((100..original.len()).contains(&rejected), "{rejected}");
    }
}

#[test]
fn every_unreadable_sstable_is_named_and_the_next_attempt_resumes() {
    let setup = Setup::new(&FIXTURES);
    let plan = setup.plan().unwrap();
    let inputs: Vec<_> = plan.sstables().collect();
    let truncated = inputs[0].data_path();
    let original = setup.read(&truncated);
    setup.write(&truncated, &original[..original.len() - 1]);
    let unsupported = table_dir("paths").join("la-9-big-Data.db");
    setup.write(&unsupported, b"data");
    let incomplete = table_dir("paths").join("da-9-bti-Statistics.db");
    setup.write(&incomplete, &setup.read(&table_dir("paths").join("da-1-bti-Statistics.db")));

    let task = Task::detached();
    let message = setup.stage(u64::MAX, &task).unwrap_err().to_string();
    assert!(message.contains(&format!("{} is corrupt", truncated.display())), "{message}");
    assert!(message.contains("la-9-big-Data.db is not supported"), "{message}");
    assert!(message.contains("da-9-bti-Data.db is unreadable"), "{message}");
    let first_files = setup.staged_files();
    assert_eq!(first_files.len(), inputs.len() - 1);

    setup.write(&truncated, &original);
    setup.disk.remove(&unsupported).unwrap();
    setup.disk.remove(&incomplete).unwrap();
    assert_eq!(setup.stage(u64::MAX, &task).unwrap(), inputs.len() - 1);
    assert_eq!(setup.staged_files()[1..], first_files);
    assert_eq!(Some(task.status().completed), task.status().total);
}

#[test]
fn an_unfinished_or_outdated_conversion_is_repeated() {
    let setup = Setup::new(&["deletions"]);
    let task = Task::detached();
    assert_eq!(setup.stage(u64::MAX, &task).unwrap(), 0);
    let unfinished = Path::new(SNAPSHOT_DIR).join(&setup.staged_files()[0]);
    setup.disk.remove(&unfinished.with_file_name("files.json")).unwrap();
    assert_eq!(setup.stage(u64::MAX, &task).unwrap(), 1);
    assert!(!setup.disk.exists(&unfinished).unwrap());

    let path = table_dir("deletions").join("schema.cql");
    let drop = b"ALTER TABLE imported.deletions DROP v USING TIMESTAMP 1;";
    setup.write(&path, &[&setup.read(&path)[..], drop].concat());
    assert_eq!(setup.stage(u64::MAX, &task).unwrap(), 0);
    let converted = Path::new(SNAPSHOT_DIR).join("converted-sstables");
    assert_eq!(setup.disk.list(&converted).unwrap().len(), 2);
}

#[test]
fn conversion_stops_for_a_cancellation_a_full_disk_or_an_operators_snapshot() {
    let setup = Setup::new(&["counters"]);
    let task = Task::detached();
    assert!(setup.stage(10, &task).unwrap_err().to_string().contains("free some space"));
    task.cancel();
    assert!(matches!(setup.stage(u64::MAX, &task), Err(ImportError::Cancelled)));

    let setup = Setup::new(&["counters"]);
    setup.write(&Path::new(SNAPSHOT_DIR).join("manifest.json"), b"{}");
    assert!(setup.stage(u64::MAX, &task).unwrap_err().to_string().contains("is taken"));
}

#[test]
fn an_sstable_must_match_the_table_and_the_partitioner() {
    for (file, from, to, expected) in [
        ("schema.cql", "v int", "v text", "its column v has type int, not text"),
        ("schema.cql", "v int", "w int", "it has a column v, which the table lacks"),
        ("schema.cql", "b DESC", "b ASC", "column b has the other clustering order"),
        ("schema.cql", "k int", "k text", "its column k has type int, not text"),
        ("me-1-big-Statistics.db", "Murmur3", "Ordered", "but Helenus uses Murmur3Partitioner"),
    ] {
        let setup = Setup::new(&["deletions"]);
        setup.replace(&table_dir("deletions").join(file), from, to);
        let message = setup.stage_error();
        assert!(message.contains(expected), "{message}");
    }
}

#[test]
fn only_the_chosen_snapshot_of_user_tables_is_found() {
    let mut setup = Setup::new(&["counters"]);
    for dir in [
        format!("imported/counters-{ID}/snapshots/export/.index"),
        format!("imported/counters-{ID}/snapshots/older"),
        format!("imported/counters-{ID}/backups"),
        format!("system_auth/roles-{ID}/snapshots/export"),
        format!("second-node/imported/counters-{ID}/snapshots/export"),
    ] {
        setup.copy_fixture("counters", &Path::new("/cassandra").join(dir));
    }
    setup.options.directories.push("/cassandra/second-node".to_owned());
    let plan = setup.plan().unwrap();
    assert_eq!((plan.tables.len(), plan.sstables().count()), (1, 2));

    setup.options.snapshot = None;
    assert!(setup.plan_error().contains("pass --snapshot with one of: export, older"));
    setup.options.directories = vec![table_dir("counters").display().to_string()];
    assert_eq!(setup.plan().unwrap().sstables().count(), 1);
    setup.write(&table_dir("counters").join("oa_txn_compaction_1.log"), b"");
    assert!(setup.plan_error().contains("unfinished flush or compaction"));
}

#[test]
fn a_dropped_table_is_not_merged_with_its_successor() {
    let setup = Setup::new(&["counters"]);
    let dropped = format!("/cassandra/imported/counters-{}/snapshots/export", "f".repeat(32));
    setup.copy_fixture("counters", Path::new(&dropped));
    assert!(setup.plan_error().contains("two tables named imported.counters"));
}

#[test]
fn a_snapshot_must_have_the_sstables_in_its_manifest() {
    let setup = Setup::new(&["paths"]);
    let path = table_dir("paths").join("manifest.json");
    setup.write(&path, br#"{"files": ["da-1-bti-Data.db", ".index/da-7-bti-Data.db"]}"#);
    setup.plan().unwrap();
    setup.write(&path, br#"{"files": ["da-1-bti-Data.db", "da-7-bti-Data.db"]}"#);
    assert!(setup.plan_error().contains("lacks da-7-bti-Data.db"));
    setup.write(&path, br#"{"files": ["da-1"#);
    assert!(setup.plan_error().contains("manifest is invalid"));
    setup.disk.remove(&path).unwrap();
    setup.plan().unwrap();
}

#[test]
fn a_renamed_field_of_a_type_is_not_guessed() {
    let version = |fields: &str| {
        let statement = cql_lite::parser::parse(&format!("CREATE TYPE point ({fields})")).unwrap();
        let empty = definition::empty_keyspace("shop").unwrap();
        let schema = definition::plan_and_apply(&empty, "shop", &statement).unwrap().1;
        schema.keyspace("shop").unwrap().types["point"].clone()
    };
    let collect = |versions: &[&str]| {
        let mut types = user_types::UserTypes::default();
        for fields in versions {
            types.add_stored(&cql_lite::types::CqlType::Udt(version(fields)));
        }
        types
    };
    let message = collect(&["a int", "b int"]).into_schema("shop", &[]).err().unwrap();
    assert!(message.contains("disagree on the names"), "{message}");
    assert!(collect(&["a int", "b int"]).into_schema("shop", &[version("b int")]).is_ok());
    assert!(collect(&["a int", "b int", "b int, c int", "a int"]).into_schema("shop", &[]).is_ok());
}

#[test]
fn the_target_must_be_unambiguous_and_defined() {
    let mut setup = Setup::new(&["counters", "paths"]);
    setup.options.rename = Some("other".to_owned());
    assert!(setup.plan().unwrap().tables.iter().all(|plan| plan.table.keyspace == "other"));
    setup.options.rename = Some("other.table".to_owned());
    assert!(setup.plan_error().contains("import them separately"));
    setup.options.rename = None;
    setup.options.replication_factor = None;
    assert!(setup.plan_error().contains("pass --replication-factor"));
    setup.disk.remove(&table_dir("counters").join("schema.cql")).unwrap();
    assert!(setup.plan_error().contains("imported.counters does not exist"));
}

#[test]
fn a_type_that_the_script_omits_comes_from_another_script_or_the_header() {
    let element_fields = |plan: &ImportPlan| {
        let paths = &plan.tables.last().unwrap().table;
        paths.column("s22").unwrap().ty.children()[0].children().len()
    };
    let setup = Setup::new(&["paths"]);
    let plan = setup.plan().unwrap();
    assert_eq!(element_fields(&plan), 2);
    assert!(plan.warnings[0].contains("type imported.point is in no schema.cql"));

    let script = b"CREATE TYPE imported.point (x int, label text, added int);
        CREATE TABLE imported.empty (k int PRIMARY KEY, p point);";
    setup.write(&table_dir("empty").join("schema.cql"), script);
    let plan = setup.plan().unwrap();
    assert_eq!(element_fields(&plan), 3);
    assert!(plan.warnings.is_empty());
    setup.stage(u64::MAX, &Task::detached()).unwrap();
}

#[test]
fn lost_and_found_is_not_searched() {
    let setup = Setup::new(&["paths"]);
    setup.write(Path::new("/cassandra/lost+found/snapshots/export/manifest.json"), b"fragment");
    assert_eq!(setup.plan().unwrap().tables.len(), 1);
}
