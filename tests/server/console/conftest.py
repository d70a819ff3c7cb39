"""A browser, and clusters with their consoles."""

import contextlib
import pathlib
import shutil
import time

import pytest
from cluster import Nodes
from launcher import DEADLINE_SECONDS, free_port
from playwright.sync_api import expect, sync_playwright

ROOT = pathlib.Path(__file__).resolve().parents[3]
PASSWORD = "s3cret"

expect.set_options(timeout=DEADLINE_SECONDS * 1000)


@contextlib.contextmanager
def chromium():
    path = shutil.which("chromium") or shutil.which("chromium-browser")
    assert path, "chromium is not on PATH: run tests/harness/install-packages"
    with sync_playwright() as playwright:
        # The name stands for an attacker's domain that resolves to the node.
        yield playwright.chromium.launch(
            executable_path=path, args=["--host-resolver-rules=MAP attacker.test 127.0.0.1"]
        )


@pytest.fixture(scope="session")
def browser():
    with chromium() as instance:
        yield instance


@pytest.fixture
def page(browser):
    """A new tab. Any uncaught exception or violation of the content security policy fails the test."""
    context = browser.new_context(viewport={"width": 1280, "height": 860}, ignore_https_errors=True)
    context.set_default_timeout(DEADLINE_SECONDS * 1000)
    tab, errors = context.new_page(), []
    tab.on("pageerror", lambda error: errors.append(error.stack))
    tab.on("console", lambda log: "Content Security Policy" in log.text and errors.append(log.text))
    yield tab
    context.close()
    assert not errors


class ConsoleNodes(Nodes):
    """A test cluster whose nodes serve the console."""

    def __init__(self, directory, count, settings=()):
        self.http_port = free_port()
        super().__init__(directory, count, [*settings, f"http.port={self.http_port}"])

    def url(self, route="", scheme="http"):
        return f"{scheme}://{self.members[0].address}:{self.http_port}/#/{route}"


@contextlib.contextmanager
def running(directory, count, *settings):
    nodes = ConsoleNodes(directory, count, settings)
    try:
        nodes.start()
        nodes.wait_until_all_up()
        yield nodes
    finally:
        nodes.close()


def repeat_until(action, locator):
    """Repeats `action` until the page shows `locator`."""
    deadline = time.monotonic() + DEADLINE_SECONDS
    while not locator.is_visible():
        assert time.monotonic() < deadline, locator.page.inner_text("body")
        action()
        time.sleep(0.05)


def log_in(page, role, password=PASSWORD):
    page.get_by_label("Role").fill(role)
    page.get_by_label("Password").fill(password)
    page.keyboard.press("Enter")


def log_out(page):
    page.once("dialog", lambda dialog: dialog.accept())
    page.get_by_role("button", name="Log out").click()
    expect(page.get_by_label("Password")).to_be_visible()


def navigate(page, name):
    page.get_by_role("navigation").get_by_role("link", name=name).click()
    expect(page.get_by_role("heading", level=1)).to_have_text(name)


def section(page, name):
    return page.get_by_role("region", name=name, exact=True)


def run_cql(page, script):
    """Runs `script` in the open editor and waits for its results."""
    page.get_by_role("textbox", name="CQL").fill(script)
    page.keyboard.press("Control+Enter")
    expect(page.get_by_role("button", name="Run")).to_be_enabled()


def screenshot(page, name):
    page.screenshot(path=ROOT / "target/console-screenshots" / f"{name}.png", full_page=True)
