"""Known ways to hold a node's threads, and the part of the search that needs no clock.

The limits here are in the node's own CPU time, which its checkpoints bound on any machine.
"""

import concurrent.futures
import contextlib
import os
import select
import struct
import tempfile
import time
import unittest
import urllib.request
from pathlib import Path

from cases import Case, power, undrawn_functions
from launcher import retry, wait_for
from search import Nodes
from wire import ALL, ONE, QUORUM, SERVER_ERROR, Client, Failure, collection, counters, cpu_seconds, decimal, integer

BINARY = os.environ["BINARY_UNDER_TEST"]
# On a busy machine, the measurement includes the time for which this process has no core.
DELAY_MAX = float(os.environ.get("DELAY_MAX", "2"))
LONG_TIMEOUTS = [f"timeouts.{kind}_request_timeout=60s" for kind in ("read", "range", "write")]
LONG = decimal(power(19_998) + 1, 19_998)
# A debug build compares this in about the time that an optimized one needs for `LONG`.
ATTACK = LONG if "OPTIMIZED" in os.environ else decimal(power(3_000) + 1, 3_000)
SHORT = decimal(15, 1)
TOO_MUCH = "too much computation"
GROUPS = (
    "SELECT count(*) FROM system_schema.columns GROUP BY keyspace_name, table_name, column_name "
    "HAVING CAST(count(*) AS decimal) IN ({}) ALLOW FILTERING"
)


def repeat(text, count, joint=", "):
    return joint.join([text] * count)


def numbers(count):
    return ", ".join(map(str, range(count)))


def row_count(body):
    """Returns the value of a result that is one `bigint`."""
    return struct.unpack(">q", body[-8:])[0]


def peak_memory(node):
    status = Path(f"/proc/{node.process.pid}/status").read_text()
    return int(status.split("VmHWM:")[1].split()[0]) << 10


class TwoNodes(unittest.TestCase):
    ENVIRONMENT = {}

    @classmethod
    def setUpClass(cls):
        cls.nodes = Nodes(BINARY, [*LONG_TIMEOUTS, "commit_log.sync=periodic"], env={**os.environ, **cls.ENVIRONMENT})
        cls.addClassCleanup(cls.nodes.close)
        cls.client = cls.nodes.client

    def execute(self, text, **values):
        return self.client.run(text, values, ALL)

    def assert_rejected(self, reason, text, **values):
        with self.assertRaisesRegex(Failure, reason):
            self.execute(text, **values)

    def create_prices(self, table, rows, price, options=""):
        self.execute(f"CREATE TABLE {table} (k int, c int, price decimal, PRIMARY KEY (k, c)) {options}")
        self.execute(f"UPDATE {table} SET price = :p WHERE k = 1 AND c IN ({numbers(rows)})", p=price)


