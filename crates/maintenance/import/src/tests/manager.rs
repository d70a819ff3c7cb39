//! Tests of the backups of ScyllaDB Manager.

use std::io::Write;

use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::{Value, json};

use super::scylla::{drop_row, drops_sstable, has_warning};
use super::*;

const TAGS: [&str; 3] = ["sm_20260101000000UTC", "sm_20260102000000UTC", "sm_20260103000000UTC"];

fn node_dir(kind: &str, node: &str) -> PathBuf {
    format!("/bucket/backup/{kind}/cluster/c/dc/dc1/node/{node}").into()
}

fn sst_dir(node: &str) -> PathBuf {
    node_dir("sst", node).join(format!("keyspace/imported/table/deletions/{ID}"))
}

fn manifest_path(node: &str, tag: &str) -> PathBuf {
    node_dir("meta", node).join(format!("task_t_tag_{tag}_manifest.json.gz"))
}

fn schema_path(tag: &str) -> PathBuf {
    format!("/bucket/backup/schema/cluster/c/task_t_tag_{tag}_schema_with_internals.json.gz").into()
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

impl Setup {
    /// Returns a bucket in which two nodes have one backup.
    fn with_backup() -> Setup {
        let mut setup = Setup::new(&["deletions", "scylla"]);
        setup.select(&[Path::new("/bucket")], None);
        setup.back_up("a", TAGS[0], &table_dir("deletions"));
        setup.back_up("b", TAGS[0], &table_dir("deletions"));
        setup
    }

    fn select(&mut self, dirs: &[&Path], tag: Option<&str>) {
        self.options.directories = dirs.iter().map(|dir| dir.display().to_string()).collect();
        self.options.snapshot = tag.map(str::to_owned);
    }

    /// Uploads the SSTables in `from`, and returns the entry of the manifest's index.
    fn upload(&self, from: &Path, to: &Path, tag: &str) -> Value {
        let mut files = self.disk.list(from).unwrap();
        files.retain(|file| file.name.contains("-big-"));
        for file in &files {
            let (path, bytes) = (to.join(&file.name), self.read(&from.join(&file.name)));
            if self.disk.exists(&path).unwrap() && self.read(&path) != bytes {
                self.disk.rename(&path, &to.join(format!("{}.{tag}", file.name))).unwrap();
            }
            self.write(&path, &bytes);
        }
        let name = |level| discovery::file_name(to.ancestors().nth(level).unwrap());
        json!({
            "keyspace": name(3),
            "table": name(1),
            "version": name(0),
            "files": files.iter().map(|file| &file.name).collect::<Vec<_>>(),
            "size": files.iter().map(|file| file.len).sum::<u64>(),
        })
    }

    fn back_up(&self, node: &str, tag: &str, from: &Path) {
        let script = String::from_utf8(self.read(&table_dir("scylla").join("schema.cql"))).unwrap();
        let row = |kind, name, statement: &str| json!({"keyspace": "imported", "type": kind, "name": name, "cql_stmt": statement});
        let schema = json!([
            row("type", "point", "CREATE TYPE imported.point (x int, label text);"),
            row("table", "deletions", &script),
            row("table", "deletions_scylla_cdc_log", "ALTER TABLE imported.log WITH comment = '';"),
        ]);
        self.write(&schema_path(tag), &gzip(schema.to_string().as_bytes()));
        let empty = |keyspace, table| json!({"keyspace": keyspace, "table": table, "version": ID, "files": null, "size": 0});
        let log = empty("imported", "deletions_scylla_cdc_log");
        let index = [self.upload(from, &sst_dir(node), tag), log, empty("system_auth", "roles")];
        let manifest = json!({"index": index, "schema": schema_path(tag)});
        self.write(&manifest_path(node, tag), &gzip(manifest.to_string().as_bytes()));
    }

    fn edit_manifest(&self, node: &str, edit: impl Fn(&mut Value)) {
        let path = manifest_path(node, TAGS[0]);
        let bytes = files::read_gzip(&*self.disk, &path).unwrap();
        let mut manifest = serde_json::from_slice(&bytes).unwrap();
        edit(&mut manifest);
        self.write(&path, &gzip(manifest.to_string().as_bytes()));
    }

    /// Returns the contents of the data files that the import would read, and checks their format.
    fn planned_data(&self) -> Vec<Vec<u8>> {
        let plan = self.plan().unwrap();
        for index in 0..plan.sstables().count() {
            self.convert(&plan, index, u64::MAX).unwrap();
        }
        plan.sstables().map(|input| self.read(&input.data_path())).collect()
    }

    #[track_caller]
    fn assert_rejected(&self, text: &str) {
        let message = self.plan_error();
        assert!(message.contains(text), "{message}");
    }
}

#[test]
fn the_only_backup_is_imported_with_its_schema() {
    let setup = Setup::with_backup();
    let plan = setup.plan().unwrap();
    assert_eq!((plan.tables.len(), plan.sstables().count()), (1, 4));
    assert!(has_warning(&plan, "CDC log") && !has_warning(&plan, "is in no schema.cql"));
    assert!(!has_warning(&plan, "outside these directories"));
    let (_, rows) = Setup::new(&["deletions"]).converted_rows(u64::MAX);
    assert_eq!(setup.converted_rows(u64::MAX).1, rows);
}

#[test]
fn every_path_gives_only_the_files_of_one_backup() {
    let mut setup = Setup::with_backup();
    let data = |table: &str, name: &str| setup.read(&table_dir(table).join(name));
    let first = vec![data("deletions", "me-1-big-Data.db"), data("deletions", "me-2-big-Data.db")];
    // Each later backup has one SSTable, which reuses a name, and unlike the first is compressed.
    let mut expected = vec![first];
    for (tag, prefix) in [(TAGS[1], "ms-"), (TAGS[2], "mt-")] {
        let dir = Path::new("/snapshots").join(tag);
        for name in setup.disk.list_names(&table_dir("scylla")).unwrap() {
            if name.starts_with(prefix) {
                let component = name.rsplit_once('-').unwrap().1;
                setup.write(&dir.join(format!("me-1-big-{component}")), &data("scylla", &name));
            }
        }
        setup.back_up("a", tag, &dir);
        setup.back_up("b", tag, &dir);
        expected.push(vec![setup.read(&dir.join("me-1-big-Data.db"))]);
    }
    setup.options.rename = Some("other.table".to_owned());
    let table = sst_dir("a");
    for dir in table.ancestors().take_while(|dir| dir.starts_with("/bucket")) {
        setup.select(&[dir], None);
        setup.assert_rejected(&format!("pass --snapshot with one of: {}", TAGS.join(", ")));
        let nodes = if dir.starts_with(node_dir("sst", "a")) { 1 } else { 2 };
        for (tag, files) in TAGS.iter().zip(&expected) {
            setup.select(&[dir], Some(tag));
            let plan = setup.plan().unwrap();
            assert_eq!(plan.sstables().count(), nodes * files.len());
            assert_eq!(has_warning(&plan, "outside these directories"), nodes == 1);
        }
    }
    for (tag, files) in TAGS.iter().zip(&expected) {
        setup.select(&[&table], Some(tag));
        assert!(setup.planned_data() == *files, "{tag}");
    }
    setup.select(&[&table], Some("export"));
    setup.assert_rejected("no backup named export");

    // Without the renamed file, the name leads to that of a later backup.
    setup.select(&[&table], Some(TAGS[0]));
    setup.disk.remove(&table.join(format!("me-1-big-Data.db.{}", TAGS[1]))).unwrap();
    setup.assert_rejected("belong to another backup");
}

#[test]
fn sstables_without_their_manifests_are_rejected() {
    let mut setup = Setup::with_backup();
    setup.disk.remove_dir_all(Path::new("/bucket/backup/meta")).unwrap();
    setup.copy_fixture("deletions", &Path::new("/table").join(ID));
    setup.copy_fixture("deletions", Path::new("/renamed"));
    setup.write(&Path::new("/renamed").join(format!("me-1-big-Data.db.{}", TAGS[1])), b"");
    setup.options.rename = Some("other.table".to_owned());
    for dir in [Path::new("/bucket"), &sst_dir("a"), Path::new("/table"), Path::new("/renamed")] {
        for tag in [None, Some(TAGS[0])] {
            setup.select(&[dir], tag);
            setup.assert_rejected("copy the directories meta, schema and sst");
        }
    }
}

#[test]
fn other_clusters_and_snapshots_are_not_mixed_in() {
    let mut setup = Setup::with_backup();
    setup.copy_fixture("deletions", Path::new("/loose"));
    setup.select(&[Path::new("/bucket"), Path::new("/loose")], None);
    setup.assert_rejected("/loose is not part of them");

    let other = format!("/bucket/backup/meta/cluster/d/dc/dc1/node/a/task_t_tag_{}", TAGS[1]);
    setup.write(Path::new(&format!("{other}_manifest.json.gz")), b"");
    setup.select(&[Path::new("/bucket")], Some(TAGS[0]));
    setup.assert_rejected("different clusters");
    setup.select(&[Path::new("/bucket/backup/sst/cluster/c")], None);
    assert_eq!(setup.plan().unwrap().sstables().count(), 4);
}

#[test]
fn an_incomplete_backup_is_rejected() {
    let mut setup = Setup::with_backup();
    setup.back_up("a", TAGS[1], &table_dir("scylla"));
    setup.select(&[Path::new("/bucket")], Some(TAGS[1]));
    setup.assert_rejected("node/b has no manifest of backup");
    setup.select(&[&node_dir("sst", "a")], Some(TAGS[1]));
    assert!(!has_warning(&setup.plan().unwrap(), "outside these directories"));

    setup.write(&manifest_path("b", TAGS[1]).with_extension("gz.tmp"), b"");
    setup.assert_rejected("ends with .tmp");
    setup.select(&[Path::new("/bucket")], None);
    assert!(setup.plan_error().ends_with(&format!("one of: {}", TAGS[0])));
    // A temporary manifest may remain beside the final one.
    setup.back_up("b", TAGS[1], &table_dir("scylla"));
    setup.select(&[Path::new("/bucket")], Some(TAGS[1]));
    setup.plan().unwrap();

    let assert_needs = |path: &Path, text: &str| {
        let setup = Setup::with_backup();
        setup.disk.remove(path).or_else(|_| setup.disk.remove_dir_all(path)).unwrap();
        setup.assert_rejected(text);
    };
    assert_needs(&sst_dir("b").join("me-2-big-CRC.db"), "lacks \"me-2-big-CRC.db\"");
    assert_needs(&node_dir("sst", "b"), "lacks \"me-1-big-");
    assert_needs(&node_dir("meta", "b"), "node/b has no manifest");
    assert_needs(&schema_path(TAGS[0]), "schema_with_internals.json.gz");
}

#[test]
fn a_hostile_manifest_is_rejected() {
    for (field, value, text) in [
        ("keyspace", json!("../../b/keyspace/imported"), "invalid name"),
        ("table", json!(".."), "invalid name"),
        ("version", json!("/cassandra"), "invalid name"),
        ("files", json!([table_dir("deletions").join("me-1-big-Data.db")]), "lacks"),
        ("files", json!([format!("../{ID}/me-1-big-Data.db")]), "lacks"),
        ("size", json!("secret"), "(unexpected JSON at line 1"),
    ] {
        let setup = Setup::with_backup();
        setup.edit_manifest("a", |manifest| manifest["index"][0][field] = value.clone());
        setup.assert_rejected(text);
    }
    let setup = Setup::with_backup();
    let path = manifest_path("a", TAGS[0]);
    let bytes = setup.read(&path);
    for length in 0..bytes.len() {
        setup.write(&path, &bytes[..length]);
        setup.assert_rejected("cannot read");
    }
    let spaces = gzip(&[b' '; 1000]);
    assert_eq!(files::decompress(&spaces, 1000).unwrap().len(), 1000);
    assert!(files::decompress(&spaces, 999).unwrap_err().to_string().contains("expands to more"));
}

#[test]
fn an_old_backup_needs_the_table_and_has_its_drops_in_system_schema() {
    let setup = Setup::with_backup();
    drops_sstable(&drop_row("deletions", 5, 70)).write(&setup, Path::new("/drops"), 1);
    for node in ["a", "b"] {
        setup.back_up(node, TAGS[0], &table_dir("scylla"));
        let dir = node_dir("sst", node).join("keyspace/system_schema/table/dropped_columns/id");
        let entry = setup.upload(Path::new("/drops"), &dir, TAGS[0]);
        // A later backup has recorded another drop.
        drops_sstable(&drop_row("deletions", 6, 80)).write(&setup, &dir, 2);
        setup.edit_manifest(node, |manifest| {
            manifest["schema"] = json!("backup/schema/cluster/c/task_t_schema.tar.gz");
            manifest["index"][1] = entry.clone();
        });
    }
    setup.assert_rejected("create the table");

    let mut schema = definition::empty_keyspace("imported").unwrap();
    let script = String::from_utf8(setup.read(&table_dir("scylla").join("schema.cql"))).unwrap();
    for text in ["CREATE TYPE point (x int, label text)", &script] {
        let statement = cql_lite::parser::parse(text).unwrap();
        schema = definition::plan_and_apply(&schema, "imported", &statement).unwrap().1;
    }
    let plan = ImportPlan::new(&*setup.disk, &schema, &setup.options).unwrap();
    assert_eq!(plan.tables[0].table.dropped["v"].dropped_at, 70);
}
