"""Counts the instructions per request with Valgrind, and fails if one exceeds its recorded count by 5%.

The counts in benches/instructions.json are for the `release` profile on x86-64, summed over the
nodes. They cover the tasks of client and internode connections, but neither the kernel nor the
background threads. Separate counts cover flushes and compactions, and reads that miss the block cache.
"""

import argparse
import contextlib
import itertools
import json
import random
import re
import subprocess
import tempfile
from pathlib import Path

import launcher
from harness import datasets
from harness.common import ROOT, BenchmarkError, build_helenus, existing_path
from harness.pipeline import Session, int_value, is_applied, query, value
from harness.tables import INITIAL, SCHEMA, SELECT, UPDATE, key, row
from scenarios.requests.servers import parse_rows

RECORDED = ROOT / "benches/instructions.json"
RISE_MAX = 0.05
# A larger fall is worth recording, or means that a function in TOGGLES was renamed.
FALL_MAX = 0.1
ROWS = 2048
BURST = 64
SAMPLES = 5
SETTINGS = [
    "worker_threads=1",
    "repair.enabled=false",
    "timeouts.read_request_timeout=60s",
    "timeouts.write_request_timeout=60s",
]
# Work that follows timers would depend on the speed of the machine. Each of these functions starts
# the count, except the last, which runs inside the first and so suspends it.
TOGGLES = [
    "*ConnectionTask*::poll_io",
    "*SocketTask*::poll_io",
    "*InboundConnection*::poll_io",
    "*PartitionSampler*::record",
]
JOB_STEP = "<helenus_storage::engine::job::Job>::step"
CALLGRIND = ["valgrind", "--tool=callgrind", "--trace-children=yes", "--fair-sched=yes"]
# Each table is flushed this many times and then compacted. It is over ten times the block cache.
FLUSHES, FLUSH_ROWS, SMALL_CACHE = 4, 4 * ROWS, "cache.file_cache_size=256KiB"


def request_rows(session, sample, request, is_expected):
    """Sends whole bursts, so that the nodes batch their work alike at any speed."""

    def client(index):
        result = yield request(index)
        if result is None or not is_expected(result):
            raise BenchmarkError(f"unexpected result: {result!r}")

    for first in range(sample * ROWS, (sample + 1) * ROWS, BURST):
        session.run([client(index) for index in range(first, first + BURST)])


def take_count(cluster, directory):
    """Returns the instructions of all nodes since the previous call."""
    pids = [str(member.process.pid) for member in cluster.members]
    subprocess.run(["callgrind_control", "--dump", *pids], check=True, capture_output=True)
    total = 0
    for pid in pids:
        [dump] = directory.glob(f"{pid}.*")
        total += int(re.search(r"^totals: (\d+)", dump.read_text(), re.M)[1])
        dump.unlink()
    return total


def start(stack, binary, nodes, toggles, settings=()):
    """Returns a cluster with the usual tables, a session, and the directory of its counts."""
    directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    cluster = launcher.Cluster(binary, directory, nodes, [*SETTINGS, *settings])
    stack.callback(cluster.close)
    toggles = [f"--toggle-collect={function}" for function in toggles]
    cluster.start(wrapper=[*CALLGRIND, *toggles, f"--callgrind-out-file={directory}/%p"])
    for statement in [*SCHEMA, "ALTER TABLE bench.key_value WITH speculative_retry = 'NEVER'"]:
        query(cluster.addresses[0], statement.format(nodes=nodes), "ONE")
    return cluster, stack.enter_context(Session(cluster.addresses[:1])), directory


def measure_files(binary):
    """Like `measure`, for a table of random bytes and for one that is stored by columns."""
    source = random.Random(0)
    chat = datasets.DATASETS["chat"]
    messages = list(datasets.generate_rows(chat, FLUSHES * FLUSH_ROWS))
    message_rows = list(datasets.encode_rows(chat, messages))
    tables = {
        "random values": (
            "key_value", UPDATE, SELECT,
            lambda index: b"".join(value(source.randbytes(34)) for _ in range(5)) + key(index), key,
        ),
        "text": (
            "chat", datasets.insert(chat, "bench.chat"),
            "SELECT * FROM bench.chat WHERE channel = ? AND id = ?", message_rows.__getitem__,
            lambda index: b"".join(int_value(number, 8) for number in messages[index][:2]),
        ),
    }
    with contextlib.ExitStack() as stack:
        settings = [SMALL_CACHE, "commit_log.sync=periodic"]
        cluster, session, directory = start(stack, binary, 1, [*TOGGLES, JOB_STEP], settings)
        [node] = cluster.members
        query(node.address, datasets.create_table(chat, "bench.chat"), "ONE")
        node.command("disableautocompaction", "bench")
        for title, (table, insert, select, values, primary_key) in tables.items():
            write, read = session.prepare(insert, "ONE"), session.prepare(select, "ONE")
            samples, total = itertools.count(), 0
            for command in ["flush"] * FLUSHES + ["compact"]:
                for _ in range(FLUSH_ROWS // ROWS if command == "flush" else 0):
                    request_rows(session, next(samples), lambda index: write(values(index)), bool)
                take_count(cluster, directory)
                node.command(command, "bench", table)
                total += take_count(cluster, directory)
            yield f"flush and compaction, {title}", total // len(messages)
            counts = []
            for sample in range(SAMPLES):
                request_rows(
                    session, sample, lambda _: read(primary_key(source.randrange(len(messages)))),
                    lambda result: parse_rows(result)[1] == 1,
                )
                counts.append(take_count(cluster, directory))
            yield f"uncached read, {title}", min(counts) // ROWS


def measure(binary, nodes):
    """Yields the name of each workload and its instructions per request."""
    with contextlib.ExitStack() as stack:
        cluster, session, directory = start(stack, binary, nodes, TOGGLES)
        write = session.prepare(UPDATE, "QUORUM")
        read = session.prepare(SELECT, "QUORUM")
        update = session.prepare(f"{UPDATE} IF a = ?", "QUORUM")
        workloads = {
            "write": (lambda index: write(row(index)), bool),
            "read": (lambda index: read(key(index)), lambda result: result.endswith(INITIAL)),
            "conditional update": (lambda index: update(row(index), value(INITIAL)), is_applied),
        }
        for name, workload in workloads.items():
            counts = []
            for sample in range(SAMPLES):
                request_rows(session, sample, *workload)
                counts.append(take_count(cluster, directory))
            # Warming up, timers and speculative retries only add instructions.
            yield f"{name}, RF {nodes}", min(counts) // ROWS


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("--binary", type=existing_path, metavar="PATH", help="default: build the release profile")
    add("--record", action="store_true", help="replace the recorded counts")
    options = parser.parse_args()
    recorded = json.loads(RECORDED.read_text())
    counts = {}
    print("| Request | Instructions | Recorded | Change |\n| --- | --- | --- | --- |")
    binary = options.binary or build_helenus()
    for name, count in itertools.chain(measure(binary, 1), measure(binary, 3), measure_files(binary)):
        counts[name] = count
        before = recorded.get(name, count)
        print(f"| {name} | {count:,} | {before:,} | {count / before - 1:+.1%} |", flush=True)
    if options.record:
        RECORDED.write_text(json.dumps(counts, indent=2) + "\n")
        return
    for name, count in counts.items():
        change = count / recorded[name] - 1
        if not -FALL_MAX <= change <= RISE_MAX:
            raise BenchmarkError(f"{name} changed by {change:+.1%}; if that is intended, use --record")
