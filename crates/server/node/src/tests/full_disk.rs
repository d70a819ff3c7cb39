//! A simulated disk fills up and then recovers.

use cql_lite::wire::ErrorKind;
use helenus_platform::disk::PowerLossOptions;

use super::populated_directory::{DIR, read_all_files};
use super::*;

/// Inserts a value large enough that a few of them fill a commit log segment.
fn insert(node: &Node, key: u32) -> helenus_request::error::Result<ResultBody> {
    let value = "f".repeat(4000);
    run(node, &format!("INSERT INTO k.v (k, v) VALUES ({key}, '{value}')"))
}

#[test]
fn full_disk_rejects_writes_serves_reads_and_recovers() {
    let fixture = Fixture::new();
    let node = fixture.open().unwrap();
    create_test_tables(&node);
    run(&node, "CREATE TABLE k.v (k int PRIMARY KEY, v text)").unwrap();
    let mut rows_written = 0;
    while rows_written < 30 {
        insert(&node, rows_written).unwrap();
        rows_written += 1;
        fixture.runtime.run_for(std::time::Duration::from_millis(10));
    }
    fixture.disk.set_full(true);
    let rejection = loop {
        match insert(&node, rows_written) {
            Ok(_) => rows_written += 1,
            Err(error) => break error,
        }
        fixture.runtime.run_for(std::time::Duration::from_millis(10));
        assert!(rows_written < 1000, "the disk never fills up");
    };
    assert_eq!(*rejection.kind, ErrorKind::Server, "{rejection}");
    assert!(rejection.message.starts_with("the disk is full: writes are rejected"), "{rejection}");
    assert!(rejection.message.contains("no disk space"), "{rejection}");
    assert_eq!((row_count(&node, "v"), row_count(&node, "t")), (rows_written as usize, 10));
    // Writes keep failing and reads keep working while the disk is full.
    for _ in 0..20 {
        fixture.runtime.run_for(std::time::Duration::from_secs(1));
        assert!(insert(&node, rows_written).is_err());
        assert_eq!(row_count(&node, "v"), rows_written as usize);
    }
    fixture.disk.set_full(false);
    fixture.runtime.run_for(std::time::Duration::from_secs(30));
    for _ in 0..30 {
        insert(&node, rows_written).unwrap_or_else(|error| panic!("after recovery: {error}"));
        rows_written += 1;
        fixture.runtime.run_for(std::time::Duration::from_millis(10));
    }
    assert!(
        node.engine().commit_log().durable_position()
            >= node.engine().commit_log().acknowledged_position()
    );
    drop(node);
    fixture.runtime.kill();
    fixture.disk.power_loss(PowerLossOptions::default());
    let node = fixture.open().unwrap();
    assert_eq!((row_count(&node, "v"), row_count(&node, "t")), (rows_written as usize, 10));
}

fn assert_disk_full(error: &OpenError) {
    let remedy = "the disk of the data directory /data is full: free some space on it";
    assert!(error.to_string().ends_with(remedy), "{error}");
}

#[test]
fn new_directory_is_initialized_or_not_created() {
    let mut opened_count = 0;
    for free_bytes in (0..=512 << 10).step_by(8 << 10) {
        let fixture = Fixture::new();
        fixture.disk.fill_except(free_bytes);
        match fixture.open() {
            Ok(_) => opened_count += 1,
            Err(error) => {
                assert_disk_full(&error);
                assert!(!fixture.disk.exists(Path::new(DIR)).unwrap(), "{free_bytes} bytes free");
            }
        }
        fixture.crash();
    }
    assert!(opened_count > 0);
}

/// A quota, or another program, can take the space that was free at first.
#[test]
fn initialization_resumes_after_the_disk_fills_at_any_point() {
    let healthy = Fixture::new();
    let _node = healthy.open().unwrap();
    for io_ops in 0..healthy.disk.io_ops() {
        let fixture = Fixture::new();
        fixture.disk.fail_after_io_ops(io_ops, std::io::ErrorKind::StorageFull);
        drop(fixture.open());
        fixture.crash();
        fixture.disk.heal();
        let node = fixture.open().unwrap_or_else(|error| panic!("after {io_ops}: {error}"));
        create_test_tables(&node);
        fixture.close(node);
    }
}

