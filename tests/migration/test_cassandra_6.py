"""Moves a schema and its data from a real Cassandra 6."""

import pytest
from conftest import ROWS, SUBNET, connect, run_cassandra
from test_migration import REPLICATION, assert_same, execute, rows

pytestmark = pytest.mark.skipif(ROWS < 100_000, reason="needs --extended")

SOURCE_6 = SUBNET.address(9)


@pytest.fixture(scope="module")
def source_6(tmp_path_factory):
    directory = tmp_path_factory.mktemp("cassandra-6")
    with run_cassandra(directory, SOURCE_6, SOURCE_6, version="6.0-alpha2"), connect(SOURCE_6) as session:
        execute(session, f"""
            CREATE KEYSPACE six {REPLICATION};
            CREATE TYPE six.point (x int, y int);
            CREATE TABLE six.t (k int, c int, p frozen<point>, s set<text>, PRIMARY KEY (k, c));
            CREATE INDEX ON six.t (s) USING 'sai';
            INSERT INTO six.t (k, c, p, s) VALUES (1, 2, {{x: 3, y: 4}}, {{'a', 'b'}})""")
        yield session


def test_described_schema_loads_without_warnings(source_6, target):
    for *_, statement in rows(source_6, "DESCRIBE KEYSPACE six"):
        assert not target.execute(statement.replace("six", "six_copy")).response_future.warnings
    assert rows(target, "SELECT * FROM six_copy.t") == []


def test_whole_cluster_is_migrated_without_its_system_keyspaces(source_6, target, migrate):
    output = migrate(source=SOURCE_6)
    assert "system_" not in output
    migrate("--verify", source=SOURCE_6)
    assert_same(source_6, target, "SELECT k, c, p, s, WRITETIME(p) FROM six.t")
