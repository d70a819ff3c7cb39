"""Where and as whom the editor runs statements, and what it keeps."""

import pytest
from conftest import (
    PASSWORD,
    log_in,
    log_out,
    navigate,
    run_cql,
    running,
    screenshot,
    section,
)
from playwright.sync_api import expect

REPLICATION = "WITH replication = {'class': 'SimpleStrategy', 'replication_factor': %d}"
SCRIPT = "TRUNCATE dev.t;" + "".join(f"INSERT INTO dev.t (k) VALUES ({key});\n" for key in range(20))
TEXT = "SELECT * FROM dev.t -- unfinished"


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    settings = ["auth.authenticator=password", f"auth.superuser_password={PASSWORD}"]
    with running(tmp_path_factory.mktemp("editor"), 1, *settings) as cluster:
        yield cluster


@pytest.fixture(scope="module", autouse=True)
def schema(browser, nodes):
    tab = browser.new_page()
    tab.goto(nodes.url("cql"))
    log_in(tab, "cassandra")
    for name in ["dev", "prod"]:
        succeed(tab, f"CREATE KEYSPACE {name} {REPLICATION % 1}; CREATE TABLE {name}.t (k int PRIMARY KEY)")
    succeed(tab, f"CREATE ROLE low WITH LOGIN = true AND PASSWORD = '{PASSWORD}'; GRANT ALL ON KEYSPACE dev TO low")
    tab.close()


@pytest.fixture
def editor(page, nodes):
    """A tab with the editor, logged in as the superuser."""
    page.goto(nodes.url("cql"))
    log_in(page, "cassandra")
    expect(section(page, "Tables")).to_contain_text("prod")
    return page


def text_box(page):
    return page.get_by_role("textbox", name="CQL")


def succeed(page, script):
    run_cql(page, script)
    assert page.locator(".result").get_by_role("alert").all_inner_texts() == []


def count_rows(page, table):
    succeed(page, f"SELECT count(*) FROM {table}")
    return int(page.locator(".rows td").inner_text())


def open_tab(page, nodes):
    """Opens the editor in another tab of the same browser."""
    tab = page.context.new_page()
    tab.goto(nodes.url("cql"))
    return tab


def start_script(page):
    """Starts `SCRIPT`, and returns the request for its sixth insert, which is held in the browser."""
    held = []

    def hold(route):
        if "(5)" in route.request.post_data and not held:
            held.append(route)
        else:
            route.continue_()

    page.route("**/api/cql", hold)
    text_box(page).fill(SCRIPT)
    page.keyboard.press("Control+Enter")
    expect(page.locator(".result")).to_have_count(7)
    while not held:
        page.wait_for_timeout(10)
    return held[0]


def test_each_tab_has_its_own_keyspace(editor, nodes):
    succeed(editor, "USE prod; TRUNCATE t; INSERT INTO t (k) VALUES (1); USE dev; TRUNCATE t; INSERT INTO t (k) VALUES (1)")
    other = open_tab(editor, nodes)
    succeed(other, '/* a comment */ use "prod"')
    succeed(editor, "DELETE FROM t WHERE k = 1")
    assert [count_rows(other, "t"), count_rows(other, "dev.t")] == [1, 0]
    expect(editor.get_by_label("Keyspace")).to_have_text("dev")
    expect(other.get_by_label("Keyspace")).to_have_text("prod")
    screenshot(editor, "editor-keyspace")

    fresh = open_tab(editor, nodes)
    expect(fresh.get_by_label("Keyspace")).to_have_text("none")
    expect(section(fresh, "Tables").locator("details[open] summary")).to_have_text(["dev", "prod"])
    run_cql(fresh, "DELETE FROM t WHERE k = 1")
    expect(fresh.locator(".result")).to_contain_text("No keyspace has been specified")

    run_cql(editor, "USE missing")
    expect(editor.locator(".result")).to_contain_text("Keyspace 'missing' does not exist")
    editor.reload()
    expect(editor.get_by_label("Keyspace")).to_have_text("dev")
    assert count_rows(editor, "t") == 0


def test_later_pages_come_from_the_keyspace_of_the_first(editor):
    inserts = "".join(f"INSERT INTO t (k) VALUES ({key});" for key in range(101))
    succeed(editor, f"TRUNCATE prod.t; USE dev; TRUNCATE t; BEGIN BATCH {inserts} APPLY BATCH; SELECT * FROM t; USE prod")
    editor.get_by_role("button", name="Next").click()
    expect(editor.get_by_text("Rows 101–101")).to_be_visible()


