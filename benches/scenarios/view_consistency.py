"""Counts the wrong rows of a materialized view after concurrent key updates and node kills.

Three nodes of Apache Cassandra, and then of Helenus, receive the same seeded updates at QUORUM.
Halfway through each round one node is killed with SIGKILL, and afterwards it restarts. Both servers
sync their commit log before they acknowledge a write, and store hints. Once all hints and batches
are delivered, the view is compared with its base table at ALL, and again after a full repair.
Needs Linux; Cassandra needs Java 17 and Maven. Fails if Helenus has a wrong row.
"""

import argparse
import collections
import concurrent.futures
import contextlib
import os
import random
import signal
import time

import launcher
from harness import report, systems
from harness.common import BenchmarkError, add_binary_option, progress, wait_until
from harness.pipeline import Session, int_rows, int_value, query, succeeds
from harness.systems import NODES

SCHEMA = [
    "CREATE TABLE bench.items (id int PRIMARY KEY, k int, v int)",
    "CREATE MATERIALIZED VIEW bench.items_by_k AS SELECT * FROM bench.items "
    "WHERE k IS NOT NULL AND id IS NOT NULL PRIMARY KEY (k, id)",
]
UPDATE = "UPDATE bench.items USING TIMESTAMP ? SET k = ?, v = ? WHERE id = ?"
DELETE = "DELETE FROM bench.items USING TIMESTAMP ? WHERE id = ?"
DELETE_SHARE = 0.05
KEY_VALUES = 1_000
# A row's updates are consecutive, so that they overlap, and no later one hides what went wrong.
UPDATES_PER_ROW = 4
IN_FLIGHT_PER_NODE = 16
# Longer than a write timeout plus the period at which hints are flushed.
QUIET_SECONDS = 5
KILL = "kill"
WRONG_KINDS = ["ghost", "missing", "stale"]


class Cassandra(systems.Cassandra):
    raises_timeouts = False
    tuning = [
        "auto_bootstrap: false",
        "commitlog_sync: batch",
        "commitlog_sync_period: 0ms",
        "hints_flush_period: 1s",
        "hinted_handoff_throttle: 0KiB",
        "batchlog_replay_throttle: 0KiB",
        "tombstone_failure_threshold: 100000000",
    ]

    def launch_all(self):
        with concurrent.futures.ThreadPoolExecutor() as pool:
            self.pids.extend(pool.map(self.launch, range(self.size)))

    def restart(self, node):
        (self.directory(node) / "log").unlink()
        self.log(node).rename(self.log(node).with_suffix(".killed.log"))
        self.pids[node] = self.launch(node)

    def has_undelivered_writes(self, node):
        batches = query(self.address(node), "SELECT version FROM system.batches LIMIT 1", "ONE")
        return int_rows(batches) or self.file_bytes(node, "hints/*.hints")

    def repair(self):
        self.admin(0, "repair", "--full", "--skip-paxos", "bench", "items", "items_by_k")


class Helenus(systems.Helenus):
    raises_timeouts = False
    tuning = []

    def restart(self, node):
        self.members[node].kill()
        self.children.remove(self.members[node].process)
        self.pids[node] = self.launch(node)

    def has_undelivered_writes(self, node):
        names = ["helenus_hints_bytes", "helenus_hints_pending_bytes"]
        return any(self.metric(node, name) for name in names)

    def repair(self):
        self.admin(0, "repair", "--full", "bench")


