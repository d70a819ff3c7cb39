"""Measures lightweight transactions on three nodes at RF 3.

`speed` alternates Helenus and Apache Cassandra with Paxos v2, and takes under 12 minutes on 2
cores. `state` checks that the Paxos state of Helenus returns to a constant size after transactions
on distinct keys. Needs Linux; Cassandra needs Java 17 and Maven. docs/performance.md describes the
method.
"""

import concurrent.futures
import itertools
import math
import random
import time

from harness import report, systems
from harness.common import IN_FLIGHT, MIB, BenchmarkError, alternate, memory_mib, progress
from harness.pipeline import Session, is_applied, query, value
from harness.report import format_number, markdown_table
from harness.systems import NODES, option_parser, run_benchmark

# The row of key_value.rn. Conditions test column `a`, which only `increment` changes.
KEY_BYTES, VALUE_BYTES = 10, 34
INITIAL = random.Random(0).randbytes(VALUE_BYTES)
UPDATE = "UPDATE bench.key_value SET a = ?, b = ?, c = ?, d = ?, e = ? WHERE k = ?"
INSERT = "INSERT INTO bench.key_value (a, b, c, d, e, k) VALUES (?, ?, ?, ?, ?, ?) IF NOT EXISTS"
SELECT = "SELECT b, c, d, e, a FROM bench.key_value WHERE k = ?"
SUMS = "CREATE TABLE bench.sums (k blob PRIMARY KEY, v bigint)"
CONTENDERS = 64
MAX_ATTEMPTS = 20

# Name: title, clients, and Cassandra's warm-up in rounds. Three JVMs on 2 cores need minutes to
# compile the Paxos code. The later workloads mostly reuse it, and loading warms up plain writes.
WORKLOADS = {
    "write": ("Plain write", IN_FLIGHT, 1),
    "update": ("Uncontended update", IN_FLIGHT, 28),
    "read": ("SERIAL read", IN_FLIGHT, 3),
    "add": ("One partition, v = v + 1 IF EXISTS", CONTENDERS, 1),
    "increment": ("One partition, increments", CONTENDERS, 1),
}
CPU, RATE = "µs CPU", "successful/s"
# Workload and measurement of Helenus, the system and workload that it is divided by, and the bound.
TARGETS = [
    ("update", CPU, "Helenus", "write", "at most", 4),
    ("update", RATE, "Cassandra", "update", "at least", 5),
    ("add", RATE, "Cassandra", "add", "at least", 20),
    ("increment", RATE, "Cassandra", "increment", "at least", 5),
]

PAXOS_DIRECTORY = "engine/tables/fffffffd"
MEMORY, DISK, DIRECTORY = "Paxos memtable, KiB", "Paxos SSTables, KiB", "Paxos directory, KiB"
# Independent of the number of transactions: a million may not leave one byte each.
STATE_ALLOWANCE_KIB = 64
# Longer than two intervals of the Paxos repair.
STABLE_SECONDS = 25
SETTLE_TIMEOUT_SECONDS = 180


def key(index):
    return value(index.to_bytes(KEY_BYTES, "big"))


def row(index, a=INITIAL, prefix=value(bytes(VALUE_BYTES))[:4], randbytes=random.randbytes):
    """Returns the encoded values of UPDATE and INSERT."""
    return prefix.join((
        b"", a, randbytes(VALUE_BYTES), randbytes(VALUE_BYTES), randbytes(VALUE_BYTES),
        randbytes(VALUE_BYTES) + key(index),
    ))


def retry(request):
    """Repeats `request` until it succeeds. Returns its result and whether it was repeated."""
    for attempt in range(MAX_ATTEMPTS):
        result = yield request
        if result is not None:
            return result, attempt > 0
    raise BenchmarkError(f"a request failed {MAX_ATTEMPTS} times")


