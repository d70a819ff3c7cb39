"""Measures a fourth node joining three at RF 3, for Apache Cassandra and Helenus alternately.

Needs Java 17 and Maven. Both systems have their default streaming limits and delays. Helenus joins
twice per round: once on an idle cluster, for time and CPU, and once under load, for latency.
"""

import concurrent.futures
import contextlib
import datetime
import json
import multiprocessing
import os
import random
import re
import shutil
import signal
import statistics
import time

import launcher
from harness import report, systems
from harness.common import MIB, BenchmarkError, alternate, existing_path, memory_mib
from harness.common import process_cpu_seconds, progress, wait_until
from harness.pipeline import INT, Session, int_value, query, succeeds, value
from harness.systems import NODES, link_or_copy, option_parser, run_benchmark

PARTITION_ROWS = 100
# A row's approximate size on disk. Its value is random, so it does not compress.
ROW_BYTES = 100
VALUE_BYTES = 92
LOAD_CLIENTS = 8
VERIFIED_PARTITIONS = 2000
WARM_UP_SECONDS = 1
IDLE_SECONDS = 20
# A join moves a quarter of the data, so the cluster stores 1.25 times as much until cleanup.
CLEANED_GROWTH_MAX = 1.02
UNITS = {"B": 1, "KiB": 1 << 10, "MiB": 1 << 20, "GiB": 1 << 30}
INSERT = "INSERT INTO bench.time_series (id, at, value) VALUES (?, ?, ?)"
RECEIVED_BYTES = "helenus_stream_sessions_received_bytes_total"
WHOLE_FILE_BYTES = "helenus_stream_whole_file_bytes_received_total"

BASELINE = "Helenus, baseline"
JOIN_TIME = "Process start to the end of the join, s"
JOIN_CPU = "CPU of the join, s"
TOTAL_CPU = "CPU of the join and cleanup, s"
STREAMING_TIME = "Streaming, s"
RECEIVED = "Received, MiB"
WHOLE_SHARE = "Bytes sent as whole files, %"
EARLY_SHARE = "Bytes received at the first answer, %"


def run_clients(session, client):
    errors = session.run([client() for _ in range(LOAD_CLIENTS)]).errors
    if errors:
        raise BenchmarkError(f"requests failed: {dict(errors)}")


