"""Measures nodes that have far more data or files than memory.

Needs Linux, permission to create a cgroup, and an idle machine: disk reads are those of the whole
device. Generated data is kept between invocations; delete it afterwards.
"""

import argparse
import itertools
import json
import random
import statistics
import subprocess
import time

from harness import report, turns
from harness.common import (
    CACHE, MIB, ROOT, ROUNDS, TARGET, WORKLOAD_DIR, BenchmarkError, add_binary_option, alternate,
    existing_path, extended_environment, memory_mib, progress, repeating,
)
from harness.limits import MemoryCgroup, disk_reads, evict_from_page_cache
from harness.pipeline import Session, first_column, int_value, query, succeeds, value
from harness.tables import execute, insert_and_flush

NUMBERS = "CREATE TABLE bench.numbers (k int PRIMARY KEY, v int)"
READ_NUMBER = "SELECT v FROM bench.numbers WHERE k = ?"
WRITE_NUMBER = "INSERT INTO bench.numbers (k, v) VALUES (?, ?)"
READ_BLOB = "SELECT a FROM bench.key_value WHERE k = ?"
WRITE_BLOB = "INSERT INTO bench.key_value (k, a) VALUES (?, ?)"
BLOB_BYTES = 1000
VECTOR_BYTES, NEIGHBORS = 384 * 4, 10
SEARCH = f"SELECT id FROM bench.vectors ORDER BY embedding ANN OF ? LIMIT {NEIGHBORS}"
FLUSHES = 50


class Limited:
    """A single node that starts in a memory cgroup, with none of its files cached."""

    memory_mib = None
    cgroup = None
    # A further command prefix.
    prefix = ()

    def launch(self):
        self.wrapper = self.prefix
        if self.memory_mib:
            self.cgroup = MemoryCgroup(self.memory_mib * MIB, self.name)
            self.cgroup.create()
            self.wrapper = [*self.cgroup.wrapper(), *self.prefix]
            evict_from_page_cache(self.directory(0))
        super().launch()

    def discard(self):
        super().discard()
        if self.cgroup:
            self.cgroup.path.rmdir()
            self.cgroup = None


class Helenus(Limited, turns.Helenus):
    tuning = []
    raises_timeouts = False


class Cassandra(Limited, turns.Cassandra):
    def heap(self):
        return f"{self.memory_mib // 3}M" if self.memory_mib else super().heap()

    def launch(self):
        if self.memory_mib:
            # A miss in a mapped file reads the device's whole readahead window.
            self.settings = ["disk_access_mode: standard"]
        super().launch()


class Generated(Helenus):
    """A node whose table `numbers` has the keys from 0 to `rows` - 1, in `files` SSTables."""

    def __init__(self, options, first_host, rows, files):
        super().__init__(options, first_host, rows, 1, f"files-{files}", settings=options.set)
        self.title = f"{files:,} SSTables"
        self.files = files

    def create_image(self, _load):
        self.start()
        with self.running():
            for statement in (NUMBERS, "INSERT INTO bench.numbers (k, v) VALUES (-1, 7)"):
                query(self.addresses[0], statement, "ONE")
            before = set(self.directory(0).glob(self.sstable_pattern))
            self.admin(0, "flush", "bench", "numbers")
            (template,) = set(self.directory(0).glob(self.sstable_pattern)) - before
        self.resume()
        self.stop()
        generator = self.options.generator or build_generator()
        subprocess.check_call([generator, template, str(self.rows), str(self.files)])

    def wait_for(self, cql):
        """Records the cost of a start from the image, up to the first answer."""
        if not self.image.exists():
            return super().wait_for(cql)
        while not succeeds(self.addresses[0], READ_NUMBER.replace("?", "0"), "ONE"):
            self.check_running()
            time.sleep(0.005)
        self.startup = {
            "First answer, s CPU": self.cpu_seconds(),
            "First answer, MiB resident": memory_mib(self.members[0].pid, "VmRSS"),
        }

    def wait_for_replicas(self):
        super().wait_for(turns.ALL_REPLICAS_QUERY)


def build_generator():
    command = ["cargo", "build", "--release", "--locked", "--package", "helenus-generate"]
    subprocess.check_call(command, cwd=ROOT)
    return TARGET / "release/helenus-generate"


