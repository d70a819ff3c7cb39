"""`helenus migrate` from the stand-in of scylla_proxy.py. No test has run against ScyllaDB."""

import re
import time

import pytest
from cassandra.auth import PlainTextAuthProvider
from cassandra.cqltypes import DurationType
from cassandra.util import Duration
from conftest import BINARY, SOURCE, SUBNET, TARGET, connect
from launcher import Node
from scylla_proxy import OVERLOADED, SYNTAX, UNAUTHORIZED, ScyllaProxy, error, result
from test_migration import REPLICATION, SUSPENDED, assert_same, execute, query_as_of, rows


@pytest.fixture
def scylla(source):
    with ScyllaProxy(SUBNET.address(10), SOURCE, source) as proxy:
        yield proxy


def list_keyspaces(scylla, *names):
    scylla.answers["system_schema.keyspaces"] = result(["keyspace_name"], [[n] for n in names])


def describe(scylla, keyspace, *objects):
    objects = [["keyspace", keyspace, f'CREATE KEYSPACE "{keyspace}" {REPLICATION};'], *objects]
    columns = ["keyspace_name", "type", "name", "create_statement"]
    described = [[keyspace, *row] for row in objects]
    scylla.answers[f'DESCRIBE KEYSPACE "?{keyspace}'] = result(columns, described)


def unsupported(output):
    return sorted(re.findall(r"^unsupported: ([^:]+):", output, re.MULTILINE))


def test_data_arrives_without_the_internal_tables(scylla, source, target, migrate):
    execute(source, f"""
        CREATE KEYSPACE pets {REPLICATION};
        CREATE TABLE pets.t (k int, c int, v text, d duration, f frozen<list<int>>,
            PRIMARY KEY (k, c));
        CREATE INDEX by_v ON pets.t (v);
        CREATE MATERIALIZED VIEW pets.own_index AS SELECT k, c, v FROM pets.t
            WHERE k IS NOT NULL AND c IS NOT NULL PRIMARY KEY (c, k);
        CREATE TABLE pets.own_scylla_cdc_log (k int PRIMARY KEY, n counter);
        UPDATE pets.own_scylla_cdc_log SET n = n + 3 WHERE k = 1;
        INSERT INTO pets.t (k, c) VALUES (2, 2);
        CREATE KEYSPACE audit {REPLICATION};
        CREATE TABLE audit.audit_log (date timestamp, node inet, event_time timeuuid, error boolean,
            PRIMARY KEY ((date, node), event_time))""")
    for c in range(7):
        source.execute(f"INSERT INTO pets.t (k, c, v, d, f) VALUES (1, {c}, 'v{c}', 1h, [{c}])")
    list_keyspaces(scylla, "system", "system_distributed_everywhere", "audit", "pets")
    scylla.extra_rows = {
        "schema.tables .*'pets'": [["t_scylla_cdc_log"], ["t$paxos"]],
        "schema.views .*'pets'": [["by_v_index"]],
        "DESCRIBE KEYSPACE pets": [
            ["pets", "table", "t_scylla_cdc_log",
             "ALTER TABLE pets.t_scylla_cdc_log WITH comment = '';"],
            ["pets", "table", '"t$paxos"',
             '/* CREATE TABLE pets."t$paxos" (k blob PRIMARY KEY); */'],
        ],
    }
    output = migrate("--schema", source=scylla.address)
    assert sorted(re.findall(r"(\S+) is skipped", output)) == [
        "audit.audit_log", "pets.t$paxos", "pets.t_scylla_cdc_log", "system_distributed_everywhere"]
    assert ("audit",) not in rows(target, "SELECT keyspace_name FROM system_schema.keyspaces")
    grace = ("SELECT table_name, gc_grace_seconds FROM system_schema.tables "
             "WHERE keyspace_name = 'pets'")
    assert rows(target, grace) == [("own_scylla_cdc_log", SUSPENDED), ("t", SUSPENDED)]

    assert "pets.t: rows without values, given the default TTL: 1" in migrate(source=scylla.address)
    assert_same(source, target, "SELECT k, c, v, d, f, WRITETIME(v), WRITETIME(f) FROM pets.t")
    assert_same(source, target, "SELECT c FROM pets.t WHERE v = 'v3'")
    assert_same(source, target, "SELECT * FROM pets.own_index")
    assert_same(source, target, "SELECT * FROM pets.own_scylla_cdc_log")
    assert "pets.t: 8 rows compared" in migrate("pets.t", "--verify", source=scylla.address)
    migrate("--finish", source=scylla.address)
    assert SUSPENDED not in dict(rows(target, grace)).values()
    assert "can be migrated: 1" in migrate("audit", "--check", source=scylla.address)


