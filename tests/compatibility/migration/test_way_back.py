"""`helenus migrate` from Helenus back to a real Cassandra."""

import concurrent.futures
import contextlib
import re
import subprocess
import time

import dataset
import pytest
from application import PAUSED_TABLES, SCHEMA, Application, read_events
from cassandra import ConsistencyLevel, InvalidRequest
from cassandra.auth import PlainTextAuthProvider
from conftest import BINARY, ROWS, SOURCE, SUBNET, TARGET, connect, run_cassandra
from launcher import CASSANDRA, Node
from test_migration import REPLICATION, assert_same, execute, query_as_of, rows

extended = pytest.mark.skipif(ROWS < 100_000, reason="needs --extended")

IN = {"source": SOURCE, "target": TARGET}
BACK = {"source": TARGET, "target": SOURCE}


@pytest.fixture
def cassandra(source):
    return source


@pytest.fixture
def helenus(target):
    return target


def unsupported(output):
    return sorted(re.findall(r"^unsupported: ([^:]+):", output, re.MULTILINE))


def keyspaces(session):
    return sorted(rows(session, "SELECT keyspace_name FROM system_schema.keyspaces"))


def table_option(session, keyspace, option):
    query = f"SELECT table_name, {option} FROM system_schema.tables WHERE keyspace_name = '{keyspace}'"
    return dict(rows(session, query))


def cut_over(application, old, new, migrate, hosts, compact):
    """Follows "Cut over a live application" in docs/migrate/move-in.md."""
    migrate.checkpoint.unlink(missing_ok=True)
    old.execute("INSERT INTO live.events (k, c, v) VALUES (-1, 0, 1)")
    migrate("live", "--check", **hosts)
    migrate("live", "--schema", **hosts)
    application.route(writes=[old, new])

    # This dual write reaches the source only after the copy has read the row.
    deletion = f"DELETE FROM live.events USING TIMESTAMP {time.time_ns() // 1000} WHERE k = -1"
    new.execute(deletion)
    time.sleep(2)
    compact(hosts["target"])
    with concurrent.futures.ThreadPoolExecutor() as executor:
        copy = executor.submit(migrate, "live", **hosts)
        while concurrent.futures.wait([copy], timeout=0.5).not_done:
            compact(TARGET)
        copy.result()
    assert read_events(old, "WHERE k = -1") and not read_events(new, "WHERE k = -1")
    old.execute(deletion)
    application.assert_matches(new, with_paused_tables=False)
    # A row that is being written at both of its comparisons is reported.
    verify = migrate.command("live.events", "--verify", **hosts)
    assert any(subprocess.run(verify).returncode == 0 for _ in range(4))

    application.route(paused_writes=None)
    for table in PAUSED_TABLES:
        subprocess.run([BINARY, "shell", hosts["target"], "-e", f"TRUNCATE {table}"], check=True)
    assert "no complete copy" in migrate("live", "--finish", code=1, **hosts)
    migrate("--restart", *PAUSED_TABLES, **hosts)
    migrate("--verify", *PAUSED_TABLES, **hosts)
    migrate("live", "--finish", **hosts)
    assert table_option(new, "live", "gc_grace_seconds") == table_option(old, "live", "gc_grace_seconds")

    # The cheap rollback, and the switch again.
    application.route(reads=new)
    application.route(reads=old)
    application.assert_matches(old)
    application.route(reads=new, paused_writes=new)
    application.route(writes=[new], steps=100)
    application.assert_matches(new)


