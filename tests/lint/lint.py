"""Runs the usual linter of each language on the files of a repository that are not exempt.

`run` installs the linters, and calls this with the root of the repository.
"""

import os
import re
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

HERE = Path(__file__).resolve().parent
SUFFIXES = {
    ".py": "python",
    ".sh": "shell",
    ".bash": "shell",
    ".go": "go",
    ".js": "javascript",
    ".cjs": "javascript",
    ".mjs": "javascript",
}
INTERPRETERS = {b"python": "python", b"bash": "shell", b"sh": "shell", b"node": "javascript"}


def language(path: Path) -> str | None:
    """Returns the language of a file, by its suffix or else by its first line."""
    if path.suffix:
        return SUFFIXES.get(path.suffix)
    with path.open("rb") as file:
        shebang = re.match(rb"#!\S*/(?:env +)?([a-z]+)", file.readline(200))
    return INTERPRETERS.get(shebang[1]) if shebang else None


def new_files() -> list[Path]:
    exempt = set((HERE / "exempt.txt").read_text().splitlines())
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    names = subprocess.check_output(command, text=True).split("\0")
    return [Path(name) for name in names if name not in exempt and Path(name).is_file()]


def passes(*command: str | Path, **environment: str) -> bool:
    return subprocess.run(command, env=os.environ | environment, check=False).returncode == 0


def is_test(path: Path) -> bool:
    """Returns whether a file is a test, or belongs to a suite. The harness and this tool are source."""
    is_tool = path.is_relative_to("tests/harness") or path.is_relative_to("tests/lint")
    return path.name.startswith("test_") or ("tests" in path.parts and not is_tool)


def lint_python(paths: list[Path]) -> bool:
    is_clean = passes("ruff", "check", "--no-cache", *paths)
    sources = [path for path in paths if not is_test(path)]
    if not sources:
        return is_clean
    # The exempt modules that they import have no annotations.
    lenient = ["--allow-untyped-calls", "--follow-imports=silent"]
    layout = ["--explicit-package-bases", "--scripts-are-modules", "--cache-dir=/dev/null"]
    mypy = ["mypy", "--strict", *lenient, *layout]
    return passes(*mypy, *sources, MYPYPATH="benches:tests/harness") and is_clean


def lint_shell(paths: list[Path]) -> bool:
    return passes("shellcheck", "--external-sources", *paths)


def lint_javascript(paths: list[Path]) -> bool:
    return passes("eslint", "--config", HERE / "eslint.config.cjs", "--max-warnings=0", *paths)


def lint_go(paths: list[Path]) -> bool:
    """Vets the package of each file, or a file alone if it is in no module."""
    is_clean = True
    for path in paths:
        is_in_module = any((parent / "go.mod").exists() for parent in path.parents)
        command = ["go", "vet", "." if is_in_module else path.name]
        result = subprocess.run(command, cwd=path.parent, capture_output=True, text=True, check=False)
        named = set(re.findall(r"([\w.-]+\.go):\d+", result.stderr))
        # A failure that names no file, such as a missing module, has vetted nothing.
        if result.returncode != 0 and (path.name in named or not named):
            print(f"{path}:\n{result.stderr}")
            is_clean = False
    return is_clean


LINTERS: dict[str, Callable[[list[Path]], bool]] = {
    "python": lint_python,
    "shell": lint_shell,
    "go": lint_go,
    "javascript": lint_javascript,
}


def main() -> int:
    os.chdir(sys.argv[1])
    files = {path: language(path) for path in new_files()}
    failed = []
    for name, lint in LINTERS.items():
        paths = [path for path, found in files.items() if found == name]
        if paths and not lint(paths):
            failed.append(name)
    if failed:
        print(f"lint failed: {', '.join(failed)}")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