class Load(Session):
    """The workloads. Each is a client, which counts its verified operations in `successes`."""

    def __init__(self, cluster):
        super().__init__(cluster.addresses)
        self.cluster, self.successes, self.deadline = cluster, 0, math.inf
        self.plain_update = self.prepare(UPDATE, "QUORUM")
        self.conditional_update = self.prepare(f"{UPDATE} IF a = ?", "QUORUM")
        self.serial_select = self.prepare(SELECT, "SERIAL")
        self.add_one = self.prepare("UPDATE bench.sums SET v = v + 1 WHERE k = ? IF EXISTS", "QUORUM")
        self.select_sum = self.prepare("SELECT v FROM bench.sums WHERE k = ?", "SERIAL")

    def own_rows(self, client):
        """Yields random rows that no other client uses, until the deadline."""
        rows = range(client, self.cluster.rows, IN_FLIGHT)
        while time.monotonic() < self.deadline:
            yield random.choice(rows)

    def write(self, client):
        for index in self.own_rows(client):
            if (yield self.plain_update(row(index))) is not None:
                self.successes += 1

    def update(self, client):
        expected = value(INITIAL)
        for index in self.own_rows(client):
            result = yield self.conditional_update(row(index), expected)
            if result is not None:
                if not is_applied(result):
                    raise BenchmarkError(f"a true condition was not applied: {result!r}")
                self.successes += 1

    def add(self, _client):
        while time.monotonic() < self.deadline:
            result = yield self.add_one(key(0))
            if result is not None and is_applied(result):
                self.successes += 1

    def read(self, client):
        for index in self.own_rows(client):
            result = yield self.serial_select(key(index))
            if result is not None:
                if not result.endswith(INITIAL):
                    raise BenchmarkError(f"a SERIAL read returned {result!r}")
                self.successes += 1

    def increment(self, _client):
        """Reads at SERIAL, then retries with the value that each failed condition returns."""
        index, result = self.cluster.rows, None
        while time.monotonic() < self.deadline:
            if result is None:
                result = yield self.serial_select(key(index))
                continue
            current = result[-VALUE_BYTES:]
            new = (int.from_bytes(current, "big") + 1).to_bytes(VALUE_BYTES, "big")
            result = yield self.conditional_update(row(index, new), value(current))
            if result is not None and is_applied(result):
                self.successes += 1
                result = None

    def counter(self, workload):
        """Returns the number that `workload` increments."""
        request = self.serial_select(key(self.cluster.rows))
        size = VALUE_BYTES
        if workload == "add":
            request = self.select_sum(key(0))
            size = 8
        results = []

        def client():
            result, _ = yield from retry(request)
            results.append(int.from_bytes(result[-size:], "big"))

        self.run([client()])
        return results[0]

    def run_workload(self, name, seconds):
        before = self.counter(name) if name in ("add", "increment") else None
        self.successes, self.deadline = 0, time.monotonic() + seconds
        stats = self.run([getattr(self, name)(client) for client in range(WORKLOADS[name][1])])
        if stats.errors:
            progress(f"  errors: {dict(stats.errors)}")
        if before is not None:
            # An update that ended with an error may have been applied.
            growth = self.counter(name) - before
            if not 0 <= growth - self.successes <= sum(stats.errors.values()):
                raise BenchmarkError(f"{self.successes} increments added {growth} to the counter")
        return stats

    def load_rows(self):
        """Writes the rows, and one more for `increment`, to all replicas."""
        update, indexes = self.prepare(UPDATE, "ALL"), iter(range(self.cluster.rows + 1))

        def client():
            for index in indexes:
                yield from retry(update(row(index)))

        self.run([client() for _ in range(IN_FLIGHT)])

    def insert_rows(self, indexes):
        insert, indexes = self.prepare(INSERT, "QUORUM"), iter(indexes)

        def client():
            for index in indexes:
                result, is_repeated = yield from retry(insert(row(index)))
                if not is_applied(result) and not is_repeated:
                    raise BenchmarkError(f"a new key was not inserted: {result!r}")

        return self.run([client() for _ in range(IN_FLIGHT)])


class Cassandra(systems.Cassandra):
    # Both systems keep their default timeouts, which decide errors in contention.
    raises_timeouts = False
    paxos_settings = {"paxos_variant": "v2", "paxos_state_purging": "repaired"}
    # The nodes are empty, so joining without streaming only saves time.
    tuning = ["auto_bootstrap: false", *map(": ".join, paxos_settings.items())]

    def verify_settings(self):
        for address, (name, expected) in itertools.product(
            self.addresses, self.paxos_settings.items(),
        ):
            cql = f"SELECT value FROM system_views.settings WHERE name = '{name}'"
            if not query(address, cql, "ONE").endswith(value(expected.encode())):
                raise BenchmarkError(f"{name} is not {expected} on {address}")

    def warm_up_rounds(self, workload):
        return WORKLOADS[workload][2]