class Estimates(TwoNodes):
    def assert_charged(self, seconds, text, **values):
        outcome = self.nodes.measure(text, values)
        self.assertGreater(outcome.charged, seconds, f"{text[:100]}: {outcome}")

    def test_each_comparison_of_a_long_decimal_is_charged(self):
        self.create_prices("two.long", 1, LONG, "WITH transactional_mode = 'full'")
        self.execute("CREATE TABLE two.sets (k int PRIMARY KEY, s frozen<set<decimal>>, p decimal CHECK p > 0.5)")
        elements = collection([decimal(power(12) + 1 + index, 12) for index in range(100)])
        self.execute("UPDATE two.sets SET s = :s WHERE k = 1", s=elements)
        operands, row = repeat(":a", 100), "k = 1 AND c = 0"
        transaction = f"BEGIN TRANSACTION LET r = (SELECT * FROM two.long WHERE {row}); IF {{}} THEN {{}}; END IF COMMIT TRANSACTION"
        for text, value in [
            (GROUPS.format(":a"), LONG),
            (f"SELECT c FROM two.long WHERE k = 1 AND price IN ({operands}) ALLOW FILTERING", SHORT),
            (f"SELECT count(*) FROM two.long WHERE price NOT IN ({operands}) ALLOW FILTERING", SHORT),
            (f"DELETE FROM two.long WHERE {row} IF price IN ({operands})", SHORT),
            (transaction.format(repeat("r.price = :a", 100, " OR "), f"DELETE FROM two.long WHERE {row}"), SHORT),
            ("SELECT k FROM two.sets WHERE k = 1 AND s CONTAINS :a ALLOW FILTERING", LONG),
            ("SELECT s[:a] FROM two.sets WHERE k = 1", LONG),
            ("SELECT s[:a..] FROM two.sets WHERE k = 1", LONG),
            ("DELETE FROM two.sets WHERE k = 1 IF s CONTAINS :a", LONG),
            ("UPDATE two.sets SET s = :a WHERE k = 2", collection([SHORT, LONG] * 50)),
            (f"UPDATE two.sets SET p = :a WHERE k IN ({numbers(100)})", LONG),
        ]:
            with self.subTest(text[:60]):
                self.assert_charged(100 * 50e-6, text, a=value)

    def test_replicas_restart_an_expensive_filter_and_return_its_rows(self):
        self.create_prices("two.prices", 30, SHORT)
        self.execute("UPDATE two.prices SET price = :p WHERE k = 1 AND c IN (3, 29)", p=LONG)
        where = f"price IN ({repeat(':a', 20)}) ALLOW FILTERING"
        for scope in ("", "k = 1 AND "):
            self.assertEqual(row_count(self.execute(f"SELECT count(*) FROM two.prices WHERE {scope}{where}", a=LONG)), 2)
        with Client(self.nodes.members[1]) as replica:
            pool = "SELECT completed_tasks FROM system_views.thread_pools WHERE name = 'expensive'"
            self.assertGreater(row_count(replica.run(pool)), 0)

    def test_filters_of_views_are_charged(self):
        value = collection([integer(0)] * 4000 + [integer(1)])
        for table, key, column in [("keyed", "frozen<list<int>>", "k"), ("plain", "int", "v")]:
            self.execute(f"CREATE TABLE one.{table} (k {key}, c int, v frozen<list<int>>, w int, PRIMARY KEY (k, c))")
            where = f"k IS NOT NULL AND c IS NOT NULL AND {repeat(f'{column} CONTAINS 1', 100, ' AND ')}"
            self.execute(f"CREATE MATERIALIZED VIEW one.{table}_view AS SELECT * FROM one.{table} WHERE {where} PRIMARY KEY (c, k)")
        self.assert_charged(400_000 * 5e-9, "UPDATE one.keyed SET w = 1 WHERE k = :a AND c = 0", a=value)
        self.execute("UPDATE one.plain SET v = :a WHERE k = 1 AND c = 0", a=value)
        for table in ("keyed", "plain"):
            count = f"SELECT count(*) FROM one.{table}_view WHERE c = 0"
            self.assertEqual(row_count(retry(lambda: self.execute(count), Failure)), 1)
        self.assert_charged(400_000 * 5e-9, "SELECT w FROM one.plain_view WHERE c = 0")
        self.assert_rejected(TOO_MUCH, f"UPDATE one.keyed SET w = 1 WHERE k = :a AND c IN ({numbers(400)})", a=value)
        self.assertEqual(row_count(self.execute("SELECT count(*) FROM one.keyed")), 1)

    def test_transaction_cannot_compute_for_long_while_it_holds_a_partition(self):
        self.create_prices("two.accounts", 1, SHORT, "WITH transactional_mode = 'full'")
        read = "LET r = (SELECT * FROM two.accounts WHERE k = 1 AND c = 0);"
        write = "UPDATE two.accounts SET price = 1 WHERE k = 2 AND c = 0;"
        text = f"BEGIN TRANSACTION {read} IF {{}} THEN {write} END IF COMMIT TRANSACTION"
        self.assert_rejected("while it holds its partitions", text.format(repeat("r.price > :a", 1600, " AND ")), a=LONG)
        self.assertEqual(row_count(self.execute("SELECT count(*) FROM two.accounts WHERE k = 2")), 0)
        self.execute(text.format(repeat("r.price > :a", 1600, " AND ")), a=decimal(1, 0))
        self.assertEqual(row_count(self.execute("SELECT count(*) FROM two.accounts WHERE k = 2")), 1)

    def test_transaction_may_write_as_much_as_a_batch(self):
        self.execute("CREATE TABLE one.bulk (k int, c int, v int, PRIMARY KEY (k, c)) WITH transactional_mode = 'full'")
        self.execute(f"BEGIN TRANSACTION UPDATE one.bulk SET v = 1 WHERE k = 1 AND c IN ({numbers(20_000)}); COMMIT TRANSACTION")

    def test_statements_of_a_transaction_share_the_limit_on_repeated_keys(self):
        options = "transactional_mode = 'full' AND cdc = true"
        self.execute(f"CREATE TABLE one.both (k blob, c int, v int, PRIMARY KEY (k, c)) WITH {options}")
        rows = [", ".join(map(str, range(start, start + 250))) for start in (0, 250)]
        writes = "".join(f"UPDATE one.both SET v = 1 WHERE k = :k AND c IN ({part});" for part in rows)
        self.assert_rejected("repeats its row's key", f"BEGIN TRANSACTION {writes} COMMIT TRANSACTION", k=bytes(60_000))

    def test_change_logs_and_indexes_do_not_multiply_a_write(self):
        columns = "(k blob, c int, v int, s set<int>, PRIMARY KEY (k, c))"
        self.execute(f"CREATE TABLE one.logged {columns} WITH cdc = {{'enabled': true}}")
        self.execute(f"CREATE TABLE one.indexed {columns}")
        self.execute("CREATE INDEX ON one.indexed (v)")
        self.execute("CREATE INDEX ON one.indexed (s)")
        for text in [
            "UPDATE one.logged SET v = 1 WHERE k = :k AND c IN ({})",
            "DELETE FROM one.logged WHERE k = :k AND c IN ({})",
            "UPDATE one.indexed SET v = 1 WHERE k = :k AND c IN ({})",
            "UPDATE one.indexed SET s = {{{}}} WHERE k = :k AND c = 0",
        ]:
            with self.subTest(text):
                self.assert_rejected("repeats its row's key", text.format(numbers(3000)), k=bytes(60_000))
                self.execute(text.format(numbers(10)), k=bytes(60_000))

    def test_index_of_earlier_rows_shares_their_long_keys(self):
        self.execute("CREATE TABLE one.late (k blob, c text, s set<int>, PRIMARY KEY (k, c))")
        update = "UPDATE one.late SET s = {{{}}} WHERE k = :k AND c = :c"
        self.execute(update.format(numbers(5000)), k=bytes(60_000), c=b"a" * 300)
        self.execute("CREATE INDEX ON one.late (s)")
        count = "SELECT count(*) FROM one.late WHERE s CONTAINS 7"
        before = sum(map(peak_memory, self.nodes.members))
        self.assertEqual(row_count(retry(lambda: self.execute(count), Failure)), 1)
        self.execute(update.format(7), k=bytes(60_000), c=b"b" * 300)
        self.assertEqual(row_count(self.execute(count)), 2)
        self.assertLess(sum(map(peak_memory, self.nodes.members)) - before, 150 << 20)

    def test_concurrent_scrapes_are_current(self):
        node, port = self.nodes.members[0], self.nodes.http_port
        before = counters(node, port)["helenus_request_charged_seconds_total"]
        self.execute(GROUPS.format(":a"), a=LONG)
        with concurrent.futures.ThreadPoolExecutor(20) as scrapers:
            for metrics in scrapers.map(lambda _: counters(node, port), range(20)):
                self.assertGreater(metrics["helenus_request_charged_seconds_total"], before)

    def test_generated_statements_cover_every_function_and_cause_no_server_error(self):
        self.assertEqual(undrawn_functions(), set())
        succeeded = set()
        for seed in range(70):
            case = Case(seed, bytes_max=1000, count_max=16)
            for text, values in case.statements():
                try:
                    self.execute(text, **values)
                    if not text.startswith(("CREATE TABLE", "DROP")):
                        succeeded.add(case.kind)
                except Failure as failure:
                    self.assertNotEqual(failure.code, SERVER_ERROR, f"seed {seed}: {text[:200]}: {failure}")
        self.assertEqual(succeeded, {kind.__name__ for kind in Case.KINDS})


