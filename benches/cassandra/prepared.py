"""Clusters and results for all benchmarks but `run`. `bootstrap` and `repair` cache their data."""

import argparse
import concurrent.futures
import contextlib
import datetime
import importlib.machinery
import importlib.util
import json
import os
import re
import shutil
import signal
import statistics
import subprocess
import sys
import time
from pathlib import Path

# `run` has no .py suffix, so it cannot be imported by name.
loader = importlib.machinery.SourceFileLoader("run", str(Path(__file__).with_name("run")))
run = importlib.util.module_from_spec(importlib.util.spec_from_loader("run", loader))
loader.exec_module(run)
BenchmarkError, progress, query = run.BenchmarkError, run.progress, run.query
MIB, markdown_table = run.MIB, run.markdown_table

CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "helenus-bench"
NODES = 3
ALL_REPLICAS_QUERY = "SELECT at FROM bench.time_series WHERE id = -1"


def link_or_copy(source, destination):
    """Links SSTables, which are immutable, and copies all other files."""
    (os.link if source.endswith((".sst", ".db")) else shutil.copy2)(source, destination)


def memory_mib(pid, field):
    """Returns a field of /proc/PID/status, such as VmRSS or its peak, VmHWM."""
    return int(Path(f"/proc/{pid}/status").read_text().split(f"{field}:")[1].split()[0]) / 1024


def wait_until(description, condition):
    deadline = time.monotonic() + run.STEP_TIMEOUT_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            raise BenchmarkError(f"timed out waiting until {description}")
        time.sleep(0.05)


def succeeds(address, cql, consistency):
    try:
        return bool(query(address, cql, consistency))
    except (OSError, BenchmarkError):
        return False


class PreparedCluster:
    """Mixed into a `run.Cluster`. Nodes are numbered from 0, and keep their addresses."""

    def configure(self, options, first_host, rows):
        self.output, self.first_host, self.rows = options.output, first_host, rows
        self.image = CACHE / f"{options.benchmark}-{self.system}-{rows}-{first_host}"
        # Hard links require the same file system as the image.
        self.data = CACHE / f"running-{os.getpid()}" / self.name
        return self

    def address(self, node):
        return f"127.0.0.{self.first_host + node}"

    def directory(self, node):
        return self.data / self.address(node)

    def log(self, node):
        return self.output / f"{self.name}-{self.address(node)}.log"

    def launch(self, node):
        """Starts a node on its directory and returns its process id."""
        self.directory(node).mkdir(parents=True, exist_ok=True)
        return self.start_node(self.address(node), self.directory(node), self.log(node))

    def prepare(self, load):
        """Creates the image with `load`, unless it is cached."""
        if self.image.exists():
            return progress(f"{self.title}: using {self.image}")
        progress(f"{self.title}: loading {self.rows:,} rows")
        self.start([self.address(node) for node in range(NODES)], self.output, self.data)
        with self.running():
            load(self)
            for node in range(NODES):
                self.admin(node, "flush")
            progress(f"{self.title}: waiting for compactions")
        self.send_signal(signal.SIGCONT)
        self.shut_down()
        for path in self.data.glob("*/log"):
            path.unlink()
        self.data.rename(self.image)

    def restore(self):
        """Starts the nodes on a fresh copy of the image, and leaves them suspended."""
        progress(f"{self.title}: starting")
        self.discard()
        shutil.copytree(self.image, self.data, copy_function=link_or_copy)
        self.addresses = [self.address(node) for node in range(NODES)]
        with concurrent.futures.ThreadPoolExecutor() as pool:
            self.pids = list(pool.map(self.launch, range(NODES)))
        self.wait_for(ALL_REPLICAS_QUERY)
        self.wait_until_idle()
        self.send_signal(signal.SIGSTOP)

    def discard(self):
        self.kill()
        self.pids, self.children = [], []
        shutil.rmtree(self.data, ignore_errors=True)

    def sstable_bytes(self, node):
        return self.file_bytes(node, self.sstable_pattern)

    def file_bytes(self, node, pattern):
        total = 0
        for path in self.directory(node).glob(pattern):
            with contextlib.suppress(FileNotFoundError):
                total += path.stat().st_size
        return total

    def run_tool(self, *command):
        result = subprocess.run(
            command, capture_output=True, text=True, timeout=run.STEP_TIMEOUT_SECONDS, check=False,
        )
        if result.returncode:
            words = " ".join(map(str, command))
            raise BenchmarkError(f"`{words}` failed: {result.stdout}{result.stderr}")
        return result.stdout


