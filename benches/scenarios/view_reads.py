"""Measures the CPU of aggregates and filters on materialized views, against another build.

Each build runs one node. The base tables have partitions of one row (narrow) or of 100 (wide). Two
smaller ones differ only in the size of a column that no query selects. Every count is verified, and
all data is cached. Needs Linux.
"""

import argparse
import contextlib
import random

from harness import report, systems
from harness.common import (
    IN_FLIGHT, BenchmarkError, add_binary_option, existing_path, process_cpu_seconds, progress,
    rotated, temporary_node, wait_until,
)
from harness.pipeline import Session, int_value, query, succeeds, value

BASELINE, HELENUS = "Baseline", "Helenus"
GROUPS, PARTITION_ROWS = 20, 100
SETTINGS = ["views.sweep_delay=1d", "commit_log.sync=periodic", "cache.file_cache_size=512MiB"]
# Name: the primary key, the bytes of the unselected column, and the divisor of `--rows`.
TABLES = {
    "narrow": ("id", 40, 1), "wide": ("p, id", 40, 1), "small": ("id", 40, 10), "large": ("id", 8192, 10),
}
# Name: the statement, and the divisors of the rows that it visits and of its last count.
QUERIES = {
    "`count(*)`": ("SELECT count(*) FROM {}", 1, 1),
    "`count(*)` of a partition": ("SELECT count(*) FROM {} WHERE g = 3", GROUPS, GROUPS),
    "`GROUP BY`": ("SELECT g, max(v), count(*) FROM {} GROUP BY g", 1, GROUPS),
    "filter on the key": ("SELECT count(*) FROM {} WHERE id < {tenth} ALLOW FILTERING", 1, 10),
}
COUNT, *_, FILTER = QUERIES
# On the narrow table, the filter would select a slice.
COMPARED = [(table, name) for table in ("narrow", "wide") for name in QUERIES if (table, name) != ("narrow", FILTER)]
# The state of the data: the commands that lead to it.
LAYOUTS = {"memtable": [], "flushed": ["flush"], "compacted": ["flush", "compact"]}
CPU_SECONDS_MIN = 0.15


def label(table, name):
    return f"{table.title()}, {name}, ns CPU per row"


class Results(report.Results):
    topology = "the nodes and the client"

    def targets(self):
        for table, name in COMPARED:
            medians = [self.median(build, label(table, name)) for build in (HELENUS, BASELINE)]
            yield f"{label(table, name)} ÷ baseline", *medians, "at most", 0.25
        medians = [self.median(HELENUS, label(table, COUNT)) for table in ("large", "small")]
        yield f"{label('large', COUNT)} ÷ small", *medians, "at most", 2


def load(node, table, options):
    key, size, divisor = TABLES[table]
    query(node.address, f"CREATE TABLE bench.{table} (p int, id int, g int, v int, d blob, PRIMARY KEY ({key}))", "ONE")
    relations = " AND ".join(f"{column} IS NOT NULL" for column in ["g", *key.split(", ")])
    view = f"bench.{table}_by_g"
    definition = f"SELECT * FROM bench.{table} WHERE {relations} PRIMARY KEY (g, {key})"
    query(node.address, f"CREATE MATERIALIZED VIEW {view} AS {definition}", "ONE")
    wait_until(lambda: succeeds(node.address, f"SELECT g FROM {view}", "ONE"), f"the build of {view}")
    groups = [row % GROUPS for row in range(options.rows // divisor)]
    random.Random(1).shuffle(groups)
    rows = enumerate(groups)

    def client(statement):
        for row, group in rows:
            yield statement(*map(int_value, (row // PARTITION_ROWS, row, group, row)), value(random.randbytes(size)))

    with Session([node.address]) as session:
        statement = session.prepare(f"INSERT INTO bench.{table} (p, id, g, v, d) VALUES (?, ?, ?, ?, ?)", "ONE")
        if errors := session.run([client(statement) for _ in range(IN_FLIGHT)]).errors:
            raise BenchmarkError(f"writes failed: {dict(errors)}")


def cost(node, table, name, options):
    """Repeats a query, and returns its CPU time per visited row in nanoseconds."""
    template, visited_divisor, count_divisor = QUERIES[name]
    rows = options.rows // TABLES[table][2]
    cql = template.format(f"bench.{table}_by_g", tenth=rows // 10)
    runs, seconds = 0, 0
    before = process_cpu_seconds(node.process.pid)
    while seconds < CPU_SECONDS_MIN:
        count = int.from_bytes(query(node.address, cql, "ONE")[-8:], "big")
        if count != rows // count_divisor:
            raise BenchmarkError(f"{cql} returned {count} instead of {rows // count_divisor}")
        runs, seconds = runs + 1, process_cpu_seconds(node.process.pid) - before
    return seconds / (runs * rows // visited_divisor) * 1e9


def measure(options, _clusters):
    results = Results(options, f"{options.rows:,} rows, {options.layout}, in {GROUPS} partitions of each view.")
    with contextlib.ExitStack() as stack:
        nodes = []
        for build, binary in ((BASELINE, options.baseline), (HELENUS, options.binary)):
            if not binary:
                continue
            progress(f"{build}: loading")
            node = stack.enter_context(temporary_node(binary, SETTINGS))
            nodes.append((build, node))
            query(node.address, systems.SCHEMA[0].format(nodes=1), "ONE")
            for table in TABLES:
                load(node, table, options)
            for command in LAYOUTS[options.layout]:
                node.command(command, "bench")
            for table in TABLES:
                cost(node, table, COUNT, options)  # Fills the cache.
        for index in range(options.rounds):
            for table, name in [*COMPARED, ("small", COUNT), ("large", COUNT)]:
                for build, node in rotated(nodes, index):
                    results.add(build, {label(table, name): cost(node, table, name, options)})
    return results


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.set_defaults(benchmark="view_reads", system="helenus", caches_data=False)
    add = parser.add_argument
    add_binary_option(parser)
    add("--baseline", type=existing_path, metavar="PATH", help="another Helenus binary")
    add("--rounds", type=int, default=5, help="default: %(default)s")
    add("--rows", type=int, default=100_000, help="default: %(default)s")
    add("--layout", choices=LAYOUTS, default="compacted", help="default: %(default)s")
    options = parser.parse_args()
    if options.rounds < 1 or options.rows < 1 or options.rows % 1000:
        parser.error("--rounds must be positive, and --rows a positive multiple of 1,000")
    systems.run_benchmark(options, lambda _: [], None, measure)
