"""`helenus import` of Cassandra's snapshots. The Python driver compares the rows."""

import contextlib
import json
import os
import pathlib
import shutil
import statistics
import subprocess
import tarfile
import time

import dataset
import pytest
import scylla_files
from cassandra import ConsistencyLevel
from conftest import BINARY, ROWS, SOURCE, connect, run_cassandra
from dataset import KEYSPACE, TAG
from launcher import CASSANDRA, Cluster, Subnet
from test_migration import EVERY_TYPE, REPLICATION, assert_same, with_write_times

# Recorded with dataset.py, from the versions and formats that the suite does not run. Cassandra
# 6 had `flush_compression: table`, without which only compactions use a dictionary.
SNAPSHOTS = sorted((pathlib.Path(__file__).parent / "snapshots").glob("*.tar.xz"))
BULK_ROWS = int(os.environ.get("IMPORT_ROWS", ROWS // 20))

extended = pytest.mark.skipif(ROWS < 100_000, reason="needs --extended")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with contextlib.closing(Cluster(BINARY, tmp_path_factory.mktemp("import"), count=4)) as cluster:
        cluster.start()
        cluster.wait_until_all_up()
        yield cluster


@pytest.fixture
def node(cluster):
    """The node that imports."""
    return cluster.members[0]


@pytest.fixture
def session(cluster):
    with connect(cluster.addresses[1]) as session:
        yield session
        session.execute(f"DROP KEYSPACE IF EXISTS {KEYSPACE}")


def import_arguments(*directories, factor=2):
    return ["import", *directories, "--snapshot", TAG, "--replication-factor", str(factor)]


def extract(archive, directory):
    """Extracts a recorded snapshot, and returns the rows that Cassandra read from it."""
    with tarfile.open(archive) as files:
        for member in files:
            path = directory / member.name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(files.extractfile(member).read())
    return json.loads((directory / "expected.json").read_text())


def nodetool(*directories):
    """Returns a function that runs a nodetool command on the nodes in `directories`."""

    def run(*arguments):
        processes = [subprocess.Popen([CASSANDRA, "nodetool", path, *arguments]) for path in directories]
        assert [process.wait() for process in processes] == [0] * len(directories)

    return run


@pytest.mark.parametrize("archive", SNAPSHOTS, ids=lambda path: path.name)
def test_recorded_snapshot(node, session, archive, tmp_path):
    expected = extract(archive, tmp_path)
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / KEYSPACE).symlink_to(tmp_path / KEYSPACE)
    output = node.command(*import_arguments(tmp_path / "data"))
    has_dictionary = archive.name.startswith("cassandra-6")
    assert f"into {10 if has_dictionary else 9} tables" in output
    warned = {line.split()[1] for line in output.splitlines() if line.startswith("Warning")}
    assert warned == ({f"{KEYSPACE}.trained:"} if has_dictionary else set())
    dataset.assert_matches(session, expected)
    assert not (node.data_dir / "snapshots" / "cassandra-import").exists()


@pytest.mark.parametrize("dictionary_bytes", [110 << 10, pytest.param(0, marks=extended)])
def test_snapshot_in_the_layout_of_scylladb(node, session, dictionary_bytes, tmp_path):
    expected = extract(SNAPSHOTS[0], tmp_path)
    for directory in list(tmp_path.glob(f"*/*/snapshots/{TAG}")):
        scylla_files.rewrite(directory, dictionary_bytes)
    assert {path.name[:2] for path in tmp_path.rglob("*-Data.db")} == {"ms", "mt"}
    output = node.command(*import_arguments(tmp_path))
    assert "into 9 tables" in output and "Scylla.db" not in output
    dataset.assert_matches(session, expected)
    indexes = session.execute(f"SELECT index_name FROM system_schema.indexes WHERE keyspace_name = '{KEYSPACE}'")
    assert [name for (name,) in indexes] == ["by_smallint"]


def test_one_backup_of_scylladb_manager(node, session, tmp_path):
    expected = extract(SNAPSHOTS[0], tmp_path / "source")
    pattern, backup = f"source/*/*/snapshots/{TAG}", tmp_path / "bucket" / "backup"
    for directory in list(tmp_path.glob(pattern)):
        scylla_files.rewrite(directory, 200)
    tags = [f"sm_2026010{day}000000UTC" for day in (1, 2)]
    scylla_files.upload(tmp_path.glob(pattern), backup, tags[0])
    for path in tmp_path.glob(f"{pattern}/*-big-*"):
        path.write_bytes(b"a later SSTable of the same name")
    scylla_files.upload(tmp_path.glob(pattern), backup, tags[1])

    def error(*arguments):
        return node.try_command("import", *arguments, "--replication-factor", "2").stderr

    assert f"pass --snapshot with one of: {', '.join(tags)}" in error(backup.parent)
    (table,) = backup.glob("sst/**/table/altered/*")
    assert "several backups here" in error(table, "--as", "other.altered")
    # Neither a link nor `..` hides the layout, even if no file name shows it.
    scylla_files.upload(tmp_path.glob(pattern), tmp_path / "single", tags[0])
    (single,) = tmp_path.glob("single/sst/**/table/altered/*")
    (tmp_path / "link").symlink_to(single)
    assert "mixes the files" in error(tmp_path / "link", "--as", "other.altered")
    assert "has no table in" in error(single / ".." / single.name, "--as", "other.altered")
    data = next(single.glob("*-Data.db"))
    data.symlink_to(data.rename(tmp_path / "secret"))
    assert "symbolic link" in error(single)

    output = node.command("import", backup.parent, "--snapshot", tags[0], "--replication-factor", "2")
    assert "into 9 tables" in output
    dataset.assert_matches(session, expected)
    indexes = session.execute(f"SELECT index_name FROM system_schema.indexes WHERE keyspace_name = '{KEYSPACE}'")
    assert [name for (name,) in indexes] == ["by_smallint"]


def test_drops_that_scylladb_omits_come_from_its_system_table(
    source, source_directory, node, session, tmp_path, tmp_path_factory,
):
    expected = extract(SNAPSHOTS[0], tmp_path)
    (altered,) = tmp_path.glob(f"*/altered-*/snapshots/{TAG}")
    scylla_files.rewrite(altered)
    drops = scylla_files.omit_drops(altered)
    assert drops.keys() == {"again", "gone", "gone_set"}
    assert "nodetool snapshot -t TAG system_schema" in node.try_command(*import_arguments(tmp_path)).stderr

    # Cassandra writes a table that has the columns and the unit of ScyllaDB's.
    source.execute(f"CREATE KEYSPACE records {REPLICATION}")
    source.execute("""CREATE TABLE records.drops (keyspace_name text, table_name text, column_name text,
        dropped_time timestamp, type text, PRIMARY KEY (keyspace_name, table_name, column_name))""")
    for column, micros in drops.items():
        source.execute(f"""INSERT INTO records.drops (keyspace_name, table_name, column_name, dropped_time, type)
            VALUES ('{KEYSPACE}', 'altered', '{column}', {micros}, 'int')""")
    nodetool(source_directory)("snapshot", "-t", "drops", "records")
    (snapshot,) = source_directory.glob("data/records/*/snapshots/drops")
    system_table = tmp_path / "system_schema" / "dropped_columns-5e7583b5f3f43af19a39b7e1d6f5f11f"
    shutil.copytree(snapshot, system_table / "snapshots" / TAG)
    source.execute("DROP KEYSPACE records")

    # Outside their snapshot's directory, nothing ties the table's files to these drops.
    flat = tmp_path_factory.mktemp("flat")
    shutil.copytree(altered, flat / KEYSPACE / altered.parents[1].name)
    shutil.copytree(system_table.parent, flat / "system_schema")
    rejected = node.try_command("import", flat, "--replication-factor", "1")
    assert "must still be in snapshots/TAG" in rejected.stderr, rejected.stdout

    # The second import meets the table that the first has created.
    for _ in range(2):
        output = node.command(*import_arguments(tmp_path))
        (warning,) = [line for line in output.splitlines() if "dropped" in line]
        assert f"dropped column again of {KEYSPACE}.altered at timestamp {drops['again']}" in warning
        dataset.assert_matches(session, expected)


def test_snapshot_of_a_running_cassandra_can_be_imported_twice(source, source_directory, node, session):
    with connect(SOURCE) as writer:
        dataset.populate(writer, nodetool(source_directory))
    expected = dataset.read_all(source)
    for _ in range(2):
        assert "Warning" not in node.command(*import_arguments(source_directory / "data"))
        dataset.assert_matches(session, expected)

    # A table's own directory has no schema.cql, so its table must exist.
    (live,) = (source_directory / "data" / KEYSPACE).glob("counters-*")
    session.execute(f"""CREATE TABLE {KEYSPACE}.copy
        (k int, c int, y counter, x counter, s counter static, PRIMARY KEY (k, c))""")
    node.command("import", live, "--as", f"{KEYSPACE}.copy")
    mismatch = node.try_command("import", live / "snapshots" / TAG, "--as", f"{KEYSPACE}.wide")
    assert "does not match its schema.cql: it has no column s" in mismatch.stderr
    session.default_consistency_level = ConsistencyLevel.ALL
    for table, client in (("counters", source), ("copy", session)):
        client.execute(f"UPDATE {KEYSPACE}.{table} SET x = x + 100 WHERE k = 4 AND c = 0")
        client.execute(f"DELETE FROM {KEYSPACE}.{table} WHERE k = 4 AND c = 1")
    assert list(session.execute(f"SELECT * FROM {KEYSPACE}.copy")) == list(
        source.execute(f"SELECT * FROM {KEYSPACE}.counters"))
    source.execute(f"DROP KEYSPACE {KEYSPACE}")


def test_bad_sstables_load_nothing_and_the_import_resumes_after_a_crash(cluster, node, session, tmp_path):
    expected = extract(SNAPSHOTS[-1], tmp_path)
    corrupt, *_, truncated = sorted(tmp_path.rglob("*-Data.db"))
    originals = {path: path.read_bytes() for path in (corrupt, truncated)}
    corrupt.write_bytes(originals[corrupt][:20] + b"rot" + originals[corrupt][23:])
    truncated.write_bytes(originals[truncated][:65536])
    result = node.try_command(*import_arguments(tmp_path))
    assert result.returncode == 1
    for path in originals:
        assert f"{path} is corrupt or truncated" in result.stderr
    assert not session.execute(f"SELECT * FROM system_schema.keyspaces WHERE keyspace_name = '{KEYSPACE}'").one()
    assert "cassandra-import" in node.command("listsnapshots")

    node.kill()
    node.start()
    node.wait()
    cluster.wait_until_all_up()
    for path, contents in originals.items():
        path.write_bytes(contents)
    intact = len(list(tmp_path.rglob("*-Data.db"))) - len(originals)
    assert f"Reused the conversion of {intact} SSTables" in node.command(*import_arguments(tmp_path))
    dataset.assert_matches(session, expected)


@pytest.fixture(scope="module")
def three_nodes(tmp_path_factory):
    """Yields the directories of a Cassandra cluster that writes both formats, and its first address."""
    subnet = Subnet()
    directories = [tmp_path_factory.mktemp("cassandra") for _ in range(3)]
    with contextlib.ExitStack() as stack:
        for number, (directory, selected) in enumerate(zip(directories, ("bti", "big", "bti")), 1):
            settings = [f"sstable: {{selected_format: {selected}}}", "auto_bootstrap: false"]
            addresses = [subnet.address(number), subnet.address(1)]
            stack.enter_context(run_cassandra(directory, *addresses, *settings, is_small=False))
        yield directories, subnet.address(1)


@extended
def test_three_nodes_import_into_four(three_nodes, node, session):
    directories, address = three_nodes
    with connect(address) as source:
        source.default_consistency_level = ConsistencyLevel.ALL
        dataset.populate(source, nodetool(*directories), replication_factor=2)
        expected = dataset.read_all(source)
    formats = {path.name[:2] for directory in directories for path in directory.rglob(f"{TAG}/*-Data.db")}
    assert formats == {"da", "oa"}
    node.command(*import_arguments(*(directory / "data" / KEYSPACE for directory in directories), factor=3))
    dataset.assert_matches(session, expected)


@extended
def test_import_is_three_times_as_fast_as_migrate(three_nodes, cluster, node, session, tmp_path):
    """Both clusters have three replicas, so the import reads every row three times."""
    directories, address = three_nodes
    columns = ", ".join(f"{name} {kind}" for name, (kind, _) in EVERY_TYPE.items())
    fields = ", ".join(f'"{name}": {value}' for name, (_, value) in EVERY_TYPE.items())
    with (tmp_path / "rows.jsonl").open("w") as out:
        for n in range(BULK_ROWS):
            out.write(f'{{"k": {n}, {fields.format(n=n, small=n % 100, odd=("false", "true")[n % 2])}}}\n')
    script = f"""
        CREATE KEYSPACE timed WITH replication = {{'class': 'SimpleStrategy', 'replication_factor': 3}};
        CREATE TYPE timed.point (x int, label text);
        CREATE TABLE timed.every_type (k int PRIMARY KEY, {columns});
        CONSISTENCY ALL;
        COPY timed.every_type (k, {', '.join(EVERY_TYPE)}) FROM 'rows.jsonl'"""
    subprocess.run([BINARY, "shell", address, "-e", script], cwd=tmp_path, check=True)
    nodetool(*directories)("snapshot", "-t", "timed", "timed")

    paths = [directory / "data" / "timed" for directory in directories]
    import_times = []
    migrate_times = []
    for run in range(3):
        for keyspace in ("loaded", "timed"):
            session.execute(f"DROP KEYSPACE IF EXISTS {keyspace}")
        # `helenus migrate` would resume from the progress file of the previous run.
        directory = tmp_path / f"run-{run}"
        directory.mkdir()
        started = time.monotonic()
        node.command("import", *paths, "--snapshot", "timed", "--as", "loaded", "--replication-factor", "3")
        import_times.append(time.monotonic() - started)
        started = time.monotonic()
        subprocess.run([BINARY, "migrate", "--from", address, "--to", node.address, "timed"], cwd=directory, check=True)
        migrate_times.append(time.monotonic() - started)
    for name, times in (("import", import_times), ("migrate", migrate_times)):
        print(f"{name} of {BULK_ROWS} rows: {statistics.median(times):.1f} s ({min(times):.1f} to {max(times):.1f})")

    session.set_keyspace("loaded")
    assert session.execute("SELECT count(*) FROM every_type").one()[0] == BULK_ROWS
    with connect(address) as source:
        source.set_keyspace("timed")
        assert_same(source, session, f"SELECT k, {with_write_times(EVERY_TYPE)} FROM every_type LIMIT 300")
    assert statistics.median(migrate_times) >= 3 * statistics.median(import_times)
