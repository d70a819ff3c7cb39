"""Compares the cost of ordinary reads and writes between two builds of the `dist` profile."""

import argparse
import contextlib
import functools
import re
import subprocess
import tempfile
from pathlib import Path

from harness import paired
from harness.common import add_binary_option, build_helenus, existing_path


def instructions_per_request(binary, nodes, workload, requests):
    """Counts with Valgrind, and sums over the nodes."""
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        valgrind = ["valgrind", "--tool=callgrind", "--trace-children=yes"]
        valgrind.append(f"--callgrind-out-file={directory}/%p")
        cluster = paired.Cluster(stack, binary, nodes, wrapper=valgrind)
        pids = [str(member.process.pid) for member in cluster.members]
        subprocess.run(["callgrind_control", "--zero", *pids], check=True, capture_output=True)
        cluster.bench(workload, f"--requests={requests}", "--no-populate")
        subprocess.run(["callgrind_control", "--dump", *pids], check=True, capture_output=True)
        dumps = [(directory / f"{pid}.1").read_text() for pid in pids]
    return sum(int(re.search(r"^totals: (\d+)", dump, re.M)[1]) for dump in dumps) / requests


def compare_instructions(options):
    requests = options.requests or 50_000
    print("| Workload | Instructions, baseline | New | Change |\n| --- | --- | --- | --- |")
    for workload in ["read", "write"]:
        old = instructions_per_request(options.baseline, options.nodes, workload, requests)
        new = instructions_per_request(options.binary, options.nodes, workload, requests)
        print(f"| {workload} | {old:,.0f} | {new:,.0f} | {new / old - 1:+.1%} |", flush=True)


def compare_cpu(options):
    requests = options.requests or (100_000 if options.nodes == 1 else 20_000)
    builds = {"baseline": {"binary": options.baseline}, "new": {"binary": options.binary}}
    start = functools.partial(paired.Cluster, nodes=options.nodes)
    print("| Workload | Build | CPU per request, µs | Change (95% interval) |")
    print("| --- | --- | --- | --- |")
    for workload in ["read", "write"]:
        paired.compare(workload, workload, requests, start, builds, options.rounds)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    add_binary_option(parser)
    add = parser.add_argument
    add("--baseline", type=existing_path, required=True, metavar="PATH", help="the older build")
    add("--rounds", type=int, default=20)
    add("--nodes", type=int, default=1)
    add("--requests", type=int, help="per sample")
    add("--instructions", action="store_true", help="count instructions once, with Valgrind")
    options = parser.parse_args()
    options.binary = options.binary or build_helenus()
    if options.instructions:
        compare_instructions(options)
    else:
        compare_cpu(options)