class WithoutEstimates(TwoNodes):
    """Every estimate is zero, so only the CPU clock can bound these attacks.

    For an optimized binary on an idle machine, set `OPTIMIZED=1 DELAY_MAX=0.1`.
    """

    ENVIRONMENT = {"INJECT_ZERO_ESTIMATES": "1"}

    def assert_harmless(self, text, node=None, consistency=ALL, **values):
        """Four connections send `text` 20 times each, and leave after others have been served."""
        self.execute("CREATE TABLE IF NOT EXISTS two.others (k int PRIMARY KEY)")
        delay = 0
        with contextlib.ExitStack() as stack:
            other, *attackers = [stack.enter_context(Client(node or self.nodes.members[0])) for _ in range(5)]
            started = self.nodes.cpu()
            for stream in range(20):
                for attacker in attackers:
                    attacker.send(text, values, consistency, stream)
            while self.nodes.cpu() < started + 1.5:
                for request in ("INSERT INTO two.others (k) VALUES (1)", "SELECT k FROM two.others WHERE k = 1"):
                    before = [(member, cpu_seconds(member)) for member in self.nodes.members]
                    other.run(request, consistency=QUORUM)
                    delay = max(delay, *(cpu_seconds(member) - cpu for member, cpu in before))
                time.sleep(0.01)
            for attacker in attackers:
                attacker.reset()
        left_at = self.nodes.cpu()
        wait_for(self.nodes.is_idle, "the work to stop", interval=0)
        after = self.nodes.cpu() - left_at
        print(f"longest delay {delay:.3f} s of CPU, {after:.3f} s after the attackers left ... ", end="", flush=True)
        self.assertEqual(self.nodes.totals()[0], 0, "the binary was built without the platform's feature `simulation`")
        self.assertLess(delay, DELAY_MAX)
        self.assertLess(after, max(1, 2 * DELAY_MAX))

    def test_groups_of_a_virtual_table(self):
        self.assert_harmless(GROUPS.format(repeat(":a", 100)), a=ATTACK)

    def test_filter_on_replicas(self):
        self.create_prices("two.prices", 100, ATTACK)
        self.assert_harmless(f"SELECT c FROM two.prices WHERE k = 1 AND price IN ({repeat(':a', 250)}) ALLOW FILTERING", a=SHORT)

    def test_conditional_update(self):
        self.create_prices("two.conditions", 1, ATTACK)
        self.assert_harmless(f"DELETE FROM two.conditions WHERE k = 1 AND c = 0 IF price IN ({repeat(':a', 4000)})", a=SHORT)

    def test_vector_search_with_equal_scores_and_long_keys(self):
        self.execute("CREATE TABLE one.ties (k blob, c int, v vector<float, 2>, PRIMARY KEY (k, c))")
        self.execute("CREATE CUSTOM INDEX ON one.ties (v) USING 'sai'")
        for start in range(0, 1000, 250):
            rows = ", ".join(map(str, range(start, start + 250)))
            self.execute(f"UPDATE one.ties SET v = [1, 1] WHERE k = :k AND c IN ({rows})", k=bytes(60_000))
        search = "SELECT c FROM one.ties ORDER BY v ANN OF [1, 2] LIMIT 1000"
        retry(lambda: self.client.run(search), Failure)
        # One node has the rows, and the other sends it the searches.
        for node in self.nodes.members:
            self.assert_harmless(search, node, ONE)

    def test_write_through_the_filter_of_a_view(self):
        self.execute("CREATE TABLE two.base (k frozen<list<int>>, c int, v int, PRIMARY KEY (k, c))")
        where = f"c IS NOT NULL AND {repeat('k CONTAINS 1', 1500, ' AND ')}"
        self.execute(f"CREATE MATERIALIZED VIEW two.filtered AS SELECT * FROM two.base WHERE {where} PRIMARY KEY (c, k)")
        key = collection([integer(0)] * 4000 + [integer(1)])
        self.assert_harmless(f"UPDATE two.base SET v = 1 WHERE k = :k AND c IN ({numbers(150)})", k=key)


