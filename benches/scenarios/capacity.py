"""Runs a node in a memory cgroup that is much smaller than its data.

The data directory is kept between invocations, and an interrupted `load` resumes. Needs permission
to create a cgroup. Disk reads are those of the whole device, so the machine must be idle.
"""

import json
import signal
import time

from harness import report, systems
from harness.common import (
    CACHE, MIB, STEP_TIMEOUT_SECONDS, BenchmarkError, memory_mib, progress, repeating,
)
from harness.latte import Latte
from harness.limits import MemoryCgroup, disk_reads, evict_from_page_cache
from harness.report import format_number, format_rounds, markdown_table

DATA = CACHE / "capacity"
ROWS_FILE = DATA / "rows"
ROW_BYTES = 215
BATCH_ROWS, LOAD_STEP_ROWS = 50, 2_000_000
WRITES_PER_SECOND_OF_ROUND = 40_000
# latte reports errors only when it exits, so the soak is a series of runs.
SOAK_STEP_SECONDS = 60
DISK_READS, PENDING = "Read, disk reads per request", "Pending compactions"
MAX_DISK_READS = 1.5


class LimitedNode(systems.Helenus):
    # Only the warnings about the loader's batches differ from the default configuration.
    tuning = [each for each in systems.Helenus.tuning if each.startswith("guardrails.")]
    raises_timeouts = False

    def __init__(self, options):
        rows = int(ROWS_FILE.read_text()) if ROWS_FILE.exists() else 0
        super().__init__(options, 210, rows, size=1, settings=options.set)
        self.data = DATA
        self.cgroup = MemoryCgroup(options.memory_mib * MIB)
        self.runner = Latte(options.output, rows)
        self.wrapper = self.cgroup.wrapper()

    def prepare(self, _load):
        progress(f"{self.rows:,} rows are in {DATA}; delete it to start again or to free the space")
        self.cgroup.create()
        if not ROWS_FILE.exists():
            self.start()
            self.send_signal(signal.SIGCONT)
            ROWS_FILE.write_text("0")
            return
        evict_from_page_cache(DATA)
        self.pids = [self.launch(0)]
        self.wait_for_replicas()

    def discard(self):
        """Keeps the data. All acknowledged writes are durable, so the node can be killed."""
        self.kill()
        if self.cgroup.path.exists():
            progress(f"OOM kills: {self.cgroup.oom_kills()}")
            self.cgroup.path.rmdir()

    def latte(self, function, duration, first_cycle, **options):
        self.runner.rows = self.rows
        return self.runner.run(self, function, duration, first_cycle, **options)

    def timed(self, function, seconds):
        """Every run uses different keys."""
        return self.latte(function, f"{seconds}s", time.time_ns() // 10**6 % 10**8 * 10**9)

    def settle(self):
        deadline = time.monotonic() + STEP_TIMEOUT_SECONDS
        while self.state()[PENDING]:
            if time.monotonic() > deadline:
                raise BenchmarkError("compactions are still pending: run the command again")
            time.sleep(1)
        self.wait_until_idle()

    def state(self):
        self.process_stats()
        return {
            PENDING: self.admin(0, "info")["pending_compactions"],
            "SSTables": len([*self.directory(0).glob(self.sstable_pattern)]),
            "SSTables, GB": self.sstable_bytes(0) / 1e9,
            "Data directory, GB": self.file_bytes(0, "**/*") / 1e9,
            "RSS, MiB": memory_mib(self.pids[0], "VmRSS"),
            "cgroup usage, MiB": self.cgroup.usage_mib(),
            "OOM kills": self.cgroup.oom_kills(),
            # Not all error responses: latte's driver provokes one whenever it connects.
            "Overloaded errors": self.metric(0, "helenus_overloaded_total"),
            "Timeouts and failures": self.metric(0, "helenus_request_failures_total"),
        }

    def read_counters(self):
        metrics = self.metrics(0)
        operations, kibibytes = disk_reads(DATA)
        return {
            DISK_READS: operations,
            "Read, KiB from disk per request": kibibytes,
            "Read, blocks fetched per request": metrics["helenus_engine_blocks_fetched_total"],
        }

    def measure_reads(self, seconds):
        """Includes the disk reads of any compaction that is running."""
        before, cpu_before = self.read_counters(), self.cpu_seconds()
        result = self.timed("read", seconds)
        after, requests = self.read_counters(), result["requests"]
        return {
            **self.cost("Read", result, cpu_before),
            **{label: (after[label] - before[label]) / requests for label in after},
        }

    def measure_writes(self, title, action):
        cpu_before, result = self.cpu_seconds(), action()
        self.settle()
        return self.cost(title, result, cpu_before)

    def cost(self, title, result, cpu_before):
        return {
            f"{title}, µs CPU": (self.cpu_seconds() - cpu_before) / result["requests"] * 1e6,
            f"{title}, requests/s": result["rate"],
        }


def create_clusters(options):
    return [LimitedNode(options)]


class Results(report.Results):
    topology = "one node and latte"

    def __init__(self, options, caption):
        limit = f"The memory limit is {options.memory_mib:,} MiB, including the page cache."
        super().__init__(options, " ".join([f"{limit}\n{caption}", *options.set]))
        self.soak_targets, self.soak_table = [], ""

    def targets(self):
        for column in self.values.get(DISK_READS, {}):
            median = self.median(column, DISK_READS)
            yield f"Disk reads per point read, {column}", median, 1, "at most", MAX_DISK_READS
        yield from self.soak_targets

    def target_table(self):
        return self.soak_table + super().target_table()


def load(options, clusters):
    """Loads the key-value table in stages, and measures the cost per request at each size."""
    (node,) = clusters
    results = Results(options, (
        f"{options.seconds} s per round. Writes overwrite existing rows, and their CPU is counted "
        "until compactions finish."
    ))
    for gigabytes in sorted(options.gigabytes):
        column = f"{gigabytes:g} GB"
        rows = int(gigabytes * 1e9 / ROW_BYTES / BATCH_ROWS) * BATCH_ROWS
        if rows < node.rows:
            progress(f"skipping {column}: {node.rows:,} rows are already loaded")
            continue
        while node.rows < rows:
            step = min(LOAD_STEP_ROWS, rows - node.rows)
            batches, first_batch = step // BATCH_ROWS, node.rows // BATCH_ROWS
            result = node.latte("write_batch", batches, first_batch, in_flight=16)
            node.rows += step
            ROWS_FILE.write_text(str(node.rows))
            progress(f"{node.rows:,} of {rows:,} rows, {result['rate'] * BATCH_ROWS:,.0f} rows/s")
        progress(f"{column}: waiting for compactions")
        node.settle()
        node.timed("read", options.seconds)
        writes = min(rows, options.seconds * WRITES_PER_SECOND_OF_ROUND)
        for index in range(options.rounds):
            progress(f"{column}: round {index + 1}/{options.rounds}")
            first = min(index * writes, rows - writes)
            results.add(column, node.measure_reads(options.seconds))
            for title, action in (
                ("Write", lambda: node.latte("write", writes, first)),
                ("50/50 mix", lambda: node.timed("mix", options.seconds)),
            ):
                results.add(column, node.measure_writes(title, action))
        results.add(column, {"Million rows": rows / 1e6, **node.state()}, once=True)
    return results


def soak(options, clusters):
    """Runs the unthrottled 50/50 mix on the loaded data, then immediately measures reads."""
    (node,), samples, rates = clusters, [], []
    if not node.rows:
        raise BenchmarkError("there is no data: run `capacity load` first")
    if options.soak_seconds < 4 * options.sample_seconds:
        raise BenchmarkError("--soak-seconds must be at least four times --sample-seconds")
    results = Results(options, (
        f"{node.rows:,} rows. {options.soak_seconds} s of the unthrottled 50/50 mix, sampled every "
        f"{options.sample_seconds} s, then {options.seconds} s per round of reads."
    ))
    start = time.monotonic()

    def sample():
        samples.append(node.state())
        progress("; ".join(f"{key}: {format_number(n)}" for key, n in samples[-1].items()))
        with (options.output / "samples.jsonl").open("a") as file:
            print(json.dumps({"seconds": time.monotonic() - start, **samples[-1]}), file=file)

    with repeating(options.sample_seconds, sample):
        for elapsed in range(0, options.soak_seconds, SOAK_STEP_SECONDS):
            seconds = min(SOAK_STEP_SECONDS, options.soak_seconds - elapsed)
            rates.append(node.timed("mix", seconds)["rate"])
            progress(f"50/50 mix: {rates[-1]:,.0f} requests/s")

    thirds = [samples[len(samples) * n // 3:len(samples) * (n + 1) // 3] for n in range(3)]
    peaks = {key: [max(each[key] for each in third) for third in thirds] for key in samples[0]}
    rows = [["Peak during the mix", "First third", "Second third", "Last third"]]
    rows += [[key, *map(format_number, values)] for key, values in peaks.items()]
    results.soak_table = (
        f"\nThe mix ran at {format_rounds(rates, len(rates))} requests/s, by minute.\n\n"
        f"{markdown_table(rows)}"
    )
    # A backlog that grows steadily from zero triples between the first and the last third.
    results.soak_targets = [
        ("Peak pending compactions, last third ÷ first (taken as at least 2)",
         peaks[PENDING][2], max(2, peaks[PENDING][0]), "at most", 2),
        ("OOM kills", node.cgroup.oom_kills(), 1, "at most", 0),
    ]
    for _ in range(options.rounds):
        results.add("after the mix", node.measure_reads(options.seconds))
    return results
