"""Runs generated statements on two nodes, and reports those whose work is not bounded or charged.

Each node has one request thread. Its *stretch* is the CPU time that the node uses while another
client waits for the answer to OPTIONS, so it can be measured on any version.
"""

import argparse
import collections
import math
import re
import select
import sys
import tempfile
import time
from pathlib import Path

from cases import Case, name
from launcher import Cluster, free_port, retry
from wire import ALL, SERVER_ERROR, Client, Failure, counters, cpu_seconds

STRETCH_MAX = 0.05
# A statement is undercharged if it uses more than this, and this many times its estimate.
UNDERCHARGED_SECONDS, UNDERCHARGED_FACTOR = 0.25, 20
# The search gives up on a statement after this many seconds of CPU, and restarts the nodes.
CPU_MAX = 10
FROZEN, ENDLESS = "the node is frozen", "the statement does not end"
# An aggregate may run for as long as it makes progress, but must stop when its client leaves.
AGGREGATE = re.compile(r"SELECT\s+(JSON )?(count|min|max|sum|avg|approx_\w+)\(")
ABANDONED = "the aggregate was abandoned"
CHARGED, LATE = "helenus_request_charged_seconds_total", "helenus_late_checkpoints_total"

Outcome = collections.namedtuple("Outcome", "error cpu charged stretch late")


class Nodes:
    """Two nodes with the keyspaces `one` and `two`, named after their replication factors."""

    def __init__(self, binary, settings=(), **options):
        self.directory = tempfile.TemporaryDirectory()
        self.http_port = free_port()
        settings = [f"http.port={self.http_port}", "worker_threads=1", "snapshot.auto_snapshot=false", *settings]
        self.cluster = Cluster(binary, Path(self.directory.name), 2, settings)
        self.members = self.cluster.members
        try:
            for member in self.members:
                member.start(**options)
            for member in self.members:
                member.wait()
            self.cluster.wait_until_all_up()
            self.client = Client(self.members[0])
            self.canaries = [Client(member, timeout=20) for member in self.members]
            for keyspace, factor in [("one", 1), ("two", 2)]:
                replication = f"{{'class': 'SimpleStrategy', 'replication_factor': {factor}}}"
                create = f"CREATE KEYSPACE IF NOT EXISTS {keyspace} WITH replication = {replication}"
                retry(lambda: self.client.run(create), Failure)
        except BaseException:
            self.close()
            raise

    def close(self):
        self.cluster.close()
        self.directory.cleanup()

    def totals(self):
        metrics = [counters(member, self.http_port) for member in self.members]
        # Release 0.10 has neither, and no comparison with NaN holds.
        return [sum(values.get(metric, math.nan) for values in metrics) for metric in (CHARGED, LATE)]

    def cpu(self):
        return sum(map(cpu_seconds, self.members))

    def is_idle(self):
        cpu = self.cpu()
        time.sleep(0.25)
        return self.cpu() - cpu < 0.025

    def abandon(self):
        """Replaces the client, and returns whether the work stopped within a second."""
        self.client.reset()
        self.client = Client(self.members[0])
        return any(self.is_idle() for _ in range(5))

    def stretch(self):
        longest = 0
        for member, canary in zip(self.members, self.canaries):
            cpu, started = cpu_seconds(member), time.monotonic()
            try:
                canary.ping()
            except TimeoutError:
                return math.inf
            longest = max(longest, min(cpu_seconds(member) - cpu, time.monotonic() - started))
        return longest

    def measure(self, text, values, cpu_max=math.inf):
        (charged, late), cpu, stretch, error = self.totals(), self.cpu(), 0, None
        self.client.send(text, values, ALL)
        while not select.select([self.client.socket], [], [], 0.002)[0]:
            stretch = max(stretch, self.stretch())
            if stretch == math.inf:
                return Outcome(FROZEN, self.cpu() - cpu, math.nan, stretch, 0)
            if self.cpu() - cpu > cpu_max:
                if not (AGGREGATE.match(text) and self.abandon()):
                    return Outcome(ENDLESS, self.cpu() - cpu, math.nan, stretch, 0)
                error = ABANDONED
                break
        else:
            try:
                self.client.receive()
            except Failure as failure:
                error = failure
        cpu = self.cpu() - cpu
        totals = self.totals()
        return Outcome(error, cpu, totals[0] - charged, stretch, totals[1] - late)


def faults(outcome):
    """Returns the kinds of fault that a statement has shown."""
    is_undercharged = outcome.cpu > UNDERCHARGED_SECONDS and outcome.cpu > UNDERCHARGED_FACTOR * outcome.charged
    found = {
        "stretch": outcome.stretch > STRETCH_MAX,
        "endless": outcome.error == ENDLESS,
        "server error": getattr(outcome.error, "code", None) == SERVER_ERROR,
        "late checkpoint": outcome.late > 0,
        "undercharged": is_undercharged,
    }
    return {kind for kind, is_found in found.items() if is_found}


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=Path)
    parser.add_argument("--seed", type=int, default=int(time.time()), help="the first seed")
    parser.add_argument("--minutes", type=float, default=20, help="0 runs one seed")
    parser.add_argument("--kind", choices=sorted({kind.__name__ for kind in Case.KINDS}), help="skips the other seeds")
    arguments = parser.parse_args()
    timeouts = [f"timeouts.{kind}_request_timeout=2s" for kind in ("read", "range")]
    nodes = Nodes(arguments.binary, timeouts)
    totals = collections.Counter()

    def run(seed):
        nonlocal nodes
        case, results = Case(seed), []
        for text, values in case.statements():
            if arguments.kind not in (None, case.kind):
                break
            results.append((text, values, nodes.measure(text, values, CPU_MAX)))
            if results[-1][2].error in (FROZEN, ENDLESS):
                nodes.close()
                nodes = Nodes(arguments.binary, timeouts)
                break
        return case, results

    seed, ends_at = arguments.seed, time.monotonic() + 60 * arguments.minutes
    try:
        while seed == arguments.seed or time.monotonic() < ends_at:
            case, results = run(seed)
            totals.update("rejected" if outcome.error else "succeeded" for *_, outcome in results)
            if any(faults(outcome) for *_, outcome in results):
                # A flush, or another process, can disturb one measurement.
                for (text, values, first), (*_, second) in zip(results, run(seed)[1]):
                    found = faults(first) & faults(second)
                    totals.update(found)
                    if found:
                        sizes = {key: len(value) for key, value in list(values.items())[:2]}
                        print(
                            f"seed {seed}, {case.kind}: {', '.join(sorted(found))}: stretch "
                            f"{second.stretch:.3f} s, CPU {second.cpu:.3f} s, charged {second.charged:.3f} s\n"
                            f"  {name(case.type)[:80]} {sizes} {len(text)} bytes: {text[:150]}\n"
                            f"  {str(second.error or 'succeeded')[:150]}",
                            flush=True,
                        )
            seed += 1
    finally:
        nodes.close()
    print(f"seeds {arguments.seed} to {seed - 1}: {dict(totals)}")
    sys.exit(totals["stretch"] + totals["endless"] + totals["server error"] > 0)


if __name__ == "__main__":
    main()
