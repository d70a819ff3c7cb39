//! Corrupts each file of a data directory in several ways. The node must either fail with an error
//! that names the file, or return only correct rows.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;

use helenus_platform::random::Random as _;

use super::populated_directory::{
    DIR, PopulatedDirectory, SNAPSHOT, TABLES, formatted_rows, overwrite, populate, read_all_files,
    restore_snapshot,
};
use super::*;

/// Returns the corrupted contents of a file, or `None` to delete it.
type Corruption = fn(Vec<u8>, &SeededRandom) -> Option<Vec<u8>>;

const CORRUPTIONS: [(&str, Corruption); 7] = [
    ("emptied", |_, _| Some(Vec::new())),
    ("truncated to half", |mut bytes, _| {
        bytes.truncate(bytes.len() / 2);
        Some(bytes)
    }),
    ("truncated by one byte", |mut bytes, _| {
        bytes.pop();
        Some(bytes)
    }),
    ("removed", |_, _| None),
    ("replaced by garbage", |mut bytes, random| {
        random.fill(&mut bytes);
        Some(bytes)
    }),
    ("replaced by zeros", |mut bytes, _| {
        bytes.fill(0);
        Some(bytes)
    }),
    ("one bit flipped", |mut bytes, random| {
        if !bytes.is_empty() {
            let bit = random.below(bytes.len() as u64 * 8) as usize;
            bytes[bit / 8] ^= 1 << (bit % 8);
        }
        Some(bytes)
    }),
];

fn replace_file(disk: &FaultyDisk, path: &Path, contents: Option<Vec<u8>>) {
    match contents {
        Some(bytes) => overwrite(disk, path, &bytes),
        None => disk.remove(path).unwrap(),
    }
}

/// The result of starting a node on a corrupted directory.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Outcome {
    Rejected,
    /// All rows are readable.
    Intact,
    /// Some reads fail with an error that names the file.
    Degraded,
}

/// Starts a node and checks all its rows. Panics on an incorrect result.
fn start_outcome(
    fixture: &Fixture,
    path: &Path,
    expected: &dyn Fn(&str) -> Vec<String>,
    context: &str,
) -> Outcome {
    let name = path.file_name().unwrap().to_str().unwrap();
    let node = match fixture.open() {
        Ok(node) => node,
        Err(error) => {
            let message = error.to_string();
            assert!(message.contains(name), "{context}: error does not name the file: {message}");
            return Outcome::Rejected;
        }
    };
    let mut outcome = Outcome::Intact;
    for table in TABLES {
        match formatted_rows(&node, table) {
            Ok(rows) => assert!(
                rows == expected(table),
                "{context}: {table} has {} rows, not {}",
                rows.len(),
                expected(table).len()
            ),
            Err(error) => {
                assert!(error.message.contains(name), "{context}: {table}: {error}");
                outcome = Outcome::Degraded;
            }
        }
    }
    // The node accepts writes and reads them back.
    let insert = "INSERT INTO k.empty (k, c, v) VALUES (1, 2, 'three')";
    run(&node, insert).unwrap_or_else(|error| panic!("{context}: {error}"));
    assert_eq!(formatted_rows(&node, "empty").unwrap().len(), 1, "{context}");
    outcome
}

/// Like `start_outcome`, but restores the snapshot first.
fn restore_outcome(
    fixture: &Fixture,
    path: &Path,
    expected: &dyn Fn(&str) -> Vec<String>,
    context: &str,
) -> Outcome {
    let name = path.file_name().unwrap().to_str().unwrap();
    let node = match restore_snapshot(fixture) {
        Ok(node) => node,
        Err(message) => {
            assert!(message.contains(name), "{context}: error does not name the file: {message}");
            return Outcome::Rejected;
        }
    };
    for table in TABLES {
        assert!(formatted_rows(&node, table).unwrap() == expected(table), "{context}: {table}");
    }
    Outcome::Intact
}

fn run_case(
    directory: &PopulatedDirectory,
    path: &Path,
    contents: Option<Vec<u8>>,
    context: &str,
) -> Result<Outcome, String> {
    let fixture = Fixture { disk: directory.fixture.disk.deep_copy(1), ..Fixture::new() };
    replace_file(&fixture.disk, path, contents);
    let result = catch_unwind(AssertUnwindSafe(|| {
        if path.starts_with(SNAPSHOT) {
            restore_outcome(
                &fixture,
                path,
                &|table| directory.snapshot_rows[table].clone(),
                context,
            )
        } else {
            start_outcome(&fixture, path, &|table| directory.rows[table].clone(), context)
        }
    }));
    fixture.runtime.kill();
    result.map_err(|panic| match panic.downcast_ref::<String>() {
        Some(message) => message.clone(),
        None => format!("{context}: panic without a message"),
    })
}

