"""Tests the three-node cluster in docker-compose.yml.

CLUSTER_FAILURES (default 3) sets the number of injected failures, and CLUSTER_SEED selects them.
Setting CLUSTER_FAILURES also limits the errors after each failure to two seconds.
"""

import datetime
import itertools
import json
import os
import random
import re
import socket
import subprocess
import sys
import threading
import time
import urllib.error
import urllib.request

import pytest
from cassandra import ConsistencyLevel
from cassandra.cluster import EXEC_PROFILE_DEFAULT, Cluster, ExecutionProfile
from cassandra.policies import ConstantSpeculativeExecutionPolicy, HostFilterPolicy, RoundRobinPolicy
from cassandra.query import SimpleStatement
from engine import COMPOSE, HERE, IMAGE, ROOT, live_addresses, run, select, wait_ready, wait_until
from launcher import DEADLINE_SECONDS

ADDRESSES = {f"node{number}": f"172.30.77.1{number}" for number in (1, 2, 3)}
PORTS = {"node1": 9042, "node2": 9043, "node3": 9044}
PROJECT = "helenus-test"


def compose(*arguments):
    return run(*COMPOSE, "-p", PROJECT, *arguments)


def container(node):
    return compose("ps", "-q", node).strip()


def is_serving(node):
    try:
        socket.create_connection((ADDRESSES[node], 9042), 0.2).close()
        return True
    except OSError:
        return False


def wait(*nodes, seconds=DEADLINE_SECONDS):
    deadline = time.monotonic() + seconds
    while not all(is_serving(node) for node in nodes):
        assert time.monotonic() < deadline, compose("logs", "--tail", "20")
        time.sleep(0.02)


def session(*nodes, speculative=None):
    ports = [PORTS[node] for node in nodes or PORTS]
    policy = HostFilterPolicy(RoundRobinPolicy(), lambda host: host.endpoint.port in ports)
    profile = ExecutionProfile(load_balancing_policy=policy, request_timeout=5)
    if speculative:
        profile.speculative_execution_policy = ConstantSpeculativeExecutionPolicy(speculative, 5)
    cluster = Cluster(
        [("127.0.0.1", port) for port in ports], protocol_version=5, connect_timeout=5,
        execution_profiles={EXEC_PROFILE_DEFAULT: profile},
        idle_heartbeat_interval=2, idle_heartbeat_timeout=2,
    )
    return cluster.connect()


# Failure kind -> (inject(container), recover(container, node)).
FAILURES = {
    "kill": (lambda container_id: run("docker", "kill", container_id), lambda container_id, _: run("docker", "start", container_id)),
    "pause": (lambda container_id: run("docker", "pause", container_id), lambda container_id, _: run("docker", "unpause", container_id)),
    "partition": (
        lambda container_id: run("docker", "network", "disconnect", f"{PROJECT}_helenus", container_id),
        lambda container_id, node: run(
            "docker", "network", "connect", "--ip", ADDRESSES[node], f"{PROJECT}_helenus", container_id
        ),
    ),
}


@pytest.fixture
def clean_project():
    compose("down", "-v", "--timeout", "5")
    yield
    compose("down", "-v", "--timeout", "5")


@pytest.mark.parametrize("order", list(itertools.permutations(ADDRESSES)), ids="-".join)
def test_cluster_starts_in_any_order(clean_project, order):
    """The default limit suits a busy machine; use SERVE_SECONDS=10 on an idle one."""
    compose("up", "--no-start", "--no-build")
    started = time.monotonic()
    for node in order:
        compose("start", node)
        time.sleep(0.5)
    wait(*order, seconds=float(os.environ.get("SERVE_SECONDS", DEADLINE_SECONDS)))
    elapsed = time.monotonic() - started
    print(f"{'-'.join(order)}: {elapsed:.1f} s, including container startup")
    client = session()
    assert len(client.cluster.metadata.all_hosts()) == 3
    client.cluster.shutdown()


def test_console_runs_cql_only_for_its_own_page(clean_project):
    compose("up", "-d", "--no-build")
    wait_ready(*map(container, ADDRESSES))
    browser = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPCookieProcessor())

    def post(path, body, **headers):
        headers |= {"Content-Type": "application/json", "X-Helenus-Console": "1"}
        request = urllib.request.Request(f"http://127.0.0.1:9180/api/{path}", json.dumps(body).encode(), headers)
        return json.load(browser.open(request, timeout=DEADLINE_SECONDS))

    assert post("session", {})["may_read_data"]
    query = {"statement": "SELECT key FROM system.local", "consistency": "ONE"}
    assert post("cql", query)["result"]["rows"] == [["local"]]
    for headers in [{"Host": "attacker.test:9180"}, {"Origin": "http://attacker.test"}]:
        with pytest.raises(urllib.error.HTTPError, match="403"):
            post("cql", query, **headers)


