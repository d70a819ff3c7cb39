"""Measures reads behind a range deletion, and a paged filter that matches one row.

The node has the default timeouts, and the Python driver's default of 10 s applies to the queries.
"""

import argparse
import time

from harness.common import (
    add_binary_option, build_helenus, process_cpu_seconds, temporary_node, use_client_packages,
)

# One statement writes SIDE * SIDE rows.
SIDE = 100
READS = 200


def numbers(start):
    return ", ".join(map(str, range(start, start + SIDE)))


def measure_range_deletion(session, node, rows):
    session.execute("CREATE TABLE queue (p int, a int, b int, v int, PRIMARY KEY (p, a, b))")
    end = rows // SIDE
    for partition, layout in enumerate(("unflushed rows", "flushed rows")):
        for a in range(0, end, SIDE):
            where = f"p = {partition} AND a IN ({numbers(a)}) AND b IN ({numbers(0)})"
            session.execute(f"UPDATE queue SET v = 1 WHERE {where}", timeout=60)
        session.execute(f"UPDATE queue SET v = 1 WHERE p = {partition} AND a IN (-1, {end}) AND b IN (0, 1, 2, 3, 4)")
        if layout == "flushed rows":
            node.command("flush")
        session.execute(f"DELETE FROM queue WHERE p = {partition} AND a >= 0 AND a < {end}")
        for order in ("ASC", "DESC"):
            start = process_cpu_seconds(node.process.pid)
            for _ in range(READS):
                result = session.execute(f"SELECT * FROM queue WHERE p = {partition} ORDER BY a {order} LIMIT 10")
                assert len(list(result)) == 10
            millis = 1000 * (process_cpu_seconds(node.process.pid) - start) / READS
            print(f"LIMIT 10 {order} across {rows:,} deleted, {layout}: {millis:.2f} ms of CPU", flush=True)


def measure_filter(session, node, rows):
    session.execute("CREATE TABLE events (p int, c int, v int, PRIMARY KEY (p, c))")
    for p in range(0, rows // SIDE, SIDE):
        session.execute(f"UPDATE events SET v = 0 WHERE p IN ({numbers(p)}) AND c IN ({numbers(0)})", timeout=60)
    session.execute("UPDATE events SET v = 1 WHERE p = 7 AND c = 7")
    node.command("flush")
    start = time.monotonic()
    result = session.execute("SELECT p, c FROM events WHERE v = 1 ALLOW FILTERING")
    pages = [len(result.current_rows)]
    while result.has_more_pages:
        result.fetch_next_page()
        pages.append(len(result.current_rows))
    assert sum(pages) == 1, pages
    print(f"one row in {rows:,}: {time.monotonic() - start:.1f} s, pages of {pages} rows")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    add_binary_option(parser)
    parser.add_argument("--deleted-rows", type=int, default=1_000_000)
    parser.add_argument("--filtered-rows", type=int, default=20_000_000)
    options = parser.parse_args()
    use_client_packages()
    from cassandra.cluster import Cluster

    with temporary_node(options.binary or build_helenus()) as node, Cluster([node.address]) as client:
        session = client.connect()
        replication = {"class": "SimpleStrategy", "replication_factor": 1}
        session.execute(f"CREATE KEYSPACE k WITH replication = {replication}")
        session.set_keyspace("k")
        measure_range_deletion(session, node, options.deleted_rows)
        measure_filter(session, node, options.filtered_rows)
