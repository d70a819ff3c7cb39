"""`helenus cdc` against real nodes and a real Kafka, which kafka-python reads independently."""

import contextlib
import re
import subprocess
import time

import pytest
from conftest import (
    BINARY, BROKER, METRICS, PARTITIONS, PASSWORD, SUBNET, connect, create_keyspace, execute,
    extended, helenus, metric,
)
from launcher import DEADLINE_SECONDS, wait_for
from model import SCHEMA, Writer, read_table

SIMPLE = "CREATE TABLE t (k int PRIMARY KEY, v text) WITH cdc = true"


def keys(events):
    return [event["after"]["k"]["value"] if "after" in event else event["signal"] for event in events]


def assert_rebuilt(session, bridge, topic, writer, comparable=lambda rows: rows):
    def missing():
        timestamps = (event["source"].get("ts_us") or 0 for event in topic.poll())
        expected = {write for write in writer.acknowledged if write not in writer.overtaken}
        return expected - {timestamp // 10 for timestamp in timestamps}

    def tables():
        return comparable(topic.rows()), comparable(read_table(session))

    # After a timeout, the assertions show the difference.
    with contextlib.suppress(TimeoutError):
        bridge.wait_for(lambda: not missing() and (pair := tables())[0] == pair[1])
    assert not missing()
    rebuilt, source = tables()
    assert rebuilt == source and len(source) > 10
    print(f"{writer.count} writes, {len(topic.poll())} events, {len(source)} rows")


def test_topic_rebuilds_the_table_although_the_bridge_is_killed(cdc, node, broker):
    execute(node, f"{SCHEMA} AND cdc = true")
    bridge, writer = cdc.bridge("--metrics", METRICS), Writer(node)
    writer.start()
    writer.wait_for_writes(100)
    writer.truncate()
    writer.wait_for_writes(300)
    bridge.kill()
    writer.wait_for_writes(100)
    bridge.start()
    writer.wait_for_writes(200)
    writer.finish()
    topic = cdc.topic()
    assert_rebuilt(node, bridge, topic, writer)
    assert [set(signals) for signals in topic.signals()] == [{"truncate"}] * PARTITIONS
    wait_for(lambda: metric("helenus_cdc_consumer_lag_rows") == 0)
    bridge.stop()
    assert cdc.consumers()["kafka"]["lag_rows"] == 0


@extended
def test_topic_rebuilds_the_table_through_failures_and_a_join(cdc, broker):
    addresses = [SUBNET.address(index) for index in range(2, 6)]
    seeds = f"cluster.seeds={','.join(addresses[:3])}"
    nodes = [cdc.start_node(address, seeds) for address in addresses[:3]]
    for member in nodes:
        member.wait()
    session = cdc.stack.enter_context(connect(*addresses[:3]))
    create_keyspace(session, cdc.keyspace, factor=3)
    execute(session, f"{SCHEMA} AND cdc = true")
    cdc.hosts = ",".join(addresses[:3])
    bridge, writer = cdc.bridge("--metrics", METRICS), Writer(session)
    writer.start()
    writer.wait_for_writes(200)
    writer.truncate()
    writer.wait_for_writes(200)

    # The join comes first: it may discard a failed write that only a previous replica had, which
    # the topic would still contain.
    cdc.start_node(addresses[3], seeds).wait()
    writer.wait_for_writes(200)

    # The bridge reads through this node.
    nodes[0].kill()
    writer.wait_for_writes(300)
    bridge.kill()
    writer.wait_for_writes(100)
    bridge.start()
    writer.wait_for_writes(200)
    nodes[0].start()
    nodes[0].wait()
    writer.wait_for_writes(200)

    # Writes continue without Kafka. The offsets must not advance, or this restart would lose events.
    broker.kill()
    writer.wait_for_writes(300)
    bridge.wait_for(lambda: metric("helenus_cdc_kafka_failures_total"))
    bridge.wait_for(lambda: (metric("helenus_cdc_consumer_lag_rows") or 0) >= 200)
    bridge.wait_for(lambda: (metric("helenus_cdc_consumer_lag_seconds") or 0) > 2)
    bridge.kill()
    bridge.start()
    broker.start()
    writer.wait_for_writes(200)

    # This time the same bridge reconnects.
    bridge.wait_for(lambda: metric("helenus_cdc_kafka_records_total"))
    broker.kill()
    writer.wait_for_writes(100)
    broker.start()
    writer.finish()
    topic = cdc.topic()
    assert_rebuilt(session, bridge, topic, writer)

    # Every node logs this truncation. The offsets must pass the duplicates, which end the log.
    before = topic.signals()
    session.execute("TRUNCATE t")
    expected = [signals + ["truncate"] for signals in before]
    bridge.wait_for(lambda: topic.signals() == expected)
    time.sleep(1)
    bridge.wait_for(lambda: cdc.consumers()["kafka"]["lag_rows"] == 0)
    assert topic.signals() == expected


def test_snapshot_and_log_rebuild_a_table_that_predates_cdc(cdc, node, broker):
    execute(node, SCHEMA)
    writer = Writer(node, lists=False)
    for _ in range(300):
        writer.write()
    node.execute("ALTER TABLE t WITH cdc = true")
    writer.acknowledged.clear()
    writer.start()
    bridge = cdc.bridge("--snapshot")
    writer.wait_for_writes(200)
    writer.finish()
    topic = cdc.topic()

    # A snapshot cannot tell whether a row outlives its cells.
    def with_cells(rows):
        return {key: row for key, row in rows.items() if any(row[name] for name in ("v", "f", "tags", "m", "p"))}

    assert_rebuilt(node, bridge, topic, writer, with_cells)
    assert topic.signals() == [["snapshot", "snapshot_end"]] * PARTITIONS
    statics = "SELECT DISTINCT k, s FROM t"
    expected = {(k, s) for k, s in node.execute(statics) if s is not None}
    assert {(k, row["s"]) for (k, _), row in topic.rows().items() if row["s"] is not None} == expected


def test_restore_and_drop_are_signalled_and_followed_by_snapshots(cdc, node, data_dir):
    execute(node, f"{SIMPLE}; INSERT INTO t (k, v) VALUES (1, 'old')")
    repository = cdc.directory / "backups"
    helenus("backup", repository, "--data-dir", data_dir)
    execute(node, f"DROP TABLE t; {SIMPLE}")
    tail = cdc.start("tail", "--snapshot", "--consumer", "copy")
    assert keys(tail.events(2)) == ["snapshot", "snapshot_end"]
    helenus("restore", repository, "--only", cdc.table, "--data-dir", data_dir)
    tail.events(6)
    node.execute("INSERT INTO t (k) VALUES (2)")
    assert keys(tail.events(7))[2:] == ["resync", "snapshot", 1, "snapshot_end", 2]
    tail.stop()

    execute(node, "ALTER TABLE t WITH cdc = false; DELETE FROM t WHERE k = 1; ALTER TABLE t WITH cdc = true")
    assert cdc.consumers()["copy"]["state"] == "dropped"
    tail.start()
    assert keys(tail.events(4)) == ["drop", "snapshot", 2, "snapshot_end"]
    node.execute(f"DROP KEYSPACE {cdc.keyspace}")
    assert keys(tail.events(5))[4:] == ["drop"]
    tail.stop()


def test_tail_prints_the_documented_envelope_and_resumes(cdc, node):
    execute(node, f"{SIMPLE}; INSERT INTO t (k, v) VALUES (1, 'a') USING TIMESTAMP 5001 AND TTL 900")
    tail = cdc.start("tail", "--from", "earliest", "--consumer", "me")
    (event,) = tail.events(1)
    assert event.pop("ts_ms") // 1000 - event["source"].pop("expiration") in range(-901, -600)
    assert event["source"].pop("id")
    cell = {"deletion_ts": None, "set": True}
    assert event == {
        "op": "i",
        "source": {
            "connector": "helenus", "keyspace": cdc.keyspace, "table": "t", "snapshot": False,
            "generation": 0, "truncated": False, "ts_ms": 5, "ts_us": 5001, "ttl": 900,
            "batch_seq_no": 0, "end_of_batch": True,
        },
        "after": {"k": cell | {"value": 1}, "v": cell | {"value": "a"}},
    }
    tail.stop()
    node.execute("DELETE FROM t WHERE k = 2")
    wait_for(lambda: cdc.consumers()["me"]["lag_rows"] == 1)
    assert re.search(r"^me +ok +1 +1 ", helenus(*cdc.command("consumers")), re.MULTILINE)

    # An event that could not be printed is not committed.
    with subprocess.Popen([BINARY, *tail.arguments], stdout=subprocess.PIPE) as closed:
        closed.stdout.close()
    assert closed.returncode == 0
    tail.start()
    assert keys(tail.events(1)) == [2]


def test_counter_shards_are_printed_but_have_no_snapshot(cdc, node):
    execute(node, "CREATE TABLE t (k int PRIMARY KEY, n counter) WITH cdc = true")
    execute(node, "UPDATE t SET n = n + 5 WHERE k = 1; UPDATE t SET n = n - 2 WHERE k = 1")
    events = cdc.start("tail", "--from", "earliest").events(2)
    shards = [shard for event in events for shard in event["after"]["n"]["value"].values()]
    assert [value for _clock, value in sorted(shards)] == [5, 3]
    assert "has counters" in helenus(*cdc.command("tail", "--snapshot"), code=1)


def test_consumer_behind_retention_fails_until_it_is_reset(cdc, node):
    execute(node, SIMPLE.replace("true", "{'enabled': true, 'ttl': 1}"))
    tail = cdc.start("tail", "--consumer", "slow")
    wait_for(cdc.consumers)
    tail.stop()
    node.execute("INSERT INTO t (k) VALUES (1)")
    wait_for(lambda: cdc.consumers()["slow"]["state"] == "expired")
    assert f"helenus cdc reset {cdc.table} --consumer slow" in helenus(*tail.arguments, code=1)
    assert "has no consumer typo" in helenus(*cdc.command("reset", "--consumer", "typo"), code=1)
    helenus(*cdc.command("reset", "--consumer", "slow"))
    assert keys(cdc.start("tail", "--consumer", "slow", "--snapshot").events(3)) == ["snapshot", 1, "snapshot_end"]


def test_batches_are_split_and_an_oversized_record_can_be_skipped(cdc, node, broker):
    def insert(key, length):
        node.execute("INSERT INTO t (k, v) VALUES (%s, %s)", [key, "x" * length])

    execute(node, SIMPLE)
    for _ in range(10):
        insert(1, 30_000)
    insert(7, 200_000)
    wait_for(lambda: len(list(node.execute("SELECT k FROM t_cdc_log"))) == 11)
    bridge = cdc.start("kafka", "--brokers", f"{BROKER}:9092")
    assert bridge.process.wait(DEADLINE_SECONDS) == 1
    error = r'key {"k":7}: .* exceeds .* max.message.bytes.* --skip (\S+:10),'
    location = re.search(error, bridge.err.read_text())[1]
    assert cdc.consumers()["kafka"]["lag_rows"] == 1

    insert(2, 1)
    bridge, topic = cdc.bridge("--skip", location), cdc.topic()
    bridge.wait_for(lambda: 2 in keys(topic.poll()))
    assert sorted(keys(topic.poll())) == [1] * 10 + [2]
    bridge.stop()
    assert cdc.consumers()["kafka"]["lag_rows"] == 0

    # A snapshot row has no offset.
    snapshot = ["--consumer", "copy", "--snapshot"]
    bridge = cdc.start("kafka", "--brokers", f"{BROKER}:9092", *snapshot)
    assert bridge.process.wait(DEADLINE_SECONDS) == 1
    assert 'the row with the key {"k":7}' in bridge.err.read_text()
    bridge = cdc.bridge(*snapshot, "--skip-undeliverable")
    bridge.wait_for_log("snapshot completed")
    bridge.wait_for_log(f"skipped the event at {location} with the key")


@pytest.mark.parametrize("mechanism", ["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512"])
def test_bridge_uses_tls_and_sasl(cdc, node, broker, mechanism):
    execute(node, f"{SIMPLE}; INSERT INTO t (k) VALUES (1)")
    password = cdc.directory / "password"
    login = ["--sasl-mechanism", mechanism, "--sasl-username", "bridge", "--sasl-password-file", password]
    command = cdc.command("kafka", "--brokers", f"{BROKER}:9094", *login)
    password.write_text("wrong\n")
    assert "SaslAuthenticationFailed" in helenus(*command, "--kafka-ca-file", broker.ca_file, code=1)
    password.write_text(f"{PASSWORD}\n")
    helenus("cert", "ca", "--dir", cdc.directory)
    assert "certificate" in helenus(*command, "--kafka-ca-file", cdc.directory / "ca.pem", code=1)
    cdc.bridge(*login, "--kafka-ca-file", broker.ca_file, port=9094)
    topic = cdc.topic()
    assert keys(wait_for(topic.poll)) == [1]


def test_log_has_the_permissions_and_masks_of_its_table(cdc):
    cdc.hosts, directory = SUBNET.address(6), cdc.directory
    helenus("cert", "ca", "--dir", directory)
    helenus("cert", "node", "node", "--host", cdc.hosts, "--dir", directory)
    settings = [
        "auth.authenticator=password", f"auth.superuser_password={PASSWORD}", "tls.client=optional",
        f"tls.certificate_file={directory}/node.pem", f"tls.key_file={directory}/node.key",
    ]
    cdc.start_node(cdc.hosts, *settings).wait()
    session = cdc.stack.enter_context(connect(cdc.hosts, password=PASSWORD))
    create_keyspace(session, cdc.keyspace)
    execute(session, f"""
        CREATE TABLE t (k int PRIMARY KEY, v text MASKED WITH DEFAULT) WITH cdc = true;
        INSERT INTO t (k, v) VALUES (1, 'secret');
        CREATE ROLE reader WITH LOGIN = true AND PASSWORD = '{PASSWORD}'
    """)
    options = ["--from", "earliest", "-u", "reader", "-p", PASSWORD, "--ca-file", directory / "ca.pem"]
    assert "--username" in helenus(*cdc.command("tail"), code=1)
    assert "no SELECT permission" in helenus(*cdc.command("tail", *options), code=1)
    for permission, value in [("SELECT", "****"), ("UNMASK", "secret")]:
        session.execute(f"GRANT {permission} ON t TO reader")
        tail = cdc.start("tail", *options)
        assert tail.events(1)[0]["after"]["v"]["value"] == value
    assert "cdc_consumers" in helenus(*cdc.command("tail", "--consumer", "me", *options), code=1)
    session.execute("REVOKE SELECT ON t FROM reader")
    assert tail.process.wait(DEADLINE_SECONDS) == 1
