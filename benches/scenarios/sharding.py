"""Compares two builds on a table so large that compaction cuts its SSTables at ring boundaries.

Each build forms a ring of three nodes and 48 tokens at RF 3. Two nodes then stop, so that the cost
of replication does not dilute that of storage. The builds take turns with identical requests at ONE.
The CPU time of a write includes its flush and compactions.
"""

import json
import signal
import subprocess

from harness import report, systems
from harness.common import MIB, STEP_TIMEOUT_SECONDS, BenchmarkError, alternate, existing_path
from harness.common import process_cpu_seconds, progress
from harness.systems import option_parser, run_benchmark

SETTINGS = ["commit_log.sync=periodic"]
READS_PER_ROUND = 100_000
BASELINE = "Baseline"
WRITE_CPU = "CPU per write, µs"
READ_CPU = "CPU per read, µs"
COMPACTED_READ_CPU = "CPU per read after a major compaction, µs"
AMPLIFICATION = "Bytes written / flushed"


class Helenus(systems.Helenus):
    def start(self):
        super().start()
        self.bench("write", 1)  # Creates the table while the metadata has a quorum.
        self.send_signal(signal.SIGCONT)
        for node in range(1, self.size):
            self.stop_node(node)
        del self.pids[1:]
        self.send_signal(signal.SIGSTOP)

    def wait_for_replicas(self):
        if len(self.pids) == self.size:
            super().wait_for_replicas()

    def cpu_seconds(self):
        return process_cpu_seconds(self.pids[0])

    def bench(self, workload, requests, *options):
        """Returns the node's CPU seconds from the first request until it is idle again."""
        command = [self.binary, "bench", workload, self.addresses[0], "--keyspace=bench", "--json"]
        command += [f"--rows={self.rows}", f"--requests={requests}", "--no-populate"]
        command += [f"--duration={STEP_TIMEOUT_SECONDS}s", *options]
        before = self.cpu_seconds()
        with self.running():
            result = subprocess.run(command, capture_output=True, text=True)
        summary = json.loads(result.stdout) if result.returncode == 0 else None
        if not summary or summary["misses"] or summary["requests"] != requests:
            raise BenchmarkError(f"the load failed: {result.stdout}{result.stderr}")
        return self.cpu_seconds() - before

    def sstable_count(self):
        return len(list(self.directory(0).glob(self.sstable_pattern)))


class Results(report.Results):
    topology = "one node and its client"

    def targets(self):
        for label in (WRITE_CPU, AMPLIFICATION, READ_CPU, COMPACTED_READ_CPU):
            name = f"{label.removesuffix(', µs')}, against the baseline"
            yield name, self.median("Helenus", label), self.median(BASELINE, label), "at most", 1.05


def measure_writes(options, clusters, results):
    """Reports totals, because a large compaction falls into only one of the rounds."""
    seconds = {}
    for cluster in clusters:
        progress(f"{cluster}: loading {options.rows:,} rows")
        seconds[cluster] = cluster.bench("write", options.rows)
    overwrites = options.rows // 2 // options.rounds
    for index, cluster in alternate(clusters, options.rounds):
        seconds[cluster] += cluster.bench("mixed", overwrites, "--read-percent=0", f"--seed={index}")
    for cluster in clusters:
        with cluster.running():
            cluster.admin(0, "flush")
            cluster.wait_until_idle()
            metrics = cluster.metrics(0)
        flushed = metrics["helenus_engine_flush_bytes_total"]
        compacted = metrics["helenus_engine_compaction_bytes_written_total"]
        results.add(cluster.title, {
            WRITE_CPU: seconds[cluster] / (options.rows + overwrites * options.rounds) * 1e6,
            AMPLIFICATION: (flushed + compacted) / flushed,
            "Data, MiB": cluster.sstable_bytes(0) / MIB,
            "SSTables": cluster.sstable_count(),
        }, once=True)


def measure_reads(options, clusters, results, label):
    for index, cluster in alternate(clusters, options.rounds):
        # The seeds of the writes would select only overwritten rows.
        seconds = cluster.bench("read", READS_PER_ROUND, f"--seed={options.rounds + index}")
        results.add(cluster.title, {label: seconds / READS_PER_ROUND * 1e6})


def measure(options, clusters):
    results = Results(options, f"{options.rows:,} rows, and half as many random overwrites.")
    measure_writes(options, clusters, results)
    measure_reads(options, clusters, results, READ_CPU)
    for cluster in clusters:
        with cluster.running():
            cluster.admin(0, "compact", "bench")
        count = cluster.sstable_count()
        results.add(cluster.title, {"SSTables after a major compaction": count}, once=True)
    measure_reads(options, clusters, results, COMPACTED_READ_CPU)
    return results


def create_clusters(options):
    shared = {"rows": options.rows, "settings": SETTINGS}
    return [
        Helenus(options, 140, **shared),
        Helenus(options, 150, name="baseline", title=BASELINE, binary=options.baseline, **shared),
    ]


def main():
    parser = option_parser("sharding", __doc__, caches_data=False)
    parser.set_defaults(rounds=9)
    add = parser.add_argument
    add("--baseline", type=existing_path, required=True, metavar="PATH", help="the older build")
    add("--rows", type=int, default=6_000_000, help="of about 200 bytes (default: 6,000,000)")
    run_benchmark(parser.parse_args(), create_clusters, None, measure)
