"""Single nodes, load and results for `indexes` and `vectors`."""

import time

from harness import report, systems
from harness.common import MIB, BenchmarkError, progress
from harness.pipeline import Session
from harness.systems import option_parser

CPU, RATE = "µs CPU", "requests/s"
INDEX_SIZE, TOTAL_SIZE = "Index files, MiB", "Index files and SSTables, MiB"


class Cassandra(systems.Cassandra):
    index_pattern = "data/bench/*/*-SAI+*.db"

    def total_bytes(self):
        return self.sstable_bytes(0)


class Helenus(systems.Helenus):
    index_pattern = "engine/tables/*/index/*"

    def total_bytes(self):
        return self.sstable_bytes(0) + self.file_bytes(0, self.index_pattern)


class Results(report.Results):
    topology = "one node and the client"

    def __init__(self, options, caption):
        settings = ", ".join(options.set) or "the default, durable commit log"
        caption += f"\nHelenus runs with {settings}. Cassandra syncs its commit log periodically."
        super().__init__(options, caption)

    def ratio(self, label, relation, bound):
        """Returns a target for Helenus relative to Cassandra."""
        medians = self.median("Helenus", label), self.median("Cassandra", label)
        return f"{label} ÷ Cassandra", *medians, relation, bound

    def add_footprint(self, cluster):
        index_bytes = cluster.file_bytes(0, cluster.index_pattern)
        if not index_bytes:
            raise BenchmarkError(f"{cluster.title} has no files {cluster.index_pattern}")
        self.add(cluster.title, once=True, measurements={
            INDEX_SIZE: index_bytes / MIB,
            TOTAL_SIZE: cluster.total_bytes() / MIB,
            "Peak RSS, MiB": cluster.peak_rss_mib,
        })


def execute(cluster, cql, client, in_flight):
    """Runs `in_flight` instances of `client(statement)`. Any error fails the benchmark."""
    with Session(cluster.addresses) as session:
        statement = session.prepare(cql, "ONE")
        stats = session.run([client(statement) for _ in range(in_flight)])
    if stats.errors:
        raise BenchmarkError(f"requests to {cluster.title} failed: {dict(stats.errors)}")
    return stats


def insert_and_flush(cluster, cql, rows, in_flight):
    """Writes the encoded `rows`, an iterator, and flushes them."""

    def client(statement):
        for row in rows:
            yield statement(row)

    stats = execute(cluster, cql, client, in_flight)
    cluster.admin(0, "flush")
    return stats


def measure(cluster, title, action):
    """Returns the rate of `action`'s requests, and their CPU cost until the node is idle again."""
    with cluster.running():
        cpu_before = cluster.cpu_seconds()
        stats = action()
    requests = len(stats.latencies)
    return {
        f"{title}, {CPU}": (cluster.cpu_seconds() - cpu_before) / requests * 1e6,
        f"{title}, {RATE}": requests / stats.seconds,
    }


def until(seconds):
    """Yields until `seconds` after the first request for an item."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        yield


def warm_up(options, clusters, title, action):
    """Calls `action(cluster, seconds)`, for longer if the server has a JIT compiler."""
    for cluster in clusters:
        progress(f"{title}: warm-up, {cluster.title}")
        with cluster.running():
            action(cluster, options.warm_up if cluster.system == "cassandra" else 1)


def create_clusters(options):
    return [
        Cassandra(options, 180, options.rows, size=1),
        Helenus(options, 181, options.rows, size=1, settings=options.set),
    ]


def parse_options(benchmark, description, rows, min_rows):
    parser = option_parser(benchmark, description, caches_data=False)
    add = parser.add_argument
    add("--rows", type=int, default=rows, help="default: %(default)s")
    add("--seconds", type=float, default=5, help="per round of queries (default: %(default)s)")
    add("--warm-up", type=float, default=20, metavar="SECONDS",
        help="per workload, for Cassandra (default: %(default)s)")
    add("--set", action="append", default=[], metavar="KEY=VALUE", help="a setting of Helenus")
    options = parser.parse_args()
    if options.rows < min_rows or options.seconds <= 0 or options.warm_up <= 0:
        parser.error(f"--rows must be at least {min_rows}, and the durations positive")
    return options
