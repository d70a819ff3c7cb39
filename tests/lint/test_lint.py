"""Each linter rejects a faulty new file, and leaves an exempt one alone."""

import subprocess
import sys
from pathlib import Path

import pytest

HERE = Path(__file__).parent
UNUSED_IMPORT = "import os\n"
WRONG_TYPE = 'COUNT: int = "one"\n'
WRONG_FORMAT = 'package main\n\nimport "fmt"\n\nfunc main() { fmt.Printf("%d", "one") }\n'


def lint(root, name, text):
    subprocess.run(["git", "init", "--quiet", root], check=True)
    (root / name).parent.mkdir(parents=True, exist_ok=True)
    (root / name).write_text(text)
    command = [sys.executable, HERE / "lint.py", root]
    return subprocess.run(command, capture_output=True, text=True, check=False)


@pytest.mark.parametrize(
    ("name", "text", "finding"),
    [
        ("tests/test_new.py", UNUSED_IMPORT, "F401"),
        ("benches/new.py", WRONG_TYPE, "[assignment]"),
        ("new", "#!/usr/bin/env bash\nrm $1\n", "SC2086"),
        ("new.go", WRONG_FORMAT, "wrong type"),
        ("crates/server/admin/assets/new.js", "export const name = process.title;\n", "no-undef"),
    ],
)
def test_faulty_new_file_fails(tmp_path, name, text, finding):
    result = lint(tmp_path, name, text)
    assert result.returncode == 1
    assert finding in result.stdout


@pytest.mark.parametrize(
    ("name", "text"), [("tests/harness/launcher.py", UNUSED_IMPORT), ("tests/test_new.py", WRONG_TYPE)]
)
def test_exempt_file_and_types_of_a_test_are_not_checked(tmp_path, name, text):
    assert lint(tmp_path, name, text).returncode == 0


def test_every_exempt_file_exists():
    names = (HERE / "exempt.txt").read_text().splitlines()[1:]
    assert [name for name in names if not (HERE / "../.." / name).is_file()] == []
