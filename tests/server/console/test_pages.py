"""Each page against a three-node cluster without authentication. The last tests kill nodes."""

import random
import re

import pytest
from cassandra.concurrent import execute_concurrent_with_args
from conftest import navigate, repeat_until, run_cql, running, screenshot, section
from launcher import Node, retry
from playwright.sync_api import expect

HOSTILE = "<img src=x onerror=alert(1)></script>"
QUEUE = "SELECT * FROM shop.jobs WHERE queue = 'mail' LIMIT 1"
RESOURCES = [re.compile(pattern) for pattern in [r"^[\d.]+%$", r"^[\d.]+ MiB$", r"^[\d.,]+ [MGT]iB$"]]
NO_RESOURCES = ["–"] * 3


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    with running(tmp_path_factory.mktemp("pages"), 3, f"cluster_name={HOSTILE}") as cluster:
        yield cluster


@pytest.fixture(scope="module", autouse=True)
def session(nodes):
    session = nodes.session(nodes.members[0])
    for statement in [
        "CREATE KEYSPACE shop WITH replication = {'class': 'SimpleStrategy', 'replication_factor': 3}",
        "CREATE TABLE shop.products (id text PRIMARY KEY, stock int)",
        "CREATE TABLE shop.jobs (queue text, id int, PRIMARY KEY (queue, id))",
        f"""CREATE TABLE shop.odd (k text PRIMARY KEY, "{HOSTILE}" text) WITH comment = '{HOSTILE}'""",
    ]:
        session.execute(statement)
    insert = session.prepare("INSERT INTO shop.products (id, stock) VALUES (?, ?)")
    execute_concurrent_with_args(session, insert, [(f"sku-{n}", n) for n in range(250)])
    delete = session.prepare("DELETE FROM shop.jobs WHERE queue = 'mail' AND id = ?")
    execute_concurrent_with_args(session, delete, [(n,) for n in range(400)])
    session.execute("INSERT INTO shop.jobs (queue, id) VALUES ('mail', 400)")
    yield session
    session.cluster.shutdown()


def read_products(session):
    """Reads 100 products, with a third of the reads on one of them."""
    select = session.prepare("SELECT stock FROM shop.products WHERE id = ?")
    keys = [(f"sku-{n}",) for n in range(100)] + [("sku-7",)] * 50
    execute_concurrent_with_args(session, select, keys)


def test_overview_shows_nodes_ring_and_load(page, nodes, session):
    page.goto(nodes.url())
    expect(section(page, "Nodes").get_by_text("Up", exact=True)).to_have_count(3)
    expect(page.locator(".ring circle")).to_have_count(int(page.locator(".ring .title").text_content()))
    for chart in ["Throughput", "Latency"]:
        reads = section(page, chart).locator(".u-series", has_text="Reads").locator(".u-value")
        repeat_until(lambda: read_products(session), reads.filter(has_text=re.compile("[1-9]")))
    expect(section(page, "Backups")).to_contain_text("No backups are scheduled")
    limits = section(page, "Memory").locator("td[data-title='Limit']")
    expect(limits).to_have_text([re.compile(r"[1-9].* [MGT]i?B")] * 3)
    traffic = section(page, "Traffic by rack").get_by_role("row").filter(has_text="Same rack")
    expect(traffic.locator("[data-title='Writes']")).to_have_text(re.compile(r"[1-9].*B"))
    screenshot(page, "overview")
    page.get_by_role("button", name="Switch between light and dark").click()
    expect(page.locator("html")).to_have_css("color-scheme", "dark")
    screenshot(page, "overview-dark")


def node_cells(page, node):
    """Returns the CPU, memory and free disk cells of `node` in the overview."""
    row = section(page, "Nodes").get_by_role("row").filter(has=page.get_by_text(node.address))
    return row.locator("[data-title='CPU'], [data-title='Memory'], [data-title='Free disk']")


def test_overview_shows_resources_only_of_responding_nodes(page, nodes):
    first, _, last = nodes.members
    page.goto(nodes.url())
    for node in nodes.members:
        expect(node_cells(page, node)).to_have_text(RESOURCES)
    last.pause()
    try:
        expect(node_cells(page, last)).to_have_text(NO_RESOURCES)
        expect(node_cells(page, first)).to_have_text(RESOURCES)
    finally:
        last.resume()
    expect(node_cells(page, last)).to_have_text(RESOURCES)
    nodes.wait_until_all_up()