class Results(report.Results):
    topology = "one node and the client"


def run_requests(node, seconds, in_flight, read, write=None, write_share=0):
    """Reads and writes random rows, and returns the costs per request. Every read must find a row."""
    deadline = time.monotonic() + seconds
    with Session(node.addresses) as session:
        read_statement = session.prepare(read, "ONE")
        write_statement = write and session.prepare(write, "ONE")

        def client():
            while time.monotonic() < deadline:
                key = int_value(random.randrange(node.rows))
                if random.random() < write_share:
                    yield write_statement(key, key)
                elif (result := (yield read_statement(key))) and result[12:16] != b"\0\0\0\x01":
                    raise BenchmarkError(f"{node.title} did not return the row {key.hex()}")

        cpu_before, disk_before = node.cpu_seconds(), disk_reads(CACHE)
        stats = session.run([client() for _ in range(in_flight)])
    requests = len(stats.latencies)
    reads, kibibytes = (after - before for after, before in zip(disk_reads(CACHE), disk_before))
    return {
        "requests/s": requests / stats.seconds,
        "µs CPU": (node.cpu_seconds() - cpu_before) / requests * 1e6,
        "disk reads per request": reads / requests,
        "KiB from disk per request": kibibytes / requests,
        "errors": sum(stats.errors.values()),
    }


def labeled(title, measurements):
    return {f"{title}, {label}": number for label, number in measurements.items()}


def memory_use(node):
    cached = {
        f"Cached {kind}, MiB": node.metric(0, f'helenus_block_cache_bytes{{kind="{kind}"') / MIB
        for kind in ("filter", "index", "data")
    }
    peak = memory_mib(node.members[0].pid, "VmHWM")
    return {**cached, "Peak RSS, MiB": peak, "OOM kills": node.cgroup.oom_kills()}


def partitions(options, nodes):
    """Reads and writes a table whose Bloom filters exceed the memory limit."""
    (node,) = nodes
    results = Results(options, (
        f"{node.rows:,} partitions, {options.in_flight} requests in flight. Reads follow "
        f"{options.warm_up} s of warm-up and {options.soak_seconds} s of the 50/50 mix."
    ))
    for node.memory_mib in options.memory_mib:
        column = f"{node.memory_mib:,} MiB"
        node.restore()
        results.add(column, {"SSTables, GB": node.sstable_bytes(0) / 1e9, **node.startup}, once=True)
        node.resume()
        run_requests(node, options.warm_up, options.in_flight, READ_NUMBER)
        if options.soak_seconds:
            results.add(column, soak(options, node), once=True)
        for _ in range(options.rounds):
            costs = run_requests(node, options.seconds, options.in_flight, READ_NUMBER)
            results.add(column, labeled("Read", costs))
        results.add(column, memory_use(node), once=True)
    return results


