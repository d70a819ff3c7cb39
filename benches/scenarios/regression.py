"""Compares the cost of ordinary reads and writes between two builds of the `dist` profile."""

import argparse
import functools

from harness import paired
from harness.common import add_binary_option, build_helenus, existing_path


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
    options = parser.parse_args()
    options.binary = options.binary or build_helenus()
    compare_cpu(options)
