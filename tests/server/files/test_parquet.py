"""COPY to and from Parquet files, which other implementations read and write."""

import datetime
import gzip
import math
import random
import uuid
from decimal import Decimal
from pathlib import Path

import duckdb
import pandas
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

UUID = "5b6962dd-3f90-11e4-8c93-0800200c9a66"
# For each type, CQL literals. pyarrow must read the first as the given value.
VALUES = {
    "ascii": ("a", ["'a'", "''"]),
    "bigint": (-2**63, [-2**63, 2**63 - 1]),
    "blob": (b"\0\xff", ["0x00ff", "0x"]),
    "boolean": (True, ["true", "false"]),
    "date": (datetime.date(1969, 12, 31), ["'1969-12-31'", 0, 2**32 - 1]),
    "decimal": ("12.50", ["12.50", "1e-2000000000", "-1e2000000000", "0.000", f"{'9' * 90}.1"]),
    "double": (-math.inf, ["-Infinity", "NaN", "-0.0", "4.9e-324", "1.7976931348623157e308"]),
    "duration": (
        {"months": -1, "days": -2, "nanoseconds": -3},
        ["-1mo2d3ns", "0s", f"{2**31 - 1}mo{2**31 - 1}d{2**63 - 1}ns"],
    ),
    "float": (1.5, [1.5, "NaN", "Infinity", "-0.0", "1.4e-45"]),
    "inet": ("::1", ["'::1'", "'10.0.0.1'", f"blobAsInet(0x{'00' * 10}ffff01020304)"]),
    "int": (-2**31, [-2**31, 2**31 - 1]),
    "smallint": (-2**15, [-2**15, 2**15 - 1]),
    "text": ("日本\n", ["'日本\n'", "''"]),
    "time": (datetime.time(1, 2, 3), ["'01:02:03'", "'23:59:59.999999999'", 0]),
    "timestamp": (
        datetime.datetime(1970, 1, 1, 0, 0, 1, tzinfo=datetime.timezone.utc),
        [1000, -2**63, 2**63 - 1],
    ),
    "timeuuid": (uuid.UUID(UUID), [UUID]),
    "tinyint": (-128, [-128, 127]),
    "uuid": (uuid.UUID(UUID), [UUID]),
    "varint": (str(-10**100), [-10**100, 0, 128, "blobAsVarint(0x)"]),
    "list<int>": ([2, 1, 2], ["[2, 1, 2]"]),
    "set<text>": (["", "a"], ["{'a', ''}"]),
    "map<int, text>": ([(1, "a"), (2, "")], ["{1: 'a', 2: ''}"]),
    "frozen<list<list<int>>>": ([[], [1, 2], [], [3]], ["[[], [1, 2], [], [3]]", "[]", "[[]]"]),
    "tuple<int, text>": ({"_1": 1, "_2": None}, ["(1, null)", "(null, null)", "(null, '')"]),
    "point": ({"x": 1, "tags": ["a"]}, ["{x: 1, tags: {'a'}}", "{tags: {}}"]),
    "frozen<map<point, list<tuple<point, duration>>>>": (
        [({"x": 1, "tags": None}, [{"_1": None, "_2": None}])],
        [
            "{{x: 1, tags: null}: [(null, null)]}",
            "{{x: 1, tags: {}}: [], {x: 2, tags: {'a', 'b'}}: [({x: 3, tags: {'c'}}, 1d), (null, 2s)]}",
            "{}",
        ],
    ),
    "vector<float, 2>": ([1.0, 2.5], ["[1.0, 2.5]"]),
    "vector<text, 2>": (["a", "bc"], ["['a', 'bc']"]),
}
NAMES = [f"c{number}" for number in range(len(VALUES))]


def write(columns, name="in.parquet", **options):
    pq.write_table(pa.table(columns), name, **options)


def test_query_is_exported_with_its_names_types_and_order(shell):
    shell.run("CREATE TABLE t (k int, c int, v text, PRIMARY KEY (k, c))")
    shell.run(";".join(f"INSERT INTO t (k, c, v) VALUES ({c % 2}, {c}, 'v')" for c in range(10)))
    query = "SELECT CAST(c AS double) AS n, ttl(v) FROM t WHERE k = 1 ORDER BY c DESC"
    shell.run(f"COPY ({query}) TO 'out.parquet' WITH PAGESIZE = 3 AND MAXROWS = 4")
    table = pq.read_table("out.parquet")
    assert table.schema.types == [pa.float64(), pa.int32()]
    assert table.to_pydict() == {"n": [9, 7, 5, 3], "ttl(v)": [None] * 4}
    assert "two columns named c" in shell.fail("COPY (SELECT c, c FROM t) TO 'out.parquet'")


