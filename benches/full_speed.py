#!/usr/bin/env python3
"""Measures whether compaction keeps up with sustained overwrites at full speed.

    benches/full_speed.py path/to/helenus [seconds [rows [writes-per-second]]]

Every ten seconds, prints SSTable size and count, pending compactions and write amplification.
Finally prints the load generator's stats and the table size after a major compaction.
Memtables are limited to 128 MiB; the default 6,000,000 rows are ten times that size.
"""

import json
import pathlib
import signal
import subprocess
import sys
import tempfile
import time
import urllib.request

BINARY = pathlib.Path(sys.argv[1]).resolve()
SECONDS = int(sys.argv[2]) if len(sys.argv) > 2 else 600
ROWS = sys.argv[3] if len(sys.argv) > 3 else "6000000"
RATE = ["--rate", sys.argv[4]] if len(sys.argv) > 4 else []
CQL, METRICS = 29142, 29180
KEYSPACE = "helenus_bench"


def run(*arguments):
    result = subprocess.run([BINARY, *arguments, "--json"], check=True, capture_output=True, text=True)
    return json.loads(result.stdout or "null")


def metric(name):
    with urllib.request.urlopen(f"http://127.0.0.1:{METRICS}/metrics") as response:
        lines = response.read().decode().splitlines()
    return sum(float(line.split()[-1]) for line in lines if line.startswith(name))


def sample(directory):
    stats = run("compactionstats", "--data-dir", directory)
    tables = run("tablestats", KEYSPACE, "--data-dir", directory)
    return {
        "bytes": sum(table["space_used_live"] for table in tables),
        "sstables": sum(table["sstable_count"] for table in tables),
        "pending": sum(stats["pending_tasks"].values()),
        "flushed": metric("helenus_engine_flush_bytes_total"),
        "compacted": metric("helenus_engine_compaction_bytes_written_total"),
    }


def overwrite(*options):
    load = [BINARY, "bench", "mixed", f"127.0.0.1:{CQL}", "--read-percent", "0", "--rows", ROWS, "--json", *options]
    return subprocess.Popen(load, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True)


def report(started, baseline, now):
    flushed = now["flushed"] - baseline["flushed"]
    written = flushed + now["compacted"] - baseline["compacted"]
    print(
        f"{time.monotonic() - started:5.0f} s {now['bytes'] / 1e6:7.0f} MB {now['sstables']:4} SSTables "
        f"{now['pending']:3} pending {written / max(flushed, 1):5.2f} written/flushed",
        flush=True,
    )


with tempfile.TemporaryDirectory(prefix="helenus-full-speed-") as directory:
    settings = {
        "commit_log.sync": "periodic", "memtable.flush_size": "32MiB", "memtable.heap_space": "128MiB",
        "listen.storage_port": 0, "http.port": METRICS,
    }
    node = subprocess.Popen(
        [BINARY, "serve", "--data-dir", directory, "--cql-port", str(CQL)]
        + [word for key, value in settings.items() for word in ("--set", f"{key}={value}")],
        stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL,
    )
    try:
        time.sleep(1)
        # Populate the table first.
        assert overwrite("--duration", "1s").wait() == 0
        started, baseline, peak = time.monotonic(), sample(directory), {"bytes": 0, "pending": 0}
        load = overwrite("--no-populate", "--duration", f"{SECONDS}s", *RATE)
        while load.poll() is None:
            time.sleep(10)
            now = sample(directory)
            peak = {name: max(value, now[name]) for name, value in peak.items()}
            report(started, baseline, now)
        print(load.stdout.read())
        time.sleep(20)
        report(started, baseline, sample(directory))
        run("compact", KEYSPACE, "--data-dir", directory)
        live = sample(directory)["bytes"]
        print(
            f"live {live / 1e6:.0f} MB; at most {peak['bytes'] / live:.2f} times that, "
            f"and {peak['pending']} pending compactions"
        )
    finally:
        node.send_signal(signal.SIGTERM)
        node.wait()
