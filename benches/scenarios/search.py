"""Measures the CPU and the quality of filtered vector searches and of text searches."""

import argparse
import collections
import gzip
import itertools
import math
import random
import re
import shutil
import statistics
import subprocess
import sys
import time

from harness import datasets, report, turns
from harness.common import (
    CACHE, MIB, ROUNDS, BenchmarkError, add_binary_option, alternate, existing_path, progress,
    wait_until,
)
from harness.pipeline import first_column, int_value, query, value
from harness.tables import execute, insert_and_flush

LIMIT = 10
DIMENSIONS, TOPICS = 96, 200
SHARES = [0.0001, 0.001, 0.005, 0.01, 0.05, 0.2, 0.5, 1]
TANTIVY = "tantivy==0.27.0"
TEXT_SEARCH = f"SELECT id FROM texts.t ORDER BY BM25(body, ?) LIMIT {LIMIT}"


class Results(report.Results):
    topology = "the nodes and the client"


class Helenus(turns.Helenus):
    def wait_for_indexes(self):
        def is_built():
            files = [*self.data.glob(f"*/{self.sstable_pattern}")]
            indexed = [path for path in files if (path.parent / "index").exists()]
            return all((path.parent / "index" / path.name).exists() for path in indexed)

        wait_until(is_built, "the indexes")


def run_queries(node, cql, requests, seconds):
    """Sends each request at least once. Returns the µs of CPU per request, and the first columns."""
    deadline = time.monotonic() + seconds
    results = {}

    def client(statement):
        for count in itertools.count():
            if count >= len(requests) and time.monotonic() > deadline:
                return
            number = count % len(requests)
            results[number] = first_column((yield statement(requests[number])))

    cpu_before = node.cpu_seconds()
    count = len(execute(node, cql, client, 1).latencies)
    return (node.cpu_seconds() - cpu_before) / count * 1e6, [*results.values()]


def vector_data(options):
    """Returns unit vectors, queries, and two permutations: one random and one by topic."""
    datasets.use_parquet_packages()
    import numpy

    source = numpy.random.default_rng(1)
    if options.embeddings:
        vectors = source.permutation(numpy.load(options.embeddings))[:options.rows + options.queries]
        centers = vectors[-TOPICS:]
    else:
        centers = source.standard_normal((TOPICS, DIMENSIONS), numpy.float32)
        vectors = centers[source.integers(TOPICS, size=options.rows + options.queries)]
        vectors += 0.5 * source.standard_normal(vectors.shape, numpy.float32)
    vectors /= numpy.linalg.norm(vectors, axis=1, keepdims=True)
    queries, vectors = vectors[:options.queries], vectors[options.queries:]
    topics = (vectors @ centers.T).argmax(axis=1)
    ranks = {"unrelated": source.permutation(len(vectors)), "related": topics.argsort().argsort()}
    return vectors, queries, ranks


def load_vectors(node, vectors, ranks, files):
    """Each permutation has a column, and another with the smallest share that includes the row."""
    columns = [*ranks, *(f"{name}_share" for name in ranks)]
    definitions = ", ".join(f"{column} int" for column in [*columns, "plain"])
    query(node.addresses[0], (
        f"CREATE TABLE bench.v (id int PRIMARY KEY, v vector<float, {vectors.shape[1]}>, {definitions}) "
        "WITH compaction = {'class': 'UnifiedCompactionStrategy', 'enabled': 'false'}"
    ), "ONE")
    markers = ", ".join("?" * (len(columns) + 3))
    insert = f"INSERT INTO bench.v (id, v, {', '.join(columns)}, plain) VALUES ({markers})"

    def encode(row):
        numbers = [int(rank[row]) for rank in ranks.values()]
        shares = [sum(number >= share * len(vectors) for share in SHARES) for number in numbers]
        values = map(int_value, [*numbers, *shares, numbers[0]])
        return int_value(row) + value(vectors[row].astype(">f4").tobytes()) + b"".join(values)

    for file in range(files):
        insert_and_flush(node, insert, map(encode, range(file, len(vectors), files)), 64)
    if files == 1:
        node.admin(0, "compact", "bench", "v")
    for column in [*columns, "v"]:
        query(node.addresses[0], f"CREATE INDEX ON bench.v ({column}) USING 'sai'", "ONE")
    node.wait_until_idle()
    node.wait_for_indexes()


