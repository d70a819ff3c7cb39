"""Tests the image as a replacement for the Cassandra image."""

import urllib.request

import pytest
from engine import (
    COMPOSE, HERE, IMAGE, extended, live_addresses, logs, output, run, select, wait_ready, wait_until,
)

INIT = f"--volume={HERE / 'fixtures/init'}:/docker-entrypoint-initdb.d:ro"
RUNS = "SELECT count FROM shop.runs"
LOCATION = "SELECT data_center, rack FROM system.local"


def exit_code(container):
    return int(run("docker", "wait", container))


@pytest.mark.parametrize("recreate", [pytest.param(False, id="once"), pytest.param(True, id="twice", marks=extended)])
def test_compose_file_for_cassandra(recreate):
    def compose(*arguments):
        return run(*COMPOSE, "-p", "helenus-drop-in", "-f", HERE / "fixtures/cassandra-compose.yml", *arguments)

    try:
        compose("up", "-d")
        schema = compose("ps", "-a", "-q", "schema").strip()
        assert exit_code(schema) == 0, logs(schema)
        node = compose("ps", "-q", "cassandra2").strip()
        assert len(live_addresses(node)) == 3
        assert select(node, LOCATION) == ["east,b"]
        assert "Cluster: Shop Cluster" in run("docker", "exec", node, "cqlsh", "-e", "DESCRIBE CLUSTER")
        assert "ignoring MAX_HEAP_SIZE" in logs(node)
        assert select(node, RUNS, "--consistency-level", "ALL") == ["1"]
        if not recreate:
            return

        host_ids = {name: select(compose("ps", "-q", name).strip(), "SELECT host_id FROM system.local")
                    for name in ("cassandra1", "cassandra2")}
        compose("down")
        compose("up", "-d", "cassandra3")
        for name, host_id in host_ids.items():
            node = compose("ps", "-q", name).strip()
            assert select(node, "SELECT host_id FROM system.local") == host_id
        wait_until(lambda: len(live_addresses(node)) == 3, node)
        assert select(node, RUNS, "--consistency-level", "QUORUM") == ["1"]
    finally:
        compose("down", "-v", "--timeout", "5")


def test_single_node(containers, tmp_path):
    """Uses a bind mount that only root can access, and variables that Kubernetes defines."""
    tmp_path.chmod(0o700)
    options = [INIT, f"--volume={tmp_path}:/var/lib/cassandra", "--publish=127.0.0.1::9180"]
    environment = dict(HELENUS_SERVICE_HOST="10.0.0.1", CASSANDRA_START_RPC="true", CASSANDRA_DC="east")
    node = containers.start("db", *options, **environment, HELENUS_CQL_DIALECT="cassandra-5")
    wait_until(lambda: "Startup complete" in logs(node), node)
    for text in ("Starting listening for CQL clients", "HELENUS_SERVICE_HOST", "CASSANDRA_START_RPC"):
        assert text in logs(node)
    # As in Cassandra, the default snitch ignores CASSANDRA_DC.
    assert select(node, LOCATION) == ["datacenter1,rack1"]
    assert "cql.dialect" in output("docker", "exec", node, "sh", "-c", "cqlsh -e 'SELECT now()' 2>&1")
    assert run("docker", "exec", node, "stat", "-c", "%u", "/proc/1").strip() == "999"
    run("docker", "exec", node, "nodetool", "-u", "cassandra", "-pw", "cassandra", "-p", "7199", "info")
    with urllib.request.urlopen(f"http://{run('docker', 'port', node, '9180').strip()}/metrics") as response:
        assert b"helenus_" in response.read()
    run("docker", "stop", node)
    assert exit_code(node) == 0
    run("docker", "rm", "-v", node)

    wait_ready(containers.start("db", *options))
    client = ["docker", "run", "--rm", "--network", containers.network, "--env=CQLSH_HOST=db", IMAGE]
    assert run(*client, "cqlsh", "--output", "csv", "-e", RUNS).split() == ["count", "1"]