def fill_all_types(shell):
    columns = ", ".join(f"{name} {ty}" for name, ty in zip(NAMES, VALUES))
    script = ["CREATE TYPE point (x int, tags frozen<set<text>>)"]
    script.append(f"CREATE TABLE t (k int PRIMARY KEY, {columns})")
    for key in range(6):
        row = [str(literals[key]) if key < len(literals) else "null" for _, literals in VALUES.values()]
        script.append(f"INSERT INTO t (k, {', '.join(NAMES)}) VALUES ({key}, {', '.join(row)})")
    shell.run(";".join(script))


def exact_rows(shell):
    """Returns scalars as their bytes, since JSON hides NaN and the form of an address."""
    selectors = [
        f"{ty}AsBlob({name})" if ty.isalpha() and ty not in ("blob", "point") else name
        for name, ty in zip(NAMES, VALUES)
    ]
    return shell.rows(columns=", ".join(["k", *selectors]))


def test_pyarrow_and_duckdb_read_every_type(shell):
    fill_all_types(shell)
    shell.run("COPY t TO 'out.parquet'")
    table = pq.read_table("out.parquet").sort_by("k")
    expected = {name: value for name, (value, _) in zip(NAMES, VALUES.values())}
    assert table.slice(0, 1).to_pylist() == [{"k": 0, **expected}]
    assert table.slice(5).to_pylist() == [{"k": 5, **dict.fromkeys(NAMES)}]
    # The extreme values are out of DuckDB's range.
    shell.run("DELETE FROM t WHERE k IN (1, 2, 3, 4, 5); COPY t TO 'out.parquet'")
    text = duckdb.sql("SELECT COLUMNS(*)::VARCHAR FROM 'out.parquet'").fetchall()[0]
    assert UUID in text and "[[], [1, 2], [], [3]]" in text and None not in text


@pytest.mark.parametrize("options", [
    None,
    {"compression": "none", "use_dictionary": False, "write_page_checksum": True},
    {"compression": "gzip", "row_group_size": 2},
    {"compression": "zstd", "data_page_version": "2.0", "data_page_size": 1, "write_batch_size": 1},
])
def test_round_trip_is_lossless(shell, options):
    fill_all_types(shell)
    before = exact_rows(shell)
    shell.run("COPY t TO 'out.parquet'; TRUNCATE t")
    if options:
        pq.write_table(pq.read_table("out.parquet"), "out.parquet", **options)
    shell.run("COPY t FROM 'out.parquet'")
    assert exact_rows(shell) == before


def test_empty_tables_counters_and_row_selection(shell):
    shell.run("CREATE TABLE t (k int PRIMARY KEY, a counter, b counter); COPY t TO 'none.parquet'")
    assert pq.read_schema("none.parquet").types == [pa.int32(), pa.int64(), pa.int64()]
    write({"b": [1, 2, 3, 4], "k": [1, 2, 3, 4], "a": [5, None, 7, 8]})
    pq.write_table(pq.read_table("in.parquet").slice(0, 0), "empty.parquet")
    shell.run("COPY t FROM 'none.parquet, empty.parquet, in.parquet' WITH SKIPROWS=1 AND MAXROWS=2")
    assert shell.rows() == [{"k": 2, "a": None, "b": 2}, {"k": 3, "a": 7, "b": 3}]
    shell.run("COPY t (b) TO 'one' WITH FORMAT = 'PARQUET' AND MAXROWS = 1")
    assert pq.read_table("one").to_pylist() in ([{"b": 2}], [{"b": 3}])


def test_large_export_has_several_row_groups(shell):
    shell.run("CREATE TABLE t (k int PRIMARY KEY, v blob)")
    columns = {"k": list(range(80)), "v": [bytes([key]) * 500_000 for key in range(80)]}
    write(columns)
    shell.run("COPY t FROM 'in.parquet'; COPY t TO 'out.parquet'")
    assert pq.read_metadata("out.parquet").num_row_groups == 2
    assert pq.read_table("out.parquet").sort_by("k").to_pydict() == columns


def test_files_of_pandas(shell):
    shell.run("CREATE TABLE t (k int PRIMARY KEY, n int, c text, at timestamp, v vector<float, 2>, z set<int>)")
    pandas.DataFrame({
        "k": [1, 2, 3], "n": [7, None, 9], "c": pandas.Categorical(["a", "b", "a"]), "z": None,
        "at": pandas.to_datetime([1_999_999, None, -1], unit="ns"), "v": [[0.5, 1.0], None, [2, 3]],
    }, index=[5, 3, 9]).to_parquet("in.parquet")
    shell.run("COPY t FROM 'in.parquet'")
    assert shell.rows() == [
        {"k": 1, "n": 7, "c": "a", "at": "1970-01-01 00:00:00.001Z", "v": [0.5, 1], "z": None},
        {"k": 2, "n": None, "c": "b", "at": None, "v": None, "z": None},
        {"k": 3, "n": 9, "c": "a", "at": "1969-12-31 23:59:59.999Z", "v": [2, 3], "z": None},
    ]