def vectors(options, nodes):
    """Searches vectors with filters that pass from 0.01% to all of the rows."""
    data, queries, ranks = vector_data(options)
    results = Results(options, f"{len(data):,} vectors in {options.files} files: µs of CPU, and recall.")
    scores = queries @ data.T
    requests = [value(vector.astype(">f4").tobytes()) for vector in queries]
    cases = {"No filter": ("", ranks["related"] >= 0)}
    for name, rank in ranks.items():
        for number, share in enumerate(SHARES):
            passes = rank < share * len(data)
            cases[f"{share:.2%}, {name}, range"] = f"WHERE {name} < {passes.sum()}", passes
            cases[f"{share:.2%}, {name}, few values"] = f"WHERE {name}_share <= {number}", passes
    for share in (0.001, 0.01, 0.2):
        passes = ranks["unrelated"] < share * len(data)
        cases[f"{share:.2%}, no index"] = f"WHERE plain < {passes.sum()}", passes
    for node in nodes:
        with node.running():
            load_vectors(node, data, ranks, options.files)
    for round_index, node in alternate(nodes, options.rounds + 1):
        with node.running():
            for label, (where, passes) in cases.items():
                if where and node is not nodes[0]:
                    continue
                cql = f"SELECT id FROM bench.v {where} ORDER BY v ANN OF ? LIMIT {LIMIT} ALLOW FILTERING"
                count = 20 if "plain" in where else len(requests)
                cpu, found = run_queries(node, cql, requests[:count], options.seconds)
                rows = passes.nonzero()[0]
                best = [rows[(-row[rows]).argpartition(LIMIT)[:LIMIT]] for row in scores[:count]]
                recall = statistics.mean(len({*a} & {*b}) / LIMIT for a, b in zip(found, best))
                if round_index:
                    results.add(node.title, {label: cpu})
                    results.add(f"{node.title}, recall in ‰", {label: 1000 * recall})
            if node is nodes[0] and round_index:
                scan = "SELECT id, v FROM bench.v WHERE plain < ? ALLOW FILTERING"
                cpu, _ = run_queries(node, scan, [int_value(len(data) // 1000)], options.seconds)
                results.add(node.title, {"A scan with a filter": cpu})
    return results


def read_dictionary():
    """Returns the paragraphs of Debian's GNU Collaborative International Dictionary of English."""
    directory = CACHE / "dict-gcide"
    path = directory / "usr/share/dictd/gcide.dict.dz"
    if not path.exists():
        directory.mkdir(parents=True, exist_ok=True)
        subprocess.check_call("apt-get download dict-gcide && dpkg -x *.deb .", shell=True, cwd=directory)
    paragraphs = gzip.decompress(path.read_bytes()).decode("ascii", "ignore").split("\n\n")
    return [" ".join(words) for paragraph in paragraphs if len(words := paragraph.split()) > 3]


class ExactSearch:
    """BM25 by its definition, with the analyzer `simple`."""

    def __init__(self, texts):
        self.words = [re.findall("[a-z0-9]+", text.lower()) for text in texts]
        self.average_length = statistics.fmean(len(words) for words in self.words if words)
        self.postings = collections.defaultdict(dict)
        for row, words in enumerate(self.words):
            for word, count in collections.Counter(words).items():
                self.postings[word][row] = count

    def scores(self, text):
        words = text.strip('"').split()
        scores = collections.Counter()
        for phrase in [words] if '"' in text else [[word] for word in {*words}]:
            counts = [len(self.postings[word]) for word in phrase]
            weight = sum(math.log(1 + (len(self.words) - n + 0.5) / (n + 0.5)) for n in counts)
            for row, count in self.postings[phrase[0]].items():
                own = self.words[row]
                if len(phrase) > 1:
                    count = sum(own[at:at + len(phrase)] == phrase for at in range(len(own)))
                if count:
                    norm = 1.2 * (0.25 + 0.75 * len(own) / self.average_length)
                    scores[row] += weight * 2.2 * count / (count + norm)
        return scores

    def draw_queries(self, count):
        """Returns queries of each kind. A keyword is in fewer than 2% of the texts."""
        source = random.Random(1)

        def run(length, is_usable):
            while True:
                words = source.choice(self.words)
                start = source.randrange(max(len(words), 1))
                if len(words := words[start:start + length]) == length and all(map(is_usable, words)):
                    return " ".join(words)

        def keywords(length):
            return run(length, lambda word: len(self.postings[word]) < len(self.words) / 50)

        kinds = {
            "One keyword": lambda: keywords(1),
            "Three keywords": lambda: " ".join(keywords(1) for _ in range(3)),
            "Eight words of a text": lambda: run(8, bool),
            "A phrase": lambda: f'"{keywords(2)}"',
        }
        return {kind: [draw() for _ in range(count)] for kind, draw in kinds.items()}


def build_tantivy(texts, directory):
    """Returns a function that searches one segment, with positions and a column of ids."""
    sys.path.insert(0, str(datasets.package_directory(TANTIVY)))
    import tantivy

    schema = tantivy.SchemaBuilder().add_text_field("body")
    schema = schema.add_integer_field("id", indexed=False, fast=True).build()
    directory.mkdir()
    index = tantivy.Index(schema, str(directory))
    writer = index.writer(1 << 30, 1)
    for row, text in enumerate(texts):
        writer.add_document(tantivy.Document(id=row, body=text))
    writer.commit()
    writer.wait_merging_threads()
    index.reload()
    searcher = index.searcher()
    return lambda text: searcher.search(index.parse_query(text, ["body"]), LIMIT, count=False)


def load_texts(node, texts):
    address = node.addresses[0]
    replication = f"{{'class': 'SimpleStrategy', 'replication_factor': {min(node.size, 2)}}}"
    query(address, f"CREATE KEYSPACE texts WITH replication = {replication}", "ONE")
    query(address, "CREATE TABLE texts.t (id int PRIMARY KEY, body text)", "ONE")
    index = "USING 'fulltext_index' WITH OPTIONS = {'analyzer': 'simple'}"
    query(address, f"CREATE CUSTOM INDEX ON texts.t (body) {index}", "ONE")
    rows = (int_value(row) + value(text.encode()) for row, text in enumerate(texts))
    insert_and_flush(node, "INSERT INTO texts.t (id, body) VALUES (?, ?)", rows, 64)
    for member in range(node.size):
        node.admin(member, "flush")
        node.admin(member, "compact", "texts", "t")
    node.wait_for_indexes()


def check_matches(node, queries, expected):
    """Compares the matching rows of queries that have at most a page of them."""
    for text in queries:
        cql = f"SELECT id FROM texts.t WHERE BM25(body, '{text}') > 0"
        if len(expected[text]) < 5000:
            if sorted(first_column(query(node.addresses[-1], cql, "ONE"))) != sorted(expected[text]):
                raise BenchmarkError(f"{node.title} has other rows than an exhaustive search: {cql}")


def agreement(found, scores):
    """Returns the share of the best rows that were found. A tie with the last of them counts."""
    best = scores.most_common(LIMIT)
    return sum(scores[row] >= best[-1][1] * (1 - 1e-6) for row in found) / len(best)


def text(options, nodes):
    """Searches the paragraphs of a dictionary on one node and on five, against tantivy."""
    texts = read_dictionary()[:options.rows]
    exact = ExactSearch(texts)
    kinds = exact.draw_queries(options.queries)
    expected = {text: exact.scores(text) for queries in kinds.values() for text in queries}
    results = Results(options, f"{len(texts):,} texts: µs of CPU, and agreement with exact BM25.")
    directory = options.output / "tantivy"
    search = build_tantivy(texts, directory)
    size = sum(path.stat().st_size for path in directory.iterdir())
    results.add("tantivy", {"Index, MiB": size / MIB}, once=True)
    for node in nodes:
        with node.running():
            load_texts(node, texts)
            check_matches(node, expected, expected)
            progress(f"{node.title}: the matching rows are exact")
    size = sum(path.stat().st_size for path in nodes[0].data.glob("*/engine/tables/*/index/*.sst"))
    results.add(nodes[0].title, {"Index, MiB": size / MIB}, once=True)
    for _, node in alternate(nodes, options.rounds):
        with node.running():
            for kind, queries in kinds.items():
                requests = [value(text.encode()) for text in queries]
                cpu, found = run_queries(node, TEXT_SEARCH, requests, options.seconds)
                shares = [agreement(rows, expected[text]) for rows, text in zip(found, queries)]
                permille = 1000 * statistics.mean(shares)
                results.add(node.title, {kind: cpu, f"{kind}, agreement in ‰": permille})
                if node is not nodes[0]:
                    continue
                keys = [b"".join(map(int_value, (rows * LIMIT)[:LIMIT])) for rows in found]
                read = f"SELECT id, body FROM texts.t WHERE id IN ({', '.join('?' * LIMIT)})"
                results.add("Reading the rows", {kind: run_queries(node, read, keys, options.seconds)[0]})
                start = time.process_time()
                for text in queries * 5:
                    search(text)
                results.add("tantivy", {kind: (time.process_time() - start) / 5 / len(queries) * 1e6})
    shutil.rmtree(directory)
    return results


def vector_nodes(options):
    nodes = [Helenus(options, 232, options.rows, 1)]
    if options.baseline:
        nodes.append(Helenus(options, 233, options.rows, 1, "baseline", "Baseline", binary=options.baseline))
    return nodes


def text_nodes(options):
    sizes = [(234, 1, "One node"), (235, 5, "Five nodes")]
    return [Helenus(options, host, options.rows, size, f"text-{size}", title) for host, size, title in sizes]


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    commands = parser.add_subparsers(required=True)
    parsers = {}
    for measure, create_nodes in ((vectors, vector_nodes), (text, text_nodes)):
        summary = measure.__doc__.replace("%", "%%")
        subparser = commands.add_parser(measure.__name__, help=summary, description=measure.__doc__)
        subparser.set_defaults(
            benchmark=f"search-{measure.__name__}", caches_data=False, system=None,
            steps=(create_nodes, None, measure),
        )
        add_binary_option(subparser)
        for name, default in {"rounds": ROUNDS, "rows": 200_000, "queries": 100, "seconds": 0.3}.items():
            subparser.add_argument(
                f"--{name}", type=type(default), default=default, help="default: %(default)s",
            )
        parsers[measure] = subparser
    add = parsers[vectors].add_argument
    add("--files", type=int, default=1, help="the least number of SSTables")
    add("--embeddings", type=existing_path, metavar="PATH", help="a NumPy array; default: synthetic")
    add("--baseline", type=existing_path, metavar="PATH", help="a build to compare with, unfiltered")
    options = parser.parse_args()
    turns.run_benchmark(options, *options.steps)