def test_keyspace_outlasts_the_session(editor):
    succeed(editor, "USE dev; TRUNCATE t")
    editor.context.clear_cookies()
    editor.keyboard.press("Control+Enter")
    log_in(editor, "cassandra")
    assert count_rows(editor, "t") == 0


def test_script_continues_on_another_page(editor):
    request = start_script(editor)
    navigate(editor, "Tables")
    with editor.expect_response(lambda response: "(19)" in (response.request.post_data or "")):
        request.continue_()
    navigate(editor, "CQL editor")
    expect(editor.locator(".result footer")).to_have_count(21)
    assert count_rows(editor, "dev.t") == 20


def test_script_can_be_stopped_and_resumed(editor, nodes):
    request = start_script(editor)
    editor.get_by_role("button", name="Stop").click()
    request.continue_()
    expect(editor.get_by_text("Stopped after 7 of 21 statements")).to_be_visible()
    screenshot(editor, "editor-stopped")
    assert count_rows(open_tab(editor, nodes), "dev.t") == 6
    editor.get_by_role("button", name="Resume").click()
    expect(editor.locator(".result footer")).to_have_count(21)
    assert count_rows(editor, "dev.t") == 20


def test_script_and_text_outlast_an_expired_login(editor, nodes):
    request = start_script(editor)
    # This ends the session on the node, as its timeout would.
    log_out(open_tab(editor, nodes))
    request.continue_()
    log_in(editor, "cassandra")
    expect(text_box(editor)).to_have_value(SCRIPT)
    expect(editor.get_by_text("The session ended after 6 of 21 statements")).to_be_visible()
    editor.get_by_role("button", name="Resume").click()
    expect(editor.locator(".result footer")).to_have_count(21)
    assert count_rows(editor, "dev.t") == 20


def test_script_does_not_continue_as_another_role(editor, nodes):
    request = start_script(editor)
    log_out(open_tab(editor, nodes))
    request.continue_()
    log_in(editor, "low")
    expect(editor.get_by_text("The session ended after 6 of 21 statements")).to_be_visible()
    expect(editor.get_by_role("button", name="Resume")).to_have_count(0)
    expect(editor.locator(".result")).to_have_count(0)
    expect(text_box(editor)).to_have_value(SCRIPT)
    assert count_rows(editor, "dev.t") == 5


def test_tab_does_not_run_as_the_role_of_another_tab(page, nodes):
    page.goto(nodes.url("cql"))
    other = open_tab(page, nodes)
    expect(other.get_by_label("Password")).to_be_visible()
    log_in(page, "low")
    expect(page.get_by_text("Statements run as low")).to_be_visible()
    expect(section(page, "Tables")).to_contain_text("dev")
    log_in(other, "cassandra")
    succeed(other, "TRUNCATE prod.t")

    insert = "INSERT INTO prod.t (k) VALUES (1)"
    text_box(page).fill(insert)
    page.keyboard.press("Control+Enter")
    expect(page.get_by_text("This browser is now logged in as cassandra")).to_be_visible()
    screenshot(page, "login-other-role")
    page.get_by_role("button", name="Continue as cassandra").click()
    expect(page.get_by_text("Statements run as cassandra")).to_be_visible()
    expect(text_box(page)).to_have_value(insert)
    assert count_rows(other, "prod.t") == 0


def test_logout_also_ends_the_login_of_another_tab(editor, nodes):
    other = open_tab(editor, nodes)
    log_out(other)
    log_in(other, "low")
    expect(other.get_by_text("Statements run as low")).to_be_visible()
    log_out(editor)
    other.reload()
    expect(other.get_by_label("Password")).to_be_visible()


def test_tab_does_not_run_on_another_node_at_its_address(page, tmp_path):
    with running(tmp_path, 1) as nodes:
        page.goto(nodes.url("cql"))
        expect(section(page, "Tables")).to_contain_text("system")
        [node] = nodes.members
        node.kill()
        node.data_dir = tmp_path / "other"
        node.start("cluster_name=other")
        node.wait()
        text_box(page).fill(f"CREATE KEYSPACE misplaced {REPLICATION % 1}")
        page.keyboard.press("Control+Enter")
        expect(page.get_by_text("This address now leads to another node, in the cluster other")).to_be_visible()
        page.get_by_role("button", name="Continue").click()
        succeed(page, "DESCRIBE KEYSPACES")
        assert "misplaced" not in page.locator(".rows").inner_text()


