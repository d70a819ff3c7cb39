"""Login, permissions and masks over TLS, and attacks by other web pages."""

import subprocess

import pytest
from cluster import BINARY
from conftest import (
    PASSWORD,
    log_in,
    log_out,
    navigate,
    repeat_until,
    run_cql,
    running,
    screenshot,
    section,
)
from playwright.sync_api import expect

SETUP = f"""
CREATE KEYSPACE crm WITH replication = {{'class': 'SimpleStrategy', 'replication_factor': 1}};
CREATE TABLE crm.users (email text MASKED WITH mask_default() PRIMARY KEY, name text);
CREATE TABLE crm.salaries (name text PRIMARY KEY);
INSERT INTO crm.users (email, name) VALUES ('ada@example.com', 'Ada');
INSERT INTO crm.salaries (name) VALUES ('Ada');
CREATE ROLE analyst WITH LOGIN = true AND PASSWORD = '{PASSWORD}';
GRANT SELECT ON crm.users TO analyst
"""


@pytest.fixture
def secure(tmp_path):
    for arguments in [["ca"], ["node", "node", "--host", "localhost"]]:
        subprocess.run([BINARY, "cert", *arguments, "--dir", tmp_path], cwd=tmp_path, check=True, capture_output=True)
    with running(
        tmp_path, 1, "auth.authenticator=password", f"auth.superuser_password={PASSWORD}", "tls.client=required",
        "tls.http=optional", f"tls.certificate_file={tmp_path}/node.pem", f"tls.key_file={tmp_path}/node.key",
    ) as nodes:
        yield nodes


def test_login_needs_tls_and_ends_with_logout_or_restart(page, secure):
    page.goto(secure.url())
    expect(page.get_by_text("This node requires TLS")).to_be_visible()
    expect(page.get_by_label("Password")).to_have_count(0)

    page.goto(secure.url("tasks", "https"))
    log_in(page, "cassandra", "wrong")
    expect(page.get_by_role("alert")).to_contain_text("incorrect")
    screenshot(page, "login")
    log_in(page, "cassandra")
    expect(page.get_by_text("No compaction is running")).to_be_visible()
    [cookie] = page.context.cookies()
    assert (cookie["secure"], cookie["httpOnly"], cookie["sameSite"]) == (True, True, "Strict")
    navigate(page, "CQL editor")
    page.reload()
    run_cql(page, "SELECT username, ssl_enabled FROM system_views.clients")
    expect(page.locator(".rows tbody")).to_contain_text("cassandratrue")

    navigate(page, "Overview")
    expect(page.get_by_text("No problems found")).to_be_visible()
    screenshot(page, "overview-empty")
    secure.members[0].kill()
    secure.members[0].start()
    expect(page.get_by_text("Your session has ended")).to_be_visible()
    log_in(page, "cassandra")
    log_out(page)


def test_pages_respect_permissions_and_masks(page, browser, secure):
    root = browser.new_page(ignore_https_errors=True)
    root.goto(secure.url("cql", "https"))
    log_in(root, "cassandra")
    run_cql(root, SETUP)
    expect(root.locator(".result").get_by_role("alert")).to_have_count(0)

    page.goto(secure.url("", "https"))
    log_in(page, "analyst")
    grant = "GRANT SELECT ON ALL MBEANS TO 'analyst';"
    expect(page.get_by_text(grant).first).to_be_visible()
    screenshot(page, "permission-denied")
    navigate(page, "CQL editor")
    run_cql(page, "SELECT email, name FROM crm.users; SELECT * FROM crm.salaries")
    expect(page.locator(".rows td")).to_have_text(["****", "Ada"])
    expect(page.locator(".result").get_by_role("alert")).to_contain_text("no SELECT permission")

    run_cql(root, grant)
    navigate(page, "Partitions")
    writes = "INSERT INTO crm.salaries (name) VALUES ('Ada'); INSERT INTO crm.users (email) VALUES ('ada@example.com');"
    repeat_until(lambda: run_cql(root, writes * 5), section(page, "Most written").get_by_text("hidden"))
    assert not any(secret in page.inner_text("main") for secret in ["ada@", "salaries"])
    navigate(page, "Statements")
    expect(page.locator("tbody")).to_contain_text("crm.users")
    assert "salaries" not in page.inner_text("main")
    navigate(root, "Partitions")
    expect(section(root, "Most written")).to_contain_text("ada@example.com")

    navigate(root, "CQL editor")
    run_cql(root, "DROP ROLE analyst")
    expect(page.get_by_text("has been dropped")).to_be_visible()
    expect(page.locator("tbody")).to_be_hidden()
    root.close()


def test_other_pages_cannot_use_the_console(page, tmp_path):
    with running(tmp_path, 1) as nodes:
        # Restart on the address that attacker.test resolves to.
        [member] = nodes.members
        member.kill()
        member.start("http.address=127.0.0.1")
        member.wait()
        console = f"http://127.0.0.1:{nodes.http_port}"
        page.goto(f"{console}/#/cql")
        run_cql(page, "CREATE KEYSPACE victim WITH replication = {'class': 'SimpleStrategy', 'replication_factor': 1}")

        attack = """async (url) => {
            const body = JSON.stringify({statement: 'DROP KEYSPACE victim', consistency: 'ONE'});
            const headers = {'Content-Type': 'application/json', 'X-Helenus-Console': '1'};
            const post = (options) => fetch(url, {method: 'POST', credentials: 'include', body, headers, ...options})
                .then((response) => response.status, () => 'blocked');
            return [await post({mode: 'no-cors'}), await post({})];
        }"""
        # /ready has no content security policy, so it can stand for the attacker's page.
        attacker = page.context.new_page()
        attacker.goto(f"http://attacker.test:{nodes.http_port}/ready")
        assert attacker.evaluate(attack, "/api/cql") == [403, 403], "DNS rebinding"
        assert attacker.evaluate(attack, f"{console}/api/cql") == ["blocked", "blocked"], "cross-site"
        assert "http.allowed_hosts" in attacker.goto(f"http://attacker.test:{nodes.http_port}/").text()

        run_cql(page, "DESCRIBE KEYSPACES")
        expect(page.locator(".rows")).to_contain_text("victim")
        # The same script succeeds from the console's own origin.
        attacker.goto(f"{console}/ready")
        assert attacker.evaluate(attack, "/api/cql") == [403, 200]
