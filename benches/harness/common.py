"""Paths, options and process measurements that all scenarios share."""

import concurrent.futures
import contextlib
import os
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
from pathlib import Path

import launcher

ROOT = Path(__file__).resolve().parents[2]
WORKLOAD_DIR = ROOT / "benches/workloads"
TARGET = Path(os.environ.get("CARGO_TARGET_DIR") or ROOT / "target").resolve()
# The Cargo features of a released binary.
DIST_FEATURES = "parquet"
CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "helenus-bench"
STARTED = time.monotonic()
CORES = len(os.sched_getaffinity(0)) if sys.platform == "linux" else os.cpu_count()

ROUNDS = 3
IN_FLIGHT = 128
METRICS_PORT = 9180
MIB = 1 << 20
# Applied to both servers, so that a stall or a slow count(*) is measured instead of timing out.
REQUEST_TIMEOUT_SECONDS = 120
STEP_TIMEOUT_SECONDS = 600


class BenchmarkError(Exception):
    """A failure that invalidates the run."""


def progress(message):
    minutes, seconds = divmod(int(time.monotonic() - STARTED), 60)
    print(f"[{minutes:2}:{seconds:02}] {message}", file=sys.stderr, flush=True)


@contextlib.contextmanager
def repeating(interval_seconds, action):
    """Calls `action` periodically on another thread. Its exception is raised on exit."""
    stopped = threading.Event()

    def repeat():
        deadline = time.monotonic() + interval_seconds
        while not stopped.wait(deadline - time.monotonic()):
            deadline = time.monotonic() + interval_seconds
            action()

    with concurrent.futures.ThreadPoolExecutor() as pool:
        future = pool.submit(repeat)
        try:
            yield
        finally:
            stopped.set()
        future.result()


def memory_mib(pid, field):
    """Returns a field of /proc/PID/status, such as VmRSS or its peak, VmHWM."""
    return int(Path(f"/proc/{pid}/status").read_text().split(f"{field}:")[1].split()[0]) / 1024


def process_cpu_seconds(pid):
    # The id of a process's CPU clock, as in clock_getcpuclockid(3). /proc has only 10 ms ticks.
    return time.clock_gettime(~pid << 3 | 2)


def read_metrics(address):
    """Returns the samples of a Helenus node by name and labels."""
    url = f"http://{address}:{METRICS_PORT}/metrics"
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(url, timeout=REQUEST_TIMEOUT_SECONDS) as response:
        lines = response.read().decode().splitlines()
    samples = (line.rsplit(" ", 1) for line in lines if line.startswith("helenus_"))
    return {name: float(value) for name, value in samples}


def wait_until(condition, description):
    launcher.wait_for(condition, description, STEP_TIMEOUT_SECONDS, interval=0.05)


def rotated(items, round_index):
    """Returns `items` with a different one first in each round."""
    first = round_index % len(items)
    return items[first:] + items[:first]


def alternate(variants, rounds):
    """Yields the round's index with each of `variants`, in rotating order."""
    for index in range(rounds):
        for variant in rotated(variants, index):
            progress(f"{variant}: round {index + 1}/{rounds}")
            yield index, variant


def existing_path(text):
    return Path(text).resolve(strict=True)


def add_binary_option(parser):
    parser.add_argument(
        "--binary", type=existing_path, metavar="PATH",
        help="Helenus binary (default: build it with `cargo build --release`)",
    )


def build_helenus():
    progress("building Helenus")
    subprocess.check_call(["cargo", "build", "--release", "--locked"], cwd=ROOT)
    return TARGET / "release/helenus"


def extended_environment():
    """Returns the virtual environment of the tests that has DuckDB, pyarrow and numpy."""
    return Path(subprocess.check_output([ROOT / "tests/harness/environment", "extended"], text=True).strip())


@contextlib.contextmanager
def temporary_node(binary, settings=()):
    subnet = launcher.Subnet()
    with tempfile.TemporaryDirectory() as directory:
        with launcher.Node(binary, Path(directory) / "data", subnet.address(1), settings) as node:
            yield node
