"""`helenus migrate` against a real Cassandra. The Python driver checks results independently."""

import contextlib
import io
import json
import re
import socket
import subprocess
import threading
import time

from cassandra.connection import segment_codec_no_compression as codec
from conftest import BINARY, ROWS, SOURCE, SUBNET, TARGET, connect
from launcher import Node

REPLICATION = "WITH replication = {'class': 'SimpleStrategy', 'replication_factor': 1}"
SUSPENDED = 2**31 - 1


def execute(session, script):
    for statement in filter(str.strip, script.split(";")):
        session.execute(statement)


def rows(session, query):
    return [tuple(row) for row in session.execute(query)]


def assert_same(source, target, query):
    expected = rows(source, query)
    assert expected and repr(rows(target, query)) == repr(expected)


def with_write_times(columns):
    return ", ".join(f"to_json({column}), WRITETIME({column})" for column in columns)


def expiries(session, query):
    """Returns the earliest and latest time at which each selected TTL may expire."""
    before = int(time.time())
    (row,) = rows(session, query)
    after = int(time.time())
    ttls = [ttl for value in row for ttl in (value if isinstance(value, list) else [value])]
    return [ttl and (before + ttl, after + ttl) for ttl in ttls]


def assert_same_expiry(source, target, query):
    expected, actual = expiries(source, query), expiries(target, query)
    assert any(expected)
    for a, b in zip(expected, actual, strict=True):
        assert a == b or (a and b and a[0] <= b[1] and b[0] <= a[1]), (expected, actual)


# Each column's type, and its JSON value for row n.
EVERY_TYPE = {
    "c_ascii": ("ascii", '"a{n}"'),
    "c_bigint": ("bigint", "-1{n}"),
    "c_blob": ("blob", '"0x{n:08x}"'),
    "c_boolean": ("boolean", "{odd}"),
    "c_date": ("date", '"2{small:03}-02-03"'),
    "c_decimal": ("decimal", '"{n}.50"'),
    "c_double": ("double", "{n}.25"),
    "c_duration": ("duration", '"1mo2d{n}ns"'),
    "c_float": ("float", "{small}.5"),
    "c_inet": ("inet", '"10.0.0.{small}"'),
    "c_int": ("int", "{n}"),
    "c_smallint": ("smallint", "{small}"),
    "c_text": ("text", '"żółć {n}"'),
    "c_time": ("time", '"01:02:03.{n:09}"'),
    "c_timestamp": ("timestamp", "17{n:011}"),
    "c_timeuuid": ("timeuuid", '"{n:08x}-0000-1000-8000-000000000000"'),
    "c_tinyint": ("tinyint", "{small}"),
    "c_uuid": ("uuid", '"{n:08x}-0000-4000-8000-000000000000"'),
    "c_varint": ("varint", '"9{n:024}"'),
    "c_list": ("list<int>", "[{n}, 7, 7]"),
    "c_set": ("set<text>", '["s{n}", ""]'),
    "c_map": ("map<text, int>", '{{"k": {n}}}'),
    "c_udt": ("point", '{{"x": {n}, "label": "p"}}'),
    "c_tuple": ("tuple<int, text>", '[{n}, "t"]'),
    "c_vector": ("vector<float, 2>", "[{small}.0, 0.5]"),
    "c_frozen": ("frozen<map<text, list<point>>>", '{{"f": [{{"x": {n}}}]}}'),
}


def load(directory, table, columns, template, numbers, options=""):
    """Loads one JSON row per number into the source."""
    file = directory / "rows.jsonl"
    with file.open("w") as out:
        for n in numbers:
            out.write(template.format(n=n, small=n % 100, odd=("false", "true")[n % 2]) + "\n")
    copy = f"COPY {table} ({', '.join(columns)}) FROM '{file}' {options}"
    subprocess.run([BINARY, "shell", SOURCE, "-e", copy], cwd=directory, check=True)
    file.unlink()