class EmptyCluster:
    """Mixed into a `PreparedCluster` that starts without cached data."""

    nodes = NODES

    def prepare(self, load):
        progress(f"{self.title}: starting")
        self.start([self.address(node) for node in range(self.nodes)], self.output, self.data)
        progress(f"{self.title}: process ids {','.join(map(str, self.pids))}")
        with self.running():
            load(self)


class Cassandra(PreparedCluster, run.Cassandra):
    system = "cassandra"
    sstable_pattern = "data/bench/*/*.db"
    # Throttles, hints and Paxos repair are off. Tokens are allocated as in cassandra.yaml.
    settings = [
        "allocate_tokens_for_local_replication_factor: 3",
        "stream_throughput_outbound: 0MiB/s",
        "entire_sstable_stream_throughput_outbound: 0MiB/s",
        "compaction_throughput: 0MiB/s",
        "hinted_handoff_enabled: false",
        "skip_paxos_repair_on_topology_change: true",
        "batch_size_warn_threshold: 50KiB",
        "unlogged_batch_across_partitions_warn_threshold: 1000",
    ]

    def __init__(self):
        super().__init__("cassandra", "Cassandra")

    def start_node(self, address, directory, log):
        return super().start_node(address, directory, log, *self.settings)

    def admin(self, node, *arguments):
        tool = run.ROOT / "tests/tools/cassandra"
        return self.run_tool(tool, "nodetool", self.directory(node), *arguments)

    def shut_down(self):
        for node in range(NODES):
            self.admin(node, "drain")
        self.kill()

    def log_times(self, node, pattern):
        """Returns the times, in seconds, of the log lines that match `pattern`."""
        lines = re.findall(rf"^(\S+ \S+) [A-Z]+ .*(?:{pattern})", self.log(node).read_text(), re.M)
        parse = datetime.datetime.strptime
        return [parse(line, "%Y-%m-%d %H:%M:%S,%f").timestamp() for line in lines]


class Helenus(PreparedCluster, run.Helenus):
    system = "helenus"
    sstable_pattern = "engine/tables/*/*.sst"
    overrides = [
        "cluster.stream_throughput=0",
        "compaction.throughput=0",
        "cluster.max_hint_window=0",
        "guardrails.batch_size_warn_threshold=50KiB",
        "guardrails.unlogged_batch_across_partitions_warn_threshold=1000",
    ]
    repair_settings = ["repair.enabled=false"]

    def start_node(self, address, directory, log):
        return super().start_node(address, directory, log, *self.overrides, *self.repair_settings)

    def admin(self, node, *arguments):
        options = ["--json", "--data-dir", self.directory(node)]
        return json.loads(self.run_tool(self.binary, *arguments, *options))

    def stop_node(self, node):
        child = next(child for child in self.children if child.pid == self.pids[node])
        child.terminate()
        child.wait(run.STEP_TIMEOUT_SECONDS)
        self.children.remove(child)

    def shut_down(self):
        for node in range(NODES):
            self.stop_node(node)

    def metrics(self, node):
        return run.read_metrics(self.address(node))

    def metric(self, node, prefix):
        """Returns the sum of the samples whose name and labels start with `prefix`."""
        return sum(value for name, value in self.metrics(node).items() if name.startswith(prefix))


