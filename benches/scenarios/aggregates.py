"""Measures whole-table aggregates on one node, and their effect on the latency of point reads.

Alternates Helenus and Apache Cassandra, and checks every result against the loaded rows. Needs
Linux and an idle machine; Cassandra needs Java 17 and Maven. docs/performance.md describes the
method.
"""

import contextlib
import itertools
import json
import random
import time
from pathlib import Path

from harness import report, systems
from harness.common import BenchmarkError, alternate, progress, repeating
from harness.latte import Latte
from harness.pipeline import Session, int_value, query, value
from harness.systems import option_parser, run_benchmark

TABLE = (
    "CREATE TABLE bench.events (id bigint, at timestamp, status int, latency bigint, region text, "
    "PRIMARY KEY (id, at))"
)
INSERT = "INSERT INTO bench.events (id, at, status, latency, region) VALUES (?, {}, ?, ?, ?); "
COUNT, SUM = "`count(*)`", "Filtered sum"
QUERIES = {
    COUNT: "SELECT count(*) FROM bench.events",
    SUM: "SELECT sum(latency) FROM bench.events WHERE status = 500 ALLOW FILTERING",
}
RATE = "{}, million rows/s"
IDLE_P99, SCAN_P99 = "Point read, p99 ms", "Point read during a scan, p99 ms"

BATCH_ROWS = 100
LOADERS = 16
# Batches are random windows of this many rows, far more than a compression block holds.
DISTINCT_ROWS = 100_000
STATUSES = [200] * 8 + [404, 500]
REGIONS = [b"us-east", b"us-west", b"eu-central", b"ap-south"]


class KeptHelenus(systems.Helenus):
    """Loads its data directory only once, and leaves it in place."""

    def prepare(self, load):
        self.data = self.options.data_dir.resolve()
        marker = self.data / "loaded.json"
        shape = [self.rows, self.options.partition_rows]
        if not marker.exists():
            super().prepare(load)
            marker.write_text(json.dumps({"shape": shape, "expected": self.expected}))
            return
        loaded = json.loads(marker.read_text())
        if loaded["shape"] != shape:
            options = "--rows {} --partition-rows {}".format(*loaded["shape"])
            raise BenchmarkError(f"{self.data} was loaded with {options}")
        self.expected = loaded["expected"]
        self.pids = [self.launch(0)]

    def discard(self):
        self.kill()


def create_clusters(options):
    helenus = KeptHelenus if options.data_dir else systems.Helenus
    return [
        systems.Cassandra(options, 190, options.rows, size=1),
        helenus(options, 191, options.rows, size=1, settings=options.set),
    ]