def test_text_outlasts_the_query_button_and_back(editor, nodes):
    text_box(editor).fill(TEXT)
    editor.goto(nodes.url("tables/prod/t"))
    editor.get_by_role("link", name="Query").click()
    query = 'SELECT * FROM "prod"."t";'
    expect(text_box(editor)).to_have_value(f"{TEXT}\n;\n{query}")
    editor.keyboard.press("Control+Enter")
    expect(editor.locator(".result > header")).to_have_text([query.rstrip(";")])

    text_box(editor).fill(TEXT)
    navigate(editor, "Tasks")
    editor.go_back()
    expect(text_box(editor)).to_have_value(TEXT)


def test_text_outlasts_a_reload_but_not_a_logout(editor, nodes):
    text_box(editor).fill(TEXT)
    editor.reload()
    expect(text_box(editor)).to_have_value(TEXT)
    editor.goto(nodes.url().replace("#/", "ready"))
    editor.go_back()
    expect(text_box(editor)).to_have_value(TEXT)

    editor.once("dialog", lambda dialog: dialog.dismiss())
    editor.get_by_role("button", name="Log out").click()
    expect(text_box(editor)).to_have_value(TEXT)
    log_out(editor)
    log_in(editor, "cassandra")
    expect(text_box(editor)).to_have_value("")


def expect_question_before_closing(page):
    with page.expect_event("dialog") as event:
        page.close(run_before_unload=True)
    assert event.value.type == "beforeunload"
    event.value.dismiss()


def test_closing_asks_while_a_script_runs(editor):
    request = start_script(editor)
    expect_question_before_closing(editor)
    request.continue_()
    expect(editor.locator(".result footer")).to_have_count(21)


def test_password_is_neither_stored_nor_shown_to_another_role(editor):
    statement = "ALTER ROLE low WITH PASSWORD = 'hunter2'"
    text_box(editor).press_sequentially(statement)
    assert "hunter2" not in editor.evaluate("JSON.stringify([sessionStorage, localStorage])")
    expect_question_before_closing(editor)
    for role, expected in [("cassandra", statement), ("low", "")]:
        editor.context.clear_cookies()
        editor.evaluate("location.hash = '#/tasks'")
        expect(editor.get_by_label("Password")).to_be_visible()
        editor.evaluate("location.hash = '#/cql'")
        log_in(editor, role)
        expect(text_box(editor)).to_have_value(expected)


def test_lone_node_serves_three_replicas_at_the_default_level(editor):
    expect(editor.get_by_label("Consistency")).to_have_value("LOCAL_QUORUM")
    succeed(editor, f"CREATE KEYSPACE three {REPLICATION % 3}; CREATE TABLE three.t (k int PRIMARY KEY)")
    try:
        succeed(editor, "INSERT INTO three.t (k) VALUES (1); BEGIN BATCH INSERT INTO three.t (k) VALUES (2); "
                        "INSERT INTO three.t (k) VALUES (3); APPLY BATCH")
        assert count_rows(editor, "three.t") == 3
        expect(editor.locator(".result")).to_contain_text("ran at ONE")
        count_rows(editor, "dev.t")
        expect(editor.locator(".result")).not_to_contain_text("ran at ONE")
        editor.get_by_label("Consistency").select_option("QUORUM")
        run_cql(editor, "SELECT * FROM three.t")
        expect(editor.locator(".result")).to_contain_text("Cannot achieve consistency level QUORUM")
    finally:
        run_cql(editor, "DROP KEYSPACE three")


def test_default_level_fails_without_a_quorum(page, tmp_path):
    with running(tmp_path, 2) as nodes:
        page.goto(nodes.url("cql"))
        succeed(page, f"CREATE KEYSPACE k {REPLICATION % 3}; CREATE TABLE k.t (k int PRIMARY KEY)")
        succeed(page, "INSERT INTO k.t (k) VALUES (1) IF NOT EXISTS")
        nodes.members[1].kill()
        navigate(page, "Overview")
        expect(page.get_by_text("1 of 2")).to_be_visible()
        navigate(page, "CQL editor")
        for table in ["system.local", "system_schema.tables", "system_auth.roles", "system_traces.sessions"]:
            count_rows(page, table)
        for statement, level in [
            ("SELECT * FROM k.t", "LOCAL_QUORUM"),
            ("INSERT INTO k.t (k) VALUES (2)", "LOCAL_QUORUM"),
            ("INSERT INTO k.t (k) VALUES (2) IF NOT EXISTS", "SERIAL"),
        ]:
            run_cql(page, statement)
            expect(page.locator(".result")).to_contain_text(f"Cannot achieve consistency level {level}")
