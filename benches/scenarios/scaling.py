"""Measures how Helenus scales with connections, offered load and data size.

Nodes have the default configuration, including timeouts. Needs Linux and an idle machine.
"""

import argparse
import bisect
import math
import random
from pathlib import Path

from harness import report, saturate, systems
from harness.common import (
    IN_FLIGHT, ROUNDS, BenchmarkError, add_binary_option, alternate, memory_mib, progress,
)
from harness.latte import PARTITION_ROWS, Latte
from harness.pipeline import Session, int_value, value
from harness.systems import run_benchmark
from scenarios import capacity

SELECT = "SELECT {} FROM bench.time_series WHERE id = ?{}"
# `max` is null for a missing partition, which changes the length of the response.
AGGREGATE = SELECT.format("count(*), max(at)", "")
# Title: the statement, and the rows that it returns.
QUERIES = {
    "Aggregate of 100 rows": (AGGREGATE, 1),
    "Filter on 100 rows": (SELECT.format("at", " AND value < 0x00 ALLOW FILTERING"), 0),
    "Latest 20 rows": (SELECT.format("at, value", " LIMIT 20"), 20),
    "Point read": (SELECT.format("value", " AND at = 50000"), 1),
}
INSERT = "INSERT INTO bench.key_value (k, a, b, c, d, e) VALUES (?, ?, ?, ?, ?, ?)"
BATCH = "BEGIN UNLOGGED BATCH {} APPLY BATCH".format("".join(
    f"INSERT INTO bench.time_series (id, at, value) VALUES (?, {row}, "
    f"0x{random.Random(row).randbytes(34).hex()}); " for row in range(PARTITION_ROWS)
))
# The defaults of timeouts.read_request_timeout and timeouts.write_request_timeout.
READ_TIMEOUT_SECONDS, WRITE_TIMEOUT_SECONDS = 5, 2
OVERLOAD_FACTOR = 5
# At five times the capacity, an unbounded queue exceeds the timeout after 1.25 timeouts.
OVERLOAD_RAMP_TIMEOUTS = 1.5
CLOSED_LOOP_RAMP_SECONDS = 0.5
# The closed loop of `overload` batches like the open loop, or its client would lower the maximum.
OVERLOAD_TICK_SECONDS = 0.001


class Helenus(systems.Helenus):
    tuning = []
    raises_timeouts = False


def create_cluster(options, nodes):
    title = "One node" if nodes == 1 else "Three nodes, RF 3, QUORUM"
    return Helenus(options, 200 + nodes, options.rows, nodes, f"nodes-{nodes}", title, options.set)


class Results(report.Results):
    topology = "the nodes and the client"

    def __init__(self, options, caption, targets):
        """Each target is a name, two pairs of a column and a label, a relation and a bound."""
        super().__init__(options, " ".join([caption, *options.set]))
        self.ratios = targets

    def add_to(self, column, workload, measurements):
        labeled = {f"{workload}, {label}": number for label, number in measurements.items()}
        self.add(column, labeled)

    def targets(self):
        for name, dividend, divisor, *bound in self.ratios:
            yield name, self.median(*dividend), self.median(*divisor), *bound


def load_time_series(options, cluster):
    Latte(options.output, options.rows, consistency="ALL").run(
        cluster, "write_partition", options.rows // options.partition_rows, 0,
        "-P", f"partition_rows={options.partition_rows}", in_flight=8,
    )
    for node in range(cluster.size):
        cluster.admin(node, "flush")


def encode_workload(cluster, cql, partitions, expected_rows=None):
    """Returns frames that bind one of `partitions` to all markers, and the length of a result."""
    responses = []

    def probe(request):
        responses.append((yield request))

    with Session(cluster.addresses) as session:
        statement = session.prepare(cql, cluster.consistency)
        bodies = [
            statement(int_value(partitions[stream % len(partitions)], 8) * cql.count("?"))
            for stream in range(saturate.STREAMS)
        ]
        session.run([probe(bodies[0])])
    result = responses[0]
    if not result or expected_rows not in (None, int.from_bytes(result[12:16], "big")):
        raise BenchmarkError(f"`{cql}` returned {result!r}")
    return saturate.encode_frames(bodies), len(result)


