//! A bit flip anywhere in any file yields either correct results or an error that names the file.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use helenus_platform::disk::Disk;
use helenus_platform::random::{Random, SeededRandom};
use helenus_storage::{Durability, ErrorKind, Result};

use crate::crash_script::{FIRST, SECOND, Script, row_numbers};
use crate::harness::TestDb;

const ITERATIONS: u64 = 1000;

/// Builds a data directory with SSTables, an unflushed log and a manifest. The engine is closed, or
/// killed after the log becomes idle.
fn directory(closed: bool) -> Script {
    let mut script = Script::new(5, Durability::GROUP, true, 0, None);
    script.run().unwrap();
    if closed {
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

fn rows(db: &mut TestDb) -> Result<Rows> {
    db.open()?;
    Ok((row_numbers(db, FIRST)?, row_numbers(db, SECOND)?))
}

/// Copies the data directory to a separate disk.
fn fork_db(source: &TestDb, seed: u64) -> TestDb {
    TestDb { disk: source.disk.fork(seed), ..TestDb::new(seed, source.options.clone(), &[]) }
        .with_tables_of(source)
}

fn flip(
    source: &TestDb,
    files: &[(PathBuf, u64)],
    random: &SeededRandom,
    n: u64,
) -> (TestDb, PathBuf, u64) {
    let forked = fork_db(source, n);
    let (path, len) = &files[random.below(files.len() as u64) as usize];
    let bit = random.below(len * 8);
    forked.disk.flip_bit(path, bit).unwrap();
    (forked, path.clone(), bit)
}

#[test]
fn bit_flip_is_reported_or_harmless() {
    let mut detected = 0;
    for closed in [true, false] {
        let script = directory(closed);
        let files: Vec<(PathBuf, u64)> =
            script.db.files().into_iter().filter(|(_, len)| *len > 0).collect();
        let names: BTreeSet<_> = files.iter().map(|(path, _)| path.extension()).collect();
        assert!(names.len() >= 3, "too few kinds of files: {files:?}");
        let expected = rows(&mut fork_db(&script.db, 0)).unwrap();
        let random = SeededRandom::new(99);
        for n in 0..ITERATIONS / 2 {
            let (mut db, path, bit) = flip(&script.db, &files, &random, n);
            let context = format!("bit {bit} of {}", path.display());
            match rows(&mut db) {
                Ok(actual) => assert_eq!(actual, expected, "{context}"),
                Err(error) => {
                    detected += 1;
                    let kind = error.kind();
                    let is_expected = matches!(kind, ErrorKind::Corrupt | ErrorKind::Newer);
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
    for closed in [true, false] {
        without_each_file(closed);
    }
}

fn without_each_file(closed: bool) {
    let script = directory(closed);
    let expected = rows(&mut fork_db(&script.db, 4)).unwrap();
    let mut detected = 0;
    for (path, _) in script.db.files() {
        let mut db = fork_db(&script.db, 3);
        db.disk.remove(&path).unwrap();
        match rows(&mut db) {
            // Spare segments and fully flushed segments are not needed.
            Ok(actual) => assert_eq!(actual, expected, "{} is missing", path.display()),
            Err(error) => {
                detected += 1;
                assert!(error.to_string().contains("/data/engine"), "{path:?}: {error}");
            }
        }
    }
    assert!(detected >= 5, "only {detected} missing files were detected");
    let mut db = fork_db(&script.db, 3);
    db.disk.remove_dir_all(&db.options.dir.join("log")).unwrap();
    let error = rows(&mut db).err().unwrap();
    assert!(error.to_string().contains("the commit log is missing"), "{error}");
}
