//! A bit flip anywhere in any file yields either correct results or an error that names the file.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use helenus_platform::disk::Disk;
use helenus_platform::random::{Random, SeededRandom};
use helenus_storage::{Durability, ErrorKind, Result};

use crate::crash_script::{FIRST_TABLE, SECOND_TABLE, Script, row_numbers};
use crate::harness::TestDb;

const ITERATIONS: u64 = 1000;

/// Builds a data directory with SSTables, an unflushed log and a manifest. The engine is closed, or
/// killed after the log becomes idle.
fn populated_directory(is_closed: bool) -> Script {
    let mut script = Script::new(5, Durability::GROUP, true, 0, None);
    script.run().unwrap();
    if is_closed {
        script.db.close().unwrap();
    } else {
        script.db.clock.advance(Duration::from_secs(5));
        script.db.sync_until(None).unwrap();
        script.db.disk.crash_process();
        script.db.drop_engine();
    }
    script
}

type Rows = (BTreeSet<u32>, BTreeSet<u32>);

fn open_and_read_rows(db: &mut TestDb) -> Result<Rows> {
    db.open()?;
    Ok((row_numbers(db, FIRST_TABLE)?, row_numbers(db, SECOND_TABLE)?))
}

/// Copies the data directory to a separate disk.
fn clone_db(source: &TestDb, seed: u64) -> TestDb {
    TestDb { disk: source.disk.deep_copy(seed), ..TestDb::new(seed, source.options.clone(), &[]) }
        .with_tables_of(source)
}

fn flip_random_bit(
    source: &TestDb,
    files: &[(PathBuf, u64)],
    random: &SeededRandom,
    n: u64,
) -> (TestDb, PathBuf, u64) {
    let db_copy = clone_db(source, n);
    let (path, len) = &files[random.below(files.len() as u64) as usize];
    let bit = random.below(len * 8);
    db_copy.disk.flip_bit(path, bit).unwrap();
    (db_copy, path.clone(), bit)
}

#[test]
fn bit_flip_is_reported_or_harmless() {
    let mut detected = 0;
    for is_closed in [true, false] {
        let script = populated_directory(is_closed);
        let files: Vec<(PathBuf, u64)> =
            script.db.files().into_iter().filter(|(_, len)| *len > 0).collect();
        let extensions: BTreeSet<_> = files.iter().map(|(path, _)| path.extension()).collect();
        assert!(extensions.len() >= 3, "too few kinds of files: {files:?}");
        let expected = open_and_read_rows(&mut clone_db(&script.db, 0)).unwrap();
        let random = SeededRandom::new(99);
        for n in 0..ITERATIONS / 2 {
            let (mut db, path, bit) = flip_random_bit(&script.db, &files, &random, n);
            let context = format!("bit {bit} of {}", path.display());
            match open_and_read_rows(&mut db) {
                Ok(actual) => assert_eq!(actual, expected, "{context}"),
                Err(error) => {
                    detected += 1;
                    let kind = error.kind();
                    let is_expected = matches!(kind, ErrorKind::Corrupt | ErrorKind::NewerFormat);
                    assert!(is_expected, "{context}: {error:?}");
                    let file = path.file_name().and_then(|name| name.to_str()).unwrap();
                    assert!(error.to_string().contains(file), "{context}: {error}");
                }
            }
        }
    }
    assert!(detected > ITERATIONS / 4, "only {detected} flips were detected");
}

#[test]
fn missing_file_is_reported() {
    for is_closed in [true, false] {
        check_each_missing_file(is_closed);
    }
}

fn check_each_missing_file(is_closed: bool) {
    let script = populated_directory(is_closed);
    let expected = open_and_read_rows(&mut clone_db(&script.db, 4)).unwrap();
    let mut detected = 0;
    for (path, _) in script.db.files() {
        let mut db = clone_db(&script.db, 3);
        db.disk.remove(&path).unwrap();
        match open_and_read_rows(&mut db) {
            // Spare segments and fully flushed segments are not needed.
            Ok(actual) => assert_eq!(actual, expected, "{} is missing", path.display()),
            Err(error) => {
                detected += 1;
                assert!(error.to_string().contains("/data/engine"), "{path:?}: {error}");
            }
        }
    }
    assert!(detected >= 5, "only {detected} missing files were detected");
    let mut db = clone_db(&script.db, 3);
    db.disk.remove_dir_all(&db.options.dir.join("log")).unwrap();
    let error = open_and_read_rows(&mut db).err().unwrap();
    assert!(error.to_string().contains("the commit log is missing"), "{error}");
}
