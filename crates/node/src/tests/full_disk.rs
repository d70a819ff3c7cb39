//! A simulated disk fills up and then recovers.

use helenus_platform::disk::PowerLossOptions;

use super::*;
use cql_lite::wire::ErrorKind;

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
    assert!(node.engine().durable_position() >= node.engine().acknowledged_position());
    drop(node);
    fixture.runtime.kill();
    fixture.disk.power_loss(PowerLossOptions::default());
    let node = fixture.open().unwrap();
    assert_eq!((row_count(&node, "v"), row_count(&node, "t")), (rows_written as usize, 10));
}
