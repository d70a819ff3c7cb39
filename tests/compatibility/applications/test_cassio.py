"""A cassio vector table, as LangChain and LlamaIndex use it, at RF 3."""

import math
import os
from unittest import mock

import pytest
from cassandra import ConsistencyLevel
from cassandra.cluster import EXEC_PROFILE_DEFAULT
from cassio.table import MetadataVectorCassandraTable
from cassio.table.cql import STANDARD_ANALYZER

# Analyzers are an extension of Astra.
HAS_ANALYZERS = os.environ.get("HELENUS_CQL_DIALECT") != "cassandra-5"


def direction(degrees):
    return [math.cos(math.radians(degrees)), math.sin(math.radians(degrees)), 0.0]


def put(table, row, degrees):
    metadata = {"parity": "odd" if row % 2 else "even", "decade": str(row // 10)}
    vector = direction(degrees)
    table.put(row_id=str(row), body_blob=f"text {row}", vector=vector, metadata=metadata)


def nearest(table, degrees, count, words=(), **metadata):
    """Searches at ONE, the highest consistency level that ANN queries support."""
    profile = table.session.get_execution_profile(EXEC_PROFILE_DEFAULT)
    search = {"body_search": words} if words else {}
    with mock.patch.object(profile, "consistency_level", ConsistencyLevel.ONE):
        rows = table.ann_search(direction(degrees), count, metadata=metadata, **search)
    return [int(row["row_id"]) for row in rows]


@pytest.fixture(params=["memtable", "sstable"])
def table(request, nodes, create_keyspace):
    """Rows 0 to 99. The vector of row N points N degrees from the first axis."""
    create_keyspace(request.param)
    session = nodes.session()
    session.get_execution_profile(EXEC_PROFILE_DEFAULT).consistency_level = ConsistencyLevel.ALL
    with session.cluster:
        table = MetadataVectorCassandraTable(
            session=session, keyspace=request.param, table="documents", vector_dimension=3,
            body_index_options=[STANDARD_ANALYZER] if HAS_ANALYZERS else None,
        )
        for row in range(100):
            put(table, row, row)
        for member in nodes.members if request.param == "sstable" else []:
            member.command("flush")
        yield table


def test_search_with_metadata_filters(table):
    assert nearest(table, 40.2, 4) == [40, 41, 39, 42]
    assert nearest(table, 40.2, 3, parity="odd") == [41, 39, 43]
    assert nearest(table, 40.2, 9, parity="odd", decade="7") == [71, 73, 75, 77, 79]
    assert nearest(table, 40.2, 3, parity="neither") == []
    if HAS_ANALYZERS:
        assert nearest(table, 40.2, 2, words="TEXT") == [40, 41]
        assert nearest(table, 40.2, 2, words=["text", "7"], parity="odd") == [7]
    entries = table.find_entries(n=100, metadata={"parity": "even", "decade": "2"})
    assert sorted(row["body_blob"] for row in entries) == [f"text {n}" for n in range(20, 30, 2)]

    table.delete(row_id="40")
    put(table, 41, 170)
    put(table, 99, 40.3)
    assert nearest(table, 40.2, 3) == [99, 39, 42]
    assert table.find_and_delete_entries(metadata={"decade": "3"}) == 10
    assert nearest(table, 40.2, 3, parity="odd") == [99, 43, 45]
