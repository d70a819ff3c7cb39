//! Session lifecycle: opening, closing, locking and crash recovery.

use std::path::PathBuf;
use std::time::Duration;

use helenus_driver::blocking::Session as Blocking;
use helenus_driver::{Config, ErrorKind, Result, Session};

/// A temporary directory that is removed on drop.
pub(crate) struct TempDir(pub(crate) PathBuf);

impl TempDir {
    pub(crate) fn new(name: &str) -> Self {
        let name = format!("helenus-driver-{name}-{}", std::process::id());
        Self(std::env::temp_dir().join(name))
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        drop(std::fs::remove_dir_all(&self.0));
    }
}

const KEYSPACE: &str = "CREATE KEYSPACE app WITH replication = \
                        {'class': 'SimpleStrategy', 'replication_factor': 1}";

pub(crate) fn create_schema(session: &Blocking) -> Result<()> {
    session.query(KEYSPACE, ())?;
    session.query("CREATE TABLE app.t (k int PRIMARY KEY, v int)", ()).map(drop)
}

#[test]
fn directory_reopens_after_close_or_drop() {
    let dir = TempDir::new("reopen");
    create_schema(&Blocking::open(&dir.0).unwrap()).unwrap();
    for round in 0..6 {
        let session = Blocking::open(&dir.0).unwrap();
        let insert = session.prepare("INSERT INTO app.t (k, v) VALUES (?, 1)").unwrap();
        session.execute(&insert, (round,)).unwrap();
        let rows = session.query("SELECT k FROM app.t", ()).unwrap();
        assert_eq!(rows.len(), round as usize + 1);
        if round % 2 == 0 {
            session.close().unwrap();
        }
    }
}

#[test]
fn panic_of_a_background_task_fails_requests_and_loses_no_write() {
    use helenus_platform::runtime::block_on;

    let dir = TempDir::new("panic");
    create_schema(&Blocking::open(&dir.0).unwrap()).unwrap();
    let session = block_on(Session::open(&dir.0)).unwrap();
    let mut acknowledged = 0;
    let error = loop {
        if acknowledged == 20 {
            let runtime = &session.node().unwrap().platform().runtime;
            runtime.spawn_worker("doomed", Box::pin(async { panic!("a bug") }));
        }
        let insert = session.query("INSERT INTO app.t (k) VALUES (?)", (acknowledged,));
        if let Err(error) = block_on(insert) {
            break error;
        }
        acknowledged += 1;
        assert!(acknowledged < 1_000_000, "the database keeps serving");
    };
    assert!(error.to_string().contains("'doomed' panicked: a bug"), "{error}");
    assert!(block_on(session.query("SELECT k FROM app.t WHERE k = 0", ())).is_err());
    drop(session);

    let session = Blocking::open(&dir.0).unwrap();
    let select = "SELECT count(*) FROM app.t WHERE k < ? ALLOW FILTERING";
    let rows = session.query(select, (acknowledged,)).unwrap();
    let (count,) = rows.iter::<(i64,)>().unwrap().next().unwrap().unwrap();
    assert_eq!(count, i64::from(acknowledged));
}

#[test]
fn locked_directory_error_names_the_holder() {
    let dir = TempDir::new("in-use");
    let session = Blocking::open(&dir.0).unwrap();
    let error = Blocking::open(&dir.0).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InUse);
    let holder = format!("(pid {})", std::process::id());
    assert!(error.to_string().contains(&holder), "{error}");
    session.close().unwrap();
}

#[test]
fn foreign_directory_is_rejected_and_untouched() {
    let dir = TempDir::new("foreign");
    std::fs::create_dir_all(&dir.0).unwrap();
    std::fs::write(dir.0.join("letters.txt"), "dear Cassandra").unwrap();
    let error = Blocking::open(&dir.0).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Storage);
    assert!(error.to_string().contains("letters.txt"), "{error}");
    assert_eq!(
        std::fs::read_dir(&dir.0)
            .unwrap()
            .filter(|entry| { entry.as_ref().unwrap().file_name() != "LOCK" })
            .count(),
        1
    );
}

/// Copying the directory of a running node simulates a killed process.
#[test]
fn acknowledged_writes_survive_a_crash() {
    let (dir, copy) = (TempDir::new("crash"), TempDir::new("crashed"));
    let session = Blocking::open(&dir.0).unwrap();
    create_schema(&session).unwrap();
    let insert = session.prepare("INSERT INTO app.t (k, v) VALUES (?, 1)").unwrap();
    for k in 0..500 {
        session.execute(&insert, (k,)).unwrap();
    }
    copy_dir(&dir.0, &copy.0);
    let recovered = Blocking::open(&copy.0).unwrap();
    assert_eq!(recovered.query("SELECT k FROM app.t", ()).unwrap().len(), 500);
    recovered.close().unwrap();
    session.close().unwrap();
}