@pytest.mark.parametrize("path, directory, error", [
    ("/var/lib/helenus", "empty", "mount the volume there"),
    ("/var/lib/cassandra", "data/system_schema", "contains Cassandra's files"),
    ("/bitnami", "empty", "not /bitnami"),
])
def test_unusable_volume_stops_the_start(containers, tmp_path, path, directory, error):
    (tmp_path / directory).mkdir(parents=True)
    node = containers.start("db", f"--volume={tmp_path}:{path}")
    assert exit_code(node) == 1
    assert error in logs(node)


def test_bitnami_variables_require_a_login(containers):
    node = containers.start(
        "db", CASSANDRA_USER="root", CASSANDRA_PASSWORD="made up", CASSANDRA_PASSWORD_SEEDER="yes",
        CASSANDRA_ENDPOINT_SNITCH="GossipingPropertyFileSnitch", CASSANDRA_DATACENTER="east",
    )
    wait_ready(node)
    assert select(node, LOCATION, "-u", "root", "-p", "made up") == ["east,rack1"]
    assert "requires authentication" in output("docker", "exec", node, "sh", "-c", "cqlsh -e 'SHOW HOST' 2>&1")


def test_mounted_file_that_asks_for_protection_stops_the_start(containers, tmp_path):
    file = tmp_path / "cassandra.yaml"
    file.write_text("client_encryption_options:\n  enabled: true\n")
    file.chmod(0o644)
    node = containers.start("db", f"--volume={file}:/etc/cassandra/cassandra.yaml")
    assert exit_code(node) == 2
    assert "client_encryption_options.enabled in /etc/cassandra/cassandra.yaml" in logs(node)


def test_failed_init_script_stops_the_start_and_resumes(containers, tmp_path):
    tmp_path.chmod(0o755)
    for script in (HERE / "fixtures/init").iterdir():
        (tmp_path / script.name).write_text(script.read_text())
    increment = "UPDATE shop.runs SET count = count + 10 WHERE id = 0;"
    role = "CREATE ROLE IF NOT EXISTS app WITH LOGIN = true AND PASSWORD = 'app';"
    (tmp_path / "3-roles.cql").write_text(f"{role}\n\nGRANT SELECT ON shop.missing TO app;\n{increment}\n")
    node = containers.start(
        "db", f"--volume={tmp_path}:/docker-entrypoint-initdb.d",
        HELENUS_AUTH_AUTHENTICATOR="password", HELENUS_AUTH_SUPERUSER_PASSWORD="secret",
    )
    assert exit_code(node) == 1
    assert "/docker-entrypoint-initdb.d/3-roles.cql:3:" in logs(node)
    assert "Startup complete" not in logs(node)

    (tmp_path / "3-roles.cql").write_text(f"{role}\n\nGRANT SELECT ON shop.runs TO app;\n{increment}\n")
    run("docker", "start", node)
    wait_ready(node)
    assert select(node, RUNS, "-u", "app", "-p", "app") == ["11"]


@pytest.mark.parametrize("seeds", [
    pytest.param(["", "a", "a,b"], id="first-lists-none"),
    pytest.param(["a,b,c", "b,c,a", "c, a"], id="different-orders", marks=extended),
    pytest.param(["b,c", "a,c", "a,b"], id="only-the-others", marks=extended),
])
def test_nodes_form_one_cluster_and_run_init_scripts_once(containers, seeds):
    nodes = [containers.start(name, INIT, CASSANDRA_SEEDS=seeds) for name, seeds in zip("cba", seeds[::-1])]
    for node in nodes:
        wait_ready(node)
        assert select(node, RUNS) == ["1"]
    wait_until(lambda: len(live_addresses(nodes[0])) == 3, *nodes)
    assert sum("running init script" in logs(node) for node in nodes) == 1
    assert select(nodes[0], RUNS, "--consistency-level", "ALL") == ["1"]
