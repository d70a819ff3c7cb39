"""Rewrites a snapshot of Cassandra 3.11 in ScyllaDB's layout; see docs/format/cassandra.md.

It compresses with the C libraries that ScyllaDB uses. As a program, it rewrites one directory, with
dictionaries that are small enough for crates/maintenance/import/fixtures/scylla:

    scylla_files.py DIRECTORY
"""

import ctypes
import gzip
import io
import json
import pathlib
import re
import struct
import sys
import zlib

import lz4.block
import snappy

CHUNK_BYTES = 4096
DECOMPRESS = {b"LZ4": lz4.block.decompress, b"Snappy": snappy.decompress, b"Deflate": zlib.decompress}
OPTIONS = """bloom_filter_fp_chance = 0.01
    AND caching = {'keys': 'ALL', 'rows_per_partition': 'ALL'}
    AND compaction = {'class': 'IncrementalCompactionStrategy'}
    AND compression = {'sstable_compression': 'LZ4WithDictsCompressor'}
    AND speculative_retry = '99.0PERCENTILE'
    AND tombstone_gc = {'mode': 'repair', 'propagation_delay_in_seconds': '3600'};"""


def read(file, form):
    return struct.unpack(form, file.read(struct.calcsize(form)))[0]


def read_vint(file):
    first = read(file, "B")
    extra_bytes = 8 - (first ^ 0xFF).bit_length()
    return int.from_bytes(bytes([first & 0xFF >> extra_bytes]) + file.read(extra_bytes), "big")


def prefixed(form, value):
    return struct.pack(form, len(value)) + value


def decompress(data, compression_info):
    info = io.BytesIO(compression_info)
    codec = DECOMPRESS[info.read(read(info, ">H")).removesuffix(b"Compressor")]
    for _ in range(2 * read(info, ">I")):
        info.read(read(info, ">H"))
    info.read(12)
    offsets = [read(info, ">Q") for _ in range(read(info, ">I"))] + [len(data)]
    return b"".join(codec(data[start:end - 4]) for start, end in zip(offsets, offsets[1:]))


def compress_lz4(chunk, dictionary):
    return lz4.block.compress(chunk, dict=dictionary)


def compress_zstd(chunk, dictionary):
    zstd = ctypes.CDLL("libzstd.so.1")
    zstd.ZSTD_createCCtx.restype = ctypes.c_void_p
    context = ctypes.c_void_p(zstd.ZSTD_createCCtx())
    out = ctypes.create_string_buffer(2 * CHUNK_BYTES)
    buffers = [part for buffer in (out, chunk, dictionary) for part in (buffer, ctypes.c_size_t(len(buffer)))]
    length = zstd.ZSTD_compress_usingDict(context, *buffers, 3)
    zstd.ZSTD_freeCCtx(context)
    assert length > 0
    return out.raw[:length]


def compress(data, codec, dictionary, part_bytes):
    """Returns Data.db and CompressionInfo.db."""
    stored = b""
    offsets = []
    for start in range(0, len(data), CHUNK_BYTES):
        chunk = {"LZ4": compress_lz4, "Zstd": compress_zstd}[codec](data[start:start + CHUNK_BYTES], dictionary)
        offsets.append(len(stored))
        stored += chunk + struct.pack(">I", zlib.crc32(chunk))
    options = {b"crc_check_chance": b"1.0"}
    for number, start in enumerate(range(0, len(dictionary), part_bytes)):
        options[b".dictionary.%08d" % number] = dictionary[start:start + part_bytes]
    info = prefixed(">H", f"{codec}WithDictsCompressor".encode()) + struct.pack(">I", len(options))
    for name, value in reversed(options.items()):
        info += prefixed(">H", name) + prefixed(">H", value)
    return stored, info + struct.pack(f">IQI{len(offsets)}Q", CHUNK_BYTES, len(data), len(offsets), *offsets)


def reorder(statistics):
    """Reverses the table of contents, and orders the header's columns by name alone."""
    file = io.BytesIO(statistics)
    result = bytearray(statistics)
    contents = [file.read(8) for _ in range(read(file, ">I"))]
    result[4:file.tell()] = b"".join(reversed(contents))
    file.seek(int.from_bytes(contents[-1][4:], "big"))
    for _ in ("timestamp", "deletion time", "TTL"):
        read_vint(file)
    file.read(read_vint(file))
    for _ in range(read_vint(file)):
        file.read(read_vint(file))
    for _ in ("static", "regular"):
        count = read_vint(file)
        first = file.tell()
        columns = {}
        for _ in range(count):
            start = file.tell()
            name = file.read(read_vint(file))
            file.read(read_vint(file))
            columns[name] = statistics[start:file.tell()]
        result[first:file.tell()] = b"".join(columns[name] for name in sorted(columns))
    return bytes(result)