def test_live_application_moves_in_and_back(cassandra, helenus, migrate, source_directory, target_node):
    def compact(address):
        if address == SOURCE:
            subprocess.run([CASSANDRA, "nodetool", source_directory, "compact", "live"], check=True)
        else:
            target_node.command("flush", "live")
            target_node.command("compact", "live")

    execute(cassandra, f"CREATE KEYSPACE live {REPLICATION}; {SCHEMA}")
    with Application(cassandra) as application:
        application.route(steps=ROWS // 200 + 200)
        cut_over(application, cassandra, helenus, migrate, IN, compact)

        # Cassandra still has rows that the application has deleted since.
        with application.between_requests():
            current = read_events(helenus)
            assert any(rows.keys() - current.get(k, {}).keys() for k, rows in read_events(cassandra).items())
        for step in (["--schema"], ["--restart", "--skip-unsupported"]):
            output = migrate("live", *step, code=1, **BACK)
            assert "older rows in the target: live.counts, live.events, live.lists." in output
        assert table_option(cassandra, "live", "gc_grace_seconds")["events"] == 1
        execute(cassandra, "DROP TABLE live.events; DROP TABLE live.counts; DROP TABLE live.lists")

        cut_over(application, helenus, cassandra, migrate, BACK, compact)
    print("Steps of the writers:", [writer.steps for writer in application.writers])
    # This ends the periodic flushes.
    cassandra.execute("DROP KEYSPACE live")


def test_every_type_returns_with_its_times(cassandra, helenus, migrate, monkeypatch):
    monkeypatch.setattr(dataset, "KEYSPACE", "returning")
    with connect(SOURCE) as session:
        dataset.populate(session, lambda *_: None)
    # The cells with a TTL of 1 second expire.
    time.sleep(2)
    # A counter gets the write time of its last increment.
    expected = {query: result for query, result in dataset.read_all(cassandra).items() if ".counters" not in query}
    counters = rows(cassandra, "SELECT * FROM returning.counters")
    migrate("returning")
    cassandra.execute("DROP KEYSPACE returning")

    migrate.checkpoint.unlink()
    output = migrate("returning", **BACK)
    assert "nodetool repair" in output
    # The way in was not finished.
    assert "returning.wide has a gc_grace_seconds with which conditional writes fail" in output
    migrate("returning", "--verify", **BACK)
    dataset.assert_matches(cassandra, expected)
    assert rows(cassandra, "SELECT * FROM returning.counters") == counters

    cassandra.execute("DELETE FROM returning.wide WHERE k = 1 AND c = 0")
    assert "c = 0: the row is missing in the target" in migrate("returning.wide", "--verify", code=1, **BACK)

    # Corrects one of the row's two lists.
    lists = "SELECT c24, c25, WRITETIME(c24), WRITETIME(c25) FROM returning.every_type WHERE k = 1"
    cassandra.execute("UPDATE returning.every_type USING TIMESTAMP 1 SET c24 = c24 + [5] WHERE k = 1")
    migrate("returning.every_type", "--restart", **BACK)
    assert_same(helenus, cassandra, lists)


def test_extensions_are_named_and_can_be_left_out(cassandra, helenus, migrate):
    view = "AS SELECT * FROM ext.plain WHERE k IS NOT NULL AND v IS NOT NULL"
    execute(helenus, f"""
        CREATE KEYSPACE ext {REPLICATION};
        CREATE TYPE ext.pair (a int, b int);
        CREATE TABLE ext.plain (k int PRIMARY KEY, v int, w int, t text, p pair, l list<varint>,
            m map<varint, int>);
        CREATE INDEX by_w ON ext.plain (w) USING 'sai';
        CREATE INDEX local ON ext.plain ((k), v);
        CREATE CUSTOM INDEX words ON ext.plain (t) USING 'fulltext_index';
        CREATE MATERIALIZED VIEW ext.by_v {view} PRIMARY KEY (v, k);
        CREATE MATERIALIZED VIEW ext.filtered {view} AND w > 0 PRIMARY KEY (v, k);
        CREATE TABLE ext."Opt" (k int PRIMARY KEY, v int CHECK v > 0) WITH comment = 'of ext.Opt'
            AND tombstone_gc = {{'mode': 'immediate'}} AND transactional_mode = 'full'
            AND per_partition_rate_limit = {{'max_reads_per_second': 1000}}
            AND min_index_interval = 8 AND max_index_interval = 16 AND gc_grace_seconds = 77;
        CREATE TABLE ext.logged (k int PRIMARY KEY) WITH cdc = {{'enabled': true, 'ttl': 600}};
        COMMENT ON KEYSPACE ext IS 'a keyspace';
        COMMENT ON FIELD ext.pair.a IS 'a field';
        SECURITY LABEL ON COLUMN ext.plain.t IS 'personal';
        INSERT INTO ext.plain (k, v, w, p) VALUES (1, 2, 3, {{a: 4}});
        UPDATE ext.plain SET l = [blobAsVarint(0x0005)], m = {{blobAsVarint(0xff80): 1}} WHERE k = 1;
        INSERT INTO ext."Opt" (k, v) VALUES (1, 2);
        INSERT INTO ext.logged (k) VALUES (1) USING TTL 1000""")
    before = keyspaces(cassandra)
    output = migrate("ext", code=1, **BACK)
    assert unsupported(output) == [
        "COMMENT ON FIELD ext.pair.a",
        "COMMENT ON KEYSPACE ext",
        "SECURITY LABEL ON COLUMN ext.plain.t",
        "constraint on v in table ext.Opt",
        "index ext.local",
        "index ext.words",
        "materialized view ext.filtered",
        "option cdc of table ext.logged",
        "option per_partition_rate_limit of table ext.Opt",
        "option tombstone_gc of table ext.Opt",
        "option transactional_mode of table ext.Opt",
    ]
    assert output.count("is skipped: Cassandra has no change log") == 3
    assert keyspaces(cassandra) == before

    assert "ext.by_v: built" in migrate("ext", "--skip-unsupported", **BACK)
    migrate("ext.plain", "--verify", "--skip-unsupported", **BACK)
    assert_same(helenus, cassandra, "SELECT v, k, w FROM ext.by_v")
    assert_same(helenus, cassandra, "SELECT k, p, WRITETIME(p) FROM ext.plain WHERE w = 3")
    assert_same(helenus, cassandra, 'SELECT k, v, WRITETIME(v) FROM ext."Opt"')
    alive = [query_as_of(SOURCE, b"SELECT k FROM ext.logged", int(time.time()) + delay) for delay in (500, 1001)]
    assert alive == [[1], []]
    # The suspended grace period is also the TTL of Cassandra's Paxos state.
    assert cassandra.execute("UPDATE ext.plain SET v = 2 WHERE k = 1 IF v = 2").was_applied
    migrate("ext.Opt", "--finish", "--skip-unsupported", **BACK)
    for option in ("gc_grace_seconds", "max_index_interval", "comment"):
        assert table_option(cassandra, "ext", option)["Opt"] == table_option(helenus, "ext", option)["Opt"]


def test_target_must_be_empty_and_have_the_same_schema(cassandra, helenus, migrate):
    for session, kind, ttl, indexed in ((helenus, "int", 0, "v"), (cassandra, "bigint", 9, "w")):
        execute(session, f"""
            CREATE KEYSPACE other {REPLICATION};
            CREATE TABLE other.columns (k int PRIMARY KEY, v {kind});
            CREATE TABLE other.expiry (k int PRIMARY KEY) WITH default_time_to_live = {ttl};
            CREATE TABLE other.indexed (k int PRIMARY KEY, v int, w int);
            CREATE INDEX i ON other.indexed ({indexed});
            CREATE TABLE other.same (k int, c int, s int static, PRIMARY KEY (k, c))""")
    output = migrate("other", "--schema", code=1, **BACK)
    assert unsupported(output) == ["index other.i", "table other.columns", "table other.expiry"]
    assert "purges tombstones in the target" in migrate("other.same", code=1, **BACK)
    migrate("other.same", "--schema", **BACK)
    # An attempt that was given up after its first dual write.
    cassandra.execute("INSERT INTO other.same (k, s) VALUES (1, 1)")
    assert "older rows in the target: other.same." in migrate("other.same", "--schema", code=1, **BACK)


def test_rows_beyond_the_limits_of_cassandra_are_named_before_the_copy(cassandra, helenus, migrate):
    execute(helenus, f"""
        CREATE KEYSPACE limits {REPLICATION};
        CREATE TABLE limits.t (k int, a text, b text, legacy text, sai set<text>, sasi text,
            l list<text>, PRIMARY KEY (k, a, b));
        CREATE INDEX by_sai ON limits.t (sai) USING 'sai';
        CREATE CUSTOM INDEX by_sasi ON limits.t (sasi) USING 'org.apache.cassandra.index.sasi.SASIIndex'""")
    insert = "INSERT INTO limits.t (k, a, b, {}) VALUES (%s, '', '', %s)"

    def unindexed_writes(k, excess):
        yield insert.format("sai"), [k, {"x" * (8192 + excess)}]
        yield insert.format("sasi"), [k + 1, "x" * (1023 + excess)]

    def rejected_writes(k, excess):
        yield "INSERT INTO limits.t (k, a, b) VALUES (%s, %s, %s)", [k + 2, "x" * 40_000, "x" * (25_535 + excess)]
        yield insert.format("legacy"), [k + 3, "x" * (65_534 + excess)]

    for k, excess in ((0, 0), (10, 1)):
        for statement in (*unindexed_writes(k, excess), *rejected_writes(k, excess)):
            helenus.execute(*statement)
    # Helenus has this limit only for new writes.
    helenus.execute("CREATE INDEX by_legacy ON limits.t (legacy)")
    append = helenus.prepare("UPDATE limits.t SET l = l + ? WHERE k = 14 AND a = '' AND b = ''")
    for _ in range(4):
        helenus.execute(append, [["x" * 2**22]])

    for step in (["--check"], []):
        output = migrate("limits", *step, code=1, **BACK)
        problems = dict(re.findall(r"^unsupported: limits.t WHERE k = (\d+) [^:]*: (.*)", output, re.MULTILINE))
        assert sorted(problems) == ["10", "11", "12", "13", "14"] and "cannot hold: 5;" in output
        for problem, cause in zip(sorted(problems.items()), ("by_sai", "by_sasi", "clustering", "by_legacy", "max_mutation_size")):
            assert cause in problem[1]
    assert rows(cassandra, "SELECT k FROM limits.t") == []
    helenus.execute("DELETE FROM limits.t WHERE k IN (10, 11, 12, 13, 14)")
    migrate("limits", **BACK)
    assert len(rows(cassandra, "SELECT k FROM limits.t")) == 4

    # The limits are exactly Cassandra's: it rejects a larger value, or its index misses the row.
    for statement in unindexed_writes(10, 1):
        cassandra.execute(*statement)
    for statement in rejected_writes(10, 1):
        with pytest.raises(InvalidRequest, match="65535"):
            cassandra.execute(*statement)
    for excess, found in ((0, 1), (1, 0)):
        for condition in (f"sai CONTAINS '{'x' * (8192 + excess)}'", f"sasi = '{'x' * (1023 + excess)}'"):
            assert len(rows(cassandra, f"SELECT k FROM limits.t WHERE {condition}")) == found


def test_schema_is_checked_in_the_dialect_of_the_target(helenus, migrate, tmp_path):
    scylla, strict = SUBNET.address(35), SUBNET.address(36)
    with (
        Node(BINARY, tmp_path / "scylla", scylla, ["cql.dialect=scylladb"]),
        Node(BINARY, tmp_path / "strict", strict, ["cql.dialect=cassandra-5"]),
        connect(scylla) as session,
    ):
        execute(session, f"""
            CREATE KEYSPACE dialects {REPLICATION};
            CREATE TABLE dialects.t (k int PRIMARY KEY, x text CHECK LENGTH() < 9);
            CREATE MATERIALIZED VIEW dialects.prefix AS SELECT * FROM dialects.t WHERE x LIKE 'a%' PRIMARY KEY (k);
            CREATE MATERIALIZED VIEW dialects.any AS SELECT * FROM dialects.t WHERE x LIKE 'a_b' PRIMARY KEY (k)""")
        output = migrate("dialects", "--check", source=scylla, target=TARGET, code=1)
        assert unsupported(output) == ["materialized view dialects.any"] and "cql.dialect" in output
        output = migrate("dialects", "--check", source=scylla, target=strict, code=1)
        assert "constraint on x in table dialects.t" in unsupported(output)


def test_service_levels_and_a_missing_login_are_named(cassandra, migrate, tmp_path):
    address = SUBNET.address(31)
    settings = ["auth.authenticator=password", "auth.superuser_password=secret"]
    with (
        Node(BINARY, tmp_path / "data", address, settings),
        connect(address, auth_provider=PlainTextAuthProvider("cassandra", "secret")) as session,
    ):
        session.execute("CREATE SERVICE LEVEL reports WITH shares = 100")
        login = ["--from-username=cassandra", "--from-password=secret"]
        hosts = {"source": address, "target": SOURCE}
        output = migrate("--check", *login, **hosts, code=1)
        refusal = migrate("--schema", "--skip-unsupported", *login, **hosts, code=1)
    assert "unsupported: service level reports: Cassandra has no service levels" in output
    assert "unsafe: the source requires a login" in output
    assert "--allow-weaker-authentication" in refusal


@extended
def test_cassandra_with_its_default_settings(cassandra, helenus, migrate, tmp_path):
    address = SUBNET.address(32)
    settings = ["storage_compatibility_mode: CASSANDRA_4", "sstable: {selected_format: big}", "paxos_variant: v1"]
    settings += [f"{name}_enabled: false" for name in ("materialized_views", "sasi_indexes", "dynamic_data_masking")]
    hosts = {"source": TARGET, "target": address}
    execute(helenus, f"""
        CREATE KEYSPACE stock {REPLICATION};
        CREATE TABLE stock.masked (k int PRIMARY KEY, v int MASKED WITH DEFAULT);
        CREATE TABLE stock.t (k int PRIMARY KEY, v int);
        CREATE CUSTOM INDEX by_v ON stock.t (v) USING 'org.apache.cassandra.index.sasi.SASIIndex';
        CREATE MATERIALIZED VIEW stock.view_v AS SELECT * FROM stock.t
            WHERE k IS NOT NULL AND v IS NOT NULL PRIMARY KEY (v, k);
        INSERT INTO stock.t (k, v) VALUES (1, 1) USING TTL 630720000""")
    with run_cassandra(tmp_path / "cassandra", address, address, *settings), connect(address) as session:
        output = migrate("stock", "--check", "--unmasked", code=1, **hosts)
        assert unsupported(output) == [
            "index stock.by_v", "materialized view stock.view_v", "stock.t WHERE k = 1", "table stock.masked"]
        assert "needs storage_compatibility_mode: NONE" in output
        helenus.execute("INSERT INTO stock.t (k, v) VALUES (1, 1) USING TTL 1000")
        for step in ([], ["--verify"]):
            migrate("stock", *step, "--skip-unsupported", **hosts)
        assert list(table_option(session, "stock", "id")) == ["t"]
        assert session.execute("UPDATE stock.t SET v = 2 WHERE k = 1 IF v = 1").was_applied
        assert "neither --from nor --to" in migrate("--check", target=address, code=1)


@extended
def test_two_cassandra_nodes(helenus, migrate, tmp_path):
    first, second = SUBNET.address(33), SUBNET.address(34)
    hosts = {"source": TARGET, "target": first}
    execute(helenus, f"""
        CREATE KEYSPACE two {REPLICATION};
        CREATE TABLE two.counts (k int PRIMARY KEY, n counter);
        CREATE TABLE two.t (k int PRIMARY KEY, v int, l list<int>);
        CREATE MATERIALIZED VIEW two.by_v AS SELECT k, v FROM two.t
            WHERE k IS NOT NULL AND v IS NOT NULL PRIMARY KEY (v, k)""")
    for k in range(500):
        helenus.execute(f"INSERT INTO two.t (k, v, l) VALUES ({k}, {k}, [{k}, 1]) USING TTL 9000")
        helenus.execute(f"UPDATE two.counts SET n = n + {k} WHERE k = {k}")
    with contextlib.ExitStack() as stack:
        for address in (first, second):
            stack.enter_context(run_cassandra(tmp_path / address, address, first, "auto_bootstrap: false"))
        session = stack.enter_context(connect(second))
        session.default_consistency_level = ConsistencyLevel.ALL
        session.execute("CREATE KEYSPACE two WITH replication = {'class': 'SimpleStrategy', 'replication_factor': 2}")
        migrate("two", **hosts)
        for query in ("SELECT * FROM two.by_v", "SELECT k, l, WRITETIME(l) FROM two.t", "SELECT * FROM two.counts"):
            assert_same(helenus, session, query)
        assert "drifted" not in migrate("two", "--verify", **hosts)
        subprocess.run([CASSANDRA, "nodetool", tmp_path / first, "repair", "two"], check=True)
        migrate("two", "--finish", **hosts)
        assert set(table_option(session, "two", "gc_grace_seconds").values()) == {864000}
