"""Measures the CPU cost of archiving the commit log. Needs an idle machine with two cores or more."""

import argparse
import functools
import tempfile
import time

from harness import paired
from harness.common import add_binary_option, build_helenus

INTERVAL_SECONDS = 1


class Cluster(paired.Cluster):
    """A cluster with durable writes that may archive to a temporary directory."""

    def __init__(self, stack, archive=False, **options):
        settings = ["commit_log.sync=group"]
        if archive:
            repository = stack.enter_context(tempfile.TemporaryDirectory())
            settings += [f"backup.url={repository}", f"backup.archive_interval={INTERVAL_SECONDS}s"]
        super().__init__(stack, settings=settings, **options)

    def bench(self, workload, *options):
        summary = super().bench(workload, *options)
        # The last writes are archived after the load has ended, and belong to its cost.
        time.sleep(1.2 * INTERVAL_SECONDS)
        return summary


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    add_binary_option(parser)
    parser.add_argument("--rounds", type=int, default=7)
    options = parser.parse_args()
    start = functools.partial(Cluster, binary=options.binary or build_helenus())
    print("| Workload | Configuration | µs CPU | Overhead |\n| --- | --- | --- | --- |")
    configurations = {"No archive": {}, "Archive": {"archive": True}}
    paired.compare("Write, one node", "write", 100_000, start, configurations, options.rounds)
