"""Spark: the example of docs/build/integrations.md, with TLS and a login, at RF 3."""

import collections
import contextlib
import datetime
import json
import os
import pathlib
import random
import re
import shlex
import shutil
import socket
import ssl
import subprocess
import sys
import time
from decimal import Decimal

import pytest
from cassandra import ConsistencyLevel
from cassandra.auth import PlainTextAuthProvider
from cassandra.cluster import EXEC_PROFILE_DEFAULT, Cluster, ExecutionProfile
from cassandra.policies import WhiteListRoundRobinPolicy
from cassandra.query import BatchStatement, BatchType, tuple_factory
from cluster import BINARY, Nodes

ROOT = pathlib.Path(__file__).parents[3]
PAGE = (ROOT / "docs/build/integrations.md").read_text()
GUIDE = PAGE.split("\n## Spark\n")[1].split("\n## ")[0]
SCHEMA, BUILD, PROPERTIES, SUBMIT = re.findall(r"```\w+\n(.*?)```", GUIDE, re.DOTALL)
# Maven provides Spark's jars, but not its launch scripts.
SPARK_SUBMIT = """#!/bin/sh
exec java -XX:TieredStopAtLevel=1 -Xmx1g -Dspark.ui.enabled=false -cp "$SPARK_HOME/jars/*" \\
  --add-opens=java.base/java.nio=ALL-UNNAMED --add-opens=java.base/sun.nio.ch=ALL-UNNAMED \\
  --add-opens=java.base/sun.util.calendar=ALL-UNNAMED org.apache.spark.deploy.SparkSubmit "$@"
"""
STORES = 2000
DAYS = [datetime.date(2024, 2, 1) + datetime.timedelta(n) for n in range(30)]
Order = collections.namedtuple("Order", "store day id customer amount note")


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    directory = tmp_path_factory.mktemp("nodes")
    nodes = Nodes(directory, settings=[
        "auth.authenticator=password", "auth.superuser_password=root-secret", "auth.bcrypt_cost=4",
        "tls.client=required", f"tls.certificate_file={directory}/node.pem",
        f"tls.key_file={directory}/node.key", "cluster.secret=a secret of the test cluster",
    ])
    for kind in [["ca"], ["node", "node", *[f"--host={address}" for address in nodes.addresses]]]:
        subprocess.run([BINARY, "cert", *kind, "--dir", directory], check=True)
    try:
        nodes.start()
        nodes.wait_until_all_up()
        yield nodes
    finally:
        nodes.close()


@pytest.fixture(scope="module")
def session(nodes):
    """The superuser's session with the first node, which is never killed."""
    address = nodes.members[0].address
    profile = ExecutionProfile(
        WhiteListRoundRobinPolicy([address]), consistency_level=ConsistencyLevel.QUORUM,
        request_timeout=120, row_factory=tuple_factory,
    )
    with Cluster(
        [address], port=nodes.port, protocol_version=5, connect_timeout=30,
        execution_profiles={EXEC_PROFILE_DEFAULT: profile},
        auth_provider=PlainTextAuthProvider("cassandra", "root-secret"),
        ssl_context=ssl.create_default_context(cafile=nodes.directory / "ca.pem"),
        ssl_options={"server_hostname": address},
        sockopts=[(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)],
    ) as cluster:
        session = cluster.connect()
        for statement in SCHEMA.split(";")[:-1]:
            session.execute(statement)
        yield session


@pytest.fixture(scope="module")
def orders(nodes, session):
    """Loads and returns about 180,000 orders. The last tenth stays in the memtables."""
    generator, orders = random.Random(1), []
    insert = session.prepare(f"INSERT INTO shop.orders ({','.join(Order._fields)}) VALUES (?,?,?,?,?,?)")
    for store in range(STORES):
        batch = BatchStatement(BatchType.UNLOGGED)
        for day in DAYS:
            for number in range(generator.randint(1, 5)):
                amount = Decimal(generator.randint(-5_000, 100_000)) / 100
                customer, note = f"c{generator.randrange(1000)}", generator.randbytes(60).hex()
                orders.append(Order(store, day, number, customer, amount, note))
                batch.add(insert, orders[-1])
        session.execute(batch)
        for member in nodes.members if store == STORES * 9 // 10 else []:
            member.command("flush")
    return orders