def completed_ranges(migrate, table):
    with contextlib.suppress(FileNotFoundError):
        return len(json.loads(migrate.checkpoint.read_text())[table]["completed_ranges"])
    return 0


def kill_halfway(migrate, table, rate):
    """Kills a copy once half of the 256 token ranges of `table` are in the checkpoint."""
    with subprocess.Popen(migrate.command("bulk", "--rate", str(rate))) as process:
        try:
            while completed_ranges(migrate, table) < 128:
                assert process.poll() is None
                time.sleep(0.01)
            # Let the copy get ahead of its checkpoint.
            time.sleep(0.1)
        finally:
            process.kill()
    assert completed_ranges(migrate, table) < 256


def test_every_type_survives_a_kill_and_verify_finds_one_altered_cell(source, target, migrate, tmp_path):
    columns = ", ".join(f"{name} {kind}" for name, (kind, _) in EVERY_TYPE.items())
    execute(source, f"""
        CREATE KEYSPACE bulk {REPLICATION};
        CREATE TYPE bulk.point (x int, label text);
        CREATE TABLE bulk.counters (k int PRIMARY KEY, hits counter);
        CREATE TABLE bulk.every_type (k int PRIMARY KEY, {columns});
        CREATE TABLE bulk.wide (k int, c int, s int static, v text, PRIMARY KEY (k, c))
            WITH CLUSTERING ORDER BY (c DESC)""")
    counts = {"counters": ROWS // 20, "every_type": ROWS * 3 // 4, "wide": ROWS // 5}
    fields = ", ".join(f'"{name}": {value}' for name, (_, value) in EVERY_TYPE.items())
    template, numbers = '{{"k": {n}, ' + fields + "}}", range(counts["every_type"])
    load(tmp_path, "bulk.every_type", ["k", *EVERY_TYPE], template, numbers)
    template = '{{"k": {n}, "c_text": "expiring", "c_set": ["x", "y"]}}'
    load(tmp_path, "bulk.every_type", ["k", "c_text", "c_set"], template, numbers[::20], "WITH TTL = 90000")
    load(tmp_path, "bulk.counters", ["k", "hits"], '{{"k": {n}, "hits": {n}}}', range(counts["counters"]))
    template = '{{"k": 1, "c": {n}, "s": 5, "v": "v{n}"}}'
    load(tmp_path, "bulk.wide", "kcsv", template, range(counts["wide"]), "WITH TTL = 80000")

    kill_halfway(migrate, "bulk.every_type", rate=counts["every_type"] // 4)
    resumed = dict(re.findall(r"bulk\.(\w+): (\d+) rows? copied", migrate("bulk")))
    assert "counters" not in resumed
    assert 0 < int(resumed["every_type"]) < counts["every_type"] * 0.6

    compared = dict(re.findall(r"bulk\.(\w+): (\d+) rows? compared", migrate("bulk", "--verify")))
    assert compared == {table: str(count) for table, count in counts.items()}
    assert_same(source, target, f"SELECT k, {with_write_times(EVERY_TYPE)} FROM bulk.every_type LIMIT 300")
    assert_same(source, target, "SELECT count(*), sum(hits) FROM bulk.counters")
    assert_same_expiry(source, target, "SELECT TTL(c_text), TTL(c_set), TTL(c_int) FROM bulk.every_type WHERE k = 20")

    # The new value wins the tie, so that only the value differs.
    ((written,),) = rows(target, "SELECT WRITETIME(c_int) FROM bulk.every_type WHERE k = 77")
    target.execute(f"UPDATE bulk.every_type USING TIMESTAMP {written} SET c_int = 78 WHERE k = 77")
    output = migrate("bulk.every_type", "--verify", code=1)
    assert "WHERE k = 77: the value of c_int differs" in output
    assert "verification failed; differing rows: 1\n" in output


def test_cells_keep_their_times_and_dual_writes_win(source, target, migrate):
    table, key = '"Edge"."Cells"', '"Key" = 1 AND "select"'
    execute(source, f"""
        CREATE KEYSPACE "Edge" {REPLICATION};
        CREATE TYPE "Edge"."Pair" ("A" int, b text, c frozen<set<int>>);
        CREATE TABLE {table} ("Key" int, "select" text, "a""b" int, t text, l list<int>, s set<int>,
            m map<int, text>, u "Pair", st set<int> static, sl list<int> static, PRIMARY KEY ("Key", "select"))
            WITH default_time_to_live = 5000 AND gc_grace_seconds = 123;
        CREATE INDEX "By_t" ON {table} (t)""")

    def update(session, row, timestamp, ttl, assignments):
        session.execute(f"UPDATE {table} USING TIMESTAMP {timestamp} AND TTL {ttl} SET {assignments} WHERE {key} = '{row}'")

    update(source, "mixed", 30, 0, "l = l + [1, 1], s = s + {5}, m[2] = 'b', u.b = ''")
    update(source, "mixed", 10, 700, "l = l + [2], s = s + {9}, m[1] = '', u.c = {1}")
    update(source, "mixed", 20, 900, "l = [3] + l, s = s + {1}, t = 'x', st = st + {1}, sl = sl + [4]")
    update(source, "", 10, 0, """ "a""b" = blob_as_int(0x), t = '' """)
    for row in ("deleted", "nulled", "added", "overwritten"):
        update(source, row, 10, 0, "t = 'old'")
    execute(source, f"""
        UPDATE {table} USING TTL 0 SET st = {{7}} WHERE "Key" = 2;
        INSERT INTO {table} ("Key", "select") VALUES (1, 'key only') USING TTL 0;
        INSERT INTO {table} ("Key", "select") VALUES (1, 'key deleted') USING TTL 0 AND TIMESTAMP 10;
        INSERT INTO {table} ("Key", "select") VALUES (1, 'outlives') USING TTL 0 AND TIMESTAMP 10""")
    update(source, "outlives", 20, 600, "t = 'short'")

    migrate("Edge", "--schema")
    grace = "SELECT gc_grace_seconds FROM system_schema.tables WHERE keyspace_name = 'Edge'"
    assert rows(target, grace) == [(SUSPENDED,)]

    def dual_writes(session):
        for row in ("deleted", "key deleted"):
            session.execute(f"DELETE FROM {table} USING TIMESTAMP 11 WHERE {key} = '{row}'")
        update(session, "nulled", 11, 0, "t = null")
        update(session, "overwritten", 11, 0, "t = 'new'")
        update(session, "mixed", 5, 0, "s = s + {100}, m[100] = 'older than the rest'")

    # The copy reads the source before these writes arrive there, and writes the target after.
    dual_writes(target)
    migrate("Edge")
    dual_writes(source)
    columns = ['"a""b"', "t", "l", "s", "m", "u", "st", "sl"]
    everything = f'SELECT "Key", "select", {with_write_times(columns)} FROM {table}'
    assert_same(source, target, everything)
    ttls = ", ".join(f"TTL({column})" for column in columns)
    assert_same_expiry(source, target, f"SELECT {ttls} FROM {table} WHERE {key} = 'mixed'")
    assert_same(source, target, f"""SELECT "select" FROM {table} WHERE t = 'new'""")
    migrate("Edge", "--verify")

    update(target, "mixed", 30, 0, "l = l + [1, 1]")
    update(target, "added", 11, 0, "t = 'old'")
    update(target, "overwritten", 11, 50, "t = 'new'")
    update(target, "extra", 11, 0, "t = 'x'")
    update(source, "missing", 11, 0, "t = 'x'")
    execute(target, f"""INSERT INTO {table} ("Key", "select") VALUES (1, 'outlives') USING TTL 2000""")
    output = migrate("Edge", "--verify", code=1)
    for line in (
        "'mixed': the value of l differs",
        "'added': the write time of t differs",
        "'overwritten': the expiry of t differs",
        "'outlives': the expiry of the row differs",
        "'extra': the row exists only in the target",
        "'missing': the row is missing in the target",
        "verification failed; differing rows: 6",
    ):
        assert line in output
    migrate("Edge", "--restart")
    assert_same(source, target, f"SELECT l, WRITETIME(l) FROM {table} WHERE {key} = 'mixed'")

    migrate("Edge", "--finish")
    assert rows(target, grace) == [(123,)]
    assert "could resurrect deleted data" in migrate("Edge", "--restart", code=1)


def test_finish_requires_a_complete_copy(source, target, migrate):
    execute(source, f"CREATE KEYSPACE early {REPLICATION}")
    for table in ("a", "b"):
        execute(source, f"CREATE TABLE early.{table} (k int PRIMARY KEY, v int)")
        execute(source, f"INSERT INTO early.{table} (k, v) VALUES (1, 1)")
    grace = "SELECT gc_grace_seconds FROM system_schema.tables WHERE keyspace_name = 'early'"

    def assert_refused(tables):
        assert f"no complete copy of {tables};" in migrate("early", "--finish", code=1)
        assert rows(target, grace) == [(SUSPENDED,)] * 2

    migrate("early", "--schema")
    assert_refused("early.a, early.b")
    migrate("early.a")
    assert_refused("early.b")

    # The copy was interrupted before its last range.
    migrate("early.b")
    progress = json.loads(migrate.checkpoint.read_text())
    progress["early.b"]["completed_ranges"].pop()
    migrate.checkpoint.write_text(json.dumps(progress))
    assert_refused("early.b")
    migrate("early")

    # The checkpoint describes an earlier table of the same name.
    target.execute("DROP TABLE early.a")
    migrate("early.a", "--schema")
    assert_refused("early.a")
    migrate("early.a", "--restart")

    # Each TRUNCATE discards the copy, even if the table has rows again.
    for _ in range(2):
        target.execute("TRUNCATE early.b")
        target.execute("INSERT INTO early.b (k, v) VALUES (2, 2)")
        assert_refused("early.b")
        migrate("early")
        assert sorted(rows(target, "SELECT k FROM early.b")) == [(1,), (2,)]

    # The table is emptied in a way that the checkpoint cannot show.
    target.execute("DELETE FROM early.b WHERE k IN (1, 2)")
    assert "none in the target: early.b" in migrate("early", "--finish", code=1)
    assert rows(target, grace) == [(SUSPENDED,)] * 2
    target.execute("TRUNCATE early.b")
    migrate("early.b")
    migrate("early", "--finish")
    assert rows(target, grace) == [(864000,)] * 2

    # A finished table needs no checkpoint.
    migrate.checkpoint.unlink()
    migrate("early", "--finish")


def test_rows_without_cells_expire(source, target, migrate):
    execute(source, f"CREATE KEYSPACE markers {REPLICATION}; CREATE TABLE markers.t (k int PRIMARY KEY, v int)")
    execute(source, """
        INSERT INTO markers.t (k) VALUES (1) USING TTL 1000;
        INSERT INTO markers.t (k) VALUES (2);
        INSERT INTO markers.t (k) VALUES (3) USING TTL 3000;
        UPDATE markers.t USING TTL 1000 SET v = 1 WHERE k IN (3, 4)""")
    migrate("markers")
    migrate("markers", "--verify")

    def alive_after(seconds):
        query = b"SELECT k FROM markers.t"
        # The driver cannot set now_in_seconds.
        return sorted(query_as_of(TARGET, query, int(time.time()) + seconds))

    assert [alive_after(seconds) for seconds in (500, 1001, 3001)] == [[1, 2, 3, 4], [2, 3], [2]]

    execute(target, "DROP TABLE markers.t")
    assert "has been recreated" in migrate("markers", code=1)


def query_as_of(address, query, now):
    """Returns the values of the int column k, using a hand-written protocol v5 exchange."""

    def envelope(opcode, body):
        return bytes([5, 0, 0, 0, opcode]) + len(body).to_bytes(4, "big") + body

    with socket.create_connection((address, 9042)) as connection, connection.makefile("rb") as reader:
        connection.sendall(envelope(1, b"\0\1\0\x0bCQL_VERSION\0\x053.0.0"))
        assert reader.read(9)[4] == 2
        # Consistency ONE, with the flag NOW_IN_SECONDS.
        body = len(query).to_bytes(4, "big") + query + b"\0\1\0\0\1\0" + now.to_bytes(4, "big")
        segment = io.BytesIO()
        codec.encode(segment, envelope(7, body))
        connection.sendall(segment.getvalue())
        response = codec.decode(reader, codec.decode_header(reader)).payload
    assert response[4] == 8, response
    # The column's name and type are followed by the row count, then each value's length and bytes.
    cells = response.partition(b"\0\1k\0\x09")[2][4:]
    return [int.from_bytes(cells[i + 4 : i + 8], "big") for i in range(0, len(cells), 8)]


@contextlib.contextmanager
def proxy_that_loses_a_response(marker):
    """Forwards to the target, but closes a connection instead of acknowledging the first request
    that contains `marker`. Yields its address and an event that is set when that has happened."""
    lost = threading.Event()

    def serve(client):
        with client, socket.create_connection((TARGET, 9042)) as server, contextlib.suppress(OSError):
            doomed = threading.Event()

            def respond():
                with contextlib.suppress(OSError):
                    while (data := server.recv(65536)) and not doomed.is_set():
                        client.sendall(data)
                    client.shutdown(socket.SHUT_RDWR)

            threading.Thread(target=respond, daemon=True).start()
            while data := client.recv(65536):
                if marker in data and not lost.is_set():
                    lost.set()
                    doomed.set()
                server.sendall(data)

    def accept(listener):
        with contextlib.suppress(OSError):
            while True:
                threading.Thread(target=serve, args=(listener.accept()[0],), daemon=True).start()

    with socket.create_server((SUBNET.address(3), 0)) as listener:
        threading.Thread(target=accept, args=(listener,), daemon=True).start()
        yield "%s:%d" % listener.getsockname(), lost


def test_counters_are_not_doubled_by_a_lost_response_or_a_second_copy(source, target, migrate):
    execute(source, f"""
        CREATE KEYSPACE counts {REPLICATION};
        CREATE TABLE counts.t (k int, c int, a counter, b counter, s counter static, PRIMARY KEY (k, c));
        UPDATE counts.t SET a = a + 123456789, s = s - 3 WHERE k = 1 AND c = 1;
        UPDATE counts.t SET b = b + 0 WHERE k = 1 AND c = 2""")
    with proxy_that_loses_a_response((123456789).to_bytes(8, "big")) as (address, lost):
        assert "comparing again" in migrate("counts", target=address)
        assert lost.is_set()
    assert_same(source, target, "SELECT * FROM counts.t")
    execute(source, "UPDATE counts.t SET a = a - 9, s = s + 1 WHERE k = 1 AND c = 1")
    assert "differing rows: 2" in migrate("counts", "--verify", code=1)
    migrate("counts", "--restart")
    assert_same(source, target, "SELECT * FROM counts.t")


def test_list_elements_are_not_doubled_by_a_lost_response(source, target, migrate):
    execute(source, f"""
        CREATE KEYSPACE lists {REPLICATION};
        CREATE TABLE lists.t (k int PRIMARY KEY, l list<text>);
        INSERT INTO lists.t (k, l) VALUES (1, ['only once'])""")
    with proxy_that_loses_a_response(b"only once") as (address, lost):
        assert "comparing again" in migrate("lists", target=address)
        assert lost.is_set()
    assert_same(source, target, "SELECT l, WRITETIME(l) FROM lists.t")


def test_replicated_target_keeps_its_own_keyspace(source, migrate, tmp_path):
    execute(source, """
        CREATE KEYSPACE spread WITH replication = {'class': 'NetworkTopologyStrategy', 'datacenter1': 1};
        CREATE TABLE spread.t (a text, b int, l list<int>, v int, PRIMARY KEY ((a, b)))""")
    for n in range(50):
        source.execute(f"INSERT INTO spread.t (a, b, l, v) VALUES ('{n}', {n}, [{n}, 1], {n}) USING TTL 9000")
    first, second = SUBNET.address(5), SUBNET.address(6)
    settings = [f"cluster.seeds={first}", "data_center=east"]
    with (
        Node(BINARY, tmp_path / "first", first, settings),
        Node(BINARY, tmp_path / "second", second, settings),
        connect(first) as target,
    ):
        assert "create it in the target first" in migrate("spread", "--check", target=first, code=1)
        target.execute("CREATE KEYSPACE spread WITH replication = {'class': 'NetworkTopologyStrategy', 'east': 2}")
        migrate("spread", target=first)
        assert "50 rows compared" in migrate("spread", "--verify", target=second)
        assert_same(source, target, f"SELECT a, {with_write_times('lv')} FROM spread.t")


def test_views_are_built_after_the_copy(source, target, migrate):
    execute(source, f"""
        CREATE KEYSPACE viewed {REPLICATION};
        CREATE TABLE viewed.t (k int, c int, v text, w int, PRIMARY KEY (k, c));
        CREATE MATERIALIZED VIEW viewed.by_v AS SELECT k, c, v, w FROM viewed.t
            WHERE k IS NOT NULL AND c > 0 AND v IS NOT NULL PRIMARY KEY (v, c, k)
            WITH CLUSTERING ORDER BY (c DESC, k ASC);
        INSERT INTO viewed.t (k, c, v, w) VALUES (1, 0, 'filtered', 1);
        INSERT INTO viewed.t (k, c, v, w) VALUES (1, 1, 'old', 2);
        INSERT INTO viewed.t (k, c, v) VALUES (2, 2, 'a');
        INSERT INTO viewed.t (k, c, w) VALUES (3, 3, 4);
        UPDATE viewed.t SET v = 'a' WHERE k = 1 AND c = 1""")
    migrate("viewed", "--schema")
    assert rows(target, "SELECT view_name FROM system_schema.views WHERE keyspace_name = 'viewed'") == []
    assert "viewed.by_v: built" in migrate("viewed")
    assert_same(source, target, "SELECT v, c, k, w FROM viewed.by_v")
    output = migrate("viewed", "--verify")
    assert "viewed.by_v: 2 rows counted" in output and "drifted" not in output

    # This is the state after an interruption between the last row and the creation of the view.
    target.execute("DROP MATERIALIZED VIEW viewed.by_v")
    assert "viewed.by_v does not exist in the target" in migrate("viewed", "--verify", code=1)
    assert "rows copied" not in migrate("viewed")
    assert_same(source, target, "SELECT v, c, k, w FROM viewed.by_v")


def test_check_reports_unsupported_objects(source, target, migrate):
    execute(source, f"""
        CREATE KEYSPACE odd {REPLICATION};
        CREATE TABLE odd.plain (k int PRIMARY KEY, v int);
        CREATE TABLE odd.masked (k int PRIMARY KEY, v int MASKED WITH DEFAULT);
        CREATE MATERIALIZED VIEW odd.by_v AS SELECT * FROM odd.plain
            WHERE k IS NOT NULL AND v IS NOT NULL PRIMARY KEY (v, k)""")
    source.execute("CREATE FUNCTION odd.pick(a int, b int) CALLED ON NULL INPUT RETURNS int LANGUAGE java AS 'return b;'")
    source.execute("CREATE AGGREGATE odd.last(int) SFUNC pick STYPE int")
    source.execute("CREATE TABLE odd.custom (k int PRIMARY KEY, v int MASKED WITH odd.pick(0))")
    output = migrate("odd", "--check", code=1)
    reported = re.findall(r"^unsupported: ([^:]+):", output, re.MULTILINE)
    assert sorted(reported) == ["aggregate odd.last(int)", "function odd.pick(int, int)", "table odd.custom", "table odd.masked"]
    tables = "SELECT table_name FROM system_schema.tables WHERE keyspace_name = 'odd'"
    migrate("odd", code=1)
    assert rows(target, tables) == []
    migrate("odd", "--skip-unsupported", "--unmasked")
    assert rows(target, tables) == [("masked",), ("plain",)]
    assert "no table named odd.absent" in migrate("odd.absent", "--check", code=1)


def test_source_has_its_own_credentials_and_tls(target, migrate, tmp_path):
    address = SUBNET.address(4)
    for arguments in (["ca"], ["node", "node", "--host", address]):
        subprocess.run([BINARY, "cert", *arguments, "--dir", tmp_path], check=True)
    (tmp_path / "password").write_text("a secret")
    settings = [
        "auth.authenticator=password", "auth.superuser_password=a secret",
        "tls.client=required", f"tls.certificate_file={tmp_path}/node.pem", f"tls.key_file={tmp_path}/node.key",
    ]
    with Node(BINARY, tmp_path / "data", address, settings):
        options = {"ca-file": tmp_path / "ca.pem", "username": "cassandra", "password-file": tmp_path / "password"}
        script = f"CREATE KEYSPACE secure {REPLICATION}; CREATE TABLE secure.t (k int PRIMARY KEY); INSERT INTO secure.t (k) VALUES (1)"
        shell = [BINARY, "shell", address, *(f"--{name}={value}" for name, value in options.items())]
        subprocess.run([*shell, "-e", script], check=True)
        flags = [f"--from-{name}={value}" for name, value in options.items()]
        assert "log in with --from-username" in migrate(flags[0], source=address, code=1)
        assert "the target serves anonymous clients" in migrate(*flags, source=address, code=1)
        migrate(*flags, "--allow-weaker-authentication", source=address)
    assert rows(target, "SELECT k FROM secure.t") == [(1,)]


def test_mistaken_hosts_and_a_stale_checkpoint_are_rejected(source, target, migrate):
    execute(source, f"CREATE KEYSPACE rehearsed {REPLICATION}; CREATE TABLE rehearsed.t (k int PRIMARY KEY)")
    source.execute("INSERT INTO rehearsed.t (k) VALUES (1)")
    migrate("rehearsed")
    assert "records a complete copy" in migrate("rehearsed", code=1)
    assert "are swapped" in migrate("rehearsed", "--schema", source=TARGET, target=SOURCE, code=1)
    assert "hold older rows in the target: rehearsed.t" in migrate("rehearsed", "--schema", code=1)
    assert "same cluster" in migrate("rehearsed", "--verify", source=TARGET, code=1)
    query = "SELECT gc_grace_seconds FROM system_schema.tables WHERE keyspace_name = 'rehearsed'"
    assert rows(source, query) == [(864000,)]


def test_collection_larger_than_a_request_is_split(source, target, migrate):
    execute(source, f"CREATE KEYSPACE big {REPLICATION}; CREATE TABLE big.t (k int PRIMARY KEY, m map<int, blob>)")
    update = source.prepare("UPDATE big.t USING TIMESTAMP 5 SET m = m + ? WHERE k = 1")
    for key in range(17):
        source.execute(update, [{key: bytes([key]) * 2**20}])
    migrate("big")
    migrate("big", "--verify")
