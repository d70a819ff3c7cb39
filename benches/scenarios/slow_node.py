"""Measures QUORUM latency with one slow disk or link, for Apache Cassandra and Helenus alternately.

Needs root, loop devices, iptables with NFQUEUE, the blkio controller of cgroup v1, Java 17 and
Maven. docs/performance.md describes the method.
"""

import collections
import contextlib
import math
import os
import random
import select
import sys
import time
from pathlib import Path

from harness import faults, report, systems
from harness.common import ROOT, BenchmarkError, alternate, build_helenus, progress, rotated
from harness.pipeline import ERROR, EXECUTE, HEADER, INT, Session, int_value, value
from harness.saturate import STREAMS
from harness.systems import CASSANDRA, NODES, option_parser, run_benchmark

SLOW_NODE = NODES - 1
SLOWDOWN = 100
MAX_P99_RATIO = 3
SETTLE_SECONDS = 5
# Longer than the request timeouts of both servers.
DRAIN_SECONDS = 15
ROWS = 20_000
KEY_BYTES, VALUE_BYTES, COLUMNS = 10, 34, 5
INSERT = "INSERT INTO bench.key_value (k, a, b, c, d, e) VALUES (?, ?, ?, ?, ?, ?)"
SELECT = "SELECT a, b, c, d, e FROM bench.key_value WHERE k = ?"
RESULT_BYTES = {"read": 16 + COLUMNS * (4 + VALUE_BYTES), "write": 4}
OPERATIONS = list(RESULT_BYTES)
HEALTHY, SLOW_DISK, SLOW_LINK = "Healthy", "Slow disk", "Slow link"


class Cluster(systems.Cluster):
    """Each node has its own disk and link, and the default timeouts and hint settings."""

    raises_timeouts = False
    tuning = []

    def __init__(self, options, first_host, settings):
        super().__init__(options, first_host, ROWS, settings=settings)
        self.data = Path(os.environ[faults.SANDBOX_VARIABLE]) / self.name
        self.coordinators = self.addresses[:SLOW_NODE]
        self.disks = {}
        self.links = {}

    def address(self, node):
        return f"{faults.SUBNET}.{self.first_host + node}"

    def directory(self, node):
        return self.disks[node].mount_point / "data"

    def launch(self, node):
        self.disks[node] = faults.Disk(self.data / f"disk{node}")
        self.links[node] = faults.Link(self.address(node), self.data / f"network{node}")
        self.wrapper = self.links[node].enter
        return super().launch(node)


class Cassandra(Cluster, systems.Cassandra):
    pass


class Helenus(Cluster, systems.Helenus):
    pass


class Results(report.Results):
    def targets(self):
        for fault in (SLOW_DISK, SLOW_LINK):
            for operation in OPERATIONS:
                slowed = self.median("Helenus", f"{fault}: {operation} p99, ms")
                healthy = self.median("Helenus", f"{HEALTHY}: {operation} p99, ms")
                name = f"{fault}: {operation} p99 ÷ healthy"
                yield name, slowed, healthy, "at most", MAX_P99_RATIO


def prepare_requests(session, consistency):
    """Returns, by operation, a function from a row number to a request."""
    select_statement = session.prepare(SELECT, consistency)
    insert_statement = session.prepare(INSERT, consistency)

    def read(row):
        return select_statement(int_value(row, KEY_BYTES))

    def write(row):
        columns = [value(random.randbytes(VALUE_BYTES)) for _ in range(COLUMNS)]
        return insert_statement(int_value(row, KEY_BYTES), *columns)

    return {"read": read, "write": write}


def load(options, cluster):
    """Writes every row to all replicas, then warms up with both operations."""
    progress(f"{cluster.title}: loading and warm-up")
    rows = iter(range(ROWS))
    seconds = options.warm_up if cluster.system == "cassandra" else 1
    deadline = time.monotonic() + seconds
    with Session(cluster.coordinators) as session:
        write = prepare_requests(session, "ALL")["write"]
        requests = prepare_requests(session, "QUORUM")

        def client():
            for row in rows:
                # A cold JVM may time out.
                if not (yield write(row)) and not (yield write(row)):
                    raise BenchmarkError(f"{cluster.title} failed twice to write a row")
                yield requests["read"](row)
            while time.monotonic() < deadline:
                for request in requests.values():
                    yield request(random.randrange(ROWS))

        session.run([client() for _ in range(32)])


def offer_load(session, requests, rate, seconds):
    """Sends at a fixed rate. Returns the latencies by operation, and the failures by cause.

    A latency starts when its request is due, and is recorded for failed requests too. Latencies
    exclude the first `SETTLE_SECONDS`; failures include them.
    """
    connections = {each.socket: each for each in session.connections}
    latencies = {operation: [] for operation in OPERATIONS}
    failures = collections.Counter()
    free_streams = list(range(STREAMS))
    pending = {}
    start = time.monotonic()

    def complete(stream):
        operation, due = pending.pop(stream)
        free_streams.append(stream)
        if due >= start + SETTLE_SECONDS:
            latencies[operation].append(time.monotonic() - due)
        return operation

    def receive(timeout):
        readable, _, _ = select.select(connections, [], [], timeout)
        for each in readable:
            for stream, opcode, body in connections[each].receive():
                operation = complete(stream)
                if opcode == ERROR:
                    failures[f"{operation} error {INT.unpack_from(body)[0]:#06x}"] += 1
                elif len(body) != RESULT_BYTES[operation]:
                    raise BenchmarkError(f"unexpected result of a {operation}: {body!r}")

    for index in range(rate * (SETTLE_SECONDS + seconds)):
        due = start + index / rate
        operation = random.choice(OPERATIONS)
        body = requests[operation](random.randrange(ROWS))
        while (remaining := due - time.monotonic()) > 0:
            receive(remaining)
        stream = free_streams.pop()
        pending[stream] = operation, due
        connection = random.choice(session.connections)
        connection.socket.sendall(HEADER.pack(4, 0, stream, EXECUTE, len(body)) + body)
    deadline = time.monotonic() + DRAIN_SECONDS
    while pending and (remaining := deadline - time.monotonic()) > 0:
        receive(remaining)
    for stream in list(pending):
        operation = complete(stream)
        failures[f"{operation} unanswered"] += 1
    return latencies, failures