def check_example_application(**options):
    nodes = [container(node) for node in ADDRESSES]
    wait_until(lambda: all(len(live_addresses(node)) == 3 for node in nodes), *nodes)
    run(sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", "examples/scooters",
        "--database=127.0.0.1:9042", **options)


def test_drivers_discover_reachable_addresses_and_the_example_runs(clean_project):
    """As on Docker Desktop, the client on the host can reach only the published ports."""
    compose("up", "-d", "--no-build")
    wait_ready(*map(container, ADDRESSES))
    group = 54321
    rule = ["OUTPUT", "-d", "172.30.77.0/24", "-m", "owner", "--gid-owner", str(group), "-j", "DROP"]
    probe = [sys.executable, HERE / "discover.py"]
    sidecar = run("docker", "run", "-d", "--network", f"{PROJECT}_helenus", IMAGE, "sleep", "600").strip()
    run("iptables", "-I", *rule)
    try:
        with pytest.raises(AssertionError, match="timed out"):
            connect = f"import socket; socket.create_connection(('{ADDRESSES['node1']}', 9042), 0.3)"
            run(sys.executable, "-c", connect, group=group)
        check_example_application(group=group)
        pid = run("docker", "inspect", "--format", "{{.State.Pid}}", sidecar).strip()
        pipe = dict(stdout=subprocess.PIPE, text=True)
        outside = subprocess.Popen([*probe, "127.0.0.1"], group=group, **pipe)
        inside = subprocess.Popen(["nsenter", "-t", pid, "-n", *probe, ADDRESSES["node1"]], **pipe)
        expected = {
            outside: [f"127.0.0.1:{port}" for port in PORTS.values()],
            inside: [f"{address}:9042" for address in ADDRESSES.values()],
        }
        for client, addresses in expected.items():
            assert json.loads(client.stdout.readline()) == {"coordinators": addresses, "local": addresses[0]}
        run("docker", "stop", container("node3"))
        for client, addresses in expected.items():
            assert client.communicate()[0].split() == ["DOWN", addresses[2]]
    finally:
        run("iptables", "-D", *rule)
        run("docker", "rm", "-f", "-v", sidecar)


def test_cluster_forms_by_name():
    """As in an orchestrator, a host name resolves only once its container is running."""
    names, network = ["helenus-by-name-1", "helenus-by-name-2"], "helenus-by-name"

    def clean():
        subprocess.run(["docker", "rm", "-f", "-v", *names], capture_output=True)
        subprocess.run(["docker", "network", "rm", network], capture_output=True)

    clean()
    try:
        run("docker", "network", "create", network)
        for name in names:
            run("docker", "run", "-d", "--name", name, "--network", network,
                "-e", f"HELENUS_CLUSTER_SEEDS={','.join(names)}",
                "-e", f"HELENUS_CLUSTER_BROADCAST_ADDRESS={name}", IMAGE)
        deadline = time.monotonic() + DEADLINE_SECONDS
        status = ["docker", "exec", names[0], "/usr/local/bin/helenus", "status"]
        while subprocess.run(status, capture_output=True, text=True).stdout.count("\nUN ") != 2:
            assert time.monotonic() < deadline, run("docker", "logs", names[1])
            time.sleep(0.2)
    finally:
        clean()


def test_secure_cluster_requires_tls_and_a_password(monkeypatch):
    secure = ["-f", "docker-compose.secure.yml"]
    monkeypatch.delenv("HELENUS_AUTH_SUPERUSER_PASSWORD", raising=False)
    with pytest.raises(AssertionError, match="set the superuser's password"):
        compose(*secure, "config")
    monkeypatch.setenv("HELENUS_AUTH_SUPERUSER_PASSWORD", "test-password")
    try:
        compose(*secure, "up", "-d", "--no-build")
        containers = compose(*secure, "ps", "-q", *ADDRESSES).split()
        health = ["docker", "inspect", "--format", "{{.State.Health.Status}}", *containers]
        deadline = time.monotonic() + DEADLINE_SECONDS
        while run(*health).split() != ["healthy"] * 3:
            assert time.monotonic() < deadline, compose(*secure, "logs", "--tail", "20")
            time.sleep(0.2)
        shell = ["docker", "exec", containers[0], "/usr/local/bin/helenus", "shell",
                 ADDRESSES["node3"], "-e", "SELECT rack FROM system.peers"]
        tls = ["--ca-file", "/var/lib/cassandra/tls/ca.pem"]
        login = ["--username", "cassandra", "--password", "test-password"]
        for name in containers:
            run("docker", "exec", name, "sh", "-c", "touch $HELENUS_BACKUP_URL/$HELENUS_RACK")
        assert run("docker", "exec", containers[0], "ls", "/backups").count("rack") == 3
        peers = run(*shell, *tls, *login)
        assert "rack1" in peers and "rack2" in peers
        with pytest.raises(AssertionError, match="This port requires TLS"):
            run(*shell, *login)
        with pytest.raises(AssertionError, match="--username"):
            run(*shell, *tls)
    finally:
        compose(*secure, "down", "-v", "--timeout", "5")


