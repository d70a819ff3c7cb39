"""Measures the bytes that requests send between racks, and the CPU that their compression costs.

Six nodes in three racks hold JSON rows at replication factor 3. A client keeps 16 requests in
flight to one node. The bytes are TCP payload, as `ss` reports it. Needs Linux and an idle machine.

With --slow-node, it measures the latency of reads while one node runs for only 2 ms in every 22.
"""

import argparse
import collections
import contextlib
import itertools
import random
import re
import signal
import statistics
import subprocess
import tempfile
import time
from pathlib import Path

import launcher
from harness import datasets
from harness.common import (
    BenchmarkError, add_binary_option, alternate, build_helenus, existing_path, process_cpu_seconds,
    repeating,
)
from harness.pipeline import Session, int_value, query, value

NODES = 6
RACKS = 3
IN_FLIGHT = 16
PARTITION_ROWS = 20
IDLE_SECONDS = 3
SLOW_NODES = {"No slow node": None, "In the coordinator's rack": RACKS, "In another rack": 1}
SLOW_RATE = 300
SLOW_SECONDS = 4
# The time from a node's change of speed to the measurement.
SETTLE_SECONDS = 5
SOCKET = re.compile(r"(\S+:\d+) +(\S+:\d+) +users:\(\(\"[^\"]*\",pid=(\d+).*\n.*?bytes_sent:(\d+)")


class Cluster(launcher.Cluster):
    def __init__(self, stack, title, binary, settings=()):
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        super().__init__(binary, directory, NODES, ["repair.enabled=false", *settings])
        stack.callback(self.close)
        self.title = title
        for index, member in enumerate(self.members):
            member.settings.append(f"rack=rack{index % RACKS}")
        self.start()
        self.wait_until_all_up()
        replication = {"class": "NetworkTopologyStrategy", "replication_factor": RACKS}
        query(self.addresses[0], f"CREATE KEYSPACE k WITH replication = {replication}", "ALL")
        for table in ("rows", "noise", "series"):
            columns = "p int, c int, v blob, PRIMARY KEY (p, c)"
            query(self.addresses[0], f"CREATE TABLE k.{table} ({columns})", "ALL")
        self.session = stack.enter_context(Session(self.addresses[:1]))

    def __str__(self):
        return self.title

    def bytes_between_racks(self):
        racks = {member.pid: index % RACKS for index, member in enumerate(self.members)}
        listing = subprocess.check_output(["ss", "-tinpH", "state", "established"], text=True)
        ends = {
            (local, remote): (racks[int(pid)], int(sent))
            for local, remote, pid, sent in SOCKET.findall(listing) if int(pid) in racks
        }
        return sum(
            sent for (local, remote), (rack, sent) in ends.items()
            if ends.get((remote, local), (rack,))[0] != rack
        )

    def measure(self, action, count):
        """Returns the bytes between racks and the µs of CPU for each of the `count` units."""

        def totals():
            cpu = sum(process_cpu_seconds(member.pid) for member in self.members)
            return self.bytes_between_racks(), cpu * 1e6

        before = totals()
        action()
        time.sleep(0.05)  # The third replica of a write responds after the client has its answer.
        return [(end - start) / count for start, end in zip(before, totals())]

    def execute(self, cql, consistency, rows):
        statement = self.session.prepare(cql, consistency)
        requests = iter([statement(*row) for row in rows])

        def client():
            for request in requests:
                if (yield request) is None:
                    raise BenchmarkError(f"`{cql}` failed on {self.title}")

        return self.measure(lambda: self.session.run([client() for _ in range(IN_FLIGHT)]), len(rows))


