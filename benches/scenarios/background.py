"""Measures a repair, a backup and a view build on three nodes: their speed, and the clients' p99.

The repair and the backup first run alone on an idle cluster. Then all three start together under a
50/50 mix at a fixed rate, whose p99 is taken over consecutive windows. Takes about four minutes for
each binary.
"""

import argparse
import concurrent.futures
import contextlib
import json
import os
import statistics
import time

from harness import paired
from harness.common import (
    MIB, BenchmarkError, add_binary_option, build_helenus, existing_path, progress, wait_until,
)

TIMEOUT_SECONDS = 600
# The values of a row of `helenus bench`.
ROW_BYTES = 5 * 34
# `stored` is repaired, and `viewed` gets the view. The clients use a third keyspace.
VIEW = (
    "CREATE MATERIALIZED VIEW viewed.by_c0 AS SELECT * FROM viewed.rows_5 "
    "WHERE c0 IS NOT NULL AND key IS NOT NULL PRIMARY KEY (c0, key)"
)


def timed(action):
    start = time.monotonic()
    action()
    return time.monotonic() - start


class Cluster(paired.Cluster):
    """Three unpinned nodes with durable writes."""

    def __init__(self, stack, binary, options):
        settings = ["commit_log.sync=group", *options.set]
        super().__init__(stack, binary, nodes=3, pin=False, settings=settings)
        self.options = options
        self.backups = 0
        replication = {"class": "SimpleStrategy", "replication_factor": 3}
        for keyspace, rows in [("stored", options.rows), ("viewed", options.view_rows)]:
            self.shell(f"CREATE KEYSPACE {keyspace} WITH replication = {replication}")
            self.bench("write", f"--keyspace={keyspace}", f"--requests={rows}", "--duration=1h")
        for member in self.members:
            member.command("flush")
            member.command("compact", "stored", timeout=TIMEOUT_SECONDS)

    def admin(self, *arguments, node=0):
        return json.loads(self.members[node].command(*arguments, "--json", timeout=TIMEOUT_SECONDS))

    def repair(self):
        summary = self.admin("repair", "--full", "stored")
        if summary["ranges_recorded"] != summary["ranges_compared"]:
            raise BenchmarkError(f"the repair skipped ranges: {summary}")

    def backup(self):
        """Backs up to a new repository, so that no file is reused."""
        self.backups += 1
        repository = self.directory / f"backup{self.backups}"
        repository.mkdir()
        return self.admin("backup", str(repository))

    def build_view(self):
        self.shell(VIEW)
        deadline = time.monotonic() + TIMEOUT_SECONDS
        # Each check starts a process, which competes with the nodes.
        while self.members[0].try_command("viewbuildstatus", "viewed.by_c0").returncode:
            if time.monotonic() > deadline:
                raise BenchmarkError("the view was not built")
            time.sleep(2)

    def window_p99_ms(self):
        """Runs the clients for one window, and returns the p99 of their reads and writes."""
        rate, seconds = self.options.rate, self.options.window
        summary = self.bench("mixed", f"--rate={rate}", f"--duration={seconds}s", "--no-populate")
        return {kind: summary[kind]["p99_us"] / 1000 for kind in ("reads", "writes")}

    def measure_idle(self):
        return {
            "Idle: `helenus repair --full`, s": timed(self.repair),
            "Idle: backup, s": timed(self.backup),
        }

    def measure_busy(self):
        # Otherwise the files that were just written delay the first windows.
        os.sync()
        self.window_p99_ms()
        before = [self.window_p99_ms() for _ in range(self.options.idle_windows)]
        actions = {"repair": self.repair, "backup": self.backup, "view build": self.build_view}
        with_all, with_any = [], []
        with concurrent.futures.ThreadPoolExecutor() as pool:
            jobs = {name: pool.submit(timed, action) for name, action in actions.items()}
            while not with_any or not all(job.done() for job in jobs.values()):
                are_all_running = not any(job.done() for job in jobs.values())
                with_any.append(self.window_p99_ms())
                progress(f"p99 in ms: {with_any[-1]}")
                if are_all_running or not with_all:
                    with_all.append(with_any[-1])
        results = {f"Busy: {name}, s": job.result() for name, job in jobs.items()}
        results["Busy: windows that began with all three running"] = len(with_all)
        for kind in ("reads", "writes"):
            idle = statistics.median(window[kind] for window in before)
            busy = statistics.median(window[kind] for window in with_all)
            results[f"p99 of {kind} without jobs, ms"] = idle
            results[f"p99 of {kind} with all three, ms"] = busy
            results[f"p99 of {kind}, ratio (target: 2)"] = busy / idle
            for label, windows in [("without jobs", before), ("with any job", with_any)]:
                worst = max(window[kind] for window in windows)
                results[f"p99 of {kind}, worst window {label}, ms"] = worst
        return results

    def measure_scheduled_repair(self):
        """Restarts the nodes with a schedule. `repair.throughput` applies only to such repairs."""
        def totals():
            """Returns the bytes that the completed repairs compared, and the seconds they took."""
            compared = seconds = 0
            for node in range(len(self.members)):
                for task in self.admin("tasks", node=node):
                    if task["kind"] == "scheduled repair" and task["state"] == "completed":
                        result = self.admin("tasks", "wait", str(task["id"]), node=node)
                        compared += result["bytes_compared"]
                        seconds += task["elapsed_millis"] / 1000
            return compared, seconds

        def has_compared_the_table():
            time.sleep(1)
            return totals()[0] >= ROW_BYTES * self.options.rows

        for member in self.members:
            member.stop()
            member.settings += ["repair.enabled=true", "repair.interval=5s", "repair.full_interval=0"]
        self.start()
        wait_until(has_compared_the_table, "scheduled repairs")
        compared, seconds = totals()
        return {"Idle: scheduled full repair, MiB/s per coordinator": compared / MIB / seconds}


def measure(binary, options):
    progress(f"{binary}: loading")
    with contextlib.ExitStack() as stack:
        cluster = Cluster(stack, binary, options)
        # The nodes count as busy for a moment after the load.
        time.sleep(2)
        results = {}
        for phase in (cluster.measure_idle, cluster.measure_busy, cluster.measure_scheduled_repair):
            results.update(phase())
            progress(f"{binary}: {results}")
        return results


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    add_binary_option(parser)
    add = parser.add_argument
    add("--baseline", type=existing_path, metavar="PATH", help="another binary to measure")
    add("--rows", type=int, default=1_000_000, help="to repair and back up (default: 1000000)")
    add("--view-rows", type=int, default=150_000, help="of the view (default: 150000)")
    add("--rate", type=int, default=2000, help="client requests per second (default: 2000)")
    add("--window", type=int, default=5, help="seconds for each p99 (default: 5)")
    add("--idle-windows", type=int, default=5, help="windows without jobs (default: 5)")
    add("--set", action="append", default=[], metavar="KEY=VALUE", help="a setting of every node")
    options = parser.parse_args()
    binaries = {"Helenus": options.binary or build_helenus(), "Baseline": options.baseline}
    results = {name: measure(binary, options) for name, binary in binaries.items() if binary}
    print(f"| Measurement | {' | '.join(results)} |\n|{' --- |' * (len(results) + 1)}")
    for label in results["Helenus"]:
        print(f"| {label} | {' | '.join(f'{each[label]:.2f}' for each in results.values())} |")