def test_hidden_times_need_consent_and_dual_writes_win(scylla, source, target, migrate):
    execute(source, f"""
        CREATE KEYSPACE hidden {REPLICATION};
        CREATE TYPE hidden.pair (a int, b int);
        CREATE TABLE hidden.keys (k int PRIMARY KEY) WITH default_time_to_live = 1000;
        CREATE TABLE hidden.t (k int, c int, l list<int>, m map<int, int>, n int, u pair,
            s set<int> static, PRIMARY KEY (k, c)) WITH default_time_to_live = 5000;
        INSERT INTO hidden.keys (k) VALUES (1);
        INSERT INTO hidden.t (k, c, l, m, n, u, s)
            VALUES (1, 1, [2, 1, 2], {{1: 9, 2: 9}}, 7, {{b: 1}}, {{1, 2}}) USING TIMESTAMP 10""")
    output = migrate("hidden", source=scylla.address, code=1)
    assert unsupported(output) == ["table hidden.keys", "table hidden.t"]
    assert "TTLs of s, l, m, u;" in output and "Created" not in output

    def run(*arguments, code=0):
        return migrate("--approximate-times", *arguments, source=scylla.address, code=code)

    run("hidden", "--schema")
    dual_write = (
        "UPDATE hidden.t USING TIMESTAMP 11 SET m[1] = 0, s = s - {2} WHERE k = 1 AND c = 1")
    target.execute(dual_write)
    run("hidden")
    assert "the value of m differs" in run("hidden.t", "--verify", code=1)
    source.execute(dual_write)
    run("hidden", "--verify")
    assert_same(source, target, "SELECT l, m, n, u, s, WRITETIME(n) FROM hidden.t")
    ((written, ttls),) = rows(target, "SELECT WRITETIME(l), TTL(l) FROM hidden.t")
    assert written == [0, 0, 0] and all(4000 < ttl <= 5000 for ttl in ttls)
    times = [int(time.time()) + seconds for seconds in (0, 1001)]
    assert [query_as_of(TARGET, b"SELECT k FROM hidden.keys", now) for now in times] == [[1], []]


def test_a_retried_page_keeps_its_expiry(scylla, source, target, migrate):
    execute(source, f"""
        CREATE KEYSPACE retried {REPLICATION};
        CREATE TABLE retried.t (k int PRIMARY KEY, v text);
        INSERT INTO retried.t (k, v) VALUES (1, 'delayed') USING TTL 1000""")

    def fail_slowly_once(response):
        if b"delayed" not in response[1]:
            return response
        scylla.on_page = lambda response: response
        time.sleep(4)
        return error(OVERLOADED, "busy")

    scylla.on_page = fail_slowly_once
    assert "retrying" in migrate("retried", source=scylla.address)
    # Without the proxy, the expiries of the cell and of the row are exact.
    migrate("retried", "--verify")


def test_purging_and_rate_limits_wait_and_encryption_is_required(scylla, source, target, migrate):
    create = "CREATE TABLE limited.t (k int PRIMARY KEY, v int)"
    execute(source, f"CREATE KEYSPACE limited {REPLICATION}; {create}")
    options = """tombstone_gc = {'mode': 'immediate'}
        AND per_partition_rate_limit = {'max_writes_per_second': 1}"""
    describe(scylla, "limited", ["table", "t", f"{create} WITH {options};"])

    def options_after(step):
        migrate("limited", step, source=scylla.address)
        ((*_, statement),) = rows(target, "DESCRIBE TABLE limited.t")
        return ["immediate" in statement, "max_writes_per_second" in statement]

    # The second round meets a table that has the options.
    for _ in range(2):
        assert options_after("--schema") == [False, False]
        assert options_after("--restart") == [False, False]
        assert options_after("--finish") == [True, True]
        target.execute(f"ALTER TABLE limited.t WITH gc_grace_seconds = {SUSPENDED}")
        assert "could resurrect" in migrate("limited", source=scylla.address, code=1)

    target.execute("DROP TABLE limited.t")
    options = "scylla_encryption_options = {'key_provider': 'LocalFileSystemKeyProviderFactory'}"
    describe(scylla, "limited", ["table", "t", f"{create} WITH {options};"])
    for _ in range(2):
        output = migrate("limited", source=scylla.address, code=1)
        assert "is not encrypted" in output and "rows copied" not in output


