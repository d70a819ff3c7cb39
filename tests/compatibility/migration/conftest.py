"""Fixtures: a Cassandra source, a Helenus target, and `helenus migrate` between them."""

import contextlib
import os
import subprocess

import pytest
from cassandra.cluster import Cluster
from cassandra.protocol import _ProtocolHandler
from launcher import CassandraNode, Node, Subnet, free_port

BINARY = os.environ["BINARY_UNDER_TEST"]
ROWS = 1_000_000 if os.environ["EXTENDED"] else 5000
SUBNET = Subnet()
SOURCE = SUBNET.address(1)
TARGET = SUBNET.address(2)


@contextlib.contextmanager
def connect(address, **options):
    options |= {"schema_metadata_enabled": False, "token_metadata_enabled": False}
    with Cluster([address], protocol_version=5, connect_timeout=30, control_connection_timeout=30, **options) as cluster:
        session = cluster.connect()
        session.default_timeout = 120
        # The compiled decoder fails on the null elements of WRITETIME and TTL lists.
        session.client_protocol_handler = _ProtocolHandler
        yield session


@contextlib.contextmanager
def run_cassandra(directory, address, seed, *settings, is_small=True, version=None):
    """Runs a Cassandra node. The optimizing compiler and a large heap pay off only with much data."""
    # JMX listens on 127.0.0.1, outside the subnet.
    jmx_port = free_port()
    environment = {"JAVA_OPTIONS": f"-Dcassandra.jmx.local.port={jmx_port}"}
    if directory.joinpath("data").exists():
        # A restarted node gives up if no peer has reconnected to it within the ring delay.
        environment["JAVA_OPTIONS"] += " -Dcassandra.ring_delay_ms=60000"
    if version:
        environment["CASSANDRA_VERSION"] = version
    if is_small:
        environment["HEAP"] = "1G"
        environment["JAVA_OPTIONS"] += " -XX:TieredStopAtLevel=1"
    timeouts = [f"{kind}_request_timeout: 60s" for kind in ("read", "range", "write", "counter_write")]
    timeouts += ["request_timeout: 60s", "native_transport_timeout: 60s"]
    node = CassandraNode(directory, address, seed, [*timeouts, *settings], environment)
    try:
        node.start()
        (directory / "jmx_port").write_text(str(jmx_port))
        yield
    finally:
        node.kill()


@pytest.fixture(scope="session")
def source_directory(tmp_path_factory):
    directory = tmp_path_factory.mktemp("cassandra")
    with run_cassandra(directory, SOURCE, SOURCE, is_small=ROWS < 100_000):
        yield directory


@pytest.fixture(scope="session")
def source(source_directory):
    with connect(SOURCE) as session:
        yield session


@pytest.fixture(scope="session")
def target_node(tmp_path_factory):
    with Node(BINARY, tmp_path_factory.mktemp("helenus") / "data", TARGET) as node:
        yield node


@pytest.fixture(scope="session")
def target(target_node):
    with connect(TARGET) as session:
        yield session


class Migrate:
    """Runs `helenus migrate` with a checkpoint file of its own."""

    def __init__(self, directory):
        self.checkpoint = directory / "checkpoint.json"

    def command(self, *arguments, source=SOURCE, target=TARGET):
        hosts = ["--from", source, "--to", target]
        return [BINARY, "migrate", *hosts, "--checkpoint", self.checkpoint, *arguments]

    def __call__(self, *arguments, code=0, **hosts):
        """Asserts the exit code and returns the output."""
        command = self.command(*arguments, **hosts)
        result = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
        print(result.stdout)
        assert result.returncode == code, result.stdout
        return result.stdout


@pytest.fixture
def migrate(tmp_path, target):
    return Migrate(tmp_path)
