"""Draws the charts of docs/reference/performance.md from the tables of that page, into docs/images.

To publish a new measurement, copy the benchmark's results into its table, and run this.
"""

import argparse
import collections
import html
import re

from harness.common import ROOT, BenchmarkError

PAGE = ROOT / "docs/reference/performance.md"
IMAGES = ROOT / "docs/images"

# `section` is the heading above the table. `columns` and `rows` map the table's titles to the chart's.
Chart = collections.namedtuple("Chart", "title unit section columns rows")
AGAINST_CASSANDRA = {"Helenus, default (durable)": "Helenus", "Cassandra": "Cassandra 5.0"}
CHARTS = {
    "cpu-per-request": Chart(
        "CPU per request on one node", "Microseconds", "CPU per request", AGAINST_CASSANDRA,
        {
            "Write, µs CPU": "Write",
            "Read, µs CPU": "Read",
            "50/50 mix, µs CPU": "Half of each",
            "Latest 20 rows, µs CPU": "Latest 20 rows",
        },
    ),
    "tail-latency": Chart(
        "Latency of the slowest requests", "Milliseconds", "Tail latency", AGAINST_CASSANDRA,
        {
            "Throttled mix, p99 ms": "p99",
            "Throttled mix, p99.9 ms": "p99.9",
            "Throttled mix with flushes, p99 ms": "p99, flushing",
            "Throttled mix with flushes, p99.9 ms": "p99.9, flushing",
        },
    ),
    "bytes-per-row": Chart(
        "Disk space per row", "Bytes", "Bytes per row",
        {"Helenus, default": "Helenus", "Cassandra, default": "Cassandra 5.0", "Parquet": "Parquet"},
        {name: name for name in ("Metrics", "JSON events", "Chat messages", "Key-value rows", "Flights")},
    ),
    "scans": Chart(
        "CPU per row of a scan", "Nanoseconds", "Scans", {"Helenus": "Helenus", "DuckDB": "DuckDB"},
        {"Filtered sum, compacted": "Filtered sum", "`GROUP BY`, compacted": "GROUP BY"},
    ),
    "larger-than-memory": Chart(
        "CPU per read of data larger than memory", "Microseconds", "Data larger than memory",
        {"Helenus": "Helenus", "Cassandra": "Cassandra 5.0"}, {"Local disk, µs CPU": "Random read"},
    ),
}
COLORS = {"Helenus": "#3b82f6", "Cassandra 5.0": "#9ca3af", "Parquet": "#f59e0b", "DuckDB": "#f59e0b"}
# Narrow enough to be legible on a phone.
WIDTH, MARGIN, BAR_LEFT, BAR_WIDTH, BAR_HEIGHT, LEGEND_WIDTH = 480, 16, 130, 285, 18, 130
CELL = re.compile(r"(?P<median>[\d,.]+)(?: \((?P<low>[\d,.]+)–(?P<high>[\d,.]+)\))?")


def read_cell(page, section, row, column):
    """Returns the match of `CELL` for a cell of the first table under the heading `section`."""
    table = re.search(rf"^#+ {re.escape(section)}\n(?:[^|#\n].*\n|\n)*((?:\|.*\n)+)", page, re.M)
    lines = table[1].splitlines() if table else []
    rows = [[cell.strip() for cell in line.strip("|").split("|")] for line in lines]
    for cells in rows:
        if cells[0] == row and column in rows[0]:
            if match := CELL.fullmatch(cells[rows[0].index(column)]):
                return match
    raise BenchmarkError(f"{PAGE.name} has no number for `{row}` of {column} under `{section}`")


def number(cell, part):
    return float((cell[part] or cell["median"]).replace(",", ""))


def text(x, y, content, attributes=""):
    return f'<text x="{x:.0f}" y="{y}"{attributes}>{html.escape(content)}</text>'


def rectangle(x, y, width, height, color):
    return f'<rect x="{x}" y="{y}" width="{width:.1f}" height="{height}" fill="{color}"/>'


def bar(y, color, cell, scale):
    low, high = (BAR_LEFT + number(cell, part) * scale for part in ("low", "high"))
    middle = y + BAR_HEIGHT // 2
    elements = [rectangle(BAR_LEFT, y, number(cell, "median") * scale, BAR_HEIGHT, color)]
    if cell["low"]:
        path = f"M{low:.1f} {middle - 4}v8m0 -4H{high:.1f}m0 -4v8"
        elements.append(f'<path d="{path}" fill="none" stroke="#1f2937"/>')
    elements.append(text(high + 6, middle + 5, cell["median"]))
    return elements


def draw(chart, page):
    groups = {
        label: [read_cell(page, chart.section, row, column) for column in chart.columns]
        for row, label in chart.rows.items()
    }
    cells = [cell for group in groups.values() for cell in group]
    scale = BAR_WIDTH / max(number(cell, "high") for cell in cells)
    has_ranges = any(cell["low"] for cell in cells)
    note = f"{chart.unit}{', median and range' if has_ranges else ''}. Lower is better."
    elements = [
        text(MARGIN, 28, chart.title, ' font-size="16" font-weight="600"'),
        text(MARGIN, 48, note, ' fill="#4b5563"'),
    ]
    for index, system in enumerate(chart.columns.values()):
        x = MARGIN + index * LEGEND_WIDTH
        elements += [rectangle(x, 62, 12, 12, COLORS[system]), text(x + 18, 73, system)]
    y = 90
    for label, group in groups.items():
        elements.append(text(MARGIN, y + len(group) * (BAR_HEIGHT + 2) // 2 + 4, label))
        for system, cell in zip(chart.columns.values(), group):
            elements += bar(y, COLORS[system], cell, scale)
            y += BAR_HEIGHT + 2
        y += 12
    return "\n".join([
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {y}" width="{WIDTH}" role="img"',
        '     font-family="system-ui, sans-serif" font-size="14" fill="#1f2937">',
        f"<title>{chart.title}</title>",
        # Opaque, so that the text is legible on a dark page too.
        f'<rect width="{WIDTH}" height="{y}" rx="8" fill="#ffffff"/>',
        *elements,
        "</svg>\n",
    ])


def main():
    argparse.ArgumentParser(description=__doc__).parse_args()
    page = PAGE.read_text(encoding="utf-8")
    for name, chart in CHARTS.items():
        (IMAGES / f"{name}.svg").write_text(draw(chart, page), encoding="utf-8")