def test_overview_does_not_wait_for_other_nodes(page, nodes):
    def hold_requests_to_all_nodes(route):
        if route.request.post_data_json["command"] not in ("allnodes", "problems"):
            route.continue_()

    page.route("**/api/admin", hold_requests_to_all_nodes)
    page.goto(nodes.url())
    expect(page.get_by_text("3 of 3")).to_be_visible()
    expect(node_cells(page, nodes.members[1])).to_have_text(NO_RESOURCES)


def test_pages_fit_a_phone_and_a_laptop(page, nodes):
    def assert_nothing_is_clipped():
        assert not page.locator("html, .card, .sortable, .tabs").evaluate_all(
            "(all) => all.filter((box) => box.scrollWidth > box.clientWidth).map((box) => box.innerText)"
        ), page.viewport_size

    for route in ["overview", "statements", "tables", "tables/shop/products", "tasks"]:
        page.goto(nodes.url(route))
        expect(page.locator("tbody tr").first).to_be_visible()
        expect(page.get_by_text("Loading…")).to_have_count(0)
        for width in [390, 1280]:
            page.set_viewport_size({"width": width, "height": 860})
            # A chart takes its new width in the next frame.
            retry(assert_nothing_is_clipped)


def test_hot_partition_is_reported(page, nodes, session):
    page.goto(nodes.url())
    problem = section(page, "Needs attention").get_by_role("link").filter(has_text="sku-7 received")
    repeat_until(lambda: read_products(session), problem)
    problem.click()
    hot = section(page, "Most read").get_by_role("row").filter(has=page.get_by_text("Hot", exact=True))
    expect(hot).to_have_text([re.compile("shop.products.*sku-7Hot")])
    screenshot(page, "partitions")


def test_tombstone_heavy_statement_leads_to_its_trace(page, nodes, session):
    session.execute(QUEUE)
    page.goto(nodes.url())
    section(page, "Needs attention").get_by_role("link").filter(has_text="tombstones per call").click()
    expect(page.get_by_text("Each call scans")).to_be_visible()
    heavy_span = page.locator(".waterfall details").filter(has=page.get_by_text("400 tombstones", exact=True))
    repeat_until(lambda: session.execute(QUEUE), heavy_span.first)
    heavy_span.first.locator("summary").click()
    expect(heavy_span.first.locator("dl")).to_be_visible()
    screenshot(page, "statement")

    # More often than the 400 deletions.
    for _ in range(3):
        read_products(session)
    navigate(page, "Statements")
    first = page.locator("tbody tr").first
    page.get_by_role("button", name="Most frequent").click()
    expect(first).to_contain_text("shop.products")
    page.get_by_role("button", name="Most tombstones").click()
    page.reload()
    expect(first).to_contain_text("FROM shop.jobs WHERE queue = ?")
    screenshot(page, "statements")


def test_tables_show_size_schema_and_repair(page, nodes):
    nodes.members[0].command("flush")
    nodes.members[0].command("repair", "shop", "products")
    nodes.members[0].command("upgradesstables", "shop", "products")
    page.goto(nodes.url("tables"))
    row = page.get_by_role("row").filter(has_text="shop.products")
    expect(row).to_contain_text(re.compile(r"KiB.*%.* ago"))
    screenshot(page, "tables")
    page.get_by_role("button", name="Table", exact=True).press("Enter")
    expect(page.locator("tbody tr").first).to_contain_text("shop.products")
    page.get_by_role("searchbox").fill("PROD")
    expect(page.locator("tbody tr")).to_have_count(1)
    row.get_by_role("link").click()
    expect(section(page, "Schema")).to_contain_text("CREATE TABLE shop.products")
    expect(section(page, "Replicas").locator("tbody tr")).to_have_count(3)
    expect(section(page, "Largest columns")).to_contain_text("(partition key)")
    screenshot(page, "table")
    page.get_by_role("link", name="Query").click()
    expect(page.get_by_role("textbox", name="CQL")).to_have_value('SELECT * FROM "shop"."products";')
    expect(page.get_by_text("No results yet")).to_be_visible()


def test_tasks_of_other_nodes_show_progress(page, nodes):
    nodes.members[1].command("compact", "shop")
    page.goto(nodes.url("tasks"))
    task = section(page, "Tasks").get_by_role("row").filter(has_text="Compact")
    expect(task).to_contain_text(re.compile(f"{nodes.members[1].address}.*Completed.*3 of 3 tables"))
    screenshot(page, "tasks")


