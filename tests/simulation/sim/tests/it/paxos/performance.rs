//! Round trips and contention, in simulated time.

use std::time::Duration;

use cql_lite::wire::{Consistency, QueryOptions};
use futures_util::future::join_all;
use helenus_coordinator::config::Timeouts;
use helenus_platform::clock::Clock;
use helenus_sim::cluster::transaction::{Cell, Change, Condition, Outcome, Transaction};

use super::{KEY, MINUTE_MICROS, Script, insert, swap};

#[test]
fn uncontended_transactions_take_minimal_round_trips() {
    let (script, delay) = (Script::new(), Duration::from_millis(10));
    // Open all connections.
    for node in script.cluster.nodes() {
        script.execute(node, KEY, &Transaction::Read, Consistency::All).unwrap();
    }
    script.sleep(delay);
    for (from, to) in [(0, 1), (0, 2), (1, 2)] {
        script.set_delay(from, to, delay);
        script.set_delay(to, from, delay);
    }
    let round_trips = |node, transaction: &Transaction, consistency| {
        let execute = || script.execute(node, KEY, transaction, consistency).unwrap();
        let (_, elapsed) = script.cluster.timed(execute);
        elapsed.as_micros() / (2 * delay).as_micros()
    };
    assert_eq!(round_trips(0, &Transaction::Read, Consistency::Serial), 1);
    // The coordinator's own replica satisfies ONE.
    assert_eq!(round_trips(0, &insert(1), Consistency::One), 2);
    assert_eq!(round_trips(0, &swap(Cell::A(0), Some(1), 2), Consistency::One), 2);
    assert_eq!(round_trips(0, &swap(Cell::A(0), Some(2), 3), Consistency::Quorum), 3);
    for node in [0, 0, 1, 2] {
        assert_eq!(round_trips(node, &insert(4), Consistency::Quorum), 1);
        assert_eq!(round_trips(node, &insert(5), Consistency::Quorum), 1);
        assert_eq!(round_trips(node, &Transaction::Read, Consistency::Serial), 1);
        script.sleep(delay);
    }
    assert_eq!(round_trips(2, &swap(Cell::A(0), Some(3), 6), Consistency::One), 2);
    assert_eq!(script.read(1), Ok(Some(6)));
    script.assert_linearizable();
}

#[derive(Debug, Default)]
struct Counts {
    increments: u64,
    writes: u64,
}

/// Two clients per node alternate between incrementing a cell and a write whose condition always
/// holds. No request may fail, no increment may be lost, and every client must get to write.
fn check_contention(replication_factor: usize, skew_micros: [i64; 3]) {
    let script =
        Script::start(3, replication_factor, |config| config.timeouts = Timeouts::default());
    let cluster = &script.cluster;
    assert_eq!(script.write(0, &insert(0)), Ok(Outcome::Applied));
    cluster.nodes().for_each(|node| script.step_clock(node, skew_micros[node]));
    let end = cluster.now() + Duration::from_millis(500);
    let contend = |number: usize| {
        let (mut client, clock) = (cluster.connect(number % 3), cluster.clock.clone());
        async move {
            let options = QueryOptions { consistency: Consistency::Quorum, ..Default::default() };
            let (mut value, mut counts) = (0, Counts::default());
            let always = (Change::Set(Cell::B(0), Some(1)), Condition::Exists(0));
            for is_increment in [true, false].into_iter().cycle() {
                if clock.monotonic() >= end {
                    break;
                }
                let transaction = if is_increment {
                    swap(Cell::A(0), Some(value), value + 1)
                } else {
                    Transaction::Write(vec![always])
                };
                let rows = client.execute(&transaction.cql(KEY), options).await.unwrap().unwrap();
                match rows.iter().next().unwrap()[..] {
                    [Some([1])] if is_increment => {
                        (value, counts.increments) = (value + 1, counts.increments + 1);
                    }
                    [Some([1])] => counts.writes += 1,
                    [_, Some(current)] => value = u64::from_be_bytes(current.try_into().unwrap()),
                    ref row => panic!("{row:?}"),
                }
            }
            counts
        }
    };
    let counts = cluster.block_on(join_all((0..6).map(contend)));
    println!("RF {replication_factor}, skew {skew_micros:?}: {counts:?}");
    let total = |count: fn(&Counts) -> u64| counts.iter().map(count).sum::<u64>();
    let (increments, writes) = (total(|c| c.increments), total(|c| c.writes));
    assert_eq!(script.read(1), Ok(Some(increments)));
    assert!(increments >= 20);
    // Each client gets at least a third of its fair share.
    assert!(counts.iter().all(|counts| counts.writes * 18 >= writes), "a client starves");
}

/// In Jepsen's test of Cassandra, contenders could block a partition for good (CASSANDRA-6029).
#[test]
fn no_contender_starves() {
    check_contention(3, [0; 3]);
}

#[test]
fn no_contender_starves_with_skewed_clocks() {
    check_contention(3, [MINUTE_MICROS, 0, -MINUTE_MICROS]);
}

/// The replica executes its own clients' transactions locally, and votes on those of the others.
#[test]
fn sole_replica_serializes_local_and_remote_coordinators() {
    for skew in [0, MINUTE_MICROS, -MINUTE_MICROS] {
        check_contention(1, [skew, 0, -skew]);
    }
}
