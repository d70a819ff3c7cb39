"""Runs the examples of the pages for application developers, and compares their output."""

import pytest
from examples import DOCS, ROOT, Reader, extract, matches, output_block

REFERENCE = sorted(f"cql/{page.name}" for page in DOCS.glob("cql/*.md") if page.stem != "README")
SLOW_LANGUAGES = ["Java", "Go", "Node.js", "Rust"]


@pytest.fixture
def check_page(request, tmp_path):
    """Returns a function that follows a page, or only its introduction and one section."""
    update = request.config.getoption("--update")
    reader = Reader(tmp_path, installs_packages=request.config.getoption("--extended"))

    def check(name, section=None):
        page = DOCS / name
        text = page.read_text()
        examples = extract(text)
        if section:
            examples = [example for example in examples if example.section in (None, section)]
        assert examples, f"docs/{name} has no examples"

        differences = []
        for example in examples:
            actual = reader.follow(example)
            is_compared = example.language == "cql" or example.output is not None
            if is_compared and not matches(example.output or "", actual):
                differences.append((example, actual))

        if update:
            for example, actual in reversed(differences):
                start, end = example.output_span
                text = text[:start] + output_block(actual) + text[end:]
            if differences:
                page.write_text(text)
            return
        report = ""
        for example, actual in differences:
            report += f"docs/{name}:{example.line}:\n{example.code}\n"
            report += f"shows:\n{example.output or ''}\nbut prints:\n{actual}\n"
        if report:
            pytest.fail(f"{report}If the change is intended, run with --update.", pytrace=False)

    yield check
    reader.stop()


@pytest.mark.parametrize(
    "page",
    [
        "tutorial.md", "from-sql.md", "data-modelling.md", "transactions.md", "service-levels.md",
        *REFERENCE,
    ],
)
def test_page(check_page, page):
    check_page(page)


@pytest.mark.parametrize(
    "language",
    ["Python", *(pytest.param(name, marks=pytest.mark.extended) for name in SLOW_LANGUAGES)],
)
def test_connection_example(check_page, language):
    check_page("connect.md", language)


def test_every_connection_example_is_run():
    examples = extract((DOCS / "connect.md").read_text())
    assert {example.section for example in examples} == {None, "Python", *SLOW_LANGUAGES}


@pytest.mark.parametrize(
    ("page", "manifest", "declaration", "tested_declaration"),
    [
        ("tutorial.md", "tests/clients/requirements.txt", "cassandra-driver==", None),
        ("connect.md", "tests/clients/requirements.txt", "cassandra-driver==", None),
        ("connect.md", "tests/clients/drivers/java/pom.xml", "core</artifactId> <version>", None),
        ("connect.md", "tests/clients/drivers/go/go.mod", "cassandra-gocql-driver/v2 v", None),
        ("connect.md", "tests/clients/drivers/node/package.json", '"cassandra-driver": "', None),
        ("connect.md", "Cargo.toml", 'scylla = "', 'scylla = { version = "'),
    ],
)
def test_driver_version_is_the_tested_one(page, manifest, declaration, tested_declaration):
    def version(path, prefix):
        rest = " ".join(path.read_text().split()).split(prefix)[1]
        return rest.removesuffix(rest.lstrip("0123456789."))

    tested = version(ROOT / manifest, tested_declaration or declaration)
    assert tested
    assert version(DOCS / page, declaration) == tested


def test_comparison_ignores_only_white_space_and_ellipses():
    assert matches("a | b\n… rows)", " a  |  b\n\n(2 rows)\n")
    assert not matches("a | b", "a | b | c")
    assert not matches("a.c", "abc")
    assert not matches("", "InvalidRequest")