class Results:
    """Measurements by system and label. They are saved after every round."""

    topology = "all nodes, RF 3"

    def __init__(self, options, caption):
        cores = len(os.sched_getaffinity(0))
        self.output, self.rounds, self.values = options.output, options.rounds, {}
        self.measured_once = set()
        self.caption = (
            f"{time.strftime('%Y-%m-%d')}, {cores} cores shared by {self.topology}. "
            f"Median (range) of {options.rounds} rounds.\n{caption}"
        )

    def add(self, cluster, measurements, once=False):
        if once:
            self.measured_once.update(measurements)
        for label, value in measurements.items():
            progress(f"  {label}: {run.format_number(value)}")
            self.values.setdefault(label, {}).setdefault(cluster.title, []).append(value)
        (self.output / "results.json").write_text(json.dumps(self.values, indent=2))
        (self.output / "table.md").write_text(self.table(), encoding="utf-8")

    def median(self, system, label):
        """Returns `None` until the measurement is complete."""
        values = self.values.get(label, {}).get(system, [])
        expected = 1 if label in self.measured_once else self.rounds
        return statistics.median(values) if len(values) == expected else None

    def targets(self):
        """Yields a name, a dividend, a divisor, "at most" or "at least", and a bound per target."""
        return []

    def target_table(self):
        return run.target_table(self.targets(), self.rounds)

    def table(self):
        def cell(label, values):
            if values and label in self.measured_once:
                return run.format_number(values[0])
            if len(values) < self.rounds:
                return "incomplete" if values else ""
            picks = (statistics.median, min, max)
            return "{} ({}–{})".format(*(run.format_number(pick(values)) for pick in picks))

        titles = sorted({title for row in self.values.values() for title in row})
        rows = [["Measurement", *titles]]
        for label, row in self.values.items():
            rows.append([label, *(cell(label, row.get(title, [])) for title in titles)])
        return f"{self.caption}\n\n{markdown_table(rows)}{self.target_table()}"


def alternate(clusters, rounds):
    """Yields each cluster once per round, with a different one first in each round."""
    for index in range(rounds):
        first = index % len(clusters)
        for cluster in clusters[first:] + clusters[:first]:
            progress(f"{cluster.title}: round {index + 1}/{rounds}")
            yield index, cluster


def latte_runner(options, rows):
    sizes = argparse.Namespace(nodes=NODES, rows=rows, partitions=1, seconds=0)
    (options.output / "latte").mkdir(exist_ok=True)
    return run.Benchmark(sizes, [], run.install_latte(), options.output)


def load_rows(options, cluster, function, batch_rows):
    runner = latte_runner(options, cluster.rows)
    runner.consistency = "ALL"
    runner.run_latte(cluster, function, cluster.rows // batch_rows, 0, in_flight=16)


def option_parser(benchmark, description, caches_data=True):
    parser = argparse.ArgumentParser(description=description)
    parser.set_defaults(benchmark=benchmark, prepare_only=False)
    add = parser.add_argument
    add("--binary", type=Path, metavar="PATH", help="Helenus binary (default: build a release)")
    add("--system", "--only", choices=["cassandra", "helenus"], help="run only this system")
    if caches_data:
        add("--prepare-only", action="store_true", help=f"only load the data into {CACHE}")
    add("--rounds", type=int, choices=range(1, 10), default=run.ROUNDS, metavar="N")
    return parser


def main(options, create_clusters, load, measure):
    """Prepares the clusters, then prints the `Results` that `measure` returns."""
    for number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, signal.default_int_handler)
    options.output = run.TARGET / "bench" / time.strftime(f"%Y%m%d-%H%M%S-{options.benchmark}")
    clusters = []
    try:
        options.output.mkdir(parents=True)
        if options.system != "cassandra":
            options.binary = options.binary or run.build_helenus()
        clusters = create_clusters(options)
        for cluster in clusters:
            cluster.prepare(lambda cluster: load(options, cluster))
        if not options.prepare_only:
            print(measure(options, clusters).table(), end="", flush=True)
    except (BenchmarkError, OSError, subprocess.SubprocessError) as failure:
        sys.exit(f"benchmark failed: {failure}")
    except KeyboardInterrupt:
        sys.exit("benchmark interrupted")
    finally:
        for cluster in clusters:
            cluster.discard()
        shutil.rmtree(CACHE / f"running-{os.getpid()}", ignore_errors=True)
        progress(f"results and logs are in {options.output}")