class Helenus(systems.Helenus):
    raises_timeouts = False
    tuning = []

    def verify_settings(self):
        cql = "SELECT value FROM system_views.settings WHERE name = 'commit_log.sync'"
        if not all(query(each, cql, "ONE").endswith(value(b"group")) for each in self.addresses):
            raise BenchmarkError("commit_log.sync is not group")

    def warm_up_rounds(self, _workload):
        return 1

    def paxos_state(self, node):
        metrics = self.metrics(node)
        if not (self.directory(node) / PAXOS_DIRECTORY).is_dir():
            raise BenchmarkError(f"{self.address(node)} has no directory {PAXOS_DIRECTORY}")
        return {
            MEMORY: metrics["helenus_paxos_state_memtable_bytes"] / 1024,
            DISK: metrics["helenus_paxos_state_disk_bytes"] / 1024,
            DIRECTORY: self.file_bytes(node, f"{PAXOS_DIRECTORY}/*") / 1024,
            "All memtables, MiB": metrics["helenus_engine_memtable_bytes"] / MIB,
            "RSS, MiB": memory_mib(self.pids[node], "VmRSS"),
        }


def label(workload, measurement):
    return f"{WORKLOADS[workload][0]}, {measurement}"


def run_round(cluster, workload, seconds):
    """Returns the measurements of one round.

    CPU is counted from the moment the nodes resume. A round thus pays for the Paxos repair that
    the previous round of the same workload deferred, in place of the one that it defers itself.
    """
    cpu_before = cluster.cpu_seconds()
    with cluster.running(), Load(cluster) as load:
        stats = load.run_workload(workload, seconds)
    cpu_seconds = cluster.cpu_seconds() - cpu_before
    latencies = sorted(stats.latencies)
    measurements = {RATE: load.successes / stats.seconds}
    if WORKLOADS[workload][1] == CONTENDERS:
        if workload == "increment":
            measurements["requests/s"] = len(latencies) / stats.seconds
        measurements["maximum latency, ms"] = latencies[-1] * 1000
    elif load.successes:
        measurements[CPU] = cpu_seconds / load.successes * 1e6
        measurements["client µs CPU"] = stats.client_cpu_seconds / load.successes * 1e6
        measurements["p99 ms"] = latencies[len(latencies) * 99 // 100] * 1000
    else:
        raise BenchmarkError(f"every request to {cluster.title} failed: {dict(stats.errors)}")
    measurements["errors"] = sum(stats.errors.values())
    return {label(workload, name): number for name, number in measurements.items()}


class SpeedResults(report.Results):
    def targets(self):
        for workload, measurement, system, reference, relation, bound in TARGETS:
            dividend = self.median("Helenus", label(workload, measurement))
            divisor = self.median(system, label(reference, measurement))
            name = f"{label(workload, measurement)} ÷ "
            name += WORKLOADS[reference][0].lower() if system == "Helenus" else system
            yield name, dividend, divisor, relation, bound


def measure_speed(options, clusters):
    results = SpeedResults(options, (
        f"{options.rows:,} key-value rows, {options.seconds:g} s per round. {IN_FLIGHT} "
        f"clients, or {CONTENDERS} on one partition. Commits at QUORUM."
    ))
    for workload in options.workloads:
        for cluster in clusters if options.warm_up else []:
            progress(f"{workload}: warm-up, {cluster.title}")
            with cluster.running(), Load(cluster) as load:
                for _ in range(options.warm_up * cluster.warm_up_rounds(workload)):
                    seconds = load.run_workload(workload, options.seconds).seconds
                    progress(f"  {RATE}: {format_number(load.successes / seconds)}")
        for _, cluster in alternate(clusters, options.rounds):
            results.add(cluster.title, run_round(cluster, workload, options.seconds))
    return results


class StateResults:
    """Samples of every node's Paxos state and memory, by phase."""

    def __init__(self, options, cluster, caption):
        self.options, self.cluster, self.phases = options, cluster, {}
        self.caption = caption

    def sample(self):
        self.cluster.process_stats()
        return [self.cluster.paxos_state(node) for node in range(NODES)]

    def sample_until_stable(self, load):
        """Returns samples until `load` has finished and the state has stopped changing."""
        samples, state = [], None
        changed_at = loaded_at = time.monotonic()
        while time.monotonic() - changed_at < STABLE_SECONDS:
            time.sleep(0.5)
            samples.append(self.sample())
            previous = state
            state = [(node[MEMORY], node[DISK], node[DIRECTORY]) for node in samples[-1]]
            if not load.done():
                changed_at = loaded_at = time.monotonic()
            elif load.exception():
                raise load.exception()
            elif state != previous:
                changed_at = time.monotonic()
            if changed_at - loaded_at > SETTLE_TIMEOUT_SECONDS:
                raise BenchmarkError(f"the Paxos state does not settle: {samples[-1]}")
        progress(f"  the state settled {changed_at - loaded_at:.0f} s after the load")
        return samples

    def add_pass(self, name, samples):
        """Records a pass and returns its violations."""
        peaks = [
            {column: max(sample[column] for sample in node) for column in node[0]}
            for node in zip(*samples)
        ]
        self.phases.update({f"{name}, peak": peaks, f"{name}, settled": samples[-1]})
        (self.options.output / "table.md").write_text(self.table(), encoding="utf-8")
        nodes = zip(self.phases["Before"], peaks, samples[-1])
        violations = []
        for node, (before, peak, settled) in enumerate(nodes, 1):
            problems = [
                f"{column} went from {before[column]:,.0f} to {settled[column]:,.0f}"
                for column in (MEMORY, DISK, DIRECTORY)
                if settled[column] > before[column] + STATE_ALLOWANCE_KIB
            ]
            if settled[DISK] != settled[DIRECTORY]:
                problems.append("the disk metric differs from the size of the directory")
            if peak[MEMORY] <= before[MEMORY] + STATE_ALLOWANCE_KIB:
                problems.append("the state never grew, so its return proves nothing")
            violations += [f"{name}, node {node}: {problem}" for problem in problems]
        return violations

    def table(self):
        rows = [["Phase", *self.phases["Before"][0]]]
        for phase, nodes in self.phases.items():
            cells = (" / ".join(f"{node[column]:,.0f}" for node in nodes) for column in nodes[0])
            rows.append([phase, *cells])
        return (
            f"{time.strftime('%Y-%m-%d')}, RF 3, one value per node. {self.caption}\n\n"
            + markdown_table(rows)
        )


def measure_state(options, clusters):
    (cluster,), count = clusters, options.transactions
    caption = f"Each pass runs {count:,} `INSERT … IF NOT EXISTS` on new keys."
    results, violations = StateResults(options, cluster, caption), []
    # The load's connections close first on a failure, which ends the thread.
    with cluster.running(), concurrent.futures.ThreadPoolExecutor() as pool, Load(cluster) as load:
        results.phases["Before"] = results.sample()
        for index, name in enumerate(["First pass", "Second pass"]):
            progress(f"{name}: {count:,} transactions")
            inserts = pool.submit(load.insert_rows, range(index * count, (index + 1) * count))
            violations += results.add_pass(name, results.sample_until_stable(inserts))
            stats = inserts.result()
            progress(f"  {count / stats.seconds:,.0f} per second, errors: {dict(stats.errors)}")
    if violations:
        print(results.table(), end="", flush=True)
        raise BenchmarkError("\n".join(["the Paxos state is not constant", *violations]))
    return results


def create_clusters(options):
    return [
        Cassandra(options, 160, options.rows),
        Helenus(options, 170, options.rows),
    ]


def load_rows(options, cluster):
    cluster.verify_settings()
    query(cluster.addresses[0], SUMS, "ONE")
    cluster.wait_for(f"INSERT INTO bench.sums (k, v) VALUES (0x{bytes(KEY_BYTES).hex()}, 0)")
    if options.mode == "speed":
        progress(f"{cluster.title}: loading {cluster.rows:,} rows")
        with Load(cluster) as load:
            load.load_rows()


def main():
    parser = option_parser("lwt", __doc__, caches_data=False)
    add = parser.add_argument
    add("mode", nargs="?", choices=["speed", "state"], default="speed", help="default: speed")
    add("--workloads", type=lambda names: names.split(","), default=[*WORKLOADS], metavar="A,B",
        help=f"default: {','.join(WORKLOADS)}")
    add("--seconds", type=float, default=6, help="per round, timed or not (default: 6)")
    add("--rows", type=int, default=50_000, help="existing rows (default: 50000)")
    add("--warm-up", type=int, default=1, metavar="N", help="multiplies warm-ups; 0 skips them")
    add("--transactions", type=int, default=1_000_000, help="per pass of state (default: 1000000)")
    arguments = parser.parse_args()
    if not set(arguments.workloads) <= set(WORKLOADS):
        parser.error(f"the workloads are {', '.join(WORKLOADS)}")
    if arguments.rows < IN_FLIGHT or arguments.seconds <= 0 or arguments.transactions < 1:
        parser.error(f"--rows must be at least {IN_FLIGHT}, and the other sizes positive")
    if arguments.mode == "state":
        if arguments.system == "cassandra":
            parser.error("state measures only Helenus")
        arguments.system = "helenus"
    measure = measure_speed if arguments.mode == "speed" else measure_state
    run_benchmark(arguments, create_clusters, load_rows, measure)
