"""Faults that leave a node running. The replication factor is 3 unless a test says otherwise."""

import contextlib
import json
import os
import re
import shutil
import time
import urllib.request

import launcher
import pytest
from cassandra import RequestExecutionException
from cassandra.cluster import NoHostAvailable
from cassandra.protocol import ErrorMessage
from machines import Machine, create_bridge, run

DETECTION_SECONDS = 5
PENDING_REPLICA_SECONDS = 30
KEYS = list(range(100))
REJECTIONS = (RequestExecutionException, NoHostAvailable, ErrorMessage)


@pytest.fixture(scope="session", autouse=True)
def bridge():
    create_bridge()


@pytest.fixture
def new_machine(tmp_path):
    with contextlib.ExitStack() as cleanup:

        def create():
            machine = Machine(tmp_path)
            cleanup.callback(machine.destroy)
            cleanup.callback(lambda: print(f"--- {machine.address}\n{machine.log()[-3000:]}"))
            return machine

        yield create


def replication(factor):
    return f"replication = {{'class': 'SimpleStrategy', 'replication_factor': {factor}}}"


def wait_until_all_up(nodes):
    for node in nodes:
        node.wait()
    for node in nodes:
        launcher.wait_for(lambda: node.command("status").count("\nUN ") == len(nodes), interval=0.5)


def start_cluster(new_machine, count, factor=3, settings=()):
    nodes = [new_machine() for _ in range(count)]
    for node in nodes:
        node.settings += [launcher.seeds(*nodes), *settings]
        if os.environ.get("CI"):
            # Other suites run at the same time.
            node.settings.append("timeouts.write_request_timeout=20s")
            node.settings.append("timeouts.counter_write_request_timeout=20s")
        node.start()
    wait_until_all_up(nodes)
    nodes[0].execute(f"CREATE KEYSPACE k WITH {replication(factor)}")
    nodes[0].execute("CREATE TABLE k.t (a int PRIMARY KEY, v int, payload blob)")
    return nodes


def insert(node, consistency, table="t"):
    for key in KEYS:
        node.execute(f"INSERT INTO k.{table} (a, v) VALUES ({key}, {key % 2})", consistency)


def succeeds(node, cql, consistency="QUORUM"):
    try:
        node.execute(cql, consistency)
    except REJECTIONS:
        return False
    return True


@pytest.mark.parametrize(
    "fault", ["failed_disk", "stalled_disk", "full_disk", "cut_link", "inbound", "packet_loss", "killed"],
)
def test_one_sick_node_fails_no_request(new_machine, fault):
    nodes = start_cluster(new_machine, 5)
    sick, *coordinators = nodes
    sick.execute("CREATE INDEX ON k.t (v) USING 'sai'")
    sick.execute("CREATE TABLE k.counters (a int PRIMARY KEY, v counter)")
    insert(sick, "ALL")
    for node in nodes:
        node.command("flush")

    match fault:
        case "failed_disk":
            sick.fail_disk()
        case "stalled_disk":
            sick.stall_disk()
        case "full_disk":
            sick.fill_disk()
        case "cut_link":
            sick.cut_link(nodes[1])
            coordinators = nodes[:2]
        case "inbound":
            sick.drop_inbound("-p", "tcp", "--dport", str(launcher.STORAGE_PORT))
        case "packet_loss":
            sick.drop_inbound("-m", "statistic", "--mode", "random", "--probability", "0.3")
        case "killed":
            sick.kill()
    time.sleep(DETECTION_SECONDS)

    for key in range(24):
        node = coordinators[key % len(coordinators)]
        assert node.execute("SELECT a FROM k.t") == KEYS
        assert node.execute("SELECT a FROM k.t WHERE v = 1") == KEYS[1::2]
        assert node.execute("SELECT count(*) FROM k.t") == [len(KEYS)]
        update = "UPDATE k.t SET payload = 0x01 WHERE a ="
        node.execute(f"BEGIN BATCH {update} {key}; {update} {key + 50}; APPLY BATCH")
        assert node.execute(f"{update} {key} IF payload = 0x01") == [True]
        node.execute(f"UPDATE k.counters SET v = v + 1 WHERE a = {key}")
        assert node.execute(f"SELECT v FROM k.counters WHERE a = {key}") == [1]


