"""Measures a fourth node joining three at RF 3, for Apache Cassandra and Helenus alternately.

Needs Java 17, Maven and latte. docs/performance.md describes the method.
"""

import datetime
import json
import os
import re
import shutil
import signal
import time

from harness import report, systems
from harness.common import MIB, BenchmarkError, alternate, memory_mib, wait_until
from harness.latte import load_rows
from harness.pipeline import query, succeeds
from harness.systems import NODES, option_parser, run_benchmark

# See wide_rows.rn. The values are random, so they do not compress.
PARTITION_ROWS = 20
ROW_BYTES = 1000
UNITS = {"B": 1, "KiB": 1 << 10, "MiB": 1 << 20, "GiB": 1 << 30}


def peak_rss_mib(pid):
    return memory_mib(pid, "VmHWM")


def join(cluster, node):
    """Adds `node`. Returns its process id, and the measurements that both systems share."""
    size = cluster.sstable_bytes(0)
    start = time.monotonic()
    pid = cluster.launch(node)

    def serves_clients():
        if any(child.poll() for child in cluster.children):
            raise BenchmarkError(f"a node exited: see {cluster.log(node)}")
        return succeeds(cluster.address(node), "SELECT key FROM system.local", "ONE")

    wait_until(serves_clients, "the new node to serve clients")
    return pid, {
        "Data per node, MiB": size / MIB,
        "Process start to serving clients, s": time.monotonic() - start,
        "Peak RSS of a sender, MiB": max(map(peak_rss_mib, cluster.pids)),
        "Peak RSS of the receiver, MiB": peak_rss_mib(pid),
    }


def transfer(seconds, received, kept):
    return {
        "Streaming, s": seconds,
        "Received, MiB": received / MIB,
        "Kept, MiB": kept / MIB,
        "Received / kept": received / kept,
    }


class Cassandra(systems.Cassandra):
    def remove_dead_node(self, node):
        """Unlike decommission and removenode, this does not stream."""
        time.sleep(3)  # `assassinate` fails if gossip still delivers the node's last heartbeat.
        self.admin(0, "assassinate", self.address(node))
        cql = f"SELECT count(*) FROM system.peers WHERE peer = '{self.address(node)}'"
        wait_until(lambda: not any(
            any(query(address, cql, "ONE")[-8:]) for address in self.addresses
        ), "the node to be removed")

    def measure(self, round_index, is_last):
        """Reuses the three nodes, which keep their data, so their JVMs stay warm."""
        if round_index == 0:
            self.restore()
        node = NODES + round_index
        with self.running():
            pid, measurements = join(self, node)
            kept = self.sstable_bytes(node)
            os.kill(pid, signal.SIGKILL)
            shutil.rmtree(self.directory(node), ignore_errors=True)
            if not is_last:
                self.remove_dead_node(node)
        log = self.log(node).read_text()
        sizes = re.findall(r"Prepare completed. Receiving \d+ files\(([\d.]+)(\w+)\)", log)
        received = sum(float(number) * UNITS[unit] for number, unit in sizes)
        entire = self.log_times(node, "Started receiving sstable")
        partial = self.log_times(node, "Start receiving file")
        ends = self.log_times(node, "All sessions completed")
        if not ends or not entire + partial:
            raise BenchmarkError(f"Cassandra did not stream: see {self.log(node)}")
        return {
            **transfer(max(ends) - min(entire + partial), received, kept),
            **measurements,
            "SSTables streamed entirely": len(entire),
            "SSTables streamed in part": len(partial),
        }


class Helenus(systems.Helenus):
    def measure(self, _round_index, _is_last):
        """Starts from the image, because the nodes remove the ranges that they have lost."""
        self.restore()
        self.log(NODES).unlink(missing_ok=True)
        with self.running():
            _, measurements = join(self, NODES)
            received = self.metric(NODES, "helenus_internode_received_bytes_total")
            # Suspend the senders, whose cleanup would only slow down the next step.
            for pid in self.pids:
                os.kill(pid, signal.SIGSTOP)
            # Rows that arrived more than once do not count as kept.
            self.admin(NODES, "compact", "bench")
            kept = self.sstable_bytes(NODES)
        self.discard()
        times = []
        for line in self.log(NODES).read_text().splitlines():
            if '"stream received"' in line:
                record = json.loads(line)
                timestamp = record["timestamp"].replace("Z", "+00:00")
                end = datetime.datetime.fromisoformat(timestamp).timestamp()
                times += [end - record["fields"]["took_ms"] / 1000, end]
        if not times:
            raise BenchmarkError(f"Helenus did not stream: see {self.log(NODES)}")
        return {**transfer(max(times) - min(times), received, kept), **measurements}


def create_clusters(options):
    rows = options.megabytes * 10**6 // ROW_BYTES
    return [
        Cassandra(options, 100, rows),
        Helenus(options, 120, rows),
        Helenus(options, 130, rows // 4, name="quarter", title="Helenus, quarter size"),
    ]


def load(options, cluster):
    load_rows(options, cluster, "write_wide_rows", PARTITION_ROWS)


def measure(options, clusters):
    results = report.Results(options, (
        f"{options.megabytes:,} MB per node in rows of {ROW_BYTES:,} bytes, {PARTITION_ROWS} per "
        "partition. Both systems have 16 tokens per node and no throttle."
    ))
    for round_index, cluster in alternate(clusters, options.rounds):
        results.add(cluster.title, cluster.measure(round_index, round_index == options.rounds - 1))
    return results


def main():
    os.environ["CASSANDRA_STREAMING_LOG_LEVEL"] = "DEBUG"
    parser = option_parser("bootstrap", __doc__)
    parser.add_argument("--megabytes", type=int, default=1000, help="data per node (default: 1000)")
    run_benchmark(parser.parse_args(), create_clusters, load, measure)
