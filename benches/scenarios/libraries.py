"""Compares embedded Helenus with SQLite and redb. benches/libraries/src/lib.rs has the workload.

Prints the median and the range of each measurement. Lower is better in every row.
"""

import argparse
import os
import statistics
import subprocess
import tempfile
from collections import defaultdict
from pathlib import Path

PACKAGE = Path(__file__).resolve().parent.parent / "libraries"
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", PACKAGE / "target")).resolve()
DATABASES = ["Helenus", "SQLite", "redb"]


def measure(database, parent):
    binary = TARGET / "release" / f"with-{database.lower()}"
    with tempfile.TemporaryDirectory(dir=parent) as directory:
        output = subprocess.check_output([binary, directory], encoding="utf-8")
    results = dict(line.split("\t") for line in output.splitlines())
    results["Stripped binary, KiB"] = binary.stat().st_size / 1024
    return results


def summarize(values):
    median, low, high = (
        f"{value:,.0f}" if value >= 100 else f"{value:.3g}"
        for value in (statistics.median(values), min(values), max(values))
    )
    return median if low == high else f"{median} ({low} to {high})"


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5, help="rounds after the warm-up")
    parser.add_argument("--dir", default=TARGET, help="a directory on the disk to measure")
    args = parser.parse_args()
    subprocess.run(["cargo", "build", "--release", "--target-dir", TARGET], cwd=PACKAGE, check=True)

    for database in DATABASES:
        measure(database, args.dir)
    samples = defaultdict(lambda: defaultdict(list))
    for number in range(args.rounds):
        first = number % len(DATABASES)
        for database in DATABASES[first:] + DATABASES[:first]:
            for name, value in measure(database, args.dir).items():
                samples[name][database].append(float(value))

    print(f"| | {' | '.join(DATABASES)} |")
    print("| --- |" + " ---: |" * len(DATABASES))
    for name, values in samples.items():
        cells = [summarize(values[database]) for database in DATABASES]
        print(f"| {name} | {' | '.join(cells)} |")
