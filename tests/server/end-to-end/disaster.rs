//! Recovery of a lost cluster with real processes: a restore returns everything, or says what is
//! missing.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use helenus_launcher::{Node, TempDir};
use helenus_platform::clock::{Clock, RealClock};
use helenus_platform::random::{Random, SeededRandom};
use scylla::client::session::Session;
use scylla::statement::{Consistency, Statement};

use crate::admin::{helenus, helenus_ok, sstables};
use crate::auth::{SECURED, dump, superuser};
use crate::backup::{Cluster, select_ints};
use crate::cluster::{run, session};
use crate::copy::Fixture;

const REPLICATION: &str = "WITH replication = {'class': 'SimpleStrategy', 'replication_factor': 1}";

/// Starts a node with the empty table `k.t`. With `url`, it takes backups and archives its log.
fn start(url: Option<&str>) -> Fixture {
    let dir = TempDir::new();
    let setting = format!("backup.url={}", url.unwrap_or_default());
    let node = Node::start(dir.path(), &[&setting, "backup.archive_interval=200ms"]);
    let fixture = Fixture { node, dir };
    fixture.run(&format!("CREATE KEYSPACE k {REPLICATION}; CREATE TABLE k.t (k int PRIMARY KEY)"));
    fixture
}

fn insert(fixture: &Fixture, keys: std::ops::Range<i32>) {
    let statements: Vec<String> =
        keys.map(|k| format!("INSERT INTO k.t (k) VALUES ({k})")).collect();
    fixture.run(&statements.join(";"));
}

fn count(fixture: &Fixture, table: &str) -> usize {
    fixture.run(&format!("SELECT k FROM {table}")).lines().count()
}

fn command(fixture: &Fixture, line: &str) -> String {
    helenus_ok(fixture.dir.path(), &Vec::from_iter(line.split(' ')))
}

/// Runs a command that must fail, and returns its error.
#[track_caller]
fn refused(fixture: &Fixture, line: &str, expected: &str) -> String {
    let (code, out, error) = helenus(fixture.dir.path(), &Vec::from_iter(line.split(' ')));
    assert!(code == 1 && error.contains(expected), "{line}: {code}: {out}{error}");
    error
}

/// Returns the flags on the line of `error` that ends with `comment`.
fn choice<'a>(error: &'a str, comment: &str) -> &'a str {
    let line = error.lines().find_map(|line| line.strip_suffix(comment));
    line.unwrap_or_else(|| panic!("{error}")).trim()
}