def write_rows(address, rows):
    partitions = iter(range(rows // PARTITION_ROWS))
    prefixes = [int_value(row, 8) + INT.pack(VALUE_BYTES) for row in range(PARTITION_ROWS)]
    batch = f"BEGIN UNLOGGED BATCH {'; '.join([INSERT] * PARTITION_ROWS)} APPLY BATCH"
    with Session([address]) as session:
        insert = session.prepare(batch, "ONE")

        def client():
            for partition in partitions:
                key = int_value(partition, 8)
                yield insert(*[key + prefix + random.randbytes(VALUE_BYTES) for prefix in prefixes])

        run_clients(session, client)


def verify_rows(address, rows):
    """Counts the rows of random partitions at ONE, so that no replica hides another's loss."""
    partitions = iter(random.choices(range(rows // PARTITION_ROWS), k=VERIFIED_PARTITIONS))
    with Session([address]) as session:
        count = session.prepare("SELECT count(*) FROM bench.time_series WHERE id = ?", "ONE")

        def client():
            for partition in partitions:
                result = yield count(int_value(partition, 8))
                if result and not result.endswith(int_value(PARTITION_ROWS, 8)):
                    raise BenchmarkError(f"partition {partition} lost rows: {result!r}")

        run_clients(session, client)


def run_foreground(addresses, rows, rate, stop):
    """Reads and overwrites random rows in turn, until the pipe `stop` is readable."""
    with Session(addresses) as session:
        read = session.prepare("SELECT * FROM bench.time_series WHERE id = ? AND at = ?", "QUORUM")
        write = session.prepare(INSERT, "QUORUM")

        def key():
            return [int_value(part, 8) for part in divmod(random.randrange(rows), PARTITION_ROWS)]

        def requests():
            while not stop.poll():
                yield "Read", read(*key())
                yield "Write", write(*key(), value(random.randbytes(VALUE_BYTES)))

        return session.run_at_rate(requests(), rate)


@contextlib.contextmanager
def foreground_load(cluster):
    """Yields a future of the samples. A thread's latencies would include waits for the GIL."""
    receiver, sender = multiprocessing.Pipe(duplex=False)
    arguments = cluster.addresses, cluster.rows, cluster.options.rate, receiver
    with concurrent.futures.ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as pool:
        try:
            yield pool.submit(run_foreground, *arguments)
        finally:
            sender.send(None)


def p99_ms(samples, kind, start, end):
    latencies = [each.latency for each in samples if each.kind == kind and start <= each.due < end]
    return statistics.quantiles(latencies, n=100, method="inclusive")[-1] * 1000


class GrowingCluster(systems.Cluster):
    """Three nodes that start with hard links to the same compacted SSTables."""

    def create_image(self, load):
        self.start()
        self.send_signal(signal.SIGCONT)
        for node in range(1, NODES):
            self.stop_node(node)
        load(self.address(0), self.rows)
        progress(f"{self.title}: compacting")
        self.admin(0, "flush")
        self.admin(0, "compact", "bench")
        self.stop_node(0)
        self.kill()
        source = self.directory(0) / self.shared_directory
        for node in range(1, NODES):
            destination = self.directory(node) / self.shared_directory
            shutil.rmtree(destination)
            shutil.copytree(source, destination, copy_function=link_or_copy)

    def restore(self):
        # Helenus delays cleanup by the longest request timeout.
        self.raises_timeouts = False
        super().restore()

    def launch_until_serving(self, node):
        pid = self.launch(node)

        def answers():
            if any(child.poll() for child in self.children):
                raise BenchmarkError(f"a node exited: see {self.log(node)}")
            return succeeds(self.address(node), systems.ALL_REPLICAS_QUERY, "QUORUM")

        launcher.wait_for(answers, "the new node to serve clients", interval=0.01)
        return pid

    def footprint(self, receiver_pid):
        return {
            "Peak RSS of a sender, MiB": max(memory_mib(pid, "VmHWM") for pid in self.pids[:NODES]),
            "Peak RSS of the receiver, MiB": memory_mib(receiver_pid, "VmHWM"),
        }


class Cassandra(GrowingCluster, systems.Cassandra):
    shared_directory = "data/bench"

    def environment(self, node):
        environment = {**super().environment(node), "CASSANDRA_STREAMING_LOG_LEVEL": "DEBUG"}
        if node >= NODES and not self.options.unthrottled:
            # The defaults, which the launcher shortens.
            environment["JAVA_OPTIONS"] = (
                "-Dcassandra.ring_delay_ms=30000 -Dcassandra.skip_wait_for_gossip_to_settle=-1"
            )
        return environment

    def stop_node(self, node):
        self.admin(node, "drain")
        os.kill(self.pids[node], signal.SIGKILL)

    def remove_dead_node(self, node):
        """Unlike decommission and removenode, this does not stream."""
        time.sleep(3)  # `assassinate` fails if gossip still delivers the node's last heartbeat.
        self.admin(0, "assassinate", self.address(node))
        cql = f"SELECT count(*) FROM system.peers WHERE peer = '{self.address(node)}'"
        wait_until(lambda: not any(
            any(query(address, cql, "ONE")[-8:]) for address in self.addresses
        ), "the node to be removed")

    def measure(self, round_index):
        """Reuses the three nodes, which keep their data, so their JVMs stay warm."""
        if round_index == 0:
            self.restore()
        self.fill_page_cache()
        node = NODES + round_index
        with self.running():
            cpu_before = self.cpu_seconds()
            start = time.monotonic()
            pid = self.launch_until_serving(node)
            measurements = {
                JOIN_TIME: time.monotonic() - start,
                JOIN_CPU: self.cpu_seconds() + process_cpu_seconds(pid) - cpu_before,
                "Data per node, MiB": self.sstable_bytes(0) / MIB,
                **self.footprint(pid),
            }
            os.kill(pid, signal.SIGKILL)
            shutil.rmtree(self.directory(node), ignore_errors=True)
            if round_index < self.options.rounds - 1:
                self.remove_dead_node(node)
        log = self.log(node).read_text()
        sizes = re.findall(r"Prepare completed. Receiving \d+ files\(([\d.]+)(\w+)\)", log)
        starts = self.log_times(node, "Started receiving sstable|Start receiving file")
        ends = self.log_times(node, "All sessions completed")
        if not starts or not ends:
            raise BenchmarkError(f"Cassandra did not stream: see {self.log(node)}")
        return {
            **measurements,
            STREAMING_TIME: max(ends) - min(starts),
            RECEIVED: sum(float(number) * UNITS[unit] for number, unit in sizes) / MIB,
        }


class Helenus(GrowingCluster, systems.Helenus):
    shared_directory = "engine"

    def reset(self):
        """Starts from the image, because the nodes remove the ranges that they have lost."""
        self.restore()
        self.fill_page_cache()
        self.log(NODES).unlink(missing_ok=True)
        self.send_signal(signal.SIGCONT)
        self.wait_for_replicas()

    def wait_until_joined(self):
        """Follows the node's log, because a polling process would compete with the requests."""
        subject = re.escape(self.address(NODES))
        pattern = re.compile(rf'"subject":"{subject}:\d+","phase":"(completed|aborted)"')
        end = launcher.wait_for(lambda: pattern.search(self.log(NODES).read_text()), "the join", 900)
        if end[1] == "aborted":
            raise BenchmarkError(f"the join was aborted: see {self.log(NODES)}")

    def join(self):
        start = time.monotonic()
        self.pids.append(self.launch_until_serving(NODES))
        answered = time.monotonic()
        # An upper bound, because streaming continues.
        received_early = self.metrics(NODES)[RECEIVED_BYTES]
        self.wait_until_joined()
        joined = time.monotonic()
        received = self.metrics(NODES)[RECEIVED_BYTES]
        return {
            JOIN_TIME: joined - start,
            "Process start to the first answer, s": answered - start,
            EARLY_SHARE: 100 * received_early / received,
            RECEIVED: received / MIB,
            WHOLE_SHARE: 100 * self.metric(NODES, WHOLE_FILE_BYTES) / received,
        }

    def streaming_seconds(self):
        times = []
        for line in self.log(NODES).read_text().splitlines():
            if '"stream received"' in line:
                record = json.loads(line)
                timestamp = record["timestamp"].replace("Z", "+00:00")
                end = datetime.datetime.fromisoformat(timestamp).timestamp()
                times += [end - record["fields"]["took_ms"] / 1000, end]
        if not times:
            raise BenchmarkError(f"Helenus did not stream: see {self.log(NODES)}")
        return max(times) - min(times)

    def stored_bytes(self):
        return sum(self.sstable_bytes(node) for node in range(len(self.pids)))

    def measure_cost(self):
        self.reset()
        stored = self.stored_bytes()
        cpu_before = self.cpu_seconds()
        measurements = self.join()
        measurements[JOIN_CPU] = self.cpu_seconds() - cpu_before
        wait_until(lambda: self.stored_bytes() < stored * CLEANED_GROWTH_MAX, "cleanup")
        self.wait_until_idle()
        measurements[TOTAL_CPU] = self.cpu_seconds() - cpu_before
        measurements["Data per node, MiB"] = stored / NODES / MIB
        measurements["Stored after cleanup / before the join"] = self.stored_bytes() / stored
        measurements[STREAMING_TIME] = self.streaming_seconds()
        measurements.update(self.footprint(self.pids[NODES]))
        verify_rows(self.address(NODES), self.rows)
        return measurements

    def measure_latency(self):
        self.reset()
        with foreground_load(self) as load:
            time.sleep(WARM_UP_SECONDS + IDLE_SECONDS)
            start = time.monotonic()
            seconds = self.join()[JOIN_TIME]
        samples = load.result()
        measurements = {"Join under load, s": seconds}
        for kind in ("Read", "Write"):
            measurements[f"{kind} p99 idle, ms"] = p99_ms(samples, kind, start - IDLE_SECONDS, start)
            measurements[f"{kind} p99 joining, ms"] = p99_ms(samples, kind, start, start + seconds)
        return measurements

    def measure(self, _round_index):
        measurements = self.measure_cost()
        if self.options.rate and self.title != BASELINE:
            measurements.update(self.measure_latency())
        self.discard()
        return measurements


class Results(report.Results):
    def targets(self):
        def own(label):
            return self.median("Helenus", label)

        yield WHOLE_SHARE, own(WHOLE_SHARE), 1, "at least", 90
        yield EARLY_SHARE, own(EARLY_SHARE), 1, "at most", 25
        yield "CPU / the baseline's", own(TOTAL_CPU), self.median(BASELINE, TOTAL_CPU), "at most", 0.2
        cassandra = self.median("Cassandra", JOIN_TIME)
        yield "Cassandra's join time / Helenus's", cassandra, own(JOIN_TIME), "at least", 10
        for kind in ("Read", "Write"):
            joining = own(f"{kind} p99 joining, ms")
            yield f"{kind} p99, joining / idle", joining, own(f"{kind} p99 idle, ms"), "at most", 2


def create_clusters(options):
    rows = options.megabytes * 10**6 // ROW_BYTES
    clusters = [Cassandra(options, 100, rows), Helenus(options, 120, rows)]
    if options.baseline:
        clusters.append(
            Helenus(options, 130, rows, name="baseline", title=BASELINE, binary=options.baseline)
        )
    if not options.unthrottled:
        for cluster in clusters:
            cluster.tuning = [each for each in cluster.tuning if "stream_throughput" not in each]
    return clusters


def measure(options, clusters):
    results = Results(options, (
        f"{options.megabytes:,} MB per node in rows of {ROW_BYTES} bytes, {PARTITION_ROWS} per "
        f"partition, in the page cache. {'No' if options.unthrottled else 'Default'} streaming "
        f"limits. The load is {options.rate:,} requests per second at QUORUM."
    ))
    for round_index, cluster in alternate(clusters, options.rounds):
        results.add(cluster.title, cluster.measure(round_index))
    return results


def main():
    parser = option_parser("bootstrap", __doc__)
    add = parser.add_argument
    add("--baseline", type=existing_path, metavar="PATH", help="an older build to compare with")
    add("--megabytes", type=int, default=2000, help="data per node (default: 2000)")
    add("--rate", type=int, default=1000, help="requests per second; 0 skips the join under load")
    add("--unthrottled", action="store_true", help="Cassandra: no streaming limits, and a 5 s ring delay")
    run_benchmark(parser.parse_args(), create_clusters, write_rows, measure)