fn closed_database() -> Fixture {
    let fixture = Fixture::new();
    let node = fixture.open().unwrap();
    create_test_tables(&node);
    // The disk monitor creates the reserve.
    fixture.runtime.run_for(Duration::from_secs(1));
    fixture.close(node);
    fixture
}

#[test]
fn database_opens_on_a_full_disk_with_its_reserve() {
    let fixture = closed_database();
    fixture.disk.set_full(true);
    assert_eq!(row_count(&fixture.open().unwrap(), "t"), 10);
}

/// The recovery of a transaction needs a small segment.
#[test]
fn only_small_segments_use_the_reserve_wherever_the_log_is() {
    for dir in [None, Some("/log".into())] {
        let fixture = Fixture::new();
        let mut config = Config { data_dir: "/data".into(), ..Config::default() };
        config.commit_log.directory = dir;
        config.commit_log.segment_size = 1 << 18;
        config.disk.reserved_space = 1 << 20;
        let log_dir = crate::data_dir::commit_log_dir::path(&config);
        let mut platform = fixture.platform();
        let reserve = crate::data_dir::reserve::Reserve::install(&mut platform, &config);
        platform.disk.create_dir_all(&config.data_dir).unwrap();
        platform.disk.create_dir_all(&log_dir).unwrap();
        reserve.resize(1 << 20).unwrap();
        fixture.disk.set_full(true);
        let segment = platform.disk.create(&log_dir.join("segment")).unwrap();
        segment.allocate(1 << 18).unwrap_err();
        segment.allocate(1 << 16).unwrap();
    }
}

#[test]
fn interrupted_flush_returns_its_space_to_the_reserve() {
    use crate::data_dir::reserve::{Reserve, for_flush};

    let rows = vec![1; 400 << 10];
    let fixture = Fixture::new();
    let mut config = Config { data_dir: "/data".into(), ..Config::default() };
    config.commit_log.segment_size = 1 << 18;
    config.disk.reserved_space = 1 << 20;
    let log_dir = crate::data_dir::commit_log_dir::path(&config);
    let output = Path::new("/data/engine/table/output");
    let start = || {
        let mut platform = fixture.platform();
        (Reserve::install(&mut platform, &config), platform.disk)
    };
    let (reserve, disk) = start();
    disk.create_dir_all(output.parent().unwrap()).unwrap();
    disk.create_dir_all(&log_dir).unwrap();
    reserve.resize(1 << 20).unwrap();
    fixture.disk.set_full(true);
    for_flush(|| disk.create(output).unwrap().write_all_at(0, &rows).unwrap());

    let (_, disk) = start();
    for_flush(|| disk.remove(output).unwrap());
    disk.create(&log_dir.join("segment")).unwrap().allocate(1 << 18).unwrap_err();
    for_flush(|| disk.create(output).unwrap().write_all_at(0, &rows).unwrap());
}

#[test]
fn database_without_a_reserve_fails_cleanly_on_a_full_disk() {
    let dir = Path::new(DIR);
    for free_blocks in 0..8 {
        let fixture = closed_database();
        fixture.disk.remove(&dir.join("RESERVE")).unwrap();
        let files_before = read_all_files(&fixture.disk, dir);
        // The extra byte allows empty files, as a real file system does.
        fixture.disk.fill_except(free_blocks * 4096 + 1);
        let error = fixture.open().err();
        fixture.crash();
        let files_after = read_all_files(&fixture.disk, dir);
        if free_blocks == 0 {
            assert!(error.is_some());
            assert!(files_after == files_before, "the directory was modified");
        }
        if let Some(error) = error {
            assert_disk_full(&error);
            for (path, _) in files_after {
                assert!(path.extension().is_none_or(|extension| extension != "tmp"), "{path:?}");
            }
        }
        fixture.disk.set_full(false);
        assert_eq!(row_count(&fixture.open().unwrap(), "t"), 10);
    }
}
