"""The pytest fixtures. Each test gets its own node, so tests share no schema, data or roles."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

from . import Server, Settings, start

if TYPE_CHECKING:
    from cassandra.cluster import Session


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