@pytest.mark.parametrize("version", ["V1", "V2"])
def test_files_of_duckdb(shell, version):
    shell.run("""CREATE TYPE p (x int, y text, z int); CREATE TABLE t (k int PRIMARY KEY, s text,
        d decimal, w varint, u uuid, i duration, n varint, m map<text, int>, p p, o time)""")
    duckdb.sql(f"""COPY (SELECT range AS k, 's' || range AS s, -1.25::DECIMAL(9, 2) AS d,
        {10**30}::DECIMAL(38, 2) AS w, '{UUID}'::UUID AS u, INTERVAL '1 month 2 seconds' AS i,
        {2**64 - 1}::UBIGINT AS n, MAP {{'b': 1, 'a': 2}} AS m, {{'y': 'a', 'x': 1}} AS p,
        TIME '01:02:03.000004' AS o FROM range(500)) TO 'in.parquet' (PARQUET_VERSION {version})""")
    shell.run("COPY t FROM 'in.parquet'")
    common = {
        "d": -1.25, "w": 10**30, "u": UUID, "i": "1mo2s", "n": 2**64 - 1, "m": {"a": 2, "b": 1},
        "p": {"x": 1, "y": "a", "z": None}, "o": "01:02:03.000004000",
    }
    assert shell.rows() == [{"k": key, "s": f"s{key}", **common} for key in range(500)]


def test_int96_timestamps_and_delta_encodings(shell):
    shell.run("CREATE TABLE t (k int PRIMARY KEY, at timestamp, d decimal, l list<text>)")
    lists = [[f"item {key}"] * (key % 3 + 1) for key in range(400)]
    columns = {"k": range(400), "at": [datetime.datetime(9999, 1, 2)] * 400, "l": lists}
    write(
        {**columns, "d": [Decimal("-1.5")] * 400}, flavor="spark", use_dictionary=False,
        column_encoding={"k": "DELTA_BINARY_PACKED", "l.list.element": "DELTA_BYTE_ARRAY"},
    )
    assert pq.read_metadata("in.parquet").schema.column(1).physical_type == "INT96"
    shell.run("COPY t FROM 'in.parquet'")
    common = {"at": "9999-01-02 00:00:00.000Z", "d": -1.5}
    assert shell.rows() == [{"k": key, "l": lists[key], **common} for key in range(400)]


@pytest.mark.parametrize("ty, values, message", [
    ("int", ["1"], "column v: the Parquet type string cannot be imported as int"),
    ("map<int, int>", [[1]], "column v: the Parquet type list cannot be imported as map<int, int>"),
    ("tuple<int, int>", [{"a": 1}], "column v: the Parquet type struct of size 1"),
    ("tinyint", [128], "row 1: column v: 128 is not a valid tinyint"),
    ("int", [1.5], "column v: 1.5 is not a valid int"),
    ("float", [1e300], "column v: 1e300 is not a valid float"),
    ("varint", [Decimal("1.5")], "column v: 1.5 is not a valid varint"),
    ("text", [b"\xff"], "row 1: column v: "),
    ("list<int>", [[1, None]], "column v: null is not allowed"),
    ("vector<float, 2>", [[1.0]], "column v: a list of length 1"),
])
def test_mismatches_name_the_column(shell, ty, values, message):
    write({"k": [1], "v": values})
    assert message in shell.fail(f"CREATE TABLE t (k int PRIMARY KEY, v {ty}); COPY t FROM 'in.parquet'")
    assert shell.rows() == []


def test_columns_match_by_name(shell):
    shell.run("CREATE TABLE t (k int PRIMARY KEY, v text, w int)")
    write({"extra": [[1]], "v": ["a"], "k": [1]})
    write({"k": [2]}, "other.parquet")
    assert "has no column 'extra'" in shell.fail("COPY t FROM 'in.parquet'")
    assert "the file has no column w" in shell.fail("COPY t (k, w) FROM 'in.parquet'")
    assert shell.rows() == []
    shell.run("COPY t FROM '*.parquet' WITH SKIPCOLS = 'extra'; COPY t (k) FROM '*.parquet'")
    assert shell.rows(columns="k, v") == [{"k": 1, "v": "a"}, {"k": 2, "v": None}]


