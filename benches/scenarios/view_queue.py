"""Builds a view on five nodes of which one is down, and then uses it as a queue.

A worker adds jobs, polls the view for them and finishes them, as fast as it can. Every poll is
verified. In the end the node returns, and the view is compared with its table at ALL. Needs Linux.
"""

import argparse
import statistics
import time

from harness import report, systems
from harness.common import IN_FLIGHT, BenchmarkError, add_binary_option, progress, wait_until
from harness.pipeline import Session, first_column, int_value, query, succeeds
from scenarios import quorum

NODES = 5
SCHEMA = [
    "CREATE KEYSPACE queue WITH replication = {'class': 'SimpleStrategy', 'replication_factor': 3}",
    "CREATE TABLE queue.jobs (id int PRIMARY KEY, status int)",
]
VIEW = (
    "CREATE MATERIALIZED VIEW queue.by_status AS SELECT * FROM queue.jobs "
    "WHERE status IS NOT NULL AND id IS NOT NULL PRIMARY KEY (status, id)"
)
PENDING, DONE = 0, 1
JOBS_PER_POLL = 100
POLL = f"SELECT id FROM queue.by_status WHERE status = {PENDING} LIMIT {JOBS_PER_POLL}"
# The jobs are reported in this many parts, which shows whether the polls get slower.
PARTS = 5


class Worker:
    def __init__(self, cluster, session):
        self.cluster = cluster
        self.session = session
        self.update = session.prepare("UPDATE queue.jobs SET status = ? WHERE id = ?", "QUORUM")
        self.pointers_read = [0] * (NODES - 1)

    def set_status(self, ids, status):
        ids = iter(ids)

        def client():
            for job in ids:
                yield self.update(int_value(status), int_value(job))

        errors = self.session.run([client() for _ in range(IN_FLIGHT)]).errors
        if errors:
            raise BenchmarkError(f"writes failed: {dict(errors)}")

    def new_pointers_read(self, node):
        before = self.pointers_read[node]
        self.pointers_read[node] = self.cluster.metric(node, "helenus_view_pointers_read_total")
        return self.pointers_read[node] - before

    def run_jobs(self, ids):
        """Returns a row of the results. The polls rotate over the live nodes."""
        for node in range(NODES - 1):
            self.new_pointers_read(node)
        pointers, millis, started = [], [], time.monotonic()
        for index, first in enumerate(ids[::JOBS_PER_POLL]):
            jobs, node = range(first, first + JOBS_PER_POLL), index % (NODES - 1)
            self.set_status(jobs, PENDING)
            polled_at = time.monotonic()
            found = first_column(query(self.cluster.address(node), POLL, "QUORUM"))
            millis.append((time.monotonic() - polled_at) * 1000)
            if found != list(jobs):
                raise BenchmarkError(f"a poll returned {found} instead of {jobs}")
            pointers.append(self.new_pointers_read(node))
            self.set_status(jobs, DONE)
        rate = len(ids) / (time.monotonic() - started)
        spreads = [f"{statistics.median(each):,.0f} ({max(each):,.0f})" for each in (pointers, millis)]
        return [f"{rate:,.0f}", *spreads]


def check_ids(cluster, rows, consistency):
    """Checks that the table and the view have exactly the ids below `rows`."""
    expected = b"".join(int_value(number, size) for number, size in [(rows, 8), (0, 4), (rows - 1, 4)])
    for source in ("jobs", f"by_status WHERE status = {DONE}"):
        cql = f"SELECT count(*), min(id), max(id) FROM queue.{source}"
        if not query(cluster.address(0), cql, consistency).endswith(expected):
            raise BenchmarkError(f"{source} does not have {rows:,} rows at {consistency}")


class Results:
    def __init__(self, options, build_seconds):
        self.caption = f"A view of {options.rows:,} rows was readable after {build_seconds:.1f} s."
        self.rows = [["Jobs so far", "Jobs/s", "Pointers per poll, median (max)", "ms, median (max)"]]

    def table(self):
        return f"{self.caption}\n\n{report.markdown_table(self.rows)}"


def measure(options, clusters):
    [cluster] = clusters
    live, victim = cluster.addresses[:-1], NODES - 1
    for statement in SCHEMA:
        query(live[0], statement, "ONE")
    cluster.wait_for("SELECT id FROM queue.jobs WHERE id = -1")
    with Session(live) as session:
        worker = Worker(cluster, session)
        worker.set_status(range(options.rows), DONE)
        cluster.members[victim].process.kill()
        started = time.monotonic()
        query(live[0], VIEW, "ONE")
        wait_until(lambda: all(succeeds(address, POLL, "QUORUM") for address in live), "the build")
        results = Results(options, time.monotonic() - started)
        check_ids(cluster, options.rows, "QUORUM")
        size = options.jobs // PARTS
        for done in range(size, options.jobs + 1, size):
            row = worker.run_jobs(range(options.rows + done - size, options.rows + done))
            results.rows.append([f"{done:,}", *row])
            progress(" | ".join(results.rows[-1]))
    cluster.members[victim].process.wait()
    cluster.pids[victim] = cluster.launch(victim)
    cluster.wait_for(systems.ALL_REPLICAS_QUERY)
    wait_until(lambda: cluster.metric(0, "helenus_view_refills_pending") == 0, "the refill")
    check_ids(cluster, options.rows + options.jobs, "ALL")
    return results


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.set_defaults(benchmark="view_queue", caches_data=False, system="helenus")
    add_binary_option(parser)
    parser.add_argument("--rows", type=int, default=100_000, help="default: %(default)s")
    parser.add_argument("--jobs", type=int, default=100_000, help="default: %(default)s")
    options = parser.parse_args()
    if options.rows < 1 or options.jobs < 1 or options.jobs % (PARTS * JOBS_PER_POLL):
        parser.error(f"--rows must be positive, and --jobs a multiple of {PARTS * JOBS_PER_POLL}")
    systems.run_benchmark(options, lambda _: [quorum.Helenus(options, 246, 0, NODES)], None, measure)