def test_full_cluster_starts_and_drops_a_table(new_machine):
    nodes = start_cluster(new_machine, 3)
    nodes[0].execute("CREATE TABLE k.u (a int PRIMARY KEY, v int)")
    insert(nodes[0], "ALL")
    insert(nodes[0], "ALL", "u")
    for node in nodes:
        node.fill_disk()
    for _ in range(2):
        for node in nodes:
            node.kill()
        for node in nodes:
            node.start()
        wait_until_all_up(nodes)
        assert nodes[0].execute("SELECT a FROM k.t", "ALL") == KEYS
    nodes[0].execute("DROP TABLE k.u")
    nodes[1].execute("TRUNCATE k.t")
    assert nodes[2].execute("SELECT a FROM k.t", "ALL") == []
    for node in nodes:
        node.free_disk()
    launcher.retry(lambda: insert(nodes[0], "ALL"), REJECTIONS)


@pytest.mark.parametrize("fault", [Machine.fill_disk, Machine.stall_disk])
@pytest.mark.parametrize("role", ["leader", "voter"])
def test_schema_changes_do_not_wait_for_a_disk(new_machine, fault, role):
    nodes = start_cluster(new_machine, 3)
    insert(nodes[0], "ALL")
    members = json.loads(nodes[0].command("describecluster", "--json"))["members"]
    address = next(member["address"] for member in members if member["role"] == role)
    [sick] = [node for node in nodes if node.address == address.split(":")[0]]
    nodes.remove(sick)
    fault(sick)
    time.sleep(DETECTION_SECONDS)
    for number, node in enumerate(nodes * 2):
        assert node.execute("SELECT a FROM k.t") == KEYS
        started = time.monotonic()
        node.execute(f"CREATE TABLE k.added{number} (a int PRIMARY KEY)")
        assert time.monotonic() - started < 2
    if fault is Machine.fill_disk:
        assert sick.execute("SELECT a FROM k.t", "ONE") == KEYS


def test_clock_jump_leaves_no_trace(new_machine):
    nodes = start_cluster(new_machine, 3)
    sick = nodes[0]
    sick.set_clock("+0")
    sick.restart()
    wait_until_all_up(nodes)
    sick.execute("INSERT INTO k.t (a) VALUES (0) USING TTL 3600", "ALL")
    sick.set_clock("+365d")
    for _ in range(10):
        succeeds(sick, "INSERT INTO k.t (a) VALUES (1)")
        succeeds(sick, "INSERT INTO k.t (a) VALUES (2) IF NOT EXISTS")
        time.sleep(0.2)
    assert "suspect_clock" in nodes[1].command("status")
    sick.set_clock("+0")
    sick.restart()
    nodes.append(new_machine())
    nodes[3].start(launcher.seeds(nodes[1]))
    wait_until_all_up(nodes)
    sick.execute("INSERT INTO k.t (a) VALUES (3)")
    nodes[1].execute("INSERT INTO k.t (a) VALUES (4) IF NOT EXISTS")
    nodes[2].execute("DELETE FROM k.t WHERE a IN (1, 2, 3, 4)")
    assert sick.execute("SELECT a FROM k.t", "ALL") == [0]


def test_jump_of_all_clocks_leaves_views_whole(new_machine):
    nodes = start_cluster(new_machine, 3)
    for node in nodes:
        node.set_clock("+0")
        node.restart()
    wait_until_all_up(nodes)
    nodes[0].execute(
        "CREATE MATERIALIZED VIEW k.v AS SELECT a, v FROM k.t "
        "WHERE v IS NOT NULL AND a IS NOT NULL PRIMARY KEY (v, a)"
    )
    launcher.wait_for(lambda: succeeds(nodes[0], "SELECT a FROM k.v"), interval=0.2)
    for key in KEYS:
        nodes[0].execute(f"INSERT INTO k.t (a, v) VALUES ({key}, 1) USING TTL 86400", "ALL")
    for offset, rows in [("+2d", []), ("+0", KEYS)]:
        for node in nodes:
            node.set_clock(offset)
        launcher.wait_for(lambda: succeeds(nodes[0], "SELECT a FROM k.t"), interval=0.2)
        assert nodes[0].execute("SELECT a FROM k.t") == rows
        assert nodes[0].execute("SELECT a FROM k.v") == rows
        time.sleep(1)
        nodes[0].command("sweepview", "k.v")


