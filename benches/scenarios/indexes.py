"""Compares two storage-attached indexes on one node of Helenus and of Apache Cassandra.

The write rounds load the table, and each ends with a flush. Their CPU time includes flushes and
compactions. The rows of every response are verified. Needs Linux; Cassandra needs Java 17 and
Maven.
"""

import functools
import random

from harness import indexed
from harness.common import IN_FLIGHT, BenchmarkError, alternate
from harness.pipeline import first_column, int_value, query, value
from harness.systems import run_benchmark

SCHEMA = [
    "CREATE TABLE bench.orders (id int PRIMARY KEY, account text, created timestamp, details blob)",
    "CREATE INDEX ON bench.orders (account) USING 'sai'",
    "CREATE INDEX ON bench.orders (created) USING 'sai'",
]
INSERT = "INSERT INTO bench.orders (id, account, created, details) VALUES (?, ?, ?, ?)"
SELECT = "SELECT id, details FROM bench.orders WHERE "
ACCOUNT_ROWS, RANGE_ROWS, DETAILS_BYTES = 10, 100, 100
# Multiplying by this prime permutes the ids, so the matches of a query are in many SSTables.
PRIME = 2_654_435_761
WRITE = "Write"


def account(row):
    return value(b"%016x" % (row // ACCOUNT_ROWS * 0x9E37_79B9_7F4A_7C15 % 2**64))


def created(row):
    """Rows are one second apart on average, in the order of their ids."""
    return int_value(1_700_000_000_000 + row * 1000 + row * PRIME % 997, 8)


# Title: the condition, the rows that it matches, and its values given the first of these rows.
QUERIES = {
    f"Equality, {ACCOUNT_ROWS} rows": ("account = ?", ACCOUNT_ROWS, account),
    f"Range, {RANGE_ROWS} rows": (
        "created >= ? AND created < ?", RANGE_ROWS,
        lambda first: created(first) + created(first + RANGE_ROWS),
    ),
}


def write(cluster, positions):
    rows = (
        int_value(row) + account(row) + created(row) + value(random.randbytes(DETAILS_BYTES))
        for row in (position * PRIME % cluster.rows for position in positions)
    )
    return indexed.insert_and_flush(cluster, INSERT, rows, IN_FLIGHT)


def warm_up_writes(cluster, seconds):
    write(cluster, (position for position, _ in enumerate(indexed.until(seconds))))
    query(cluster.addresses[0], "TRUNCATE bench.orders", "ALL")


def search(title, cluster, seconds, seed=-1):
    condition, matches, values = QUERIES[title]
    generator, running = random.Random(f"{title}{seed}"), indexed.until(seconds)

    def client(statement):
        for _ in running:
            first = generator.randrange(cluster.rows // matches) * matches
            result = yield statement(values(first))
            if result and sorted(first_column(result)) != [*range(first, first + matches)]:
                raise BenchmarkError(f"{title} from row {first} returned {first_column(result)}")

    return indexed.execute(cluster, SELECT + condition, client, IN_FLIGHT)


class Results(indexed.Results):
    def targets(self):
        for title in (WRITE, *QUERIES):
            yield self.ratio(f"{title}, {indexed.CPU}", "at most", 1 / 3)
        for label in (indexed.INDEX_SIZE, indexed.TOTAL_SIZE):
            yield self.ratio(label, "at most", 1)


def create_schema(_options, cluster):
    for statement in SCHEMA:
        query(cluster.addresses[0], statement, "ONE")


def measure(options, clusters):
    results = Results(options, (
        f"{options.rows:,} rows with a text index and a timestamp index, {IN_FLIGHT} requests "
        f"in flight, {options.seconds:g} s per round of queries."
    ))
    indexed.warm_up(options, clusters, WRITE, warm_up_writes)
    for index, cluster in alternate(clusters, options.rounds):
        positions = range(index, options.rows, options.rounds)
        results.add(cluster.title, indexed.measure(cluster, WRITE, lambda: write(cluster, positions)))
    for title in QUERIES:
        indexed.warm_up(options, clusters, title, functools.partial(search, title))
        for index, cluster in alternate(clusters, options.rounds):
            action = functools.partial(search, title, cluster, options.seconds, seed=index)
            results.add(cluster.title, indexed.measure(cluster, title, action))
    for cluster in clusters:
        results.add_footprint(cluster)
    return results


def main():
    arguments = indexed.parse_options("indexes", __doc__, rows=3_000_000, min_rows=RANGE_ROWS)
    run_benchmark(arguments, indexed.create_clusters, create_schema, measure)
