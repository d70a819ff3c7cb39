"""Compares two builds on a table so large that compaction cuts its SSTables at ring boundaries.

Each build forms a ring of three nodes and 48 tokens at RF 3. Two nodes then stop, so that the cost
of replication does not dilute that of storage. The builds take turns with identical requests at ONE.
The CPU time of a write includes its flush and compactions. Reads alternate with overwrites, so
that they sample every phase of the compaction cycle, which the builds do not go through in step.
"""

import collections
import json
import signal
import subprocess

from harness import report, systems
from harness.common import MIB, STEP_TIMEOUT_SECONDS, BenchmarkError, existing_path
from harness.common import process_cpu_seconds, progress, rotated
from harness.systems import option_parser, run_benchmark

# A large block cache would be in a different state of warming up after each compaction.
SETTINGS = ["commit_log.sync=periodic", "cache.file_cache_size=64MiB"]
TURNS = 24
OVERWRITES_PER_ROW = 2
# The speed of a shared machine drifts within seconds, so reads alternate in short samples.
SAMPLES_PER_TURN = 6
READS_PER_SAMPLE = 25_000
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

    def read_micros(self, sample):
        # The seeds of the writes would select only overwritten rows.
        seconds = self.bench("read", READS_PER_SAMPLE, f"--seed={TURNS + sample}")
        return seconds / READS_PER_SAMPLE * 1e6

    def sstable_count(self):
        return len(list(self.directory(0).glob(self.sstable_pattern)))


class Results(report.Results):
    topology = "one node and its client"

    def targets(self):
        for label in (WRITE_CPU, AMPLIFICATION, READ_CPU, COMPACTED_READ_CPU):
            name = f"{label.removesuffix(', µs')}, against the baseline"
            yield name, self.median("Helenus", label), self.median(BASELINE, label), "at most", 1.05


def measure_reads(clusters, turn):
    """Returns each build's CPU time per read, in microseconds."""
    micros = collections.Counter()
    for cluster in clusters:
        cluster.fill_page_cache()
    for sample in range(turn * SAMPLES_PER_TURN, (turn + 1) * SAMPLES_PER_TURN):
        for cluster in rotated(clusters, sample):
            micros[cluster] += cluster.read_micros(sample) / SAMPLES_PER_TURN
    return micros


def measure_workload(options, clusters, results):
    """Reports means, because a large compaction falls into only one of the turns."""
    overwrites = options.rows * OVERWRITES_PER_ROW // TURNS
    million_writes = (options.rows + overwrites * TURNS) / 1e6
    means = {cluster: collections.Counter() for cluster in clusters}
    for cluster in clusters:
        progress(f"{cluster}: loading {options.rows:,} rows")
        means[cluster][WRITE_CPU] += cluster.bench("write", options.rows) / million_writes
    for turn in range(TURNS):
        for cluster in rotated(clusters, turn):
            seconds = cluster.bench("mixed", overwrites, "--read-percent=0", f"--seed={turn}")
            means[cluster][WRITE_CPU] += seconds / million_writes
            means[cluster]["Data, MiB"] += cluster.sstable_bytes(0) / MIB / TURNS
            means[cluster]["SSTables"] += cluster.sstable_count() / TURNS
        for cluster, micros in measure_reads(clusters, turn).items():
            progress(f"{cluster}: turn {turn + 1}/{TURNS}, {micros:.1f} µs per read")
            means[cluster][READ_CPU] += micros / TURNS
    for cluster in clusters:
        with cluster.running():
            metrics = cluster.metrics(0)
        flushed = metrics["helenus_engine_flush_bytes_total"]
        compacted = metrics["helenus_engine_compaction_bytes_written_total"]
        means[cluster][AMPLIFICATION] = (flushed + compacted) / flushed
        results.add(cluster.title, means[cluster], once=True)


def measure(options, clusters):
    caption = f"{options.rows:,} rows, and {OVERWRITES_PER_ROW} times as many random overwrites."
    results = Results(options, caption)
    measure_workload(options, clusters, results)
    for cluster in clusters:
        with cluster.running():
            cluster.admin(0, "flush")
            cluster.admin(0, "compact", "bench")
        count = cluster.sstable_count()
        results.add(cluster.title, {"SSTables after a major compaction": count}, once=True)
    for index in range(options.rounds):
        for cluster, micros in measure_reads(clusters, index).items():
            results.add(cluster.title, {COMPACTED_READ_CPU: micros})
    return results


def create_clusters(options):
    shared = {"rows": options.rows, "settings": SETTINGS}
    return [
        Helenus(options, 140, **shared),
        Helenus(options, 150, name="baseline", title=BASELINE, binary=options.baseline, **shared),
    ]


def main():
    parser = option_parser("sharding", __doc__, caches_data=False)
    parser.set_defaults(rounds=5)
    add = parser.add_argument
    add("--baseline", type=existing_path, required=True, metavar="PATH", help="the older build")
    add("--rows", type=int, default=4_000_000, help="of about 200 bytes (default: 4,000,000)")
    run_benchmark(parser.parse_args(), create_clusters, None, measure)