def soak(options, node):
    """Runs the mix during a major compaction, which is throttled to last at least as long."""
    mebibytes_per_second = max(1, node.sstable_bytes(0) // MIB // options.soak_seconds)
    node.admin(0, "setcompactionthroughput", str(mebibytes_per_second))
    node.admin(0, "compact", "bench", "numbers", "--detach")
    with repeating(60, lambda: progress(str(memory_use(node)))):
        costs = run_requests(
            node, options.soak_seconds, options.in_flight, READ_NUMBER, WRITE_NUMBER, 0.5,
        )
    compacted = node.metric(0, "helenus_engine_compaction_bytes_written_total")
    return {**labeled("Mix", costs), "Output of finished compactions, GB": compacted / 1e9}


def files(options, nodes):
    """Starts a node with many SSTables and 1,024 descriptors, and flushes single rows."""
    results = Results(options, f"{options.rows_per_file:,} partitions per SSTable.")
    for _, node in alternate(nodes, options.rounds):
        node.memory_mib = options.memory_mib
        node.prefix = ["prlimit", "--nofile=1024"]
        node.restore()
        with node.running():
            cpu_before = node.cpu_seconds()
            for key in range(FLUSHES):
                query(node.addresses[0], WRITE_NUMBER.replace("?", str(key * 7919)), "ONE")
                node.admin(0, "flush", "bench", "numbers")
        flush_ms = (node.cpu_seconds() - cpu_before) / FLUSHES * 1000
        results.add(node.title, {**node.startup, "Flush of one row, ms CPU": flush_ms})
        node.discard()
    return results


def load_blobs(_options, node):
    block = random.randbytes(64 * MIB)
    offsets = (random.randrange(len(block) - BLOB_BYTES) for _ in itertools.count())
    rows = (
        int_value(key) + value(block[offset:offset + BLOB_BYTES])
        for key, offset in zip(range(node.rows), offsets)
    )
    insert_and_flush(node, WRITE_BLOB, rows, 256)
    node.admin(0, "compact", "bench", "key_value")


def is_static(binary):
    """Returns whether `binary` has no dynamic loader, and therefore ignores LD_PRELOAD."""
    return b"INTERP" not in subprocess.check_output(["readelf", "--program-headers", binary])


def uncached(options, nodes):
    """Reads random rows from data that is at least five times the memory limit."""
    results = Results(options, (
        f"{options.rows:,} rows of {BLOB_BYTES:,} bytes, {options.memory_mib} MiB including the page "
        f"cache, {options.in_flight} reads in flight, {options.seconds} s per round."
    ))
    library = options.output / "slow_reads.so"
    source = ROOT / "benches/harness/slow_reads.c"
    subprocess.check_call(["cc", "-O2", "-shared", "-fPIC", "-o", library, source])
    delayed_nodes = [node for node in nodes if node.system == "helenus"]
    for node in [node for node in delayed_nodes if is_static(node.binary)]:
        progress(f"{node.binary} is static, so its reads cannot be delayed: use a `release` build")
        delayed_nodes.remove(node)
    disks = [("Local disk", [], nodes)]
    for delay in options.delay_ms:
        prefix = ["env", f"LD_PRELOAD={library}", f"READ_DELAY_MS={delay}"]
        if delayed_nodes:
            disks.append((f"{delay} ms added", prefix, delayed_nodes))
    for title, prefix, measured_nodes in disks:
        for node in measured_nodes:
            node.memory_mib, node.prefix = options.memory_mib, prefix
            node.restore()
            with node.running():
                seconds = options.seconds + node.warm_up_seconds("read")
                run_requests(node, seconds, options.in_flight, READ_BLOB)
        for _, node in alternate(measured_nodes, options.rounds):
            with node.running():
                costs = run_requests(node, options.seconds, options.in_flight, READ_BLOB)
            results.add(node.title, labeled(title, costs))
        for node in measured_nodes:
            node.discard()
    return results


def vector_directory(rows):
    directory = CACHE / f"synthetic-vectors-{rows}"
    if not (directory / "neighbors.json").exists():
        python = extended_environment() / "bin/python"
        subprocess.check_call([python, WORKLOAD_DIR / "vectors.py", directory, str(rows)])
    return directory


def read_vectors(path):
    with path.open("rb") as file:
        while vector := file.read(VECTOR_BYTES):
            yield value(vector)


def load_vectors(options, node):
    """Builds the index last, so that each vector is indexed only once."""
    table = "CREATE TABLE bench.vectors (id int PRIMARY KEY, embedding vector<float, 384>)"
    query(node.addresses[0], table, "ONE")
    vectors = read_vectors(vector_directory(options.rows) / "base.f32")
    rows = (int_value(row) + vector for row, vector in enumerate(vectors))
    insert_and_flush(node, "INSERT INTO bench.vectors (id, embedding) VALUES (?, ?)", rows, 64)
    node.admin(0, "compact", "bench", "vectors")
    progress(f"{node.title}: building the index")
    query(node.addresses[0], "CREATE INDEX ON bench.vectors (embedding) USING 'sai'", "ONE")
    largest = max(node.directory(0).glob(node.sstable_pattern), key=lambda path: path.stat().st_size)
    sstables = largest.parent
    while len([*sstables.glob("index/*.sst")]) < len([*sstables.glob("*.sst")]):
        node.check_running()
        time.sleep(1)
    progress(f"{node.title}: peak RSS {memory_mib(node.members[0].pid, 'VmHWM'):.0f} MiB")


def vectors(options, nodes):
    """Searches synthetic vectors of 384 dimensions. The index is built within the limit too."""
    directory = vector_directory(options.rows)
    queries = list(read_vectors(directory / "queries.f32"))[:options.queries]
    neighbors = json.loads((directory / "neighbors.json").read_text())
    results = Results(options, f"{options.rows:,} vectors, {options.memory_mib:,} MiB.")

    def search(node, seconds=options.seconds):
        """Runs every query at least once."""
        deadline = time.monotonic() + seconds
        counts = itertools.count()
        recalls = []

        def client(statement):
            while (count := next(counts)) < len(queries) or time.monotonic() < deadline:
                number = count % len(queries)
                if result := (yield statement(queries[number])):
                    recalls.append(len({*first_column(result)} & {*neighbors[number]}) / NEIGHBORS)

        with node.running():
            cpu_before, disk_before = node.cpu_seconds(), disk_reads(CACHE)
            stats = execute(node, SEARCH, client, options.in_flight)
            reads, kibibytes = (after - before for after, before in zip(disk_reads(CACHE), disk_before))
        requests = len(stats.latencies)
        return {
            "Search, µs CPU": (node.cpu_seconds() - cpu_before) / requests * 1e6,
            "Search, requests/s": requests / stats.seconds,
            "Disk reads per search": reads / requests,
            "KiB from disk per search": kibibytes / requests,
            f"Recall@{NEIGHBORS}": statistics.mean(recalls),
        }

    for node in nodes:
        node.restore()
        first_pass = search(node, seconds=0)
        results.add(node.title, labeled("From a cold start", first_pass), once=True)
    for _, node in alternate(nodes, options.rounds):
        results.add(node.title, search(node))
    for node in nodes:
        results.add(node.title, {"Peak RSS, MiB": node.peak_rss_mib}, once=True)
    return results


def builds(options, first_host, memory_mib=None):
    """Returns a node of the measured binary, and one of the baseline if there is one."""
    nodes = [Helenus(options, first_host, options.rows, 1, settings=options.set)]
    if options.baseline:
        nodes.append(Helenus(
            options, first_host + 1, options.rows, 1, "baseline", "Baseline", binary=options.baseline,
        ))
    for node in nodes:
        node.memory_mib = memory_mib
    return nodes


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    commands = parser.add_subparsers(required=True)

    def command(measure, create_nodes, load=None, **sizes):
        text = measure.__doc__
        subparser = commands.add_parser(measure.__name__, help=text, description=text)
        subparser.set_defaults(
            benchmark=f"dense-{measure.__name__}", caches_data=True,
            steps=(create_nodes, load, measure),
        )
        add = subparser.add_argument
        add_binary_option(subparser)
        add("--baseline", type=existing_path, metavar="PATH", help="another build to compare with")
        add("--generator", type=existing_path, metavar="PATH", help="default: build helenus-generate")
        add("--system", choices=["cassandra", "helenus"], help="run only this system")
        add("--prepare-only", action="store_true", help=f"only load the data into {CACHE}")
        add("--set", action="append", default=[], metavar="KEY=VALUE", help="a setting of Helenus")
        for size, default in {"rounds": ROUNDS, **sizes}.items():
            count = "+" if isinstance(default, list) else None
            add(f"--{size.replace('_', '-')}", type=int, nargs=count, default=default, metavar="N",
                help="default: %(default)s")

    command(
        partitions, lambda options: [Generated(options, 220, options.rows, 16)],
        rows=600_000_000, memory_mib=[512], warm_up=30, soak_seconds=900, seconds=10, in_flight=32,
    )
    command(
        files, lambda options: [
            Generated(options, host, count * options.rows_per_file, count)
            for host, count in ((221, 10), (222, options.files))
        ],
        files=50_000, rows_per_file=1000, memory_mib=512,
    )
    command(
        uncached, lambda options: [*builds(options, 223), Cassandra(options, 229, options.rows, 1)],
        load_blobs, rows=4_100_000, memory_mib=768, seconds=5, in_flight=256, delay_ms=[1, 4],
    )
    command(
        vectors, lambda options: builds(options, 230, options.memory_mib), load_vectors,
        rows=1_000_000, memory_mib=512, seconds=5, queries=200, in_flight=2,
    )
    options = parser.parse_args()
    turns.run_benchmark(options, *options.steps)