/// Waits until the repository can restore this node to the present.
fn await_archive(fixture: &Fixture) {
    let now = jiff::Timestamp::from_microsecond(RealClock::new().wall_micros()).unwrap();
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        let listed: serde_json::Value =
            serde_json::from_str(&command(fixture, "backup list --json")).unwrap();
        let ends = listed.as_array().unwrap().iter().map(|backup| &backup["restorable_until"]);
        if ends.filter_map(|end| end.as_str()?.parse().ok()).max() >= Some(now) {
            return;
        }
        assert!(Instant::now() < deadline, "the window does not advance: {listed}");
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// Starts a node in a new repository, and waits for the backup of its empty table.
fn start_archiving() -> (Fixture, String, TempDir) {
    let repository = TempDir::new();
    let url = repository.path().display().to_string();
    let fixture = start(Some(&url));
    await_archive(&fixture);
    (fixture, url, repository)
}

#[test]
fn empty_backup_of_the_new_cluster_hides_and_prunes_nothing() {
    let (lost, url, _repository) = start_archiving();
    insert(&lost, 0..100);
    command(&lost, "backup");
    command(&lost, "backup");
    lost.node.kill();

    let new = start(Some(&url));
    await_archive(&new);
    assert!(command(&new, "backup prune --keep 1").contains("Kept 3 backups of other clusters"));
    command(&new, "restore");
    assert_eq!(count(&new, "k.t"), 100);

    new.run("TRUNCATE k.t; INSERT INTO k.t (k) VALUES (-1)");
    command(&new, "backup");
    let error = refused(&new, "restore --replace", "has rows of several clusters");
    assert_eq!(count(&new, "k.t"), 1);
    let other = error.lines().find(|line| line.contains("(its latest backup")).unwrap();
    command(&new, &format!("restore --replace {}", other.split(" (").next().unwrap().trim()));
    assert_eq!(count(&new, "k.t"), 100);
}

#[test]
fn repository_without_rows_is_refused() {
    let (new, _, _repository) = start_archiving();
    refused(&new, "restore", "has any rows");
}

#[test]
fn another_cluster_gets_the_newest_moment_and_the_own_one_its_latest_backup() {
    let (lost, url, _repository) = start_archiving();
    insert(&lost, 0..10);
    command(&lost, "backup");
    insert(&lost, 10..100);
    lost.run("DELETE FROM k.t WHERE k = 0");
    await_archive(&lost);
    let output = command(&lost, "restore --only k.t --as k.own");
    assert!(output.contains("the archive holds more than the backup"), "{output}");
    assert_eq!(count(&lost, "k.own"), 10);
    // A node that stops archives its last writes.
    insert(&lost, 100..101);
    lost.node.stop();

    let new = start(None);
    let output = command(&new, &format!("restore {url} --only k.t"));
    assert!(output.starts_with("Restored to 20"), "{output}");
    assert_eq!(count(&new, "k.t"), 100);
    assert_eq!(new.run("SELECT k FROM k.t WHERE k = 0"), "");
}

/// Starts three nodes that archive to `url`, with ten rows in `k.t` and in a backup.
fn start_cluster(url: &str) -> Vec<Fixture> {
    let Cluster { nodes, dirs } = Cluster::start_with(3, &[&format!("backup.url={url}")]);
    let nodes = nodes.into_iter().zip(dirs).map(|(node, dir)| Fixture { node, dir });
    let nodes: Vec<Fixture> = nodes.collect();
    let replication = REPLICATION.replace('1', "3");
    nodes[0].run(&format!("CREATE KEYSPACE k {replication}; CREATE TABLE k.t (k int PRIMARY KEY)"));
    insert(&nodes[0], 0..10);
    command(&nodes[0], "backup");
    nodes
}

fn stop_all(fixtures: Vec<Fixture>) {
    let (nodes, _dirs): (Vec<_>, Vec<_>) = fixtures.into_iter().map(|f| (f.node, f.dir)).unzip();
    std::thread::scope(|scope| {
        for node in nodes {
            scope.spawn(|| node.stop());
        }
    });
}

#[test]
fn cluster_that_was_shut_down_is_restored_with_its_last_write() {
    let repository = TempDir::new();
    let url = repository.path().display().to_string();
    let lost = start_cluster(&url);
    insert(&lost[0], 10..20);
    stop_all(lost);

    let new = start(None);
    command(&new, &format!("restore {url}"));
    assert_eq!(count(&new, "k.t"), 20);
}

/// The window of a backup opens late if it could not compare the clock of every node.
#[test]
fn older_backup_is_used_until_the_window_of_the_latest_has_opened() {
    let repository = TempDir::new();
    let url = repository.path().display().to_string();
    let mut lost = start_cluster(&url);
    lost.pop().unwrap().node.stop();
    command(&lost[0], "backup");
    insert(&lost[0], 10..20);
    stop_all(lost);

    let new = start(None);
    command(&new, &format!("restore {url}"));
    assert_eq!(count(&new, "k.t"), 20);
}

#[test]
fn archive_of_one_node_in_three_stops_the_restore() {
    let repository = TempDir::new();
    let url = repository.path().display().to_string();
    let lost = start_cluster(&url);
    insert(&lost[0], 10..20);
    stop_all(lost);
    let mut archives = chunks(repository.path());
    archives.iter_mut().for_each(|chunk| assert!(chunk.pop()));
    archives.dedup();
    archives[..2].iter().for_each(|dir| std::fs::remove_dir_all(dir).unwrap());

    let new = start(None);
    let error = refused(&new, &format!("restore {url}"), "the archive has a gap after");
    command(&new, &format!("restore {url} {}", choice(&error, "(without the archive)")));
    assert_eq!(count(&new, "k.t"), 10);
}

#[test]
fn rows_that_only_the_archive_has_are_restored() {
    let (lost, url, _repository) = start_archiving();
    insert(&lost, 0..20);
    await_archive(&lost);
    lost.node.kill();
    let new = start(Some(&url));
    await_archive(&new);
    command(&new, "restore");
    assert_eq!(count(&new, "k.t"), 20);
}

#[test]
fn archived_truncation_or_drop_stops_the_restore_with_its_choices() {
    for (statement, verb) in [("TRUNCATE k.t", "truncates"), ("DROP TABLE k.t", "drops")] {
        let (lost, url, _repository) = start_archiving();
        insert(&lost, 0..10);
        command(&lost, "backup");
        insert(&lost, 10..30);
        lost.run(statement);
        await_archive(&lost);
        lost.node.kill();

        let new = start(None);
        let error = refused(&new, &format!("restore {url}"), &format!("archive {verb} k.t at"));
        assert_eq!(count(&new, "k.t"), 0);
        command(&new, &format!("restore {url} {}", choice(&error, "(just before that)")));
        assert_eq!(count(&new, "k.t"), 30);
    }
}

/// Returns the archive's chunks that have writes, oldest first.
fn chunks(repository: &Path) -> Vec<PathBuf> {
    let entries = |dir: PathBuf| std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let all = entries(repository.join("archive")).flat_map(entries).flat_map(entries);
    let has_writes = |name: &str| name.ends_with(".log") && !name.contains("-none-");
    let mut chunks: Vec<_> = all.filter(|path| has_writes(path.to_str().unwrap())).collect();
    chunks.sort();
    chunks
}

#[test]
fn gap_or_damage_in_the_archive_stops_the_restore() {
    let (lost, url, repository) = start_archiving();
    insert(&lost, 0..10);
    command(&lost, "backup");
    let mut newest_chunks = Vec::new();
    for key in 10..13 {
        insert(&lost, key..key + 1);
        await_archive(&lost);
        newest_chunks.extend(chunks(repository.path()).pop());
    }
    lost.node.stop();

    let new = start(None);
    let restore = format!("restore {url}");
    let mut bytes = std::fs::read(&newest_chunks[2]).unwrap();
    bytes[8] ^= 1;
    std::fs::write(&newest_chunks[2], bytes).unwrap();
    let error = refused(&new, &restore, &format!("{} is corrupt", newest_chunks[2].display()));
    assert!(error.contains("(without the archive)"), "{error}");
    std::fs::remove_file(&newest_chunks[2]).unwrap();
    std::fs::remove_file(&newest_chunks[1]).unwrap();
    let node = newest_chunks[1].parent().unwrap().file_name().unwrap().display().to_string();
    let error = refused(&new, &restore, "the archive has a gap after");
    assert!(error.contains(&node) && !error.contains("unfinished"), "{error}");
    refused(&new, &format!("backup verify {url}"), &node);
    assert_eq!(count(&new, "k.t"), 0);
    command(&new, &format!("{restore} {}", choice(&error, "(up to the gap)")));
    assert_eq!(count(&new, "k.t"), 11);
}

#[test]
fn backup_saves_the_readable_rows_of_a_corrupt_table_and_fails() {
    let fixture = Fixture::new("(k int PRIMARY KEY, v text) WITH compression = {'enabled': false}");
    let rows = (0..1000).map(|k| format!("INSERT INTO k.t (k, v) VALUES ({k}, '{k:0300}')"));
    fixture.run(&Vec::from_iter(rows).join(";"));
    command(&fixture, "flush");
    let [path] = sstables(fixture.dir.path()).try_into().unwrap();
    let mut bytes = std::fs::read(&path).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(&path, bytes).unwrap();

    let url = fixture.dir.path().join("backups").display().to_string();
    let gap = "a range of k.t has 0 of 1 required replicas";
    refused(&fixture, &format!("backup {url}"), gap);
    refused(&fixture, &format!("backup verify {url}"), gap);
    assert!(command(&fixture, &format!("backup list {url}")).contains(gap));
    let restore = format!("restore {url} --only k.t --as k.copy");
    refused(&fixture, &restore, "pass --partial");
    assert!(command(&fixture, &format!("{restore} --partial")).contains("Rows may be missing"));
    let restored = count(&fixture, "k.copy");
    assert!((900..1000).contains(&restored), "{restored}");
}

#[test]
fn protected_rows_are_not_restored_into_an_open_cluster() {
    let dir = TempDir::new();
    let url = dir.path().join("backups").display().to_string();
    let node = Node::start(dir.path(), SECURED);
    let mut root = superuser(&node);
    root.run(&format!("CREATE KEYSPACE k {REPLICATION}"));
    root.run("CREATE TABLE k.t (k int PRIMARY KEY)");
    root.run("INSERT INTO k.t (k) VALUES (1)");
    helenus_ok(dir.path(), &["backup", &url]);
    helenus_ok(dir.path(), &["snapshot", "--tag", "s"]);
    let snapshot = dir.path().join("data/snapshots/s").display().to_string();

    let open = start(None);
    for source in [format!("{url} --roles"), url.clone(), snapshot] {
        refused(&open, &format!("restore {source}"), "--allow-weaker-authentication");
    }
    assert_eq!(count(&open, "k.t"), 0);
    command(&open, &format!("restore {url} --allow-weaker-authentication"));
    assert_eq!(count(&open, "k.t"), 1);

    let secured_dir = TempDir::new();
    let secured = Node::start(secured_dir.path(), SECURED);
    helenus_ok(secured_dir.path(), &["restore", &url]);
    assert_eq!(dump(&mut superuser(&secured), "SELECT CAST(k AS text) FROM k.t").trim(), "1");
}

const ACCOUNTS: u64 = 20;

/// Moves money from `bank.savings` to `bank.checking`, and logs batches of three partitions.
async fn transfer_until_stopped(session: Arc<Session>, client: u64, is_stopped: Arc<AtomicBool>) {
    let random = SeededRandom::new(client);
    for id in (client..).step_by(100).take_while(|_| !is_stopped.load(Ordering::SeqCst)) {
        let [from, to, amount] = [ACCOUNTS, ACCOUNTS, 100].map(|bound| random.below(bound));
        let mut cql = format!(
            "BEGIN TRANSACTION UPDATE bank.savings SET balance -= {amount} WHERE id = {from}; \
             UPDATE bank.checking SET balance += {amount} WHERE id = {to}; COMMIT TRANSACTION"
        );
        if client.is_multiple_of(3) {
            let part = |part| format!("INSERT INTO bank.parts (id, part) VALUES ({id}, {part});");
            cql = format!("BEGIN BATCH {} APPLY BATCH", [0, 1, 2].map(part).concat());
        }
        let mut statement = Statement::new(cql);
        statement.set_consistency(Consistency::Quorum);
        // An unknown outcome is as good as any other.
        drop(session.query_unpaged(statement, ()).await);
    }
}

/// `TEST_BACKUPS` sets the number of backups.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backups_under_load_hold_whole_transactions_and_batches() {
    let backups = std::env::var("TEST_BACKUPS").map_or(4, |count| count.parse().unwrap());
    let repository = TempDir::new();
    let url = repository.path().to_str().unwrap();
    let source = Cluster::start(3);
    let writer = Arc::new(session(&source.nodes[0]).await);
    let replication = "{'class': 'SimpleStrategy', 'replication_factor': 3}";
    run(&writer, &format!("CREATE KEYSPACE bank WITH replication = {replication}")).await;
    run(&writer, "CREATE TABLE bank.parts (id int, part int, PRIMARY KEY ((id, part)))").await;
    for table in ["bank.savings", "bank.checking"] {
        let definition = "(id int PRIMARY KEY, balance int) WITH transactional_mode = 'full'";
        run(&writer, &format!("CREATE TABLE {table} {definition}")).await;
        for id in 0..ACCOUNTS {
            run(&writer, &format!("INSERT INTO {table} (id, balance) VALUES ({id}, 0)")).await;
        }
    }
    let is_stopped = Arc::<AtomicBool>::default();
    let spawn =
        |client| tokio::spawn(transfer_until_stopped(writer.clone(), client, is_stopped.clone()));
    let clients: Vec<_> = (0..9).map(spawn).collect();
    let names: Vec<_> =
        (0..backups).map(|_| source.json(&["backup", url])["name"].clone()).collect();
    is_stopped.store(true, Ordering::SeqCst);
    futures_util::future::try_join_all(clients).await.unwrap();
    drop(source);

    let target = Cluster::start(1);
    let reader = session(&target.nodes[0]).await;
    let mut moved = 0;
    for name in &names {
        target.json(&["restore", url, "--backup", name.as_str().unwrap(), "--replace"]);
        let savings = select_ints(&reader, "SELECT sum(balance) FROM bank.savings").await[0];
        moved = select_ints(&reader, "SELECT sum(balance) FROM bank.checking").await[0];
        assert_eq!(savings + moved, 0, "the total of {name}");
        let mut parts = select_ints(&reader, "SELECT id FROM bank.parts").await;
        parts.sort_unstable();
        let split = parts.chunk_by(PartialEq::eq).find(|batch| batch.len() != 3);
        assert_eq!(split, None, "a batch of {name}");
    }
    assert!(moved > 0, "no transfer succeeded");

    let cluster = Cluster::start(3);
    cluster.json(&["restore", url]);
    let (_, _, error) = helenus(cluster.dirs[0].path(), &["restore", url]);
    assert_eq!(error.matches("is not empty").count(), 1, "{error}");
}