fn copy_dir(from: &std::path::Path, to: &std::path::Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let to = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_dir(&entry.path(), &to);
        } else if let Err(error) = std::fs::copy(entry.path(), to) {
            // The running node has renamed a temporary file.
            assert_eq!(error.kind(), std::io::ErrorKind::NotFound, "{:?}", entry.path());
        }
    }
}

#[test]
fn cancelled_open_releases_the_directory() {
    let dir = TempDir::new("cancelled");
    for _ in 0..3 {
        let mut opening = Box::pin(Session::open(&dir.0));
        let mut context = std::task::Context::from_waker(std::task::Waker::noop());
        drop(opening.as_mut().poll(&mut context));
        drop(opening);
    }
    let session = (0..2_000)
        .find_map(|_| {
            std::thread::sleep(Duration::from_millis(5));
            Blocking::open(&dir.0).ok()
        })
        .unwrap();
    create_schema(&session).unwrap();
}

#[test]
fn both_backends_run_and_time_out_inside_tokio() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        for session in [crate::embedded().await, crate::connected().await] {
            session.query("CREATE TABLE t (k int PRIMARY KEY)", ()).await.unwrap();
            session.query("INSERT INTO t (k) VALUES (?)", (1,)).await.unwrap();
            // Timers have millisecond resolution, so not every request times out.
            let mut timeout_error = None;
            for number in 0..200 {
                let create = format!("CREATE TABLE late{number} (k int PRIMARY KEY)");
                let create = helenus_driver::Statement::new(create);
                let create = create.timeout(Duration::from_nanos(1));
                timeout_error = timeout_error.or(session.query(create, ()).await.err());
                if timeout_error.is_some() {
                    break;
                }
            }
            assert_eq!(timeout_error.unwrap().kind(), ErrorKind::Timeout);
        }
    });
}

#[test]
fn unreachable_node_is_unavailable() {
    let error = Blocking::connect(["127.0.0.1:1"]).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    assert!(error.to_string().contains("127.0.0.1:1"), "{error}");
}

#[test]
fn statement_from_the_other_backend_is_rejected() {
    helenus_driver::wait(async {
        let (embedded, cluster) = (crate::embedded().await, crate::connected().await);
        let statement = embedded.prepare("SELECT * FROM system.local").await.unwrap();
        let error = cluster.execute(&statement, ()).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid, "{error}");
        // Another embedded node re-prepares the statement transparently.
        let other = crate::embedded().await;
        assert_eq!(other.execute(&statement, ()).await.unwrap().len(), 1);
    });
}

#[test]
fn backups_are_listed_chosen_and_pruned() {
    use helenus_driver::backup::{Restore, Undrop};

    let dir = TempDir::new("backup");
    let repository = dir.0.join("backups");
    let session = Blocking::open(dir.0.join("data")).unwrap();
    let count = |table: &str| session.query(format!("SELECT k FROM {table}"), ()).unwrap().len();
    create_schema(&session).unwrap();
    for key in 0..2 {
        session.query("INSERT INTO app.t (k) VALUES (?)", (key,)).unwrap();
        session.backup(&repository).unwrap();
    }
    let first = session.list_backups(&repository).unwrap().remove(0).name;
    let restore = Restore::new(&repository).backup(&first).only("app.t").rename("app.first");
    session.restore(restore.clone()).unwrap();
    assert_eq!(count("app.first"), 1);
    assert_eq!(session.prune_backups(&repository, 1).unwrap().deleted_backups, [first]);
    assert_eq!(session.restore(restore).unwrap_err().kind(), ErrorKind::Invalid);

    session.query("TRUNCATE app.t", ()).unwrap();
    let tag = session.list_removals().unwrap().remove(0).snapshot;
    session.undrop(Undrop::from("app.t").snapshot(tag).rename("app.second")).unwrap();
    assert_eq!((count("app.t"), count("app.second")), (0, 2));

    assert_eq!(session.backup("s3://bucket").unwrap_err().kind(), ErrorKind::Invalid);
    let in_memory = Blocking::memory().unwrap().backup(&repository);
    assert_eq!(in_memory.unwrap_err().kind(), ErrorKind::Invalid);
    session.clone().close().unwrap();
    assert_eq!(session.backup(&repository).unwrap_err().kind(), ErrorKind::Closed);
}

/// Searches a file or a directory tree, whose files may be removed meanwhile.
fn contains_text(path: &std::path::Path, text: &str) -> bool {
    match std::fs::read_dir(path) {
        Ok(mut entries) => entries.any(|entry| contains_text(&entry.unwrap().path(), text)),
        Err(_) => {
            std::fs::read(path).is_ok_and(|bytes| String::from_utf8_lossy(&bytes).contains(text))
        }
    }
}

