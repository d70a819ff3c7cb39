"""The overview's card of backups, and failed backups among the problems and tasks."""

import os
import re
import subprocess

from conftest import navigate, running, screenshot, section
from playwright.sync_api import expect

BINARY = os.environ["BINARY_UNDER_TEST"]
TIME = r"\d+ \w+ \d{4}, \d\d:\d\d:\d\d"


def create_table(nodes):
    session = nodes.session(nodes.members[0])
    session.execute("CREATE KEYSPACE k WITH replication = {'class': 'SimpleStrategy', 'replication_factor': 1}")
    session.execute("CREATE TABLE k.t (a int PRIMARY KEY)")
    session.cluster.shutdown()


def test_last_backup_and_window_are_shown_without_the_url(page, tmp_path):
    repository = tmp_path / "private-repository"
    with running(tmp_path, 1, f"backup.url={repository}", "backup.archive_interval=1s") as nodes:
        create_table(nodes)
        page.goto(nodes.url())
        card = section(page, "Backups")
        expect(card).to_contain_text(re.compile(f"Restorable window{TIME} to {TIME}"))
        [manifest] = (repository / "backups").iterdir()
        expect(card).to_contain_text(re.compile(f"Last backup{TIME}{re.escape(manifest.stem)}"))
        screenshot(page, "backups")
        status = page.evaluate("import('./api.js').then((api) => api.admin('backupstatus'))")
        assert status["last_backup"] == manifest.stem and repository.name not in str(status)


def test_failed_backup_is_shown_without_a_login(page, tmp_path):
    (tmp_path / "file").touch()
    with running(tmp_path, 2) as nodes:
        create_table(nodes)
        url = tmp_path / "file/backups"
        command = [BINARY, "backup", url, "--data-dir", nodes.members[1].data_dir]
        assert subprocess.run(command, capture_output=True, check=False).returncode == 1
        page.goto(nodes.url())
        expect(page.get_by_text("1 backup task failed in the last hour")).to_be_visible()
        navigate(page, "Tasks")
        row = page.get_by_role("row").filter(has_text=str(url))
        expect(row).to_contain_text("Failed")
        expect(row).to_contain_text("Not a directory")


def test_failed_scheduled_backup_is_shown_by_every_node(page, tmp_path):
    repository = tmp_path / "repository"
    repository.mkdir()
    (repository / "leases").touch()
    with running(tmp_path, 2, f"backup.url={repository}", "backup.archive_interval=0s") as nodes:
        create_table(nodes)
        for member in nodes.members:
            page.goto(f"http://{member.address}:{nodes.http_port}/")
            expect(page.get_by_text(re.compile("backup tasks? failed in the last hour"))).to_be_visible()
