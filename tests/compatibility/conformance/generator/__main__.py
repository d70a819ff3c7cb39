"""Prints generated conformance cases. Each case depends only on its module and its seed."""

import argparse
import importlib
import itertools
import random
import sys

# The module for a seed is the entry at the seed's index, modulo the length. The first
# seed of each cycle also has a case of `tombstones`.
MODULES = ["dml", "expressions", "dml", "schemas", "dml", "expressions", "index", "views", "compact"]

parser = argparse.ArgumentParser(prog="tests/compatibility/conformance/run differential", description=__doc__)
parser.add_argument("--seed", type=int, default=random.randrange(10**9), help="seed of the first case (default: random)")
parser.add_argument("--statements", type=int, default=100_000, help="stop after the case that reaches this count")
parser.add_argument("--module", choices=sorted({*MODULES, "cassandra6", "extensions", "lwt", "tombstones", "transactions"}), help="use only this generator")
parser.add_argument("--strict", action="store_true", help="also generate what only Helenus accepts (set by STRICT=1)")
arguments = parser.parse_args()
if arguments.strict:
    MODULES += ["extensions", "cassandra6", "extensions", "lwt"]


def print_case(module, seed):
    """Prints one case and returns its number of statements."""
    lines = "\n".join(importlib.import_module(module).generate(random.Random(seed)))
    print(f"case {module}-{seed}\n{lines}\n")
    return ("\n" + lines).count("\ncql ")


sys.stdout.reconfigure(encoding="utf-8")
statements = 0
for seed in itertools.count(arguments.seed):
    module = arguments.module or MODULES[seed % len(MODULES)]
    statements += print_case(module, seed)
    if not arguments.module and seed % len(MODULES) == 0:
        statements += print_case("tombstones", seed)
    if statements >= arguments.statements:
        break
print(f"generated {statements} statements from seeds {arguments.seed} to {seed}", file=sys.stderr)