def measure_load(options, cluster, fault):
    with Session(cluster.coordinators) as session:
        requests = prepare_requests(session, "QUORUM")
        with fault:
            start = time.monotonic()
            server_start = cluster.cpu_seconds()
            client_start = time.process_time()
            latencies, failures = offer_load(session, requests, options.rate, options.seconds)
            elapsed = time.monotonic() - start
    if failures:
        progress(f"  failures: {dict(failures)}")
    values = {}
    for operation, samples in latencies.items():
        samples.sort()
        values[f"{operation} p99, ms"] = samples[math.ceil(len(samples) * 0.99) - 1] * 1000
    values["failed requests"] = sum(failures.values())
    values["server cores"] = (cluster.cpu_seconds() - server_start) / elapsed
    values["client and injector cores"] = (time.process_time() - client_start) / elapsed
    return values


def calibrate_disk(cluster):
    """Lowers the IOPS limit until fsync is slow enough. Returns the fault and its measurements."""
    disk = cluster.disks[SLOW_NODE]
    healthy_ms = disk.fsync_ms()
    # A write and its sync count as about three operations.
    iops = 3 * 1000 / (healthy_ms * SLOWDOWN)
    while iops := int(iops * 0.8):
        with disk.slowed(iops):
            slowed_ms = disk.fsync_ms()
        if slowed_ms >= healthy_ms * SLOWDOWN:
            return disk.slowed(iops), slowdown("fsync", healthy_ms, slowed_ms)
    raise BenchmarkError(f"cannot slow an fsync of {healthy_ms:.3g} ms {SLOWDOWN} times")


def calibrate_link(options, cluster):
    link = cluster.links[SLOW_NODE]
    healthy_ms = link.round_trip_ms()
    delay_ms = max(options.min_round_trip, healthy_ms * SLOWDOWN)
    with link.slowed(delay_ms):
        slowed_ms = link.round_trip_ms()
    if slowed_ms < healthy_ms * SLOWDOWN:
        raise BenchmarkError(f"the round trip rose only to {slowed_ms:.3g} ms")
    return link.slowed(delay_ms), slowdown("round trip", healthy_ms, slowed_ms)


def slowdown(probe, healthy_ms, slowed_ms):
    return {
        f"healthy {probe}, ms": healthy_ms,
        f"slowed {probe}, ms": slowed_ms,
        f"{probe} ÷ healthy": slowed_ms / healthy_ms,
    }


def measure(options, clusters):
    results = Results(options, (
        f"A 50/50 mix of {options.rate:,} requests/s on {ROWS:,} rows at QUORUM through the two "
        f"healthy nodes, for {options.seconds} s from {SETTLE_SECONDS} s after the fault. Hints "
        "are enabled, and writes are synced before they are acknowledged."
    ))
    for round_index, cluster in alternate(clusters, options.rounds):
        # The nodes are suspended, so that they neither disturb the probes nor notice them.
        conditions = {
            HEALTHY: (contextlib.nullcontext(), {}),
            SLOW_DISK: calibrate_disk(cluster),
            SLOW_LINK: calibrate_link(options, cluster),
        }
        with cluster.running():
            for name in rotated(list(conditions), round_index):
                fault, probes = conditions[name]
                cluster.wait_for(systems.ALL_REPLICAS_QUERY)
                cluster.wait_until_idle()
                values = measure_load(options, cluster, fault) | probes
                results.add(cluster.title, {f"{name}: {label}": values[label] for label in values})
    return results


def create_clusters(options):
    return [
        Cassandra(options, 10, ["commitlog_sync: batch", "commitlog_sync_period: 0ms"]),
        Helenus(options, 20, ["repair.enabled=false"]),
    ]


def main():
    parser = option_parser("slow_node", __doc__, caches_data=False)
    add = parser.add_argument
    add("--rate", type=int, default=300, help="requests per second (default: %(default)s)")
    add("--seconds", type=int, default=10, help="per measurement (default: %(default)s)")
    add("--warm-up", type=int, default=90, metavar="SECONDS",
        help="for Cassandra, including the load (default: %(default)s)")
    # A hundred round trips of a virtual link are shorter than a healthy p99, and prove nothing.
    add("--min-round-trip", type=float, default=20, metavar="MS",
        help="of the slow link (default: %(default)s, a hundred times that of a LAN)")
    options = parser.parse_args()
    if options.rate < 100 or options.seconds < 1:
        parser.error("--rate must be at least 100, and --seconds positive")
    if faults.SANDBOX_VARIABLE in os.environ:
        run_benchmark(options, create_clusters, load, measure)
        return
    if os.geteuid() != 0:
        parser.error("this benchmark needs root")
    # Builds and downloads come first, because the sandbox has no external network.
    command = [sys.executable, ROOT / "benches/run", "slow_node", *sys.argv[1:]]
    if options.system != "cassandra" and not options.binary:
        command += ["--binary", build_helenus()]
    if options.system != "helenus":
        faults.run(CASSANDRA, "fetch")
    sys.exit(faults.run_in_sandbox(command))
