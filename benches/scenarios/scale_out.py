"""Measures the time to double a nearly empty cluster, with all new nodes started at once."""

import contextlib
import json
import statistics
import tempfile
import time
from pathlib import Path

import launcher
from harness import report
from harness.common import BenchmarkError, process_cpu_seconds, progress
from harness.pipeline import Session, first_column, int_value, query
from harness.systems import option_parser, run_benchmark

ROWS = 1000
SEEDS = 3
# A hint or a repair could hide a row that streaming lost.
SETTINGS = ["repair.enabled=false", "cluster.max_hint_window=0"]
SCHEMA = [
    "CREATE KEYSPACE bench WITH replication = {'class': 'SimpleStrategy', 'replication_factor': 3}",
    "CREATE TABLE bench.numbers (k int PRIMARY KEY, v int)",
]
DURATION = "Until all nodes are normal, s"


def admin(node, *arguments):
    return json.loads(node.command(*arguments, "--json"))


def is_settled(node, size):
    if [member["status"] for member in admin(node, "status")] != ["UN"] * size:
        return False
    phases = {operation["phase"] for operation in admin(node, "operations")}
    if "aborted" in phases:
        raise BenchmarkError(f"a join was aborted: see {node.log_path}")
    return phases <= {"completed"}


def grow(nodes):
    """Starts those of `nodes` that are new, and waits until every node sees the final ring."""
    for node in nodes:
        if not node.process:
            node.start(launcher.seeds(*nodes[:SEEDS]))
    for node in nodes:
        node.wait()
    for node in nodes:
        launcher.wait_for(lambda: is_settled(node, len(nodes)), f"{node.address} to see all nodes")


def write_rows(node):
    for statement in SCHEMA:
        query(node.address, statement, "ONE")
    with Session([node.address]) as session:
        insert = session.prepare("INSERT INTO bench.numbers (k, v) VALUES (?, ?)", "ALL")
        requests = (insert(int_value(key), int_value(key)) for key in range(ROWS))
        errors = session.run([requests]).errors
    if errors:
        raise BenchmarkError(f"writes failed: {dict(errors)}")


def verify_rows(nodes):
    """Scans at ONE through every node, because a coordinator prefers its own replica."""
    for node in nodes:
        values = first_column(query(node.address, "SELECT v FROM bench.numbers", "ONE"))
        if sorted(values) != list(range(ROWS)):
            raise BenchmarkError(f"{node.address} returned wrong rows: {len(values)} for {ROWS}")


def cpu_seconds(nodes):
    return sum(process_cpu_seconds(node.process.pid) for node in nodes)


def double(nodes):
    initial = nodes[:len(nodes) // 2]
    progress(f"starting {len(initial)} nodes")
    grow(initial)
    write_rows(nodes[0])
    progress(f"growing to {len(nodes)} nodes")
    cpu_before = cpu_seconds(initial)
    start = time.monotonic()
    grow(nodes)
    measurements = {DURATION: time.monotonic() - start, "CPU, s": cpu_seconds(nodes) - cpu_before}
    verify_rows(nodes)
    shares = [member["owns"] for member in admin(nodes[0], "status", "bench")]
    measurements["Largest ownership / mean"] = max(shares) / statistics.mean(shares)
    measurements["Smallest ownership / mean"] = min(shares) / statistics.mean(shares)
    return measurements


class Results(report.Results):
    def targets(self):
        yield DURATION, self.median("Helenus", DURATION), 1, "at most", 30


def measure(options, _clusters):
    size = 2 * options.nodes
    results = Results(options, f"From {options.nodes} to {size} nodes, with {ROWS:,} rows.")
    for _ in range(options.rounds):
        with tempfile.TemporaryDirectory() as directory:
            cluster = launcher.Cluster(options.binary, Path(directory), size, SETTINGS)
            for node in cluster.members:
                node.log_path = options.output / f"{node.address}.log"
            with contextlib.closing(cluster):
                results.add("Helenus", double(cluster.members))
    return results


def main():
    parser = option_parser("scale_out", __doc__, caches_data=False)
    parser.add_argument("--nodes", type=int, default=12, help="initial size (default: 12)")
    run_benchmark(parser.parse_args(), lambda _options: [], None, measure)
