"""Runs latte, an independent load generator, on the scripts in workloads/."""

import json
import os
import subprocess

from harness.common import (
    CACHE, IN_FLIGHT, REQUEST_TIMEOUT_SECONDS, STEP_TIMEOUT_SECONDS, WORKLOAD_DIR, BenchmarkError,
    progress,
)
from launcher import CQL_PORT

LATTE_VERSION = "0.29.0"
# Its dependency rune 0.13 relies on a type inference that Rust 1.100 no longer has.
LATTE_TOOLCHAIN = "1.95.0"
# The default of time_series.rn.
PARTITION_ROWS = 100
# Workload function: its script, and the rows it must return per request.
FUNCTIONS = {
    "write": ("key_value.rn", 0),
    "read": ("key_value.rn", 1),
    "update": ("key_value.rn", 1),
    "mix": ("key_value.rn", 0.5),
    "write_partition": ("time_series.rn", 0),
    "latest": ("time_series.rn", 20),
}


def install_latte():
    root = CACHE.with_name("helenus-latte")
    latte = root.resolve() / "bin/latte"
    if not latte.exists():
        progress(f"installing latte {LATTE_VERSION} into {root}")
        # latte's own release profile uses fat LTO, which is very slow to build.
        profile = {"CARGO_PROFILE_RELEASE_LTO": "off", "CARGO_PROFILE_RELEASE_CODEGEN_UNITS": "16"}
        subprocess.check_call(
            ["rustup", "run", "--install", LATTE_TOOLCHAIN, "cargo", "install", "--locked",
             f"latte-cli@{LATTE_VERSION}", "--root", root],
            env={**os.environ, **profile},
        )
    return latte


def check_result(result, function):
    """Fails unless every request in a latte result succeeded and returned all its rows."""
    # latte exits with 0 after failed requests, and leaves them out of `error_count`.
    errors = result["error_count"] + sum(sample["req_error_count"] for sample in result["log"])
    requests, rows = result["request_count"], result["row_count"]
    if errors or not requests:
        raise BenchmarkError(f"{errors} of {requests} requests failed: {result['errors']}")
    expected = int(requests * FUNCTIONS[function][1])
    if rows != expected:
        raise BenchmarkError(f"`{function}` returned {rows} rows, expected {expected}")


class Latte:
    """Saves its reports under `output`."""

    def __init__(self, output, rows, partitions=1):
        self.binary = install_latte()
        self.directory = output / "latte"
        self.directory.mkdir(exist_ok=True)
        self.rows = rows
        self.partitions = partitions
        self.runs = 0

    def run(self, cluster, function, duration, first_cycle, *arguments, in_flight=IN_FLIGHT):
        """Runs a workload function for `duration`: a request count, or a time such as "20s"."""
        self.runs += 1
        report = self.directory / f"{self.runs:02}-{function}-{cluster.name}.json"
        log = report.with_suffix(".txt")
        seconds = int(duration.removesuffix("s")) if isinstance(duration, str) else 0
        endpoints = [f"{address}:{CQL_PORT}" for address in cluster.addresses]
        command = [
            self.binary, "run", WORKLOAD_DIR / FUNCTIONS[function][0], *endpoints,
            "--functions", function, "--duration", duration, "--start-cycle", first_cycle,
            "--concurrency", in_flight, "--consistency", cluster.consistency, "--warmup", 0,
            "--retries", 0, "--request-timeout", f"{REQUEST_TIMEOUT_SECONDS}s",
            "-P", f"rows={self.rows}", "-P", f"partitions={self.partitions}",
            "--quiet", "--output", report, *arguments,
        ]
        with log.open("w") as file:
            status = subprocess.call(
                [str(word) for word in command], cwd=report.parent, stdout=file, stderr=file,
                timeout=seconds + STEP_TIMEOUT_SECONDS,
            )
        if status:
            raise BenchmarkError(f"latte exited with status {status}: see {log}")
        contents = json.loads(report.read_text())
        result = contents["result"]
        check_result(result, function)
        latency = dict(zip(contents["percentiles"], result["request_latency"]["percentiles"]))
        return {
            "requests": result["request_count"],
            "rate": result["request_count"] / result["elapsed_time_s"],
            "p99_ms": latency[99]["value"],
            "p999_ms": latency[99.9]["value"],
            "client_cpu_us": result["cpu_time_s"] / result["request_count"] * 1e6,
        }