def encode_inserts(cluster):
    """Returns frames that each insert a different row of 180 bytes."""
    with Session(cluster.addresses) as session:
        statement = session.prepare(INSERT, cluster.consistency)
    bodies = []
    for stream in range(saturate.STREAMS):
        columns = [value(random.randbytes(34)) for _ in range(5)]
        bodies.append(statement(int_value(stream, 10), *columns))
    return saturate.encode_frames(bodies)


def closed_loop(options, cluster, workload, addresses, tick=0):
    with Session(addresses) as session:
        return saturate.drive(
            cluster, session, workload, math.ceil(options.in_flight / len(addresses)),
            CLOSED_LOOP_RAMP_SECONDS, options.seconds, tick,
        )


class ConnectionResults(Results):
    def targets(self):
        yield from super().targets()
        cores = self.median("1 connection", "Insert, server cores")
        yield "Insert, server cores with 1 connection", cores, 1, "at least", 1.5


def connections(options, clusters):
    """Compares the throughput of one connection with that of eight."""
    (cluster,), columns = clusters, {"1 connection": 1, "8 connections": 8}
    results = ConnectionResults(options, (
        f"{options.rows:,} time series rows, {options.in_flight} reads or "
        f"{options.inserts_in_flight:,} inserts in flight in total, {options.seconds} s per round."
    ), [
        (f"{title}, 1 connection ÷ 8", *((column, f"{title}, requests/s") for column in columns),
         "at least", 0.9)
        for title in QUERIES
    ])

    def measure_reads(title, workload):
        for _, column in alternate(list(columns), options.rounds):
            addresses = cluster.addresses * columns[column]
            stats = closed_loop(options, cluster, workload, addresses)
            results.add_to(column, title, {
                "requests/s": len(stats.latencies) / options.seconds,
                "server cores": stats.server_cores,
                "client cores": stats.client_cores,
            })

    def measure_inserts(frames):
        for _, column in alternate(list(columns), options.rounds):
            cluster.wait_until_idle()
            in_flight = math.ceil(options.inserts_in_flight / columns[column])
            with Session(cluster.addresses * columns[column]) as session:
                measurements = saturate.drive_writes(
                    cluster, session, frames, in_flight, CLOSED_LOOP_RAMP_SECONDS, options.seconds,
                )
            results.add_to(column, "Insert", measurements)

    with cluster.running():
        if options.only != "insert":
            load_time_series(options, cluster)
            partitions = range(options.rows // options.partition_rows)
            for title, (cql, rows) in QUERIES.items():
                measure_reads(title, encode_workload(cluster, cql, partitions, rows))
        if options.only != "reads":
            measure_inserts(encode_inserts(cluster))
    return results


def summarize_overload(options, cluster, stats, timeout):
    latencies, counts = sorted(stats.latencies), stats.counts.copy()
    timely = bisect.bisect(latencies, timeout)
    totals = {
        "offered/s": counts.pop("offered") or len(latencies),
        "goodput/s": timely,
        "late results/s": len(latencies) - timely,
        "unsent/s": counts.pop("unsent", 0),
        "Overloaded/s": counts.pop("Overloaded", 0),
        "timeouts/s": counts.pop("ReadTimeout", 0) + counts.pop("WriteTimeout", 0),
        "other errors/s": sum(counts.values()),
    }
    if counts:
        progress(f"  other errors: {dict(counts)}")
    latencies = latencies or [math.inf]
    return {
        **{label: total / options.seconds for label, total in totals.items()},
        "p50 ms": latencies[len(latencies) // 2] * 1000,
        "p99 ms": latencies[len(latencies) * 99 // 100] * 1000,
        "server cores": stats.server_cores,
        "client cores": stats.client_cores,
        "peak RSS, MiB": sum(memory_mib(pid, "VmHWM") for pid in cluster.pids),
    }


def overload(options, clusters):
    """Offers five times the maximum goodput, with backpressure and with THROW_ON_OVERLOAD."""
    (cluster,), partitions = clusters, options.rows // options.partition_rows
    maximum, modes = "Closed loop", {"Overload, backpressure": False, "Overload, errors": True}
    workloads = {
        "Read": (AGGREGATE, range(partitions), READ_TIMEOUT_SECONDS),
        "Write": (BATCH, range(partitions, partitions + saturate.STREAMS), WRITE_TIMEOUT_SECONDS),
    }
    results = Results(options, (
        f"{cluster.title}. A read aggregates {options.partition_rows:,} rows, and a write is a "
        f"batch of {PARTITION_ROWS}. One connection per node.\nThe closed loop has "
        f"{options.in_flight} requests in flight. The open loop offers {OVERLOAD_FACTOR} times its "
        f"rate with up to {options.max_in_flight:,} per connection,\nand measures for "
        f"{options.seconds} s after a ramp of {OVERLOAD_RAMP_TIMEOUTS} request timeouts. Latency "
        "is that of all results, late ones included."
    ), [
        (f"{title} goodput ÷ maximum: {mode}", (mode, f"{title}, goodput/s"),
         (maximum, f"{title}, goodput/s"), "at least", 0.8)
        for title in workloads for mode in modes
    ])

    def open_loop(workload, throw_on_overload, rate, timeout):
        with Session(cluster.addresses, throw_on_overload) as session:
            return saturate.drive(
                cluster, session, workload, options.max_in_flight,
                OVERLOAD_RAMP_TIMEOUTS * timeout, options.seconds, OVERLOAD_TICK_SECONDS, rate,
            )

    with cluster.running():
        for title, (cql, keys, timeout) in workloads.items():
            workload = encode_workload(cluster, cql, keys)
            for index in range(options.rounds):
                for column in (maximum, *sorted(modes, reverse=index % 2 == 1)):
                    progress(f"{column}: round {index + 1}/{options.rounds}")
                    cluster.wait_until_idle()
                    for pid in cluster.pids:
                        Path(f"/proc/{pid}/clear_refs").write_text("5")  # Resets VmHWM.
                    if column == maximum:
                        stats = closed_loop(
                            options, cluster, workload, cluster.addresses, OVERLOAD_TICK_SECONDS,
                        )
                        rate = len(stats.latencies) / options.seconds
                    else:
                        stats = open_loop(workload, modes[column], OVERLOAD_FACTOR * rate, timeout)
                    summary = summarize_overload(options, cluster, stats, timeout)
                    summary["% of maximum"] = summary["goodput/s"] / rate * 100
                    results.add_to(column, title, summary)
    return results


def parse_options():
    parser = argparse.ArgumentParser(description=__doc__)
    commands = parser.add_subparsers(required=True)

    def command(group, measure, create_clusters, load, **sizes):
        """Adds a subcommand with an integer option for each of `sizes`."""
        name, text = measure.__name__, measure.__doc__
        subparser = group.add_parser(name, help=text, description=text)
        subparser.set_defaults(
            benchmark=f"scaling-{name}", system="helenus", caches_data=False,
            steps=(create_clusters, load, measure),
        )
        add = subparser.add_argument
        add_binary_option(subparser)
        add("--set", action="append", default=[], metavar="KEY=VALUE", help="a setting of Helenus")
        for size, default in {"rounds": ROUNDS, **sizes}.items():
            add(f"--{size.replace('_', '-')}", type=positive, default=default, metavar="N",
                help="default: %(default)s")
        return subparser

    def positive(text):
        if int(text) < 1:
            raise ValueError(text)
        return int(text)

    def one_cluster(options):
        return [create_cluster(options, options.nodes)]

    subparser = command(
        commands, connections, one_cluster, None,
        rows=1_000_000, seconds=5, in_flight=IN_FLIGHT, inserts_in_flight=4096,
    )
    subparser.set_defaults(nodes=1, partition_rows=PARTITION_ROWS)
    subparser.add_argument("--only", choices=["reads", "insert"], help="default: both")
    command(
        commands, overload, one_cluster, load_time_series, rows=1_000_000, partition_rows=1000,
        seconds=4, in_flight=256, max_in_flight=saturate.STREAMS,
    ).add_argument("--nodes", type=int, choices=[1, 3], default=1, help="3: RF 3, QUORUM")

    phases = commands.add_parser("capacity", help=capacity.__doc__.splitlines()[0])
    phases = phases.add_subparsers(required=True)
    sizes = {"memory_mib": 1024, "seconds": 5}
    command(phases, capacity.load, capacity.create_clusters, None, **sizes).add_argument(
        "--gigabytes", type=float, nargs="+", default=[0.1, 1, 10], help="default: %(default)s",
    )
    command(
        phases, capacity.soak, capacity.create_clusters, None, **sizes,
        soak_seconds=900, sample_seconds=10,
    )
    return parser.parse_args()


def main():
    arguments = parse_options()
    run_benchmark(arguments, *arguments.steps)