#[tokio::test]
async fn master_key_encrypts_an_existing_database() {
    let dir = TempDir::new("encryption");
    let session = Session::open(&dir.0).await.unwrap();
    session.query(KEYSPACE, ()).await.unwrap();
    session.query("CREATE TABLE app.t (k text PRIMARY KEY)", ()).await.unwrap();
    session.query("INSERT INTO app.t (k) VALUES ('Zq7xW2pLk9vRt4Ym')", ()).await.unwrap();
    session.close().await.unwrap();
    let has_plaintext = || contains_text(&dir.0.join("engine"), "Zq7xW2pLk9vRt4Ym");
    assert!(has_plaintext());

    let mut config = Config::default();
    config.set("encryption.key_command", &format!("echo {}", "1f".repeat(32))).unwrap();
    let session = Session::builder().config(config).open(&dir.0).await.unwrap();
    let is_rewritten = (0..1000).any(|_| {
        std::thread::sleep(Duration::from_millis(20));
        !has_plaintext()
    });
    assert!(is_rewritten);
    assert_eq!(session.query("SELECT k FROM app.t", ()).await.unwrap().len(), 1);
    session.close().await.unwrap();
    let error = Session::open(&dir.0).await.unwrap_err();
    assert!(error.to_string().contains("no master key is configured"), "{error}");
}

#[tokio::test]
async fn password_without_an_authenticator_is_rejected() {
    let mut config = Config::default();
    config.set("auth.superuser_password", "not-for-everyone").unwrap();
    let error = Session::builder().config(config).memory().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Invalid);
    assert!(error.message().contains("auth.authenticator = password"), "{error}");
}

#[tokio::test]
async fn in_memory_database_uses_its_configuration() {
    let mut config = Config::default();
    config.set("auth.authenticator", "password").unwrap();
    config.set("auth.superuser_password", "not-for-everyone").unwrap();
    config.set("guardrails.drop_keyspace_enabled", "false").unwrap();
    let session = Session::builder().config(config).memory().await.unwrap();
    let address = session.listen(0).await.unwrap().to_string();
    Session::connect([&address]).await.unwrap_err();
    Session::builder().user("cassandra", "not-for-everyone").connect([&address]).await.unwrap();
    session.query("CREATE KEYSPACE app", ()).await.unwrap();
    session.query("DROP KEYSPACE app", ()).await.unwrap_err();
}

/// Returns the space that a directory takes, in whole pages.
#[expect(clippy::disallowed_methods, reason = "inspects the real directory")]
fn directory_bytes(dir: &std::path::Path) -> u64 {
    let mut bytes = 4096;
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        bytes += if path.is_dir() {
            directory_bytes(&path)
        } else {
            path.metadata().unwrap().len().next_multiple_of(4096)
        };
    }
    bytes
}

#[test]
fn directory_stays_small_over_many_runs() {
    let dir = TempDir::new("small");
    create_schema(&Blocking::open(&dir.0).unwrap()).unwrap();
    for run in 0..100 {
        let session = Blocking::open(&dir.0).unwrap();
        assert_eq!(session.query("SELECT k FROM app.t", ()).unwrap().len(), run as usize);
        session.query("INSERT INTO app.t (k, v) VALUES (?, 1)", (run,)).unwrap();
        session.close().unwrap();
        let bytes = directory_bytes(&dir.0);
        assert!(bytes < 1 << 20, "{bytes} bytes after run {run}");
    }
}

#[test]
fn first_write_may_be_large_and_leaves_no_log_behind() {
    let dir = TempDir::new("large");
    let session = Blocking::open(&dir.0).unwrap();
    session.query(KEYSPACE, ()).unwrap();
    session.query("CREATE TABLE app.t (k int PRIMARY KEY, v blob)", ()).unwrap();
    let value = vec![7_u8; 6 << 20];
    session.query("INSERT INTO app.t (k, v) VALUES (1, ?)", (&value,)).unwrap();
    session.close().unwrap();
    assert!(directory_bytes(&dir.0) < 1 << 20, "{}", directory_bytes(&dir.0));
    let rows = Blocking::open(&dir.0).unwrap().query("SELECT v FROM app.t", ()).unwrap();
    assert!(rows.one::<(Vec<u8>,)>().unwrap().0 == value);
}

#[test]
fn listening_database_serves_other_clients_until_it_closes() {
    let dir = TempDir::new("listen");
    let session = Blocking::open(&dir.0).unwrap();
    create_schema(&session).unwrap();
    let address = session.listen(0).unwrap();
    let error = session.listen(address.port()).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InUse, "{error}");

    let client = Blocking::connect([address.to_string()]).unwrap();
    client.query("INSERT INTO app.t (k, v) VALUES (1, 2)", ()).unwrap();
    assert_eq!(session.query("SELECT v FROM app.t", ()).unwrap().one::<(i32,)>().unwrap(), (2,));
    assert_eq!(client.listen(0).unwrap_err().kind(), ErrorKind::Invalid);
    session.close().unwrap();
    assert!(client.query("SELECT v FROM app.t", ()).is_err());
}
