"""The transactions of the guides, from the JDBC wrapper and the Java, Go and Python drivers.

Each program in drivers/ takes ADDRESS PORT KEYSPACE PROTOCOL_VERSION MODE STATEMENT. In the mode
"concurrent", it prints "ready", waits for a line, sends the statement 200 times to ADDRESS, and prints
each outcome: "timeout WRITE_TYPE", "refused" for another error response, or the driver's own error.
In the other modes, it runs the statement twice, with 7 for both bind markers, and prints [applied].
"""

import collections
import contextlib
import pathlib
import re
import subprocess

import pytest
from cluster import Nodes
from test_driver_matrix import GOCQL_2, gocql, java

GUIDE = pathlib.Path(__file__).parents[3] / "docs/build/transactions.md"
DRIVERS = {
    "java": lambda: java("java-transactions", "Transactions"),
    "gocql2": lambda: gocql("gocql2-transactions", GOCQL_2, "./transactions"),
}


def example(language):
    """Returns the first transaction in a code block of `language`."""
    blocks = re.findall(rf"```{language}\n(.*?)```", GUIDE.read_text(), re.S)
    return re.search(r"\s*BEGIN TRANSACTION.*?COMMIT TRANSACTION( -- \w+)?", "".join(blocks), re.S)[0]


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    with contextlib.closing(Nodes(tmp_path_factory.mktemp("transactions"))) as nodes:
        nodes.start()
        nodes.wait_until_all_up()
        yield nodes


@pytest.fixture(scope="module")
def bank(nodes):
    session = nodes.session(nodes.members[0])
    with session.cluster:
        session.execute("CREATE KEYSPACE bank WITH replication = {'class': 'SimpleStrategy', 'replication_factor': 3}")
        session.set_keyspace("bank")
        session.execute("CREATE TABLE accounts (id int PRIMARY KEY, balance int) WITH transactional_mode = 'full'")
        yield session


def command(nodes, driver, version, mode, text):
    return [*DRIVERS[driver](), nodes.addresses[0], str(nodes.port), "bank", str(version), mode, text]


def assert_applies_once(command):
    result = subprocess.run(command, capture_output=True, text=True, timeout=300)
    assert result.stdout.split() == ["true", "false"], result.stderr


@pytest.mark.parametrize(
    "driver, version, language",
    [("java", 5, "java"), ("gocql2", 4, "go"), ("gocql2", 5, "go")],
)
def test_bound_transaction_reports_whether_it_applied(nodes, bank, driver, version, language):
    bank.execute("DELETE FROM accounts WHERE id = 7")
    assert_applies_once(command(nodes, driver, version, "prepared", example(language)))
    assert bank.execute("SELECT balance FROM accounts WHERE id = 7").one() == (0,)


def test_jdbc_prepared_statement_may_have_semicolons(nodes, bank):
    bank.execute("DELETE FROM accounts WHERE id = 7")
    text = example("java").replace(")\n", ");\n")
    assert text.count(";") == 2
    assert_applies_once(command(nodes, "java", 5, "jdbc_prepared", text))


def test_jdbc_statement_keeps_the_transfer_whole(nodes, bank):
    bank.execute("UPDATE accounts SET balance = 100 WHERE id IN (1, 2)")
    assert_applies_once(command(nodes, "java", 5, "jdbc", example("cql")))
    assert bank.execute("SELECT balance FROM accounts WHERE id IN (1, 2)").all() == [(30,), (170,)]


def test_transfer_loses_no_money(bank):
    payer, payee = 1, 2
    insert = bank.prepare("INSERT INTO accounts (id, balance) VALUES (?, ?)")
    transfer = bank.prepare(example("cql"))
    assert transfer.result_metadata[0][2] == "[applied]"

    def check(is_applied):
        assert bank.execute(transfer).was_applied == is_applied
        total = bank.execute("SELECT sum(balance) FROM accounts WHERE id IN (%s, %s)", (payer, payee))
        assert total.one() == (100,)

    bank.execute(insert, (payer, 100))
    bank.execute("DELETE FROM accounts WHERE id = %s", (payee,))
    check(False)
    bank.execute(insert, (payee, None))
    check(False)
    bank.execute(insert, (payee, 0))
    check(True)


@pytest.mark.parametrize("driver", DRIVERS)
def test_timeouts_leave_the_connection_open(nodes, bank, driver):
    bank.execute("UPDATE accounts SET balance = 0 WHERE id IN (8, 9)")
    text = "BEGIN TRANSACTION UPDATE accounts SET balance += 1 WHERE id IN (8, 9); COMMIT TRANSACTION"
    arguments = command(nodes, driver, 5, "concurrent", text)
    client = subprocess.Popen(arguments, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    try:
        assert client.stdout.readline() == "ready\n"
        for member in nodes.members[1:]:
            member.pause()
        output, _ = client.communicate("\n", timeout=300)
    finally:
        client.kill()
        for member in nodes.members[1:]:
            member.resume()
    nodes.wait_until_all_up()
    outcomes = collections.Counter(output.splitlines())
    assert outcomes["timeout CAS"] > 0, outcomes
    assert outcomes["timeout CAS"] + outcomes["refused"] == 200, outcomes