/// Returns the path with its numeric parts replaced by `*`.
fn file_kind(path: &Path) -> String {
    let name = path.strip_prefix(DIR).unwrap().display().to_string();
    let mask_component = |component: &str| match component.split_once(['-', '.']) {
        Some((_, "sst")) => "*.sst".to_string(),
        Some((first, _)) if component.len() > 16 => format!("{first}-*"),
        _ => component.to_string(),
    };
    name.split('/').map(mask_component).collect::<Vec<_>>().join("/")
}

#[test]
fn corruption_of_any_file_is_reported_or_harmless() {
    let random = SeededRandom::new(77);
    let mut outcomes_by_kind = std::collections::BTreeMap::new();
    let mut failures = Vec::new();
    for stopped_cleanly in [true, false] {
        let directory = populate(stopped_cleanly);
        for (path, bytes) in read_all_files(&directory.fixture.disk, Path::new(DIR)) {
            for (mode, corrupt) in CORRUPTIONS {
                let shutdown = if stopped_cleanly { "stopped" } else { "killed" };
                let context = format!("{shutdown}, {} {mode}", path.display());
                let contents = corrupt(bytes.clone(), &random);
                match run_case(&directory, &path, contents, &context) {
                    Ok(outcome) => {
                        outcomes_by_kind
                            .entry((file_kind(&path), mode))
                            .or_insert_with(Vec::new)
                            .push(outcome);
                    }
                    Err(message) => failures.push(message),
                }
            }
        }
    }
    assert!(failures.is_empty(), "{}:\n{}", failures.len(), failures.join("\n"));
    let outcomes = |kind: &str, mode: &str| -> Vec<Outcome> {
        let matching = outcomes_by_kind
            .iter()
            .filter(|((name, case_mode), _)| name.contains(kind) && *case_mode == mode);
        matching.flat_map(|(_, outcomes)| outcomes.clone()).collect()
    };
    // Guard against a vacuous pass in which nothing is detected or everything is rejected.
    for mode in
        ["emptied", "truncated to half", "removed", "replaced by garbage", "replaced by zeros"]
    {
        for kind in ["IDENTITY", "FORMAT", "CURRENT", "engine/manifest", "metadata/snapshot"] {
            let outcomes = outcomes(kind, mode);
            assert!(
                outcomes.iter().all(|o| *o == Outcome::Rejected),
                "{kind} {mode}: {outcomes:?}"
            );
        }
        let tables = outcomes("engine/tables", mode);
        assert!(tables.iter().all(|o| *o == Outcome::Degraded), "{mode}: {tables:?}");
        let locks = outcomes("LOCK", mode);
        assert!(locks.iter().all(|o| *o == Outcome::Intact), "{mode}: {locks:?}");
    }
}

/// Flips single bits anywhere in the engine, metadata and identity files.
#[test]
fn random_bit_flips_are_reported_or_harmless() {
    let random = SeededRandom::new(78);
    let mut detected_count = 0;
    for stopped_cleanly in [true, false] {
        let directory = populate(stopped_cleanly);
        let candidate_files: Vec<(PathBuf, Vec<u8>)> =
            read_all_files(&directory.fixture.disk, Path::new(DIR))
                .into_iter()
                .filter(|(path, bytes)| !bytes.is_empty() && !path.starts_with(SNAPSHOT))
                .filter(|(path, _)| !path.ends_with(crate::data_dir::reserve::FILE_NAME))
                .collect();
        for n in 0..500 {
            let (path, bytes) =
                &candidate_files[random.below(candidate_files.len() as u64) as usize];
            let mut flipped = bytes.clone();
            let bit = random.below(bytes.len() as u64 * 8) as usize;
            flipped[bit / 8] ^= 1 << (bit % 8);
            let context = format!("iteration {n}, bit {bit} of {}", path.display());
            let outcome = run_case(&directory, path, Some(flipped), &context).unwrap();
            detected_count += u32::from(outcome != Outcome::Intact);
        }
    }
    assert!(detected_count > 400, "only {detected_count} of 1000 bit flips were detected");
}
