"""Collects measurements and formats them as Markdown tables."""

import json
import math
import statistics
import time

from harness.common import CORES, ROUNDS, progress


def format_number(value):
    """Formats `value` with three significant digits."""
    value = float(f"{value:.3g}")
    return f"{value:,.0f}" if value >= 100 else f"{value:#.3g}"


def format_rounds(values, rounds=ROUNDS):
    if len(values) < rounds:
        return "incomplete" if values else ""
    median, low, high = (format_number(pick(values)) for pick in (statistics.median, min, max))
    return f"{median} ({low}–{high})"


def markdown_table(rows):
    rows = [rows[0], ["---"] * len(rows[0]), *rows[1:]]
    return "".join(f"| {' | '.join(row)} |\n" for row in rows)


def target_table(targets, rounds):
    """Each target is a name, a dividend, a divisor, "at most" or "at least", and a bound."""
    rows = [["Helenus, from the medians", "Result", "Target", "Status"]]
    for name, dividend, divisor, relation, bound in targets:
        if dividend is None or divisor is None:
            continue
        ratio = dividend / divisor if divisor else math.nan
        is_reached = ratio <= bound if relation == "at most" else ratio >= bound
        status = "met" if is_reached else "missed"
        if not divisor or (is_reached and rounds < ROUNDS):
            status = "unproven"
        rows.append([name, format_number(ratio), f"{relation} {bound:.3g}", status])
    return f"\n{markdown_table(rows)}" if rows[1:] else ""


class Results:
    """Measurements by system and label. They are saved after every round."""

    topology = "all nodes, RF 3"

    def __init__(self, options, caption):
        self.output, self.rounds, self.values = options.output, options.rounds, {}
        self.measured_once = set()
        self.caption = (
            f"{time.strftime('%Y-%m-%d')}, {CORES} cores shared by {self.topology}. "
            f"Median (range) of {options.rounds} rounds.\n{caption}"
        )

    def add(self, column, measurements, once=False):
        if once:
            self.measured_once.update(measurements)
        for label, value in measurements.items():
            progress(f"  {label}: {format_number(value)}")
            self.values.setdefault(label, {}).setdefault(column, []).append(value)
        (self.output / "results.json").write_text(json.dumps(self.values, indent=2))
        (self.output / "table.md").write_text(self.table(), encoding="utf-8")

    def median(self, system, label):
        """Returns `None` until the measurement is complete."""
        values = self.values.get(label, {}).get(system, [])
        expected = 1 if label in self.measured_once else self.rounds
        return statistics.median(values) if len(values) == expected else None

    def targets(self):
        """Yields a name, a dividend, a divisor, "at most" or "at least", and a bound per target."""
        return []

    def target_table(self):
        return target_table(self.targets(), self.rounds)

    def table(self):
        def cell(label, values):
            if values and label in self.measured_once:
                return format_number(values[0])
            return format_rounds(values, self.rounds)

        titles = sorted({title for row in self.values.values() for title in row})
        rows = [["Measurement", *titles]]
        for label, row in self.values.items():
            rows.append([label, *(cell(label, row.get(title, [])) for title in titles)])
        return f"{self.caption}\n\n{markdown_table(rows)}{self.target_table()}"
