"""The pytest fixtures. Each test gets its own node, so tests share no schema, data or roles."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

from . import Server, Settings, start

if TYPE_CHECKING:
    from cassandra.cluster import Session


def pytest_addoption(parser: pytest.Parser) -> None:
    description = "the CQL that Helenus accepts: helenus, cassandra-5 or scylladb"
    parser.addoption("--helenus-dialect", metavar="NAME", help=description)
    parser.addini("helenus_dialect", description)


def pytest_configure(config: pytest.Config) -> None:
    # The variable also reaches the nodes that a test starts by itself.
    if dialect := config.getoption("helenus_dialect") or config.getini("helenus_dialect"):
        os.environ["HELENUS_CQL_DIALECT"] = dialect


@pytest.fixture
def helenus_settings() -> Settings:
    """The settings of `helenus_server`. Override this fixture to change them."""
    return {}


@pytest.fixture
def helenus_server(helenus_settings: Settings) -> Iterator[Server]:
    """A Helenus node for this test alone, with `host`, `port` and `connect()`."""
    with start(helenus_settings) as server:
        yield server
    # pytest shows this if the test has failed.
    sys.stderr.write(server.log)


@pytest.fixture
def helenus_session(helenus_server: Server) -> Session:
    """A cassandra-driver session with `helenus_server`, in the keyspace `test`."""
    session = helenus_server.connect()
    session.execute(
        "CREATE KEYSPACE IF NOT EXISTS test "
        "WITH replication = {'class': 'NetworkTopologyStrategy', 'replication_factor': 1}"
    )
    session.set_keyspace("test")
    return session
