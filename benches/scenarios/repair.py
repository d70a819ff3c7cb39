"""Measures a full repair of 100 differing rows, for Apache Cassandra and Helenus alternately.

Also measures the latency of Helenus during scheduled repair. Needs Java 17, Maven and latte.
With --incremental, it measures instead how much Helenus
reads to repair a table of which 1% was overwritten, and needs none of those tools.
"""

import concurrent.futures
import contextlib
import random
import statistics
import time
from pathlib import Path

from harness import report, systems
from harness.common import MIB, BenchmarkError, alternate, progress, wait_until
from harness.latte import Latte, load_rows
from harness.pipeline import query, succeeds
from harness.systems import ALL_REPLICAS_QUERY, NODES, option_parser, run_benchmark

DIFFERING_ROWS = 100
# See key_value.rn.
BATCH_ROWS, KEY_BYTES, VALUE_BYTES = 50, 10, 34
STALE_NODE = NODES - 1
SCANNED_BYTES = "helenus_repair_scanned_bytes_total"
INCREMENTAL_PERCENT_MAX = 5
RUNNING_REPAIRS = 'helenus_tasks{kind="scheduled repair"'


def make_replica_stale(cluster, seed):
    """Overwrites a column of random rows while one replica is down."""
    generator, keys, coordinator = random.Random(seed), set(), cluster.address(0)
    while len(keys) < DIFFERING_ROWS:
        # The upper bound leaves rows after every token.
        token = generator.randrange(-2**63, int(0.98 * 2**63))
        cql = f"SELECT k FROM bench.key_value WHERE token(k) > {token} LIMIT 1"
        keys.add(query(coordinator, cql, "ONE")[-KEY_BYTES:].hex())
    with cluster.stale_node_down():
        wait_until(
            lambda: not succeeds(coordinator, ALL_REPLICAS_QUERY, "ALL"),
            "the replica to be marked down",
        )
        for key in sorted(keys):
            value = generator.randbytes(VALUE_BYTES).hex()
            cql = f"UPDATE bench.key_value SET a = 0x{value} WHERE k = 0x{key}"
            query(coordinator, cql, "QUORUM")
    cluster.wait_for_replicas()
    cluster.wait_until_idle()


def write_rows(cluster, numbers):
    """Writes random values to the rows with these numbers, on all replicas."""
    def write_batch(start):
        inserts = ""
        for number in numbers[start:start + BATCH_ROWS]:
            key = number.to_bytes(KEY_BYTES, "big").hex()
            value = random.randbytes(5 * VALUE_BYTES).hex()
            inserts += f"INSERT INTO bench.key_value (k, a) VALUES (0x{key}, 0x{value}); "
        query(cluster.address(0), f"BEGIN UNLOGGED BATCH {inserts}APPLY BATCH", "ALL")

    with concurrent.futures.ThreadPoolExecutor(8) as pool:
        list(pool.map(write_batch, range(0, len(numbers), BATCH_ROWS)))


class Cassandra(systems.Cassandra):
    @contextlib.contextmanager
    def stale_node_down(self):
        # Without a restart, the JVM stays warm.
        self.admin(STALE_NODE, "disablegossip")
        yield
        self.admin(STALE_NODE, "enablegossip")

    def repair(self):
        differences = len(self.log_times(0, "out of sync"))
        self.admin(0, "repair", "--full", "--skip-paxos", "bench", "key_value")
        if len(self.log_times(0, "out of sync")) == differences:
            raise BenchmarkError(f"Cassandra found no differences: see {self.log(0)}")
        # The log's times exclude the start of nodetool's JVM.
        start = self.log_times(0, "Starting repair command")[-1]
        end = self.log_times(0, r"Repair command #\d+ finished")[-1]
        return {"Full repair, s": end - start, "Data per node, MiB": self.sstable_bytes(0) / MIB}