def scylla_db(data, compression_info, statistics):
    digests = struct.pack(">7I", 3, 1, zlib.crc32(compression_info), 2, zlib.crc32(data), 8, zlib.crc32(statistics))
    sections = {2: struct.pack(">Q", 0x7F), 6: prefixed(">I", b"memtable"), 12: digests}
    file = struct.pack(">I", len(sections))
    for tag, section in sections.items():
        file += struct.pack(">I", tag) + prefixed(">I", section)
    return file + struct.pack(">I", zlib.crc32(file))


def rewrite_schema(directory):
    """Omits the types, and moves each index to a directory of its own."""
    script = (directory / "schema.cql").read_text().replace(" IF NOT EXISTS", "")
    for index in re.finditer(r"CREATE INDEX (\w+) .*", script):
        other = directory.parents[2] / f"{index[1]}_index-{'1' * 32}" / "snapshots" / directory.name
        other.mkdir(parents=True)
        (other / "schema.cql").write_text(index[0])
    script = re.sub(r"CREATE (TYPE|INDEX) .*\n?", "", script)
    (directory / "schema.cql").write_text(re.sub(r"bloom_filter_fp_chance[^;]*;", OPTIONS, script))


def omit_drops(directory):
    """Removes the id and the dropped columns from schema.cql, and returns the times of the drops."""
    script = (directory / "schema.cql").read_text()
    drops = {name: int(time) for name, time in re.findall(r"DROP (\w+) USING TIMESTAMP (\d+)", script)}
    for name in drops.keys() - re.findall(r" ADD (\w+)", script):
        script = re.sub(rf",\s+{name} [\w<>]+", "", script)
    (directory / "schema.cql").write_text(re.sub(r"ID = \S+\s+AND |ALTER TABLE .*", "", script))
    return drops


def rewrite(directory, dictionary_bytes=110 << 10, part_bytes=65_534):
    """The SSTables alternate between `ms` with LZ4 and `mt` with Zstd."""
    entries = []
    for number, path in enumerate(sorted(directory.glob("*-Data.db"))):
        old = {}
        for component in list(directory.glob(path.name.replace("Data.db", "*"))):
            old[component.name.rsplit("-", 1)[1]] = component.read_bytes()
            component.unlink()
        data = old["Data.db"]
        if "CompressionInfo.db" in old:
            data = decompress(data, old["CompressionInfo.db"])
        version, codec = (("ms", "LZ4"), ("mt", "Zstd"))[number % 2]
        dictionary = (data * (dictionary_bytes // len(data) + 1))[:dictionary_bytes]
        data, info = compress(data, codec, dictionary, part_bytes)
        statistics = reorder(old["Statistics.db"])
        name = f"{version}-3h2a_0k1x_{number:018}-big"
        for component, contents in {
            "Data.db": data,
            "CompressionInfo.db": info,
            "Statistics.db": statistics,
            "Digest.crc32": b"%d" % zlib.crc32(data),
            "Scylla.db": scylla_db(data, info, statistics),
        }.items():
            (directory / f"{name}-{component}").write_bytes(contents)
        entries.append({"toc_name": f"{name}-TOC.txt", "data_size": len(data)})
    manifest = {"manifest": {"version": "1.0", "scope": "node"}, "sstables": entries}
    (directory / "manifest.json").write_text(json.dumps(manifest))
    rewrite_schema(directory)


def upload(snapshots, root, tag):
    """Adds rewritten snapshot directories to ScyllaDB Manager's `root`, as one node's backup."""
    node, task = "cluster/c/dc/dc1/node/n", f"task_t_tag_{tag}"
    index, schema = [], []
    for snapshot in snapshots:
        keyspace, (table, version) = snapshot.parents[2].name, snapshot.parents[1].name.split("-")
        directory = root / "sst" / node / "keyspace" / keyspace / "table" / table / version
        directory.mkdir(parents=True, exist_ok=True)
        files = list(snapshot.glob("*-big-*"))
        for path in files:
            if (directory / path.name).exists():
                (directory / path.name).rename(directory / f"{path.name}.{tag}")
            (directory / path.name).write_bytes(path.read_bytes())
        names, size = [path.name for path in files], sum(path.stat().st_size for path in files)
        index.append(dict(keyspace=keyspace, table=table, version=version, files=names, size=size))
        script = (snapshot / "schema.cql").read_text()
        kind = "index" if script.startswith("CREATE INDEX") else "table"
        name = table.removesuffix("_index")
        schema.append(dict(keyspace=keyspace, type=kind, name=name, cql_stmt=script))
    schema_path = f"schema/cluster/c/{task}_schema_with_internals.json.gz"
    manifest = {"version": "v2", "index": index, "schema": f"backup/{schema_path}"}
    for path, value in {schema_path: schema, f"meta/{node}/{task}_manifest.json.gz": manifest}.items():
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).write_bytes(gzip.compress(json.dumps(value).encode()))


if __name__ == "__main__":
    rewrite(pathlib.Path(sys.argv[1]), dictionary_bytes=200, part_bytes=80)
