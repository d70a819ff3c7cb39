"""Compares vector search on one node of Helenus and of Apache Cassandra.

A build loads an empty, indexed table and flushes it, and lasts until the node is idle. It runs
once, since it takes Cassandra minutes. The first run computes the sentence embeddings (see
embeddings.py), which takes several minutes more. Needs Linux and Maven; Cassandra needs Java 17.
"""

import array
import functools
import itertools
import json
import statistics
import subprocess
import time

from harness import indexed
from harness.common import (
    CACHE, WORKLOAD_DIR, BenchmarkError, alternate, progress, virtual_environment,
)
from harness.pipeline import first_column, int_value, query, value
from harness.systems import run_benchmark

DIMENSIONS, LIMIT, IN_FLIGHT = 384, 10, 16
SCHEMA = [
    "DROP TABLE IF EXISTS bench.sentences",
    "CREATE TABLE bench.sentences "
    f"(id int PRIMARY KEY, modulo_2 int, modulo_100 int, embedding vector<float, {DIMENSIONS}>)",
    "CREATE INDEX ON bench.sentences (modulo_2) USING 'sai'",
    "CREATE INDEX ON bench.sentences (modulo_100) USING 'sai'",
    "CREATE INDEX ON bench.sentences (embedding) USING 'sai' "
    "WITH OPTIONS = {'similarity_function': 'cosine'}",
]
INSERT = "INSERT INTO bench.sentences (id, modulo_2, modulo_100, embedding) VALUES (?, ?, ?, ?)"
SELECT = "SELECT id FROM bench.sentences {} ORDER BY embedding ANN OF ? LIMIT {}"
# Title: the filter, and the number that divides the ids of its rows.
FILTERS = {
    "No filter": ("", 1),
    "50% filter": ("WHERE modulo_2 = 0", 2),
    "1% filter": ("WHERE modulo_100 = 0", 100),
}
RECALL = f"recall@{LIMIT}"


def read_vectors(path):
    """Returns the vectors in a file of little-endian floats as encoded CQL values."""
    floats = array.array("f", path.read_bytes())
    floats.byteswap()
    starts = range(0, len(floats), DIMENSIONS)
    return [value(floats[start:start + DIMENSIONS].tobytes()) for start in starts]


class DataSet:
    def __init__(self, rows):
        directory = CACHE / f"embeddings-{rows}"
        if not (directory / "neighbors.json").exists():
            progress(f"computing embeddings into {directory}")
            script = WORKLOAD_DIR / "embeddings/embeddings.py"
            venv = virtual_environment("vectors-venv", script.with_name("requirements.txt"))
            subprocess.check_call([f"{venv}/bin/python", script, directory, str(rows)])
        self.base = read_vectors(directory / "base.f32")
        self.queries = read_vectors(directory / "queries.f32")
        self.neighbors = json.loads((directory / "neighbors.json").read_text())

    def build(self, cluster, seconds=float("inf")):
        """Recreates the table, loads it for at most `seconds`, and returns the measurements."""
        for statement in SCHEMA:
            query(cluster.addresses[0], statement, "ONE")
        cluster.wait_until_idle()
        rows = (
            int_value(row) + int_value(row % 2) + int_value(row % 100) + vector
            for (row, vector), _ in zip(enumerate(self.base), indexed.until(seconds))
        )
        start, cpu_before = time.monotonic(), cluster.cpu_seconds()
        indexed.insert_and_flush(cluster, INSERT, rows, IN_FLIGHT)
        cluster.wait_until_idle()
        return {
            "Build, s": time.monotonic() - start,
            "Build, s CPU": cluster.cpu_seconds() - cpu_before,
        }

    def search(self, title, recalls, cluster, seconds):
        """Repeats the queries for `seconds`, and stores the recall of each in `recalls`."""
        condition, stride = FILTERS[title]
        neighbors = self.neighbors[str(stride)]
        queries = zip(itertools.cycle(enumerate(self.queries)), indexed.until(seconds))

        def client(statement):
            for (number, vector), _ in queries:
                if result := (yield statement(vector)):
                    found = first_column(result)
                    if len(found) > LIMIT or any(row % stride for row in found):
                        raise BenchmarkError(f"{title}: query {number} returned {found}")
                    recalls[number] = len({*found} & {*neighbors[number]}) / LIMIT

        return indexed.execute(cluster, SELECT.format(condition, LIMIT), client, IN_FLIGHT)


class Results(indexed.Results):
    def targets(self):
        for title in FILTERS:
            label = f"{title}, {RECALL}"
            yield label, self.median("Helenus", label), 1, "at least", 0.95
            yield self.ratio(f"{title}, {indexed.RATE}", "at least", 2)


def measure(options, clusters):
    data = DataSet(options.rows)
    results = Results(options, (
        f"{options.rows:,} embeddings of {DIMENSIONS} dimensions, {len(data.queries):,} queries, "
        f"{IN_FLIGHT} requests in flight, {options.seconds:g} s per round of queries."
    ))
    indexed.warm_up(options, clusters, "Build", data.build)
    for cluster in clusters:
        with cluster.running():
            results.add(cluster.title, data.build(cluster), once=True)
    for title in FILTERS:
        indexed.warm_up(options, clusters, title, functools.partial(data.search, title, {}))
        for _, cluster in alternate(clusters, options.rounds):
            recalls = {}
            action = functools.partial(data.search, title, recalls, cluster, options.seconds)
            results.add(cluster.title, indexed.measure(cluster, title, action))
            results.add(cluster.title, {f"{title}, {RECALL}": statistics.mean(recalls.values())})
    for cluster in clusters:
        results.add_footprint(cluster)
    return results


def main():
    arguments = indexed.parse_options("vectors", __doc__, rows=50_000, min_rows=100 * LIMIT)
    run_benchmark(arguments, indexed.create_clusters, None, measure)
