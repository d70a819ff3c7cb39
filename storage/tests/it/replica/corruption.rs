//! Corrupt pages, and pages for a different command, produce errors that name the replica and never
//! panic.

use helenus_platform::random::{Random, SeededRandom};
use helenus_storage::model::{PartitionBound, RowRef};
use helenus_storage::replica::{ReconcileStatus, Reconciliation, ReplicaCommand};
use helenus_storage::{Flow, Partitions, ReadCommand, Result};

use super::cluster::TestCluster;
use crate::collect::Collector;
use crate::harness::KEYSPACE;
use crate::ops::{self, WIDE};

/// Reconciles `page` with a valid page. Any result is acceptable except a panic.
fn merge(command: &ReadCommand, valid_page: &[u8], page: Vec<u8>) -> Result<()> {
    let mut agreed = Reconciliation::new(command.clone(), None, KEYSPACE, 2, 1 << 20);
    if agreed.add_page_for_all(&page.clone().into()).is_ok() {
        drop(agreed.run(&mut |_: &[u8], _: RowRef<'_>| Flow::Continue));
    }
    let mut merge = Reconciliation::new(command.clone(), None, KEYSPACE, 2, 1 << 20);
    let mut sink = Collector::default();
    assert!(matches!(merge.run(&mut sink), Ok(ReconcileStatus::NeedsPages(_))));
    merge.add_page(0, valid_page.to_vec())?;
    merge.add_page(1, page)?;
    merge.run(&mut sink)?;
    merge.take_read_repairs()?;
    Ok(())
}

#[test]
fn corrupt_pages_are_reported_without_panic() {
    let random = SeededRandom::new(77);
    let mut cluster = TestCluster::new(77, 1, 1_000_000);
    for _ in 0..60 {
        let mutation = cluster.encode(&ops::write(&random, 3));
        cluster.replicas[0].write(&[&mutation]).unwrap();
    }
    let all_partitions =
        || Partitions::Range { start: PartitionBound::Min, end: PartitionBound::Max };
    for reversed in [false, true] {
        let mut read = ReadCommand::new(WIDE, all_partitions(), cluster.now());
        read.reversed = reversed;
        let page = cluster.page(0, &ReplicaCommand::new(read.clone())).into_page().unwrap();
        assert!(page.len() > 1000, "{} bytes", page.len());
        for end in 0..page.len() {
            let truncated = page[..end].to_vec();
            let error = merge(&read, &page, truncated).unwrap_err().to_string();
            assert!(error.contains("the page of replica 1"), "{error}");
        }
        for offset in 0..page.len() {
            let mut flipped = page.clone();
            flipped[offset] ^= 1 << random.below(8);
            let _ = merge(&read, &page, flipped);
        }
        let mut extended = page.clone();
        extended.push(0);
        assert!(merge(&read, &page, extended).is_err());
        read.reversed = !reversed;
        assert!(
            merge(&read, &page, page.clone()).is_err(),
            "a page in the wrong direction must be rejected"
        );
    }
}
