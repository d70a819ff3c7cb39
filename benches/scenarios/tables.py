"""Measures whether the CPU cost of an operation on one table grows with the number of tables.

Each column of the result is a new node. DDL is measured on 100 further tables.
"""

import argparse
import struct
import time

from harness.common import (
    BenchmarkError, add_binary_option, build_helenus, process_cpu_seconds, progress, temporary_node,
)
from harness.pipeline import CONSISTENCY_CODES, Session, value
from harness.report import markdown_table

QUERY = 0x07
FEW_TABLES = 100
SAMPLES = 100
IDLE_SECONDS = 3
RATIO_MAX = 2
RESTART_SECONDS_MAX = 2
REPLICATION = {"class": "SimpleStrategy", "replication_factor": 1}
CREATE = "CREATE TABLE {}.{} (p int, c int, a text, b bigint, PRIMARY KEY (p, c))"
INSERT = "INSERT INTO {}.{} (p, c, a) VALUES (1, 1, 'a')"
SELECT = "SELECT * FROM system_schema.columns WHERE keyspace_name = '{}' AND table_name = '{}'"


def cpu_ms(node):
    return 1000 * process_cpu_seconds(node.process.pid)


def measure_statements(node, session, template, tables):
    """Executes `template` for each table, and returns the milliseconds of CPU for one."""
    options = struct.pack(">HB", CONSISTENCY_CODES["ONE"], 0)
    start = cpu_ms(node)
    for table in tables:
        session.broadcast(QUERY, value(template.format(*table).encode()) + options)
    return (cpu_ms(node) - start) / len(tables)


def measure(node, table_count, keyspace_count):
    """Returns the costs for one table and those for the whole node, in milliseconds of CPU."""
    names = [(f"k{n % keyspace_count}", f"t{n}") for n in range(table_count + SAMPLES)]
    tables, samples = names[:table_count], names[table_count:]
    keyspaces = [(f"k{n}", REPLICATION) for n in range(keyspace_count)]
    per_table = {}
    with Session([node.address], allow_warnings=True) as session:
        measure_statements(node, session, "CREATE KEYSPACE {} WITH replication = {}", keyspaces)
        measure_statements(node, session, CREATE, tables)
        measure_statements(node, session, INSERT, tables)
        start = cpu_ms(node)
        node.command("flush", timeout=600)
        per_table["Flush of one row"] = (cpu_ms(node) - start) / table_count
        for label, template in (
            ("CREATE TABLE", CREATE),
            ("ALTER TABLE", "ALTER TABLE {}.{} ADD d int"),
            ("Read of its system_schema.columns", SELECT),
            ("First INSERT", INSERT),
            ("DROP TABLE, with its snapshot", "DROP TABLE {}.{}"),
        ):
            per_table[label] = measure_statements(node, session, template, samples)

    start = cpu_ms(node)
    time.sleep(IDLE_SECONDS)
    idle = (cpu_ms(node) - start) / IDLE_SECONDS
    node.kill()
    node.start()
    node.wait()
    # Include the background work that follows a start.
    time.sleep(1)
    return per_table, {"Idle second": idle, "Restart": cpu_ms(node)}


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    add_binary_option(parser)
    parser.add_argument("--tables", type=int, default=5000)
    parser.add_argument("--keyspaces", type=int, default=1000, help="for the last column")
    options = parser.parse_args()
    binary = options.binary or build_helenus()
    results = {}
    for tables, keyspaces in ((FEW_TABLES, 1), (options.tables, 1), (options.tables, options.keyspaces)):
        title = f"{tables:,} tables" + (f" in {keyspaces:,} keyspaces" if keyspaces > 1 else "")
        progress(title)
        with temporary_node(binary) as node:
            results[title] = measure(node, tables, keyspaces)

    columns = [per_table | per_node for per_table, per_node in results.values()]
    rows = [[label, *(f"{column[label]:.2f}" for column in columns)] for label in columns[0]]
    print(markdown_table([["CPU (ms)", *results], *rows]))
    base, _ = next(iter(results.values()))
    limits = {label: RATIO_MAX * cost for label, cost in base.items()}
    limits["Restart"] = 1000 * RESTART_SECONDS_MAX
    misses = [label for label, limit in limits.items() if any(column[label] > limit for column in columns)]
    if misses:
        raise BenchmarkError(f"above the target: {'; '.join(misses)}")
