//! The authenticator that a cluster requires of its members.

use std::time::Duration;

use helenus_auth::config::Authenticator::{self, None as NoLogin, Password, Transitional};
use helenus_client::{ConnectOptions, Connection};
use helenus_cluster::health::Condition;
use helenus_sim::SimCluster;

use super::{cql_address, log_in, secured, start};

const REFUSAL: &str = "this node refuses clients";

fn restart_with(cluster: &mut SimCluster, node: usize, authenticator: Authenticator, allow: bool) {
    if cluster.is_serving(node) {
        cluster.stop(node);
    }
    let auth = &mut cluster.machines[node].config.auth;
    auth.authenticator = authenticator;
    auth.allow_weaker_authenticator = allow;
    cluster.restart(node);
}

fn has(cluster: &SimCluster, node: usize, condition: Condition) -> bool {
    cluster.node(node).managed().store.health.conditions().contains(condition)
}

fn await_required(cluster: &SimCluster, required: Authenticator) {
    let has_applied =
        |node| cluster.node(node).metadata().state().authentication.required == required;
    cluster.run_until("the requirement is applied", || cluster.nodes().all(has_applied));
}

#[track_caller]
fn assert_refuses(cluster: &SimCluster, node: usize) {
    let (host, address) = (cluster.network.host(cluster.ip(node)), cql_address(cluster, node));
    let error = cluster.block_on(async move {
        Connection::open(&host, address, &ConnectOptions::default()).await.err()
    });
    let error = error.map(|error| error.to_string()).unwrap_or_default();
    assert!(error.contains(REFUSAL), "node {node}: {error}");
    assert!(
        cluster.node(node).managed().check_readiness().unwrap_err().to_string().contains(REFUSAL)
    );
}

#[track_caller]
fn assert_serves(cluster: &SimCluster, node: usize) {
    log_in(cluster, node, "cassandra", "p").assert_reports("SELECT key FROM system.local", "local");
    cluster.node(node).managed().check_readiness().unwrap();
}

#[test]
fn weaker_member_refuses_clients_even_without_a_majority() {
    // The smaller log makes the nodes restart from a snapshot.
    for log_size in [1 << 20, 1 << 10] {
        let cluster = secured(60, 3, "p");
        let mut cluster =
            start(cluster.configure(|_, config| config.cluster.metadata.log_size = log_size));
        restart_with(&mut cluster, 2, Transitional, false);
        assert_refuses(&cluster, 2);

        cluster.nodes().for_each(|node| cluster.crash(node));
        // Neither one mistake nor the same on all nodes lowers the requirement.
        for node in [1, 0, 2] {
            restart_with(&mut cluster, node, NoLogin, false);
            assert_refuses(&cluster, node);
        }
        cluster.run_for(Duration::from_secs(10));
        cluster.nodes().for_each(|node| assert_refuses(&cluster, node));
        restart_with(&mut cluster, 0, Password, false);
        assert_serves(&cluster, 0);
    }
}

#[test]
fn weaker_new_member_refuses_clients() {
    let mut cluster = secured(61, 2, "p");
    cluster.machines[1].config.auth.authenticator = NoLogin;
    cluster.start_with_seeds(0, &[]);
    cluster.start_with_seeds(1, &[0]);
    cluster.await_serving(0..2);
    assert_refuses(&cluster, 1);
}

#[test]
fn authentication_is_turned_off_and_on_node_by_node() {
    let mut cluster = start(secured(62, 3, "p"));
    for node in cluster.nodes() {
        await_required(&cluster, Password);
        restart_with(&mut cluster, node, NoLogin, true);
        assert!(node == 2 || has(&cluster, node, Condition::WeakAuthentication));
        cluster.nodes().for_each(|node| assert_serves(&cluster, node));
    }
    await_required(&cluster, NoLogin);
    for (previous, next) in [(NoLogin, NoLogin), (NoLogin, Transitional), (Transitional, Password)]
    {
        for node in cluster.nodes() {
            await_required(&cluster, previous);
            restart_with(&mut cluster, node, next, false);
            cluster.run_for(Duration::from_secs(2));
            for other in cluster.nodes() {
                assert_serves(&cluster, other);
                let is_behind = other > node && previous != next;
                assert_eq!(has(&cluster, other, Condition::WeakAuthentication), is_behind);
            }
        }
        await_required(&cluster, next);
    }
}

#[test]
fn member_that_missed_the_rise_is_held_to_its_own_record() {
    let cluster = secured(63, 3, "p");
    let mut cluster =
        start(cluster.configure(|_, config| config.auth.authenticator = Transitional));
    restart_with(&mut cluster, 0, Password, false);
    cluster.run_for(Duration::from_secs(2));
    cluster.partition(&[0]);
    for node in [1, 2] {
        restart_with(&mut cluster, node, Password, false);
    }
    cluster.run_until("the requirement rises", || {
        cluster.node(1).metadata().state().authentication.required == Password
    });
    cluster.crash(0);
    restart_with(&mut cluster, 0, Transitional, false);
    assert_eq!(cluster.node(0).metadata().state().authentication.required, Transitional);
    assert_refuses(&cluster, 0);
}

#[test]
fn open_connections_are_refused_once_a_stale_member_catches_up() {
    let mut cluster = start(secured(64, 3, "p"));
    for node in cluster.nodes() {
        restart_with(&mut cluster, node, NoLogin, true);
    }
    await_required(&cluster, NoLogin);
    cluster.stop(2);
    let old_image = cluster.disk(2).deep_copy(1);
    for node in [2, 0, 1] {
        restart_with(&mut cluster, node, Password, false);
    }
    cluster.await_all_up();
    await_required(&cluster, Password);

    cluster.stop(2);
    cluster.machines[2].disk = old_image;
    cluster.partition(&[2]);
    restart_with(&mut cluster, 2, NoLogin, false);
    let mut session = log_in(&cluster, 2, "", "");
    cluster.heal();
    cluster.run_until("node 2 catches up", || has(&cluster, 2, Condition::ClientsRefused));
    session.assert_reports("SELECT key FROM system.local", REFUSAL);
}