def test_delayed_writes_undo_no_delete(new_machine):
    settings = ["cluster.max_hint_window=0", "repair.enabled=false", "compaction.purge_delay=4s"]
    settings += ["http.address=0.0.0.0", "http.port=9180"]
    sender, deleter, receiver = start_cluster(new_machine, 3, settings=settings)
    tables = {"plain": "off", "transactional": "full"}
    for table, mode in tables.items():
        sender.execute(
            f"CREATE TABLE k.{table} (a int PRIMARY KEY, v int) "
            f"WITH gc_grace_seconds = 1 AND transactional_mode = '{mode}'"
        )
        insert(sender, "ALL", table)
    sender.keep_retransmitting()
    receiver.cut_link(sender)
    for table in tables:
        for key in KEYS[:20]:
            sender.execute(f"INSERT INTO k.{table} (a) VALUES ({key})")
        for key in KEYS:
            deleter.execute(f"DELETE FROM k.{table} WHERE a = {key}", "ALL")

    def is_purged():
        deleter.command("repair", "k")
        time.sleep(6)
        receiver.command("flush")
        receiver.command("compact", "k")
        stats = receiver.command("tablestats", "--json", "k")
        return set(re.findall(r'"number_of_tombstones_estimate": *(\d+)', stats)) == {"0"}

    launcher.wait_for(is_purged)
    receiver.heal_links()

    def has_rejected_writes():
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        metrics = opener.open(f"http://{receiver.address}:9180/metrics").read().decode()
        return re.search(r"^helenus_engine_writes_too_old_total [1-9]", metrics, re.MULTILINE)

    launcher.wait_for(has_rejected_writes, interval=0.5)
    time.sleep(2)
    for table in tables:
        assert deleter.execute(f"SELECT a FROM k.{table}", "ALL") == []


def test_truncate_discards_no_later_write(new_machine):
    nodes = start_cluster(new_machine, 3)
    isolated, *others = nodes
    for peer in others:
        isolated.cut_link(peer)
    assert not succeeds(others[0], "TRUNCATE k.t")
    insert(isolated, "ONE")
    isolated.heal_links()
    wait_until_all_up(nodes)
    launcher.retry(lambda: isolated.command("repair", "k"))
    assert others[0].execute("SELECT a FROM k.t", "ALL") == KEYS


def test_dead_joining_node_stops_counting(new_machine):
    nodes = start_cluster(new_machine, 3)
    for key in KEYS:
        nodes[0].execute(f"INSERT INTO k.t (a, payload) VALUES ({key}, 0x{os.urandom(200_000).hex()})", "ALL")
    joining = new_machine()
    joining.settings.append(launcher.seeds(*nodes))
    # In several steps, the first may be so small that the node serves before it is killed.
    joining.start("cluster.stream_throughput=1MiB/s", "cluster.stream_step_size=1GiB")
    launcher.wait_for(lambda: f"{joining.address}:{launcher.STORAGE_PORT} is JOINING" in nodes[0].log())
    time.sleep(1)
    assert not joining.serves()
    joining.kill()
    time.sleep(PENDING_REPLICA_SECONDS)
    insert(nodes[0], "ALL")

    joining.start()
    wait_until_all_up([*nodes, joining])
    for key in KEYS:
        assert joining.execute(f"SELECT v FROM k.t WHERE a = {key}", "ONE") == [key % 2]


def test_raising_replication_keeps_availability(new_machine):
    coordinator, _, down = start_cluster(new_machine, 3, factor=2)
    down.kill()
    launcher.wait_for(lambda: "\nDN " in coordinator.command("status"), interval=0.5)

    def writable_keys():
        return {key for key in KEYS if succeeds(coordinator, f"INSERT INTO k.t (a) VALUES ({key})")}

    before = writable_keys()
    assert before
    coordinator.execute(f"ALTER KEYSPACE k WITH {replication(3)}")
    assert writable_keys() >= before


