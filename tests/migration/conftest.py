"""Fixtures: a Cassandra source, a Helenus target, and `helenus migrate` between them."""

import contextlib
import os
import pathlib
import subprocess

import pytest
from cassandra.cluster import Cluster
from cassandra.protocol import _ProtocolHandler
from launcher import Node, Subnet, free_port

BINARY = os.environ["BINARY_UNDER_TEST"]
ROWS = int(os.environ["MIGRATION_ROWS"])
CASSANDRA = pathlib.Path(__file__).parent.parent / "tools" / "cassandra"
SUBNET = Subnet()
SOURCE = SUBNET.address(1)
TARGET = SUBNET.address(2)


@contextlib.contextmanager
def connect(address):
    options = {"schema_metadata_enabled": False, "token_metadata_enabled": False}
    with Cluster([address], protocol_version=5, connect_timeout=30, control_connection_timeout=30, **options) as cluster:
        session = cluster.connect()
        session.default_timeout = 120
        # The compiled decoder fails on the null elements of WRITETIME and TTL lists.
        session.client_protocol_handler = _ProtocolHandler
        yield session


@pytest.fixture(scope="session")
def source(tmp_path_factory):
    directory = tmp_path_factory.mktemp("cassandra")
    # JMX listens on 127.0.0.1, outside the subnet.
    environment = {"JAVA_OPTIONS": f"-Dcassandra.jmx.local.port={free_port()}"}
    if ROWS < 100_000:
        environment["HEAP"] = "1G"
        # The optimizing compiler pays off only in the extended run.
        environment["JAVA_OPTIONS"] += " -XX:TieredStopAtLevel=1"
    settings = [f"{kind}_request_timeout: 60s" for kind in ("read", "range", "write", "counter_write")]
    settings += ["request_timeout: 60s", "native_transport_timeout: 60s"]
    try:
        start = [CASSANDRA, "start", directory, SOURCE, SOURCE, *settings]
        subprocess.run(start, env=os.environ | environment, check=True)
        with connect(SOURCE) as session:
            yield session
    finally:
        os.kill(int((directory / "pid").read_text()), 9)


@pytest.fixture(scope="session")
def target(tmp_path_factory):
    with Node(BINARY, tmp_path_factory.mktemp("helenus") / "data", TARGET), connect(TARGET) as session:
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