@pytest.fixture(scope="module")
def submit(nodes, sources, orders):
    """A context manager that runs the guide's job, or `program`, and yields its process."""
    environment = {**os.environ, "SPARK_HOME": str(sources), "SPARK_LOCAL_IP": "127.0.0.1"}
    java_home = subprocess.check_output([ROOT / "tests/harness/java-17"], text=True).strip()
    environment["PATH"] = f"{java_home}/bin:{environment['PATH']}"
    launcher = sources / "bin/spark-submit"
    launcher.parent.mkdir()
    launcher.write_text(SPARK_SUBMIT)
    launcher.chmod(0o755)
    shutil.copy(nodes.directory / "ca.pem", sources)
    for script in ["mvn -q -B dependency:copy-dependencies -DoutputDirectory=jars", BUILD]:
        subprocess.run(["sh", "-ec", script], cwd=sources, env=environment, check=True, timeout=900)
    properties = PROPERTIES.replace("10.0.0.", nodes.subnet.prefix).replace("9042", str(nodes.port))

    @contextlib.contextmanager
    def submit(program="DailySales", arguments=(), omit=None):
        lines = [line for line in properties.splitlines() if not (omit and omit in line)]
        (sources / "helenus.properties").write_text("\n".join(lines))
        command = f"exec {SUBMIT.strip().replace('DailySales', program)} {shlex.join(arguments)}"
        log = sources / "spark.log"
        with log.open("w") as file, subprocess.Popen(
            command, shell=True, cwd=sources, env=environment, stdout=subprocess.PIPE, stderr=file,
        ) as job:
            try:
                yield job
            finally:
                job.kill()
                problems = r"^(?:\S+ \S+ (?:WARN|ERROR)|Exception|Caused by).*"
                print(*re.findall(problems, log.read_text(), re.M), sep="\n")

    return submit


@pytest.fixture
def check_totals(session, orders):
    """Empties the job's output table, and returns a function that checks its contents."""

    def select(statement):
        return {(store, day.date()): tuple(values) for store, day, *values in session.execute(statement)}

    def stored():
        return select("SELECT store, day, orders, revenue, largest FROM shop.daily_sales")

    def check_totals():
        amounts = collections.defaultdict(list)
        for order in orders:
            amounts[order.store, order.day].append(order.amount)
        expected = {key: (len(values), sum(values), max(values)) for key, values in amounts.items()}
        aggregated = select(
            "SELECT store, day, count(*), sum(amount), max(amount) FROM shop.orders GROUP BY store, day"
        )
        for name, totals in [("Spark", stored()), ("CQL", aggregated)]:
            differences = totals.items() ^ expected.items()
            assert len(differences) == 0, (name, sorted(differences)[:10])

    session.execute("TRUNCATE shop.daily_sales")
    assert not stored()
    return check_totals


def statement_stats(members, table):
    reports = [json.loads(member.command("statementstats", "--json", "--top=1000")) for member in members]
    return [entry for report in reports for entry in report["statements"] if entry["table"] == table]


def progress(members, phase):
    """The rows that `members` have returned to Spark, or the writes they have coordinated for it."""
    if phase == "scan":
        entries = statement_stats(members, "orders")
        return sum(entry["rows_returned"] for entry in entries if "token" in entry["statement"].lower())
    entries = statement_stats(members, "daily_sales")
    return sum(entry["calls"] for entry in entries if "INSERT" in entry["statement"])


def has_unread_request(member):
    """Returns whether one of the node's client sockets has a non-empty receive queue."""
    address = int.from_bytes(socket.inet_aton(member.address), sys.byteorder)
    local, established = f"{address:08X}:{member.port:04X}", "01"
    sockets = [line.split() for line in pathlib.Path("/proc/net/tcp").read_text().splitlines()]
    return any(s[1] == local and s[3] == established and int(s[4].split(":")[1], 16) for s in sockets)


def wait_during(job, condition):
    deadline = time.monotonic() + 300
    while not condition():
        assert job.poll() is None, "the job ended early"
        assert time.monotonic() < deadline
        time.sleep(0.05)


def test_totals_are_exact(submit, check_totals):
    with submit() as job:
        assert job.wait(600) == 0
    check_totals()


# A node's share of the job is about 60,000 scanned rows and 1,300 write requests.
@pytest.mark.parametrize("phase, victim_index, threshold", [("scan", 1, 15_000), ("write", 2, 300)])
def test_node_is_killed(nodes, submit, check_totals, phase, victim_index, threshold):
    victim = nodes.members[victim_index]
    survivors = [member for member in nodes.members if member is not victim]
    victim_before, before = progress([victim], phase), progress(survivors, phase)
    writes_before = progress(survivors, "write")
    try:
        with submit() as job:
            wait_during(job, lambda: progress([victim], phase) > victim_before + threshold)
            # The pause ensures that the node dies with one of Spark's requests in flight.
            victim.pause()
            wait_during(job, lambda: has_unread_request(victim))
            victim.kill()
            at_kill, writes_at_kill = progress(survivors, phase), progress(survivors, "write")
            assert job.wait(600) == 0
        after = progress(survivors, phase)
        print(f"{phase} progress of the survivors: {at_kill - before} of {after - before} at the kill")
        assert before < at_kill < after, f"the kill missed the {phase}"
        assert phase == "write" or writes_at_kill == writes_before
        check_totals()
    finally:
        victim.kill()
        victim.start()
        victim.wait()
        nodes.wait_until_all_up()