def test_rolled_back_node_serves_no_stale_read(new_machine, tmp_path):
    nodes = start_cluster(new_machine, 3)
    stale = nodes[2]
    stale.pause()
    run("cp", "-a", stale.data_dir, tmp_path / "copy")
    stale.resume()
    wait_until_all_up(nodes)
    insert(nodes[0], "ALL")
    stale.kill()
    shutil.rmtree(stale.data_dir)
    run("mv", tmp_path / "copy", stale.data_dir)
    stale.restart()
    assert launcher.retry(lambda: stale.execute("SELECT a FROM k.t", "ONE"), REJECTIONS) == KEYS

    launcher.wait_for(lambda: "stale_data" not in stale.command("status"), interval=0.5)
    for node in nodes[:2]:
        node.kill()
    assert stale.execute("SELECT a FROM k.t", "ONE") == KEYS


def test_backup_survives_and_heals_corruption(new_machine, tmp_path):
    nodes = start_cluster(new_machine, 3)
    nodes[0].execute("CREATE TABLE k.u (a int PRIMARY KEY, v int)")
    corrupted = []
    for node, table in zip(nodes, "tu"):
        insert(node, "ALL", table)
        earlier = set(node.data_dir.glob("engine/tables/*/*.sst"))
        node.command("flush", "k", table)
        [path] = set(node.data_dir.glob("engine/tables/*/*.sst")) - earlier
        with path.open("r+b") as file:
            [byte] = os.pread(file.fileno(), 1, 200)
            os.pwrite(file.fileno(), bytes([byte ^ 1]), 200)
        corrupted.append(path)

    nodes[2].command("backup", tmp_path / "backups")
    launcher.wait_for(lambda: not any(path.exists() for path in corrupted), "the quarantine", 30)
    for table in "tu":
        assert launcher.retry(lambda: nodes[2].execute(f"SELECT a FROM k.{table}", "ALL"), REJECTIONS) == KEYS
    nodes[2].execute("DROP KEYSPACE k")
    nodes[2].command("restore", tmp_path / "backups")
    for table in "tu":
        assert nodes[2].execute(f"SELECT a FROM k.{table}") == KEYS


def start_with_one_seed(new_machine, *settings):
    """The first node has no seeds, and the others list it."""
    nodes = [new_machine() for _ in range(3)]
    for node in nodes[1:]:
        node.settings.append(launcher.seeds(nodes[0]))
    for node in nodes:
        node.settings += ["cluster.replace_delay=2s", *settings]
        node.start()
    wait_until_all_up(nodes)
    nodes[0].execute(f"CREATE KEYSPACE k WITH {replication(3)}")
    nodes[0].execute("CREATE TABLE k.t (a int PRIMARY KEY, v int)")
    insert(nodes[0], "ALL")
    return nodes


def test_erased_seed_joins_its_running_peers(new_machine):
    seed, peer, _ = start_with_one_seed(new_machine)
    seed.kill()
    shutil.rmtree(seed.mount_point / "data")
    # The peers' reconnection delay reaches its maximum.
    time.sleep(8)
    log_start = len(seed.log())
    seed.start()
    seed.wait()
    assert seed.execute("SELECT a FROM k.t", "ONE") == KEYS
    assert "initialized a new cluster" not in seed.log()[log_start:]
    assert not (seed.mount_point / "data/abandoned").exists()
    assert f"Warning: {seed.address} would start a new cluster" in peer.command("status")


def test_erased_seed_keeps_the_rows_that_it_took_while_its_peers_were_down(new_machine, tmp_path):
    key = tmp_path / "master.key"
    key.touch(mode=0o600)
    key.write_text(os.urandom(32).hex())
    seed, *peers = nodes = start_with_one_seed(new_machine, f"encryption.key_file={key}")
    for node in nodes:
        node.kill()
    shutil.rmtree(seed.mount_point / "data")
    seed.restart()
    seed.execute(f"CREATE KEYSPACE k WITH {replication(3)}")
    seed.execute("CREATE TABLE k.t (a int PRIMARY KEY, v int)")
    seed.execute("INSERT INTO k.t (a) VALUES (-1)", "ONE")
    for peer in peers:
        peer.start()
    assert seed.process.wait(launcher.DEADLINE_SECONDS) == 1
    [command] = set(re.findall(r"`helenus (restore [^`]+)`", seed.log()))

    seed.restart(launcher.seeds(*peers))
    wait_until_all_up(nodes)
    assert command in seed.command("status")
    run(seed.binary, *command.split())
    assert peers[0].execute("SELECT a FROM k_rescued.t") == [-1]
    assert peers[0].execute("SELECT a FROM k.t") == KEYS
