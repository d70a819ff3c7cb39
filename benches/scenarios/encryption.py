"""Measures the CPU cost of encryption at rest. Needs an idle machine with two cores or more."""

import argparse
import functools
import secrets

from harness import paired
from harness.common import BenchmarkError, add_binary_option, build_helenus


class Cluster(paired.Cluster):
    """One node that flushes after each load, so that a write's cost includes its SSTable."""

    def __init__(self, stack, encrypted=False, settings=(), **options):
        if encrypted:
            settings = [*settings, f"encryption.key_command=echo {secrets.token_hex(32)}"]
        super().__init__(stack, settings=settings, **options)
        status = self.members[0].command("encryption", "status")
        if status.startswith("Encryption is on") != encrypted:
            raise BenchmarkError(f"unexpected state of encryption: {status}")

    def bench(self, workload, *options):
        summary = super().bench(workload, *options)
        self.members[0].command("flush")
        return summary


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    add_binary_option(parser)
    parser.add_argument("--rounds", type=int, default=12)
    parser.add_argument("--requests", type=int, default=30_000, help="requests per sample")
    options = parser.parse_args()
    binary = options.binary or build_helenus()
    configurations = {"Off": {}, "On": {"encrypted": True}}
    # Without a block cache, each read decrypts an index block and a data block from the page cache.
    workloads = [
        ("Write, group commit", "write", ["commit_log.sync=group"]),
        ("Write, periodic sync", "write", []),
        ("Uncached read", "read", ["cache.file_cache_size=0"]),
    ]
    print("| Workload | Encryption | µs CPU | Overhead |\n| --- | --- | --- | --- |")
    for title, workload, settings in workloads:
        start = functools.partial(Cluster, binary=binary, settings=settings)
        paired.compare(title, workload, options.requests, start, configurations, options.rounds)