def run_statements(submit, statements):
    with submit("Statements", statements) as job:
        output, _ = job.communicate(timeout=600)
        assert job.returncode == 0
    return [json.loads(line) for line in output.splitlines()]


def test_pushdown(nodes, session, orders, submit):
    session.execute("CREATE INDEX ON shop.orders (customer) USING 'sai'")
    day = DAYS[27]
    # A Spark SQL condition, its equivalent in Python, and the CQL that Helenus must receive.
    cases = [
        ("true", lambda o: True, r"SELECT count\(\*\) .* WHERE RANGE ALLOW"),
        ("store = 7", lambda o: o.store == 7, r"WHERE store = \? ALLOW"),
        ("store IN (7, 8)", lambda o: o.store in (7, 8), r"WHERE store IN \(.*\) ALLOW"),
        (f"day > DATE '{day}'", lambda o: o.day > day, r"WHERE RANGE AND day > \? ALLOW"),
        ("customer = 'c7'", lambda o: o.customer == "c7", r"WHERE RANGE AND customer = \? ALLOW"),
        ("amount > 990", lambda o: o.amount > 990, r"SELECT amount FROM .* WHERE RANGE ALLOW"),
        ("store < 7", lambda o: o.store < 7, r"SELECT store FROM .* WHERE RANGE ALLOW"),
    ]
    statements = [f"SELECT count(*) AS n FROM helenus.shop.orders WHERE {case[0]}" for case in cases]
    results = run_statements(submit, statements)
    received = {entry["statement"].replace('"', "") for entry in statement_stats(nodes.members, "orders")}
    token_range = r"token\(store\) > \? AND token\(store\) <= \?"
    for (condition, matches, cql), result in zip(cases, results, strict=True):
        assert result["rows"] == [{"n": sum(map(matches, orders))}], condition
        pattern = cql.replace("RANGE", token_range)
        assert any(re.search(pattern, text, re.I) for text in received), (condition, received)


def test_aggregates_equal_those_of_spark(session, submit):
    exact = (
        "count(*) AS n, sum(amount) AS total, min(amount) AS low, max(note) AS note, sum(id) AS ids,"
        " avg(CAST(id AS double)) AS mean"
    )
    clauses = ["", "WHERE amount > 500", "GROUP BY id", "WHERE amount < 0 GROUP BY customer"]
    keys = ["max(id)", "max(id)", "id", "customer"]
    # Spark's `percentile_disc` and the sketch may choose adjacent values, which differ by cents.
    reference = (
        "count(DISTINCT note) AS notes, count(DISTINCT customer) AS customers,"
        " percentile_disc(0.5) WITHIN GROUP (ORDER BY amount) AS p50,"
        " percentile_disc(0.99) WITHIN GROUP (ORDER BY amount) AS p99"
    )
    queries = [f"SELECT {key} AS k, {exact} FROM %s {clause}" for key, clause in zip(keys, clauses)]
    queries += [f"SELECT id, {reference} FROM %s GROUP BY id"]
    *results, references = run_statements(submit, [query % "helenus.shop.orders" for query in queries])

    for query, result in zip(queries, results):
        rows = session.execute(query % "shop.orders" + " ALLOW FILTERING")
        # Spark prints decimals as JSON numbers. These have too few digits to collide as floats.
        actual = [tuple(float(v) if isinstance(v, Decimal) else v for v in row) for row in rows]
        assert actual and sorted(actual) == sorted(tuple(row.values()) for row in result["rows"]), query

    estimates = session.execute(
        "SELECT id, approx_count_distinct(note), approx_count_distinct(customer),"
        " approx_percentile(amount, 0.5), approx_percentile(amount, 0.99)"
        " FROM shop.orders GROUP BY id ALLOW FILTERING"
    )
    expected = sorted(tuple(row.values()) for row in references["rows"])
    for estimate, row in zip(estimates, expected, strict=True):
        assert estimate[0] == row[0]
        assert estimate[1:3] == pytest.approx(row[1:3], rel=0.025)
        assert estimate[3:] == pytest.approx(row[3:], rel=0.0105)


def test_splits_follow_size_estimates(orders, submit):
    scan = "SELECT store FROM helenus.shop.orders WHERE amount < -1000"
    results = run_statements(submit, [scan, "SET spark.cassandra.input.split.sizeInMB=1", scan])
    mebibytes = sum(len(order.note) for order in orders) / 2**20
    assert 5 <= results[0]["partitions"] < 10
    assert mebibytes / 2 < results[2]["partitions"] < mebibytes * 4


def test_default_cipher_suites_are_rejected(submit, sources):
    with submit(omit="enabledAlgorithms") as job:
        assert job.wait(600) != 0
    assert "SSLHandshakeException" in (sources / "spark.log").read_text()