def test_join_shows_progress_and_remaining_time(page, tmp_path):
    with running(tmp_path, 2) as nodes:
        first = nodes.members[0]
        session = nodes.session(first)
        session.execute("CREATE KEYSPACE ks WITH replication = {'class': 'SimpleStrategy', 'replication_factor': 2}")
        session.execute("CREATE TABLE ks.blobs (id int PRIMARY KEY, value blob)")
        insert = session.prepare("INSERT INTO ks.blobs (id, value) VALUES (?, ?)")
        execute_concurrent_with_args(session, insert, [(n, random.randbytes(20_000)) for n in range(200)])
        session.cluster.shutdown()
        joining = Node(first.binary, tmp_path / "joining", nodes.subnet.address(3), first.settings, first.port)
        nodes.members.append(joining)
        joining.start("cluster.stream_throughput=16KiB/s")
        page.goto(nodes.url("tasks"))
        operation = section(page, "Topology operations").get_by_role("row").filter(has_text=joining.address)
        expect(operation).to_contain_text(re.compile(r"Streaming.*% of about .*MiB"))
        expect(operation.get_by_role("cell").last).to_have_text(re.compile(r"\d"))
        screenshot(page, "tasks-join")
        joining.command("setstreamthroughput", "0")
        expect(operation).to_contain_text("Completed")


def test_editor_pages_traces_and_keeps_values_exact(page, nodes):
    page.goto(nodes.url("cql"))
    run_cql(page, "USE shop; SELECT * FROM products")
    ids = []
    for rows in ["Rows 1–100", "Rows 101–200", "Rows 201–250"]:
        if ids:
            page.get_by_role("button", name="Next").click()
        expect(page.get_by_text(rows)).to_be_visible()
        ids += page.locator(".rows td:first-child").all_text_contents()
    assert sorted(ids) == sorted(f"sku-{n}" for n in range(250))
    expect(page.get_by_role("button", name="Next")).to_be_disabled()
    page.get_by_role("button", name="Previous").click()
    expect(page.locator(".rows td").first).to_have_text(ids[100])

    values = {"bigint": "9223372036854775807", "varint": "9" * 30, "decimal": "0.10000000000000000001",
              "list<bigint>": "[9007199254740993]", "blob": "0x00ff", "int": "null"}
    selectors = ", ".join(f"({kind}) {value} AS c{n}" for n, (kind, value) in enumerate(values.items()))
    page.get_by_label("Trace").check()
    page.get_by_label("Consistency").select_option("ALL")
    run_cql(page, f"SELECT {selectors} FROM products WHERE id = 'sku-1'")
    expect(page.locator(".rows td")).to_have_text(list(values.values()))
    expect(page.locator(".waterfall")).to_contain_text(nodes.members[2].address)
    screenshot(page, "editor")

    run_cql(page, "SELEC 1; DROP TABLE products")
    expect(page.locator(".result").get_by_role("alert")).to_contain_text("([SELEC]...) (Hint: Did you mean SELECT?)")
    expect(page.get_by_text("Skipped 1 statement after the error.")).to_be_visible()
    screenshot(page, "editor-error")


def test_editor_charts_time_buckets(page, nodes, session):
    session.execute("CREATE TABLE shop.sales (region text, at timestamp, amount int, PRIMARY KEY (region, at))")
    insert = session.prepare("INSERT INTO shop.sales (region, at, amount) VALUES (?, ?, ?)")
    start = 1_767_268_800_000  # 2026-01-01 12:00 UTC
    execute_concurrent_with_args(session, insert, [
        (region, start + minute * 60_000 + second * 1000, amount(minute))
        for region, amount in [("east", lambda minute: minute), (HOSTILE, lambda minute: minute % 7 - 20)]
        for minute in range(60) for second in (0, 30)
    ])
    buckets = "SELECT floor(at, 1m) AS minute, {} FROM shop.sales {} GROUP BY region, floor(at, 1m)"
    figures = page.locator(".result figure")

    def expect_legend(index, *entries):
        """Without a cursor, the legend shows the values of the last bucket."""
        expect(figures.nth(index).locator(".u-legend :is(th, td)")).to_have_text(list(entries))

    page.goto(nodes.url("cql"))
    run_cql(page, buckets.format("sum(amount) AS total, count(*) AS n", "WHERE region = 'east'"))
    expect_legend(0, "UTC", "12:59:00", "total", "118", "n", "2")
    expect(figures).to_have_count(1)

    run_cql(page, buckets.format("region, sum(amount) AS total, max(amount) AS top", ""))
    expect(figures.first).to_contain_text("first 100 rows")
    page.get_by_role("button", name="Next").click()
    expect(figures.locator("figcaption")).to_have_text(["total by region", "top by region"])
    expect_legend(0, "UTC", "12:59:00", HOSTILE, "-34", "east", "118")
    expect_legend(1, "UTC", "12:59:00", HOSTILE, "-17", "east", "59")
    screenshot(page, "editor-chart")

    # Without the region, a minute has two rows, which one line cannot show.
    run_cql(page, buckets.format("sum(amount)", "") + "; SELECT amount, at FROM shop.sales")
    expect(page.locator(".rows")).to_have_count(2)
    expect(figures).to_have_count(0)