def test_rejected_rows_are_written_as_json(shell):
    shell.run("CREATE TABLE t (k int PRIMARY KEY, v text)")
    write({"k": [1, None], "v": ["\n\n", "b"]})
    assert "in.parquet: row 2: " in shell.fail("COPY t FROM 'in.parquet' WITH ERRFILE = 'bad.jsonl'")
    Path("bad.jsonl").write_text(Path("bad.jsonl").read_text().replace("null", "2"))
    shell.run("COPY t FROM 'bad.jsonl'")
    assert shell.rows() == [{"k": 1, "v": "\n\n"}, {"k": 2, "v": "b"}]


def test_zero_length_number_fails_the_export(shell):
    shell.run("CREATE TABLE t (k int PRIMARY KEY, v int); INSERT INTO t (k, v) VALUES (1, blobAsInt(0x))")
    assert "column v: Parquet cannot represent" in shell.fail("COPY t TO 'out.parquet'")
    assert not Path("out.parquet").exists()
    shell.run("COPY t TO 'out.jsonl.gz'; TRUNCATE t; COPY t FROM 'out.jsonl.gz'")
    assert gzip.decompress(Path("out.jsonl.gz").read_bytes()) == b'{"k": 1, "v": ""}\n'
    assert shell.rows(columns="k, intAsBlob(v) AS v") == [{"k": 1, "v": "0x"}]


def test_small_files_that_expand_are_refused(shell):
    shell.run("CREATE TABLE t (k int PRIMARY KEY, flags list<boolean>, texts list<text>, b blob)")
    write({"k": [1], "flags": pa.ListArray.from_arrays([0, 3_000_000], pa.repeat(True, 3_000_000))})
    assert "elements" in shell.fail("COPY t FROM 'in.parquet'")

    texts = pa.DictionaryArray.from_arrays([0] * 10_000, ["x" * 1_000_000])
    write({"k": [1], "texts": pa.ListArray.from_arrays([0, 10_000], texts)}, write_statistics=False)
    assert "the row exceeds" in shell.fail("COPY t FROM 'in.parquet'")

    write({"k": [1], "b": [bytes(257 << 20)]}, compression="zstd", write_statistics=False)
    assert "a page exceeds" in shell.fail("COPY t FROM 'in.parquet'")

    # A schema of 100,000 nested groups, as a list in Thrift's compact protocol.
    footer = b"\x15\x02\x19\xfc\xa0\x8d\x06" + b"\x35\x02\x18\x01g\x15\x02\x00" * 100_000 + b"\x00"
    Path("in.parquet").write_bytes(b"PAR1" + footer + len(footer).to_bytes(4, "little") + b"PAR1")
    assert "too deep" in shell.fail("COPY t FROM 'in.parquet'")


def test_page_checksums_are_verified(shell):
    shell.run("CREATE TABLE t (k text PRIMARY KEY)")
    write({"k": ["intact"]}, compression="none", write_page_checksum=True)
    Path("in.parquet").write_bytes(Path("in.parquet").read_bytes().replace(b"intact", b"broken"))
    assert "checksum" in shell.fail("COPY t FROM 'in.parquet'")


@pytest.mark.parametrize("options", [
    {},
    {"data_page_version": "2.0", "use_dictionary": False, "column_encoding": {
        "k": "DELTA_BINARY_PACKED", "l.list.element": "DELTA_BYTE_ARRAY",
        "m.key_value.key": "DELTA_LENGTH_BYTE_ARRAY", "m.key_value.value": "BYTE_STREAM_SPLIT",
    }},
])
def test_damaged_files_do_not_crash_the_shell(shell, options):
    shell.run("CREATE TABLE t (k int PRIMARY KEY, l list<text>, m map<text, double>)")
    maps = pa.array([[("a", 1.0)], None, [("b", 2.0), ("c", 3.0)]], pa.map_(pa.string(), pa.float64()))
    columns = {"k": [1, 2, 3], "l": [["ab", "ac"], [], None], "m": maps}
    write(columns, compression="none", store_schema=False, write_statistics=False, **options)
    original = Path("in.parquet").read_bytes()
    generator = random.Random(1)
    script = []
    for offset in range(len(original)):
        damage = generator.choice([generator.randbytes(1), b"\0", b"\xfe\xff\xff\xff\x07"])
        Path(f"{offset}.parquet").write_bytes(original[:offset] + damage + original[offset + len(damage):])
        script.append(f"COPY t FROM '{offset}.parquet' WITH NUMPROCESSES = 1")
    result = shell.attempt(";".join([*script, "SELECT key FROM system.local"]), "--continue-on-error")
    assert result.stdout.endswith('{"key": "local"}\n'), result.stderr[-1000:]
    assert "corrupt" in result.stderr and "panicked" not in result.stderr