def test_guide_undoes_a_delete_and_a_drop_with_one_command_each(clean_project):
    guide = (ROOT / "docs/operate/install.md").read_text().split("## Undo a mistake")[1].split("\n## ")[0]
    list_backups, restore, undrop, restore_all = re.findall(r"^docker compose exec (.*)$", guide, re.MULTILINE)
    compose("up", "-d", "--no-build")
    nodes = [container(node) for node in ADDRESSES]
    wait_ready(*nodes)
    wait_until(lambda: all(len(live_addresses(node)) == 3 for node in nodes), *nodes)

    def cql(script):
        run("docker", "exec", nodes[1], "cqlsh", "--consistency-level", "QUORUM", "-e", script)

    def follow(command):
        started = time.monotonic()
        output = compose("exec", "-T", *command.split())
        print(f"{command}: {time.monotonic() - started:.1f} s\n{output}")
        return output

    def orders():
        return sorted(select(nodes[2], "SELECT id FROM shop.orders", "--consistency-level", "ALL"))

    cql("CREATE KEYSPACE shop WITH replication = {'class': 'NetworkTopologyStrategy', 'datacenter1': 3};"
        "CREATE TABLE shop.orders (id int PRIMARY KEY); INSERT INTO shop.orders (id) VALUES (1)")
    wait_until(lambda: "Creation time" in compose("exec", "-T", *list_backups.split()), *nodes)
    # Only the archive has this row.
    cql("INSERT INTO shop.orders (id) VALUES (2)")
    moment = datetime.datetime.now(datetime.timezone.utc).isoformat()
    cql("DELETE FROM shop.orders WHERE id IN (1, 2)")
    assert orders() == []
    follow(re.sub(r"--at \S+", f"--at {moment}", restore))
    assert orders() == ["1", "2"]

    cql("INSERT INTO shop.orders (id) VALUES (3); DROP TABLE shop.orders")
    follow(undrop)
    assert orders() == ["1", "2", "3"]

    compose("exec", "-T", "node1", "helenus", "backup")
    cql("INSERT INTO shop.orders (id) VALUES (4)")
    compose("down")
    run("docker", "volume", "rm", *(f"{PROJECT}_{node}" for node in ADDRESSES))
    compose("up", "-d", "--no-build")
    nodes = [container(node) for node in ADDRESSES]
    wait_ready(*nodes)
    follow(restore_all)
    assert orders() == ["1", "2", "3", "4"]


