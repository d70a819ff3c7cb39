"""Measures the CPU and space that a materialized view costs, also against Apache Cassandra.

Every measured write changes its row's view key. The parts are:
  quorum  writes on three nodes of Helenus, with and without a view, and the sweep that follows;
  single  writes and reads of 20 view rows on one node of each server; every response is verified;
  size    the view after many key changes and its automatic sweeps, against a freshly built one.
CPU time includes flushes and compactions. Needs Linux; Cassandra needs Java 17 and Maven.
"""

import contextlib
import functools
import random
import signal
import time

from harness import indexed, systems
from harness.common import IN_FLIGHT, MIB, BenchmarkError, alternate, progress, wait_until
from harness.pipeline import Session, first_column, int_value, query, value
from harness.systems import NODES
from scenarios import quorum

TABLE = "CREATE TABLE bench.orders (id int PRIMARY KEY, account bigint, details blob)"
VIEW = (
    "CREATE MATERIALIZED VIEW bench.{} AS SELECT * FROM bench.orders "
    "WHERE account IS NOT NULL AND id IS NOT NULL PRIMARY KEY (account, id)"
)
INSERT = "INSERT INTO bench.orders (id, account, details) VALUES (?, ?, ?)"
SELECT = "SELECT id, details FROM bench.by_account WHERE account = ?"
ACCOUNT_ROWS, DETAILS_BYTES = 20, 170
# Multiplying by this prime permutes the ids, so that consecutive writes have different accounts.
PRIME = 2_654_435_761
PARTS = ["quorum", "single", "size"]
# The three-node part has this many times fewer rows, since all nodes share the cores.
QUORUM_ROWS_DIVISOR = 3

PLAIN_WRITE = "QUORUM, plain write, µs CPU"
VIEW_WRITE = "QUORUM, write with a view, µs CPU"
SWEPT_WRITE = "QUORUM, write with a view and its sweep, µs CPU"
WRITE = "One node, write with a view"
READS = [f"One node, {ACCOUNT_ROWS} view rows{state}" for state in (" after key changes", ", compacted")]
FRESH_SIZE = "Freshly built view, MiB"
CHANGED_SIZE = "View right after the key changes, MiB"
SETTLED_SIZE = "View once the node is idle, MiB"
# Longer than the default `views.sweep_delay`, after which an idle view is swept.
SETTLE_SECONDS = 15


class Results(indexed.Results):
    topology = "the nodes and the client"

    def targets(self):
        def median(label):
            return self.median("Helenus", label)

        for label in (VIEW_WRITE, SWEPT_WRITE):
            yield f"{label} ÷ plain", median(label), median(PLAIN_WRITE), "at most", 2.3
        for title in (WRITE, *READS):
            yield self.ratio(f"{title}, {indexed.CPU}", "at most", 1)
        yield f"{SETTLED_SIZE} ÷ fresh", median(SETTLED_SIZE), median(FRESH_SIZE), "at most", 1.2


