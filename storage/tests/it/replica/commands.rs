//! Replica command encoding: commands round-trip, and malformed input is rejected safely.

use std::sync::Arc;

use helenus_platform::random::{Random, SeededRandom};
use helenus_storage::model::{ColumnSet, PartitionKey, Slice};
use helenus_storage::read::{RowKey, RowList};
use helenus_storage::replica::{PagingPosition, PartitionProgress, ReplicaCommand};
use helenus_storage::{ErrorKind, Partitions, ReadCommand, RowSelection};

use super::cluster::TestCluster;
use crate::encode::read_command;
use crate::harness::key;
use crate::ops;

fn encoded(command: &ReplicaCommand) -> Vec<u8> {
    let mut out = Vec::new();
    command.encode(&mut out);
    out
}

/// Returns a partition key that the read covers, if there is one.
fn key_in_read(read: &ReadCommand, cluster: &TestCluster) -> Option<PartitionKey> {
    let random = &cluster.random;
    match &read.partitions {
        Partitions::Single(key) => Some(key.clone()),
        Partitions::Many(keys) => keys.get(random.below(keys.len() as u64) as usize).cloned(),
        Partitions::Range { start, end } => {
            let model = cluster.models.get(&read.table)?;
            let mut keys = model.keys();
            keys.find(|key| start.is_before(key.as_ref()) && !end.is_before(key.as_ref())).cloned()
        }
    }
}

fn random_command(cluster: &TestCluster) -> ReplicaCommand {
    let random = &cluster.random;
    let op = ops::read(random, 8);
    let mut command =
        cluster.with_random_limits(read_command(&op, &cluster.models[&op.table], cluster.now()));
    command.read.tombstones_max = random.below(u64::MAX);
    if let Some(key) = key_in_read(&command.read, cluster).filter(|_| random.next_bool(0.5)) {
        let progress = match random.below(3) {
            0 => PartitionProgress::BeforeRows,
            1 => PartitionProgress::UpTo(Slice::copy(&[0x30, random.below(256) as u8])),
            _ => PartitionProgress::Complete,
        };
        command.resume_from =
            Some(PagingPosition { key, progress, partition_rows: random.below(1 << 32) as u32 });
    }
    if random.next_bool(0.3) {
        let row = |n: u8| RowKey { partition: key(n / 3), position: Slice::copy(&[n]) };
        let mut rows: Vec<RowKey> = (0..12).filter(|_| random.next_bool(0.5)).map(row).collect();
        rows.sort();
        let end = command.resume_from.clone();
        command.read.selection = RowSelection::Listed(Arc::new(RowList { rows, end }));
    }
    command
}

#[test]
fn row_list_does_not_repeat_partition_keys() {
    let partition = PartitionKey { key: Slice::copy(&[7; 4096]), ..key(0) };
    let row = |n: u8| RowKey { partition: partition.clone(), position: Slice::copy(&[n]) };
    let list = RowList { rows: (0..100).map(row).collect(), end: None };
    let mut read = ReadCommand::new(ops::WIDE, Partitions::Single(partition), 0);
    read.selection = RowSelection::Listed(Arc::new(list));
    assert!(encoded(&ReplicaCommand::new(read)).len() < 3 * 4096);
}

#[test]
fn commands_round_trip_and_invalid_input_is_rejected() {
    let random = SeededRandom::new(3);
    let mut cluster = TestCluster::new(3, 1, 1000);
    for _ in 0..20 {
        cluster.encode(&ops::write(&random, 8));
    }
    let mut with_position = 0;
    let mut rejected = 0;
    for _ in 0..2000 {
        let command = random_command(&cluster);
        with_position += u64::from(command.resume_from.is_some());
        let bytes = encoded(&command);
        let decoded = ReplicaCommand::decode(&bytes, crate::filter::decode).unwrap();
        assert_eq!(format!("{decoded:?}"), format!("{command:?}"));
        let offset = random.below(bytes.len() as u64) as usize;
        assert!(
            ReplicaCommand::decode(&bytes[..offset], crate::filter::decode).is_err(),
            "truncated at {offset}: {command:?}"
        );
        let mut extended = bytes.clone();
        extended.push(0);
        assert!(ReplicaCommand::decode(&extended, crate::filter::decode).is_err());
        let mut flipped = bytes.clone();
        flipped[offset] ^= 1 << random.below(8);
        // Any accepted input must round-trip, apart from non-minimal varints.
        match ReplicaCommand::decode(&flipped, crate::filter::decode) {
            Ok(decoded_mutant) => {
                let reencoded =
                    ReplicaCommand::decode(&encoded(&decoded_mutant), crate::filter::decode)
                        .unwrap();
                assert_eq!(format!("{reencoded:?}"), format!("{decoded_mutant:?}"));
            }
            Err(_) => rejected += 1,
        }
        let mut newer_version = bytes;
        newer_version[0] = 2;
        assert_eq!(
            ReplicaCommand::decode(&newer_version, crate::filter::decode).unwrap_err().kind(),
            ErrorKind::NewerFormat
        );
    }
    assert!(
        with_position > 500 && rejected > 100,
        "{with_position} with a paging position, {rejected} rejected"
    );
}

/// A count larger than the remaining input is rejected without allocating.
#[test]
fn counts_are_validated_before_allocation() {
    let random = SeededRandom::new(4);
    let cluster = TestCluster::new(4, 1, 1000);
    let mut command = random_command(&cluster);
    command.read.partitions = Partitions::Many(Vec::new());
    command.read.slices = Vec::new();
    command.resume_from = None;
    command.read.columns = ColumnSet::All;
    // The encoding ends with the partition and slice counts.
    let valid = encoded(&command);
    assert!(valid.ends_with(&[2, 0, 0]), "{valid:?}");
    for huge_count in [&[0xff, 0xff, 0xff, 0xff, 0x0f][..], &[0x80, 0x80, 0x40]] {
        for count_offset in [valid.len() - 2, valid.len() - 1] {
            let mut malformed = valid[..count_offset].to_vec();
            malformed.extend_from_slice(huge_count);
            malformed.resize(malformed.len() + 1 + random.below(64) as usize, 0);
            assert!(ReplicaCommand::decode(&malformed, crate::filter::decode).is_err());
        }
    }
}