def test_what_cannot_move_is_named_before_anything_is_created(scylla, migrate):
    list_keyspaces(scylla, "alternator_my-items", "stuck")
    describe(scylla, "alternator_my-items", ["table", "my-items", """
        CREATE TABLE "alternator_my-items"."my-items"
            (p text PRIMARY KEY, ":attrs" map<text, blob>);"""])
    describe(
        scylla,
        "stuck",
        ["function", "f", """CREATE FUNCTION stuck.f(a int) CALLED ON NULL INPUT RETURNS int
            LANGUAGE lua AS $$return a$$;"""],
        ["table", "images", """CREATE TABLE stuck.images (k int PRIMARY KEY, v int)
            WITH cdc = {'enabled': 'true', 'postimage': 'true'};"""],
    )
    scylla.extra_rows["schema.tables .*'stuck'"] = [["images"], ["omitted"]]
    scylla.answers["SERVICE LEVELS"] = error(UNAUTHORIZED, "no DESCRIBE permission")
    output = migrate(source=scylla.address, code=1)
    assert unsupported(output) == [
        "function stuck.f", "keyspace alternator_my-items", "table or view stuck.omitted",
        "table stuck.images"]
    assert "DynamoDB" in output and "helenus cdc kafka" in output
    assert "service levels are not copied" in output and "Created" not in output

    scylla.answers = {"DESCRIBE": error(SYNTAX, "no viable alternative"), **scylla.answers}
    assert "helenus import" in migrate(source=scylla.address, code=1)


@pytest.mark.parametrize("keyspace", ["system", "system_auth_v2", "system_auth"])
def test_roles_are_named_wherever_they_are_stored(scylla, migrate, keyspace):
    roles = result(["role"], [["cassandra"], ["App"]])
    scylla.answers = {rf"FROM {keyspace}\.roles": roles, **scylla.answers}
    list_keyspaces(scylla)
    assert 'create these roles in the target: "App".' in migrate("--check", source=scylla.address)


def test_roles_and_levels_that_stay_behind_are_named_before_the_copy(scylla, source, migrate):
    execute(source, f"""
        CREATE KEYSPACE alone {REPLICATION};
        CREATE TABLE alone.t (k int PRIMARY KEY, v int)""")
    scylla.answers = {r"FROM system\.roles": result(["role"], [["web"]]), **scylla.answers}
    scylla.answers["ALL SERVICE LEVELS"] = result(["service_level"], [["OLAP"], ["plain"]])
    scylla.answers["ALL ATTACHED"] = result(["role", "service_level"], [["web", "plain"]])
    before, _ = migrate("alone", source=scylla.address).split("Created", 1)
    assert "create these roles in the target: web." in before
    assert 'no keyspace or table is named: "OLAP", plain' in before


@pytest.mark.parametrize("has_shares", [True, False])
def test_service_levels_are_created_and_then_attached(scylla, migrate, tmp_path, has_shares):
    timeout = Duration(0, 0, 1_500_000_000)
    width = 5 if has_shares else 3
    columns = ["service_level", "timeout", "workload_type", "shares",
               "percentage of all service level shares"]
    levels = [
        ["OLAP", DurationType.serialize(timeout, 4), "batch", 100, "7.69%"],
        ["driver", None, "batch", 200, "15.38%"],
        ["plain", None, None, 1000, "76.92%"],
    ]
    attached = [("Night job", "OLAP"), ("web", "plain")]
    list_keyspaces(scylla)
    scylla.answers["ALL SERVICE LEVELS"] = result(columns[:width], [row[:width] for row in levels])
    scylla.answers["ALL ATTACHED"] = result(["role", "service_level"], attached)
    output = migrate("--check", source=scylla.address, code=1)
    assert unsupported(output) == ["service level OLAP", "service level plain"]

    address = SUBNET.address(11)
    settings = ["auth.authenticator=password", "auth.superuser_password=a secret"]
    login = PlainTextAuthProvider("cassandra", "a secret")

    def run(step, code=0):
        flags = ["--username=cassandra", "--password=a secret"]
        return migrate(step, *flags, source=scylla.address, target=address, code=code)

    with (
        Node(BINARY, tmp_path / "data", address, settings),
        connect(address, auth_provider=login) as target,
    ):
        run("--schema")
        olap, plain = sorted(rows(target, "LIST ALL SERVICE LEVELS"))
        assert olap[:3] == ("OLAP", timeout, "batch") and plain[:2] == ("plain", None)
        assert (olap[3] == 100) == has_shares
        target.execute("CREATE ROLE web")
        assert "cannot attach service level OLAP to Night job" in run("--finish", code=1)
        assert rows(target, "LIST ALL ATTACHED SERVICE LEVELS") == attached[1:]
        target.execute('CREATE ROLE "Night job"')
        run("--finish")
        assert sorted(rows(target, "LIST ALL ATTACHED SERVICE LEVELS")) == attached