def run_round(cluster, texts, first):
    """Yields each workload with its costs. It writes `texts` to the partitions from `first`."""
    dice = random.Random(first)
    count = len(texts)
    keys = [int_value(first + index) for index in range(count)]
    zero = int_value(0)
    insert = "INSERT INTO k.{} (p, c, v) VALUES (?, ?, ?)".format
    rows = [(key, zero, value(text)) for key, text in zip(keys, texts)]
    yield "Write at `QUORUM`", cluster.execute(insert("rows"), "QUORUM", rows)
    rows = [(key, zero, value(dice.randbytes(len(text)))) for key, text in zip(keys, texts)]
    yield "Write of random bytes", cluster.execute(insert("noise"), "QUORUM", rows)

    reads = [(dice.choice(keys),) for _ in keys]
    for level in ("ONE", "QUORUM"):
        yield f"Read at `{level}`", cluster.execute("SELECT * FROM k.rows WHERE p = ?", level, reads)

    partitions = keys[:count // PARTITION_ROWS]
    cells = zip(itertools.product(partitions, range(PARTITION_ROWS)), texts)
    rows = [(key, int_value(row), value(text)) for (key, row), text in cells]
    cluster.execute(insert("series"), "ALL", rows)
    latest = "SELECT * FROM k.series WHERE p = ? ORDER BY c DESC LIMIT 20"
    reads = [(dice.choice(partitions),) for _ in range(count // 4)]
    yield "Latest 20 rows at `QUORUM`", cluster.execute(latest, "QUORUM", reads)

    scan = f"COPY k.rows TO '{cluster.directory / 'rows.csv'}'"
    command = [cluster.members[0].binary, "shell", cluster.addresses[0], "-e", scan]
    copy = lambda: subprocess.run(command, check=True, capture_output=True)
    yield "Scan at `ONE`, per row", cluster.measure(copy, first + count)


def p99_millis(cluster, consistency, seconds, partitions):
    statement = cluster.session.prepare("SELECT * FROM k.rows WHERE p = ?", consistency)
    latencies = []

    def client():
        if (yield statement(int_value(random.randrange(partitions)))) is None:
            raise BenchmarkError(f"a read failed on {cluster}")

    for _ in range(seconds * SLOW_RATE):
        latencies += cluster.session.run([client()]).latencies
        time.sleep(max(0, 1 / SLOW_RATE - latencies[-1]))
    return statistics.quantiles(latencies, n=100)[-1] * 1000


def run_slow_round(cluster, texts, _first):
    rows = [(int_value(key), int_value(0), value(text)) for key, text in enumerate(texts)]
    cluster.execute("INSERT INTO k.rows (p, c, v) VALUES (?, ?, ?)", "ALL", rows)
    for place, index in SLOW_NODES.items():

        def stall():
            if index is not None:
                cluster.members[index].process.send_signal(signal.SIGSTOP)
                time.sleep(0.02)
                cluster.members[index].resume()

        with repeating(0.022, stall):
            p99_millis(cluster, "ONE", SETTLE_SECONDS, len(rows))
            for level in ("ONE", "QUORUM"):
                yield f"{place}, `{level}`", [p99_millis(cluster, level, SLOW_SECONDS, len(rows))]


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    add_binary_option(parser)
    parser.add_argument("--baseline", type=existing_path, metavar="PATH", help="another binary")
    parser.add_argument("--rounds", type=int, default=5, help="default: %(default)s")
    parser.add_argument("--rows", type=int, default=10_000, help="per round (default: %(default)s)")
    parser.add_argument("--slow-node", action="store_true", help="measure latencies instead")
    options = parser.parse_args()
    binary = options.binary or build_helenus()

    events = itertools.islice(datasets.events(random.Random(1)), options.rows * options.rounds)
    texts = [text.encode() for _, _, text, _ in events]
    # Consecutive requests come from different users.
    random.Random(1).shuffle(texts)
    costs = collections.defaultdict(lambda: collections.defaultdict(list))
    with contextlib.ExitStack() as stack:
        clusters = [Cluster(stack, "Default", binary)]
        if not options.slow_node:
            settings = ["cluster.internode_compression=none"]
            clusters.append(Cluster(stack, "Uncompressed", binary, settings))
        if options.baseline:
            clusters.append(Cluster(stack, "Baseline", options.baseline))
        for index, cluster in alternate(clusters, options.rounds):
            first = index * options.rows
            run = run_slow_round if options.slow_node else run_round
            for workload, cost in run(cluster, texts[first:first + options.rows], first):
                costs[workload][cluster].append(cost)
        for cluster in clusters * (not options.slow_node):
            idle = cluster.measure(lambda: time.sleep(IDLE_SECONDS), IDLE_SECONDS)
            costs["Idle, per second"][cluster].append(idle)

    unit = "p99 of reads in ms" if options.slow_node else "Bytes between racks (µs of CPU)"
    cell = "{:.2f} |" if options.slow_node else "{:,.0f} ({:,.1f}) |"
    print(f"Rows of {statistics.mean(map(len, texts)):.0f} bytes. {unit}:\n")
    print("| Request |", *(f"{cluster} |" for cluster in clusters))
    print("| --- |", *("---: |" for _ in clusters))
    for workload, by_cluster in costs.items():
        medians = (map(statistics.median, zip(*by_cluster[cluster])) for cluster in clusters)
        print(f"| {workload} |", *(cell.format(*each) for each in medians))