def test_hostile_names_and_values_stay_text(page, nodes, session):
    insert = f"""INSERT INTO shop.odd (k, "{HOSTILE}") VALUES ('{HOSTILE}', '{HOSTILE}')"""

    def shows(locator):
        expect(locator.first).to_contain_text(HOSTILE)
        assert page.locator("img, script").count() == 3, "only the logo and the console's two scripts"

    page.goto(nodes.url("partitions?filter=shop.odd"))
    shows(page.locator(".cluster"))
    key = section(page, "Most written").locator("code")
    repeat_until(lambda: [session.execute(insert) for _ in range(20)], key)
    shows(key)
    page.goto(nodes.url("statements?filter=shop.odd"))
    shows(page.locator("a.statement"))
    page.goto(nodes.url("tables/shop/odd"))
    shows(section(page, "Schema"))
    page.goto(nodes.url(f"tables/{HOSTILE.replace('/', '%2F')}/t"))
    shows(section(page, "Schema").get_by_role("alert"))
    page.goto(nodes.url("cql"))
    page.get_by_label("Trace").check()
    run_cql(page, f'SELECT "{HOSTILE}" FROM shop.odd; SELECT "{HOSTILE}2" FROM shop.odd')
    for selector in [".rows th", ".rows td", ".waterfall", ".result [role=alert]"]:
        shows(page.locator(selector))
    page.goto(nodes.url("%E0"))
    expect(page.get_by_text("This page does not exist")).to_be_visible()
    assert page.evaluate("() => { try { document.body.innerHTML = '<b>' } catch (e) { return e.name } }") == "TypeError"


def test_proxied_browser_gets_statistics_but_no_data(page, nodes):
    page.set_extra_http_headers({"X-Forwarded-For": "10.0.0.9"})
    page.goto(nodes.url("cql"))
    expect(page.get_by_role("alert").filter(has_text="own machine")).to_contain_text("auth.authenticator")
    screenshot(page, "editor-remote")
    navigate(page, "Partitions")
    expect(page.get_by_text("Keys are hidden")).to_be_visible()
    navigate(page, "Statements")
    page.locator("a.statement").first.click()
    expect(section(page, "Trace")).to_contain_text("own machine")


def test_console_survives_killed_nodes(page, nodes, session):
    first, _, last = nodes.members
    page.goto(nodes.url())
    expect(page.get_by_text("3 of 3")).to_be_visible()
    last.kill()
    problems = section(page, "Needs attention")
    expect(problems).to_contain_text(f"Node {last.address} is down")
    write = lambda: session.execute("UPDATE shop.products SET stock = 1 WHERE id = 'sku-1'")
    repeat_until(write, problems.get_by_text(f"hints are waiting for {last.address}"))
    expect(page.get_by_text("2 of 3")).to_be_visible()
    expect(node_cells(page, last)).to_have_text(NO_RESOURCES)
    screenshot(page, "overview-node-down")
    for name in ["Statements", "Partitions", "Tasks", "Tables"]:
        navigate(page, name)
        expect(page.get_by_text(f"No response from {last.address}")).to_be_visible()
        expect(page.locator("tbody tr").first).to_be_visible()
    navigate(page, "CQL editor")
    for level, expected in [("QUORUM", "1 row"), ("ALL", "Cannot achieve consistency level ALL")]:
        page.get_by_label("Consistency").select_option(level)
        run_cql(page, "SELECT * FROM shop.products WHERE id = 'sku-1'")
        expect(page.locator(".result")).to_contain_text(expected)

    navigate(page, "Overview")
    expect(page.get_by_text("2 of 3")).to_be_visible()
    first.kill()
    expect(page.locator(".banner")).to_contain_text("is not responding")
    expect(page.get_by_text("2 of 3")).to_be_visible()
    screenshot(page, "overview-unreachable")
    first.start()
    last.start()
    expect(page.get_by_text("3 of 3")).to_be_visible()
    expect(page.locator(".banner")).to_be_empty()