class StalledRequestThreads(unittest.TestCase):
    def test_node_can_be_operated_and_its_peer_sees_it_up(self):
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        # The path is relative, so that it stalls only the node that runs in this directory.
        environment = {**os.environ, "INJECT_STALL_FILE": "stall"}
        nodes = Nodes(BINARY, ["shutdown_timeout=3s"], env=environment)
        self.addCleanup(nodes.close)
        peer, node = nodes.members
        node.stop()
        node.start(env=environment, cwd=directory.name)
        node.wait()
        nodes.cluster.wait_until_all_up()

        def heartbeat():
            state = peer.command("gossipinfo").split(f"/{node.address}:")[1]
            return int(state.split("heartbeat:")[1].split()[0])

        with Client(node) as client:
            Path(directory.name, "stall").touch()
            client.send("SELECT key FROM system.local")
            first = heartbeat()
            wait_for(lambda: heartbeat() > first + 5, "heartbeats")
            self.assertEqual(peer.command("status").count("\nUN "), 2)
            self.assertEqual(node.command("alive").strip(), "alive")
            self.assertEqual(node.command("status").count("\nUN "), 2)
            for path in ("ready", "metrics"):
                urllib.request.urlopen(f"http://{node.address}:{nodes.http_port}/{path}", timeout=60).close()
            self.assertEqual(select.select([client.socket], [], [], 0)[0], [], "the thread is not stalled")
            node.stop()
        self.assertEqual(node.log().count("shutdown requested"), 2)