def test_no_row_is_lost_and_replicas_converge_after_failures(clean_project):
    compose("up", "-d", "--no-build")
    wait(*ADDRESSES)
    client = session(speculative=0.2)
    client.execute(
        "CREATE KEYSPACE k WITH replication = {'class': 'NetworkTopologyStrategy', 'datacenter1': 3}"
    )
    # Without speculative retry, a read at ONE returns local data even if the disk is slow.
    client.execute("CREATE TABLE k.t (p int PRIMARY KEY, v int) WITH speculative_retry = 'NEVER'")
    insert = client.prepare("INSERT INTO k.t (p, v) VALUES (?, ?)")
    insert.consistency_level, insert.is_idempotent = ConsistencyLevel.QUORUM, True
    stop, acknowledged, errors = threading.Event(), {}, []

    def work():
        number = 0
        while not stop.is_set():
            started = time.monotonic()
            try:
                client.execute(insert, (number % 500, number))
                acknowledged[number % 500] = number
            except Exception as error:
                errors.append((started, time.monotonic(), error))
            number += 1

    worker = threading.Thread(target=work, daemon=True)
    worker.start()
    time.sleep(2)
    rng, worst = random.Random(int(os.environ.get("CLUSTER_SEED", 7))), 0.0
    kinds = list(FAILURES)
    for round_ in range(int(os.environ.get("CLUSTER_FAILURES", 3))):
        # Inject each kind once, then choose randomly.
        kind = kinds[round_] if round_ < len(kinds) else rng.choice(kinds)
        node = rng.choice(list(ADDRESSES))
        begin, end = FAILURES[kind]
        container_id = container(node)
        del errors[:]
        injected_at = time.monotonic()
        begin(container_id)
        time.sleep(8)
        recovered_at = time.monotonic()
        end(container_id, node)
        wait(node)
        time.sleep(3)
        # Clients may see errors briefly after both the failure and the recovery.
        seen = [last - (injected_at if first < recovered_at else recovered_at) for first, last, _ in list(errors)]
        worst = max([worst, *seen])
        print(f"{kind} {node}: {len(seen)} errors, the last after {max([0.0, *seen]):.1f} s")
        # On a busy machine, it is enough that the errors end before the failure does.
        assert worst <= (2.0 if "CLUSTER_FAILURES" in os.environ else 7.0), (round_, kind, node, errors[-1])
    print(f"errors were seen for at most {worst:.1f} s")
    stop.set()
    worker.join()
    assert len(acknowledged) == 500
    # Hinted handoff delivers the missed writes.
    deadline = time.monotonic() + DEADLINE_SECONDS
    while True:
        seen = []
        for node in ADDRESSES:
            local = session(node)
            rows = local.execute(
                SimpleStatement("SELECT p, v FROM k.t", consistency_level=ConsistencyLevel.ONE)
            )
            seen.append({row.p: row.v for row in rows})
            local.cluster.shutdown()
        if seen[0] == seen[1] == seen[2]:
            break
        assert time.monotonic() < deadline, [len(rows) for rows in seen]
        time.sleep(1)
    assert all(seen[0][p] >= v for p, v in acknowledged.items())
    client.cluster.shutdown()


def test_wiped_volumes_are_replaced_under_load(clean_project):
    compose("up", "-d", "--no-build")
    wait(*ADDRESSES)
    client = session(speculative=0.2)
    client.execute(
        "CREATE KEYSPACE k WITH replication = {'class': 'NetworkTopologyStrategy', 'datacenter1': 3}"
    )
    client.execute("CREATE TABLE k.t (p int PRIMARY KEY)")
    insert = SimpleStatement(
        "INSERT INTO k.t (p) VALUES (%s)", consistency_level=ConsistencyLevel.QUORUM,
        is_idempotent=True,
    )
    stop, acknowledged, errors = threading.Event(), [], []

    def work():
        for number in itertools.takewhile(lambda _: not stop.is_set(), itertools.count()):
            try:
                client.execute(insert, (number,))
                acknowledged.append(number)
            except Exception as error:
                errors.append(error)
                time.sleep(0.05)

    def members(node):
        status = run("docker", "exec", container(node), "/usr/local/bin/helenus", "status")
        rows = [line.split() for line in status.splitlines() if re.match("[UD][A-Z] ", line)]
        return sorted((row[0], row[1]) for row in rows), {row[-2] for row in rows}

    _, original_ids = members("node1")
    worker = threading.Thread(target=work, daemon=True)
    worker.start()
    try:
        time.sleep(2)
        for node in ADDRESSES:
            run("docker", "rm", "-f", container(node))
            run("docker", "volume", "rm", f"{PROJECT}_{node}")
            before = len(acknowledged)
            compose("up", "-d", "--no-build", "--no-deps", node)
            wait(node)
            print(f"{node}: {len(acknowledged) - before} writes, {len(errors)} errors so far")
            assert len(acknowledged) > before, errors[-1:]
    finally:
        stop.set()
        worker.join()
    client.cluster.shutdown()

    expected = [("UN", address) for address in ADDRESSES.values()]
    deadline = time.monotonic() + DEADLINE_SECONDS
    while any(members(node)[0] != expected for node in ADDRESSES):
        assert time.monotonic() < deadline, [members(node) for node in ADDRESSES]
        time.sleep(0.2)
    assert not members("node1")[1] & original_ids
    client = session()
    select = SimpleStatement("SELECT p FROM k.t", consistency_level=ConsistencyLevel.QUORUM)
    lost = set(acknowledged) - {row.p for row in client.execute(select)}
    client.cluster.shutdown()
    assert not lost, f"{len(lost)} of {len(acknowledged)} acknowledged writes are lost"