def account(rows, row, generation):
    """Each generation moves every row to the next account."""
    return (row // ACCOUNT_ROWS + generation) % (rows // ACCOUNT_ROWS)


def write(cluster, positions):
    """Writes a row per position. Each `cluster.rows` positions make one generation."""

    def client(statement):
        for position in positions:
            row = position * PRIME % cluster.rows
            key = account(cluster.rows, row, position // cluster.rows)
            yield statement(int_value(row), int_value(key, 8), value(random.randbytes(DETAILS_BYTES)))

    with Session(cluster.addresses) as session:
        statement = session.prepare(INSERT, cluster.consistency)
        stats = session.run([client(statement) for _ in range(IN_FLIGHT)])
    if stats.errors:
        raise BenchmarkError(f"writes to {cluster.title} failed: {dict(stats.errors)}")
    flush(cluster)
    return stats


def write_generation(cluster, generation):
    return write(cluster, iter(range(generation * cluster.rows, (generation + 1) * cluster.rows)))


def flush(cluster):
    for node in range(cluster.size):
        cluster.admin(node, "flush", "bench")


def read(generation, cluster, seconds):
    running = indexed.until(seconds)

    def client(statement):
        for _ in running:
            first = random.randrange(0, cluster.rows, ACCOUNT_ROWS)
            result = yield statement(int_value(account(cluster.rows, first, generation), 8))
            if result and first_column(result) != [*range(first, first + ACCOUNT_ROWS)]:
                raise BenchmarkError(f"the account of row {first} has {first_column(result)}")

    return indexed.execute(cluster, SELECT, client, IN_FLIGHT)


def create_view(cluster, name="by_account"):
    query(cluster.addresses[0], VIEW.format(name), "ONE")
    cluster.wait_for(f"SELECT id FROM bench.{name} WHERE account = -1")


def sweep(cluster):
    cluster.admin(0, "sweepview", "bench", "by_account")
    flush(cluster)


def start(stack, cluster, has_view=True):
    """Starts `cluster` with the schema, and leaves it running until `stack` closes."""
    stack.callback(cluster.discard)
    cluster.start()
    cluster.send_signal(signal.SIGCONT)
    query(cluster.addresses[0], TABLE, "ONE")
    cluster.wait_for("SELECT id FROM bench.orders WHERE id = -1")
    if has_view:
        create_view(cluster)
    return cluster


def measure_quorum(options, results, stack):
    """A sweep after each round removes as many pointers as the round has written."""
    rows = options.rows // QUORUM_ROWS_DIVISOR // ACCOUNT_ROWS * ACCOUNT_ROWS
    # An automatic sweep would start in some rounds only.
    settings = ["views.sweep_delay=1d", *options.set]

    def create(first_host, title):
        return quorum.Helenus(options, first_host, rows, NODES, title.lower(), title, settings)

    plain = start(stack, create(220, "Plain"), has_view=False)
    viewed = start(stack, create(223, "View"))

    def cpu_us_per_row(cluster, action):
        before = cluster.cpu_seconds()
        action(cluster)
        cluster.wait_until_idle()
        return (cluster.cpu_seconds() - before) / rows * 1e6

    for cluster in (plain, viewed):
        write_generation(cluster, 0)
        cluster.wait_until_idle()
    for index, cluster in alternate([plain, viewed], options.rounds):
        cost = cpu_us_per_row(cluster, functools.partial(write_generation, generation=index + 1))
        if cluster is plain:
            results.add("Helenus", {PLAIN_WRITE: cost})
        else:
            sweep_cost = cpu_us_per_row(cluster, sweep)
            results.add("Helenus", {VIEW_WRITE: cost, SWEPT_WRITE: cost + sweep_cost})


def warm_up_writes(cluster, seconds):
    write(cluster, (position for position, _ in enumerate(indexed.until(seconds))))
    query(cluster.addresses[0], "TRUNCATE bench.orders", "ALL")
    write_generation(cluster, 0)


def measure_single(options, results, stack):
    clusters = [each for each in indexed.create_clusters(options) if options.system in (None, each.system)]
    for cluster in clusters:
        start(stack, cluster).send_signal(signal.SIGSTOP)
    indexed.warm_up(options, clusters, WRITE, warm_up_writes)
    for index, cluster in alternate(clusters, options.rounds):
        action = functools.partial(write_generation, cluster, index + 1)
        results.add(cluster.title, indexed.measure(cluster, WRITE, action))

    def measure_reads(title):
        for _, cluster in alternate(clusters, options.rounds):
            action = functools.partial(read, options.rounds, cluster, options.seconds)
            results.add(cluster.title, indexed.measure(cluster, title, action))

    indexed.warm_up(options, clusters, READS[0], functools.partial(read, options.rounds))
    measure_reads(READS[0])
    for cluster in clusters:
        with cluster.running():
            if cluster.system == "helenus":
                sweep(cluster)
            cluster.admin(0, "compact", "bench")
            read(options.rounds, cluster, options.seconds / 2)  # Fills the caches.
    measure_reads(READS[1])


def settle(cluster):
    """Waits until the node has been idle for `SETTLE_SECONDS`."""
    last_busy = time.monotonic()

    def is_settled():
        nonlocal last_busy
        before = cluster.cpu_seconds()
        time.sleep(1)
        if cluster.cpu_seconds() - before > systems.IDLE_CPU_SHARE:
            last_busy = time.monotonic()
        return time.monotonic() - last_busy > SETTLE_SECONDS

    wait_until(is_settled, "the automatic sweeps and compactions")


def measure_size(options, results, stack):
    cluster = start(stack, quorum.Helenus(options, 226, options.rows, 1, "size", settings=options.set))

    def record(label, view="by_account"):
        flush(cluster)
        [stats] = cluster.admin(0, "tablestats", f"bench.{view}")
        results.add("Helenus", {label: stats["space_used_live"] / MIB}, once=True)

    progress(f"changing {options.changes:,} keys")
    write(cluster, iter(range(options.rows + options.changes)))
    record(CHANGED_SIZE)
    started = time.monotonic()
    settle(cluster)
    seconds = time.monotonic() - started - SETTLE_SECONDS
    results.add("Helenus", {"Time until the node is idle, s": seconds}, once=True)
    record(SETTLED_SIZE)
    create_view(cluster, "fresh")
    flush(cluster)
    cluster.admin(0, "compact", "bench", "fresh")
    record(FRESH_SIZE, "fresh")


def measure(options, _clusters):
    results = Results(options, (
        f"{options.rows:,} rows of {DETAILS_BYTES} bytes (a third of them on three nodes), "
        f"{IN_FLIGHT} requests in flight, {options.changes:,} key changes for the sizes."
    ))
    for part, measure_part in zip(PARTS, (measure_quorum, measure_single, measure_size)):
        if part in options.parts and (part == "single" or options.system != "cassandra"):
            with contextlib.ExitStack() as stack:
                measure_part(options, results, stack)
    return results


def main():
    parser = systems.option_parser("views", __doc__, caches_data=False)
    add = parser.add_argument
    add("--parts", nargs="+", choices=PARTS, default=PARTS)
    add("--rows", type=int, default=90_000, help="default: %(default)s")
    add("--changes", type=int, default=1_000_000, help="for the sizes (default: %(default)s)")
    add("--seconds", type=float, default=3, help="per round of reads (default: %(default)s)")
    add("--warm-up", type=float, default=20, metavar="SECONDS",
        help="per workload, for Cassandra (default: %(default)s)")
    add("--set", action="append", default=[], metavar="KEY=VALUE", help="a setting of Helenus")
    options = parser.parse_args()
    if options.rows < 1_000 or options.rows % ACCOUNT_ROWS:
        parser.error(f"--rows must be a multiple of {ACCOUNT_ROWS}, and at least 1,000")
    # Each part starts its own clusters.
    systems.run_benchmark(options, lambda _: [], None, measure)
