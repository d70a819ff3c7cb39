#!/usr/bin/env python3
"""Measures reads behind a range deletion, and a paged filter that matches one row.

usage: benches/tombstones/run.py BINARY [DELETED_ROWS] [FILTERED_ROWS]

Starts a node with the default timeouts on 127.0.63.1. Needs cassandra-driver, whose default
timeout of 10 s applies to the measured queries.
"""

import os
import subprocess
import sys
import tempfile
import time

from cassandra.cluster import Cluster

ADDRESS = "127.0.63.1"
# One statement writes SIDE * SIDE rows.
SIDE = 100
READS = 200


def numbers(start):
    return ", ".join(map(str, range(start, start + SIDE)))


def cpu_seconds(process):
    with open(f"/proc/{process.pid}/stat") as stat:
        fields = stat.read().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def measure_range_deletion(session, node, flush, rows):
    session.execute("CREATE TABLE queue (p int, a int, b int, v int, PRIMARY KEY (p, a, b))")
    end = rows // SIDE
    for partition, layout in enumerate(("unflushed rows", "flushed rows")):
        for a in range(0, end, SIDE):
            where = f"p = {partition} AND a IN ({numbers(a)}) AND b IN ({numbers(0)})"
            session.execute(f"UPDATE queue SET v = 1 WHERE {where}", timeout=60)
        session.execute(f"UPDATE queue SET v = 1 WHERE p = {partition} AND a IN (-1, {end}) AND b IN (0, 1, 2, 3, 4)")
        if layout == "flushed rows":
            flush()
        session.execute(f"DELETE FROM queue WHERE p = {partition} AND a >= 0 AND a < {end}")
        for order in ("ASC", "DESC"):
            start = cpu_seconds(node)
            for _ in range(READS):
                result = session.execute(f"SELECT * FROM queue WHERE p = {partition} ORDER BY a {order} LIMIT 10")
                assert len(list(result)) == 10
            millis = 1000 * (cpu_seconds(node) - start) / READS
            print(f"LIMIT 10 {order} across {rows:,} deleted, {layout}: {millis:.2f} ms of CPU", flush=True)


def measure_filter(session, flush, rows):
    session.execute("CREATE TABLE events (p int, c int, v int, PRIMARY KEY (p, c))")
    for p in range(0, rows // SIDE, SIDE):
        session.execute(f"UPDATE events SET v = 0 WHERE p IN ({numbers(p)}) AND c IN ({numbers(0)})", timeout=60)
    session.execute("UPDATE events SET v = 1 WHERE p = 7 AND c = 7")
    flush()
    start = time.monotonic()
    result = session.execute("SELECT p, c FROM events WHERE v = 1 ALLOW FILTERING")
    pages = [len(result.current_rows)]
    while result.has_more_pages:
        result.fetch_next_page()
        pages.append(len(result.current_rows))
    assert sum(pages) == 1, pages
    print(f"one row in {rows:,}: {time.monotonic() - start:.1f} s, pages of {pages} rows")


def main(binary, deleted_rows=1_000_000, filtered_rows=20_000_000):
    with tempfile.TemporaryDirectory() as directory:
        data = ["--data-dir", f"{directory}/data"]
        serve = [binary, "serve", *data, "--listen", ADDRESS, "--set", "http.port=0"]
        node = subprocess.Popen(serve, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        try:
            while subprocess.run([binary, "ready", *data], capture_output=True).returncode != 0:
                assert node.poll() is None, "the node did not start"
                time.sleep(0.1)
            session = Cluster([ADDRESS]).connect()
            session.execute("CREATE KEYSPACE k WITH replication = {'class': 'SimpleStrategy', 'replication_factor': 1}")
            session.set_keyspace("k")

            def flush():
                subprocess.run([binary, "flush", *data], check=True, capture_output=True)

            measure_range_deletion(session, node, flush, int(deleted_rows))
            measure_filter(session, flush, int(filtered_rows))
        finally:
            node.kill()
            node.wait()


if __name__ == "__main__":
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    main(*sys.argv[1:])
