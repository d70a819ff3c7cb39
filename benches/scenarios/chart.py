"""Draws chart.svg from a single-node `cassandra` run, in its directory, and a `quorum` run."""

import argparse
import json
import statistics
import sys
import time

from harness.common import ROUNDS, existing_path
from harness.report import format_number
from scenarios import quorum

SYSTEMS = {"cassandra": "Cassandra 5.0", "durable": "Helenus, default (durable)"}
# Title, and the label, workload and metric of each pair of bars. Bars share a panel's scale.
PANELS = {
    "One node: server CPU per request, µs": [
        ("Write", "write", "cpu_us"),
        ("Read", "read", "cpu_us"),
        ("50/50 mix", "mix", "cpu_us"),
        ("Latest 20 rows", "latest", "cpu_us"),
    ],
    "One node: latency during flushes and compactions, ms": [
        ("p99", "flushing", "p99_ms"),
        ("p99.9", "flushing", "p999_ms"),
    ],
}
WIDTH, MARGIN, BAR_LEFT, BAR_WIDTH, BAR_HEIGHT = 760, 20, 130, 470, 16
# The background is opaque, because GitHub's theme can differ from the browser's color scheme.
STYLE = """
svg { font: 13px -apple-system, "Segoe UI", Helvetica, Arial, sans-serif }
text { fill: #1f2328 } path { stroke: #1f2328 } .background { fill: #fff } .note { fill: #59636e }
.cassandra { fill: #afb8c1 } .durable { fill: #54aeff } .title { font-weight: 600 }
@media (prefers-color-scheme: dark) {
  text { fill: #f0f6fc } path { stroke: #f0f6fc } .background { fill: #0d1117 }
  .note { fill: #9198a1 } .cassandra { fill: #656c76 } .durable { fill: #1f6feb }
}
"""


def text(x, y, content, style="label"):
    return f'<text x="{x:.0f}" y="{y}" class="{style}">{content}</text>'


def rectangle(x, y, width, height, style):
    return f'<rect x="{x}" y="{y}" width="{width:.1f}" height="{height}" class="{style}"/>'


def bar(y, system, values, scale):
    median, middle = statistics.median(values), y + BAR_HEIGHT // 2
    low, high = (BAR_LEFT + pick(values) * scale for pick in (min, max))
    return [
        rectangle(BAR_LEFT, y, median * scale, BAR_HEIGHT, system),
        f'<path d="M{low:.1f} {middle - 4}v8m0 -4H{high:.1f}m0 -4v8" fill="none"/>',
        text(high + 6, middle + 5, format_number(median)),
    ]


def select_values(results, system, workload, metric):
    return [
        result[metric] for result in results
        if (result["system"], result["workload"]) == (system, workload)
    ]


def draw_quorum_panel(elements, y, results):
    """Appends the panel for three nodes at `y`, and returns its lower edge."""
    title = "Three nodes, RF 3, QUORUM: CPU per request of all nodes together, µs (lower is better)"
    elements.append(text(MARGIN, y + 22, title, "title"))
    y += 34
    series = {}
    for size in quorum.VALUE_BYTES:
        for function in ("write", "read"):
            label = quorum.label(3, f"{function} {size}")
            values = results.get(label, {}).get(quorum.HELENUS, [])
            if len(values) < ROUNDS:
                sys.exit(f"the results are incomplete: {label}")
            series[f"{function.title()}, {size}"] = values
    scale = BAR_WIDTH / max(max(values) for values in series.values())
    for label, values in series.items():
        elements.append(text(MARGIN, y + BAR_HEIGHT - 3, label))
        elements += bar(y, "durable", values, scale)
        y += BAR_HEIGHT + 8
    return y


def draw(options, results, quorum_results, date):
    elements = []
    y = MARGIN
    for index, (system, title) in enumerate(SYSTEMS.items()):
        x = BAR_LEFT + index * 140
        elements += [rectangle(x, y, 12, 12, system), text(x + 18, y + 11, title)]
    y += 16
    for title, rows in PANELS.items():
        elements.append(text(MARGIN, y + 22, f"{title} (lower is better)", "title"))
        y += 34
        series = [[select_values(results, system, *key) for system in SYSTEMS] for _, *key in rows]
        if any(len(values) < ROUNDS for pair in series for values in pair):
            sys.exit(f"the results are incomplete: {title}")
        scale = BAR_WIDTH / max(max(values) for pair in series for values in pair)
        for (label, *_), pair in zip(rows, series):
            ratio = statistics.median(pair[0]) / statistics.median(pair[1])
            factor = f"{ratio:.1f}× lower" if ratio >= 1 else f"{1 / ratio:.1f}× higher"
            baseline = y + BAR_HEIGHT + 6
            elements.append(text(MARGIN, baseline, label))
            elements.append(text(WIDTH - 100, baseline, factor, "title"))
            for system, values in zip(SYSTEMS, pair):
                elements += bar(y, system, values, scale)
                y += BAR_HEIGHT + 2
            y += 10
    y = draw_quorum_panel(elements, y, quorum_results)
    caption = [
        f"{date}. One node, {options.cores} cores shared with the load generator (latte). Median "
        f"and range of {ROUNDS} alternating rounds.",
        f"{options.rows:,} key-value rows and {options.partitions:,} time series partitions. "
        f"Latency: 50/50 mix at {options.throttled_rate:,} requests/s, half of",
        "Cassandra's maximum. Helenus syncs its commit log before it acknowledges a write; Cassandra",
        "syncs periodically. Three nodes: a separate run, without Cassandra, because three JVMs "
        "starve on so few cores.",
    ]
    for line in caption:
        y += 18
        elements.append(text(MARGIN, y, line, "note"))
    height = y + MARGIN
    return "\n".join([
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}" '
        f'viewBox="0 0 {WIDTH} {height}" role="img">',
        "<title>CPU per request and tail latency of Cassandra and Helenus</title>",
        f"<style>{STYLE}</style>",
        rectangle(0, 0, WIDTH, height, "background"), *elements, "</svg>\n",
    ])


def save(directory, quorum_directory):
    options = argparse.Namespace(**json.loads((directory / "options.json").read_text()))
    results = [*map(json.loads, (directory / "results.jsonl").read_text().splitlines())]
    date = time.strftime("%Y-%m-%d", time.strptime(directory.name[:8], "%Y%m%d"))
    quorum_results = json.loads((quorum_directory / "results.json").read_text())
    image = draw(options, results, quorum_results, date)
    (directory / "chart.svg").write_text(image, encoding="utf-8")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    for name in ("cassandra", "quorum"):
        parser.add_argument(name, type=existing_path, help="that run's directory in target/bench")
    options = parser.parse_args()
    save(options.cassandra, options.quorum)