class Helenus(systems.Helenus):
    @contextlib.contextmanager
    def stale_node_down(self):
        self.stop_node(STALE_NODE)
        yield
        self.pids[STALE_NODE] = self.launch(STALE_NODE)

    def timed_repair(self):
        """Returns the repair's summary, its duration and all bytes sent between the nodes."""
        def sent_bytes():
            name = "helenus_internode_sent_bytes_total"
            return sum(self.metric(node, name) for node in range(NODES))

        before, start = sent_bytes(), time.monotonic()
        summary = self.admin(0, "repair", "--full", "bench", "key_value")
        seconds = time.monotonic() - start
        if summary["ranges_recorded"] != summary["ranges_compared"]:
            raise BenchmarkError(f"Helenus did not repair every range: {summary}")
        return summary, seconds, sent_bytes() - before

    def repair(self):
        size = self.sstable_bytes(0)
        first, seconds, sent = self.timed_repair()
        if not first["bytes_transferred"]:
            raise BenchmarkError(f"Helenus found no differences: {first}")
        second, _, second_sent = self.timed_repair()
        return {
            "Full repair, s": seconds,
            "Data per node, MiB": size / MIB,
            "Rows transferred, KiB": first["bytes_transferred"] / 1024,
            "Hashes transferred, KiB": first["digest_bytes"] / 1024,
            "All internode traffic, KiB": sent / 1024,
            "All internode traffic, % of one node's data": 100 * sent / size,
            "Second repair: rows transferred, KiB": second["bytes_transferred"] / 1024,
            "Second repair: all internode traffic, KiB": second_sent / 1024,
        }

    def repair_reads(self, *flags):
        """Returns a repair's duration, and the most that any node scanned and read from files."""
        def file_bytes_read(node):
            return int(Path(f"/proc/{self.pids[node]}/io").read_text().split()[1])

        # Repair times have a resolution of one second.
        time.sleep(1)
        # The reads of a compaction would count too.
        self.wait_until_idle()
        scanned = [self.metric(node, SCANNED_BYTES) for node in range(NODES)]
        read = [file_bytes_read(node) for node in range(NODES)]
        start = time.monotonic()
        self.admin(0, "repair", *flags, "bench", "key_value")
        seconds = time.monotonic() - start
        most_read = max(file_bytes_read(node) - read[node] for node in range(NODES))
        scanned = [self.metric(node, SCANNED_BYTES) - scanned[node] for node in range(NODES)]
        return seconds, max(scanned), most_read

    @contextlib.contextmanager
    def missed_writes(self):
        """Makes one replica miss a current and an old write, which it must have on exit."""
        def count_found():
            select = "SELECT k FROM bench.key_value WHERE k = 0x{}"
            address = self.address(STALE_NODE)
            return sum(key in query(address, select.format(key.hex()), "ONE") for key in keys)

        keys = [random.randbytes(KEY_BYTES) for _ in range(2)]
        with self.stale_node_down():
            for key, using in zip(keys, ["", "USING TIMESTAMP 1"]):
                cql = f"INSERT INTO bench.key_value (k, a) VALUES (0x{key.hex()}, 0x01) {using}"
                query(self.address(0), cql, "QUORUM")
        self.wait_for_replicas()
        if count_found():
            raise BenchmarkError("the stale replica has the writes before the repair")
        yield
        if count_found() < len(keys):
            raise BenchmarkError("the incremental repair skipped a missed write")

    def incremental_repairs(self):
        repairs = {"Full": self.repair_reads("--full")}
        for label, command in [("1% overwritten", "flush"), ("1% and compacted", "compact")]:
            write_rows(self, random.sample(range(self.rows), self.rows // 100))
            with self.missed_writes():
                for node in range(NODES):
                    self.admin(node, command, "bench", "key_value")
                repairs[label] = self.repair_reads()
        repairs["Unchanged"] = self.repair_reads()
        _, full_scanned, _ = repairs["Full"]
        size = self.sstable_bytes(0)
        measurements = {"Data per node, MiB": size / MIB}
        for label, (seconds, scanned, read) in repairs.items():
            measurements[f"{label}: repair, s"] = seconds
            measurements[f"{label}: scanned, % of a full repair"] = 100 * scanned / full_scanned
            measurements[f"{label}: read from files, % of the data"] = 100 * read / size
        return measurements

    def is_repairing(self):
        return any(self.metric(node, RUNNING_REPAIRS) for node in range(NODES))

    def foreground_latency(self, options, latte, is_scheduled):
        """Runs a 50/50 mix at a fixed rate. With `is_scheduled`, it starts with a repair."""
        self.settings = [f"repair.enabled={str(is_scheduled).lower()}", "repair.interval=5s"]
        self.restore()

        def mix(seconds):
            cycle = latte.runs * 10**9
            return latte.run(self, "mix", f"{seconds}s", cycle, "--rate", options.rate)

        with self.running(), concurrent.futures.ThreadPoolExecutor() as pool:
            mix(1)
            if is_scheduled:
                wait_until(self.is_repairing, "a scheduled repair")
            load, samples = pool.submit(mix, options.seconds), []
            # Both variants are sampled, so that both pay for it.
            while not load.done():
                samples.append(self.is_repairing())
                time.sleep(0.25)
            result = load.result()
        label = "with scheduled repair" if is_scheduled else "without repair"
        measurements = {
            f"Foreground p99 {label}, ms": result["p99_ms"],
            f"Foreground requests/s {label}": result["rate"],
        }
        if is_scheduled:
            measurements["Time with a scheduled repair running, %"] = 100 * statistics.mean(samples)
        return measurements


def create_clusters(options):
    return [
        Cassandra(options, 140, options.rows),
        Helenus(options, 150, options.rows),
    ]


def load(options, cluster):
    load_rows(options, cluster, "write_batch", BATCH_ROWS)


def measure(options, clusters):
    results = report.Results(options, (
        f"{options.rows:,} key-value rows, of which {DIFFERING_ROWS} differ on one replica. The "
        f"foreground load is a 50/50 mix of {options.rate:,} requests/s at QUORUM for "
        f"{options.seconds} s."
    ))
    for cluster in clusters:
        cluster.restore()
        if options.warm_up:
            progress(f"{cluster.title}: warm-up")
            with cluster.running():
                make_replica_stale(cluster, "warm-up")
                cluster.repair()
    for round_index, cluster in alternate(clusters, options.rounds):
        with cluster.running():
            make_replica_stale(cluster, round_index)
            results.add(cluster.title, cluster.repair())
    for cluster in clusters:
        cluster.discard()
    latte = Latte(options.output, options.rows)
    if options.system != "cassandra" and options.seconds:
        for round_index, helenus in alternate(clusters[-1:], options.rounds):
            for is_scheduled in (round_index % 2 == 1, round_index % 2 == 0):
                results.add(helenus.title, helenus.foreground_latency(options, latte, is_scheduled))
    return results


def load_incremental(options, cluster):
    write_rows(cluster, range(options.rows))


def measure_incremental(options, clusters):
    results = report.Results(options, (
        f"{options.rows:,} key-value rows. With each overwrite, one replica misses two writes, one "
        f"with an old timestamp. The target is to read at most {INCREMENTAL_PERCENT_MAX}%."
    ))
    for _, cluster in alternate(clusters, options.rounds):
        cluster.restore()
        with cluster.running():
            results.add(cluster.title, cluster.incremental_repairs())
    return results


def main():
    parser = option_parser("repair", __doc__)
    add = parser.add_argument
    add("--rows", type=int, default=1_000_000, help="a multiple of 50 (default: 1000000)")
    add("--rate", type=int, default=2000, help="foreground requests per second (default: 2000)")
    add("--seconds", type=int, default=10, help="of foreground load; 0 skips it (default: 10)")
    add("--no-warm-up", dest="warm_up", action="store_false", help="skip the untimed first repair")
    add("--incremental", action="store_true", help="measure incremental repair, of Helenus only")
    arguments = parser.parse_args()
    if arguments.rows < 1000 or arguments.rows % BATCH_ROWS:
        parser.error(f"--rows must be at least 1000 and a multiple of {BATCH_ROWS}")
    if arguments.incremental:
        arguments.system = "helenus"
        arguments.benchmark = "incremental-repair"
        run_benchmark(arguments, create_clusters, load_incremental, measure_incremental)
    else:
        run_benchmark(arguments, create_clusters, load, measure)