def generate_updates(options, round_index):
    """Returns a round's row ids, each with its new key or `None` for a deletion, and one `KILL`."""
    generator = random.Random(f"{options.seed} {round_index}")
    first = round_index * options.updates
    updates = collections.deque()
    for number in range(first, first + options.updates):
        key = None if generator.random() < DELETE_SHARE else generator.randrange(KEY_VALUES)
        updates.append((number, key))
    updates.insert(options.updates // 2, KILL)
    return updates


def run_round(cluster, updates, victim):
    """Sends `updates` through all nodes, and returns how many were acknowledged. None is retried."""
    acknowledged = []
    # As with a driver's timestamps, the order is that of sending, not of arrival.
    start_micros = time.time_ns() // 1000

    def client(update, delete):
        while True:
            try:
                item = updates.popleft()
            except IndexError:
                return
            if item == KILL:
                os.kill(cluster.pids[victim], signal.SIGKILL)
                continue
            number, key = item
            timestamp = int_value(start_micros + number, 8)
            row = int_value(number // UPDATES_PER_ROW)
            if key is None:
                request = delete(timestamp, row)
            else:
                request = update(timestamp, int_value(key), int_value(number), row)
            if (yield request):
                acknowledged.append(number)

    def send_through(node):
        with Session([cluster.address(node)], allow_warnings=True) as session:
            statements = [session.prepare(cql, "QUORUM") for cql in (UPDATE, DELETE)]
            lost_connection = (OSError, BenchmarkError) if node == victim else ()
            with contextlib.suppress(*lost_connection):
                session.run([client(*statements) for _ in range(IN_FLIGHT_PER_NODE)])

    with concurrent.futures.ThreadPoolExecutor(NODES) as pool:
        list(pool.map(send_through, range(NODES)))
    return len(acknowledged)


def settle(cluster):
    """Waits until no node has had a hint or a logged batch for `QUIET_SECONDS`."""
    last_busy = time.monotonic()

    def is_quiet():
        nonlocal last_busy
        if any(cluster.has_undelivered_writes(node) for node in range(NODES)):
            last_busy = time.monotonic()
        return time.monotonic() - last_busy > QUIET_SECONDS

    launcher.wait_for(is_quiet, "hints and batches to be delivered", interval=0.5)


def read_table(cluster, table):
    """Returns `v` by `id` and `k`. Reads in slices, each of which fits in a request's timeout."""
    rows = {}
    column = "id" if table == "items" else "k"
    cql = f"SELECT id, k, v FROM bench.{table} WHERE token({column}) >= ? AND token({column}) <= ?"

    def client(statement):
        for start in range(-2**63, 2**63, 2**60):
            bounds = [int_value(token % 2**64, 8) for token in (start, start + 2**60 - 1)]
            for _ in range(5):
                if result := (yield statement(*bounds)):
                    break
            else:
                raise BenchmarkError(f"{cluster.title} cannot read {table} at ALL")
            rows.update({(row, key): value for row, key, value in int_rows(result)})

    with Session(cluster.addresses[:1], allow_warnings=True) as session:
        session.run([client(session.prepare(cql, "ALL"))])
    return rows


def count_wrong_rows(cluster, stage):
    # The base table comes first, because its read repair also updates Cassandra's view.
    base = read_table(cluster, "items")
    view = read_table(cluster, "items_by_k")
    if base != read_table(cluster, "items"):
        raise BenchmarkError(f"the base table of {cluster.title} is still changing")
    return {
        "Base rows": len(base),
        f"{stage}: ghost rows": len(view.keys() - base.keys()),
        f"{stage}: missing rows": len(base.keys() - view.keys()),
        f"{stage}: stale rows": sum(base[key] != view[key] for key in base.keys() & view.keys()),
    }


def run_system(options, cluster):
    cluster.start()
    cluster.send_signal(signal.SIGCONT)
    for statement in SCHEMA:
        query(cluster.addresses[0], statement, "ONE")
    cluster.wait_for("SELECT id FROM bench.items_by_k WHERE k = 0")
    acknowledged = 0
    for index in range(options.kills):
        victim = (index + 1) % NODES
        progress(f"{cluster.title}: round {index + 1}/{options.kills} kills node {victim}")
        acknowledged += run_round(cluster, generate_updates(options, index), victim)
        address = cluster.address(victim)
        wait_until(lambda: not succeeds(address, "SELECT key FROM system.local", "ONE"), "the kill")
        cluster.restart(victim)
        cluster.wait_for(systems.ALL_REPLICAS_QUERY)
    if acknowledged < options.kills * options.updates // 4:
        raise BenchmarkError(f"{cluster.title} acknowledged only {acknowledged} updates")
    progress(f"{cluster.title}: waiting for hints and batches")
    settle(cluster)
    counts = {"Updates acknowledged": acknowledged, **count_wrong_rows(cluster, "After hints")}
    progress(f"{cluster.title}: repairing")
    cluster.repair()
    settle(cluster)
    return counts | count_wrong_rows(cluster, "After a repair")


class Results:
    def __init__(self, options):
        self.options = options
        self.counts = {}

    def table(self):
        rows = [["Measurement", *self.counts]]
        for label in next(iter(self.counts.values())):
            rows.append([label, *(f"{counts[label]:,}" for counts in self.counts.values())])
        options = self.options
        caption = (
            f"{time.strftime('%Y-%m-%d')}, seed {options.seed}: "
            f"{options.kills * options.updates:,} updates and {options.kills} kills."
        )
        return f"{caption}\n\n{report.markdown_table(rows)}"

    def wrong_rows(self, title):
        counts = self.counts.get(title, {})
        return sum(count for label, count in counts.items() if label.split()[-2] in WRONG_KINDS)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.set_defaults(benchmark="view_consistency", caches_data=False)
    add = parser.add_argument
    add_binary_option(parser)
    add("--system", "--only", choices=["cassandra", "helenus"], help="run only this system")
    add("--kills", type=int, default=3, help="one per round (default: %(default)s)")
    add("--updates", type=int, default=6_000, help="per round (default: %(default)s)")
    add("--seed", type=int, default=1)
    options = parser.parse_args()
    if options.kills < 1 or options.updates < 10 * NODES * IN_FLIGHT_PER_NODE:
        parser.error(f"--kills must be positive, --updates at least {10 * NODES * IN_FLIGHT_PER_NODE}")
    results = Results(options)

    def measure(*_):
        for cluster in (Cassandra(options, 240, 0), Helenus(options, 243, 0)):
            if options.system in (None, cluster.system):
                with contextlib.ExitStack() as stack:
                    stack.callback(cluster.discard)
                    results.counts[cluster.title] = run_system(options, cluster)
                (options.output / "table.md").write_text(results.table(), encoding="utf-8")
        return results

    # The systems run one after the other, so each is started only when its turn comes.
    systems.run_benchmark(options, lambda _: [], None, measure)
    if results.wrong_rows("Helenus"):
        raise BenchmarkError("the view of Helenus has wrong rows")