def load(options, cluster):
    """Writes the same rows to every system, and sets the `expected` result of each query."""
    generator, width = random.Random(0), options.partition_rows
    events = [
        (generator.choice(STATUSES), int(generator.expovariate(1e-4)), generator.choice(REGIONS))
        for _ in range(DISTINCT_ROWS)
    ]
    encoded = [
        int_value(status) + int_value(latency, 8) + value(region)
        for status, latency, region in events
    ]
    sums = [0, *itertools.accumulate(latency * (status == 500) for status, latency, _ in events)]
    cluster.expected = {COUNT: options.rows, SUM: 0}
    batches = iter(range(options.rows // BATCH_ROWS))

    def loader(statement):
        for batch in batches:
            first = generator.randrange(DISTINCT_ROWS - BATCH_ROWS)
            cluster.expected[SUM] += sums[first + BATCH_ROWS] - sums[first]
            request = statement(*(
                int_value((batch * BATCH_ROWS + row) // width, 8).join(
                    [b"", *encoded[first + row:first + row + width]]
                )
                for row in range(0, BATCH_ROWS, width)
            ))
            if (yield request) is None:
                raise BenchmarkError(f"{cluster.title} failed a write")

    progress(f"{cluster.title}: loading {options.rows:,} rows")
    query(cluster.addresses[0], TABLE, "ONE")
    inserts = "".join(INSERT.format(row % width * 1000) for row in range(BATCH_ROWS))
    with Session(cluster.addresses * 2) as session:
        statement = session.prepare(f"BEGIN UNLOGGED BATCH {inserts}APPLY BATCH", "ONE")
        session.run([loader(statement) for _ in range(LOADERS)])
    progress(f"{cluster.title}: flushing and waiting for compactions")
    cluster.admin(0, "flush")


def aggregate(cluster, name):
    """Runs one of `QUERIES`, checks its result and returns its duration in seconds."""
    start = time.monotonic()
    response = query(cluster.addresses[0], QUERIES[name], "ONE")
    seconds = time.monotonic() - start
    result, expected = int.from_bytes(response[-8:], "big"), cluster.expected[name]
    if result != expected:
        raise BenchmarkError(f"{name} on {cluster.title} returned {result}, expected {expected}")
    return seconds


class Results(report.Results):
    topology = "one node and the client"

    def targets(self):
        for name in QUERIES:
            medians = (self.median(each, RATE.format(name)) for each in ("Helenus", "Cassandra"))
            yield f"{name}, rows/s ÷ Cassandra", *medians, "at least", 15
        medians = (self.median("Helenus", label) for label in (SCAN_P99, IDLE_P99))
        yield "Point read p99, during a scan ÷ without", *medians, "at most", 2


def measure(options, clusters):
    results = Results(options, (
        f"{options.rows:,} rows in partitions of {options.partition_rows}. The filter matches a "
        f"tenth of them. Point reads arrive at {options.rate:,}/s for {options.seconds} s,\n"
        f"alone or while {options.scans} client(s) repeat the filtered sum."
    ))
    latte = Latte(options.output, options.rows, options.rows // options.partition_rows)
    first_cycles = itertools.count(step=10**9)

    def read(cluster, seconds, *arguments):
        cycles = f"{seconds}s", next(first_cycles)
        return latte.run(cluster, "read_event", *cycles, *arguments)

    def read_alone(cluster):
        result = read(cluster, options.seconds, "--rate", options.rate)
        return {IDLE_P99: result["p99_ms"], "Point reads/s": result["rate"]}

    def read_during_scan(cluster):
        durations = []
        with contextlib.ExitStack() as scans:
            for _ in range(options.scans):
                scans.enter_context(
                    repeating(0, lambda: durations.append(aggregate(cluster, SUM)))
                )
            result = read(cluster, options.seconds, "--rate", options.rate)
        return {
            SCAN_P99: result["p99_ms"],
            "Point reads/s during a scan": result["rate"],
            RATE.format("That scan"): options.rows * len(durations) / sum(durations) / 1e6,
        }

    for cluster in clusters:
        progress(f"{cluster.title}: warming up")
        with cluster.running():
            for name in QUERIES:
                aggregate(cluster, name)
            read(cluster, min(cluster.warm_up_seconds("read"), 3 * options.seconds))
    for index, cluster in alternate(clusters, options.rounds):
        with cluster.running():
            for name in QUERIES:
                cpu_before = cluster.cpu_seconds()
                seconds = aggregate(cluster, name)
                cpu_seconds = cluster.cpu_seconds() - cpu_before
                results.add(cluster.title, {
                    RATE.format(name): options.rows / seconds / 1e6,
                    f"{name}, ns CPU per row": cpu_seconds / options.rows * 1e9,
                })
            for workload in [read_alone, read_during_scan][::-1 if index % 2 else 1]:
                results.add(cluster.title, workload(cluster))
    return results


def parse_options():
    parser = option_parser("aggregates", __doc__, caches_data=False)
    add = parser.add_argument
    add("--data-dir", type=Path, metavar="DIR",
        help="run Helenus alone on this directory, which is loaded on first use and kept")
    add("--set", action="append", default=[], metavar="KEY=VALUE", help="a setting of Helenus")
    add("--rows", type=int, default=10_000_000, help="default: %(default)s")
    add("--partition-rows", type=int, choices=[1, 10, 100], default=100,
        help="default: %(default)s")
    add("--rate", type=int, default=2000, help="point reads per second (default: %(default)s)")
    add("--seconds", type=int, default=5, help="per run of point reads (default: %(default)s)")
    add("--scans", type=int, default=1, help="concurrent scans (default: %(default)s)")
    options = parser.parse_args()
    if min(options.rows, options.rate, options.seconds, options.scans) < 1:
        parser.error("--rows, --rate, --seconds and --scans must be positive")
    if options.rows % BATCH_ROWS:
        parser.error(f"--rows must be a multiple of {BATCH_ROWS}")
    if options.data_dir:
        if options.system == "cassandra":
            parser.error("--data-dir runs only Helenus")
        options.system = "helenus"
    return options


def main():
    run_benchmark(parse_options(), create_clusters, load, measure)
