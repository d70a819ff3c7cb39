"""Takes the Debian package through its life cycle, in a container that runs systemd."""

import os

import pytest
from engine import output, run, wait_until

IMAGE = "helenus-debian:test"
CONFIG = "/etc/helenus/helenus.toml"
INSTALL = "apt-get install --yes --no-install-recommends"


class System:
    def __init__(self, container):
        self.container = container

    def run(self, script):
        return run("docker", "exec", self.container, "sh", "-ec", script).strip()

    def wait_for(self, script, text):
        command = ["docker", "exec", self.container, "sh", "-c", script]
        wait_until(lambda: output(*command).startswith(text), self.container)

    def wait_ready(self):
        self.wait_for("runuser -u helenus -- helenus ready --data-dir /var/lib/helenus", "ready")

    def node_pid(self):
        return int(self.run("systemctl show --property MainPID --value helenus"))

    def cql(self, statement):
        return self.run(f'helenus shell --output csv -e "{statement}"').split()[1:]


@pytest.fixture
def system(artifact):
    run("docker", "import", os.environ["DEBIAN_ROOT"], IMAGE)
    # The unit's sandbox needs SYS_ADMIN. Without --privileged, systemd cannot reach the host's devices.
    boot = "mount --make-rshared /; umount -R /sys/fs/cgroup; exec /lib/systemd/systemd --unit=basic.target"
    container = run(
        "docker", "run", "--detach", "--tty", "--network=none", "--cgroupns=private", "--tmpfs=/run",
        "--cap-add=SYS_ADMIN", "--security-opt=apparmor=unconfined", "--env=container=docker",
        f"--volume={artifact('.deb')}:/helenus.deb:ro", IMAGE, "sh", "-c", boot,
    ).strip()
    try:
        system = System(container)
        system.wait_for("systemctl is-active basic.target", "active")
        yield system
    finally:
        run("docker", "rm", "--force", container)


def test_install_upgrade_and_purge(system):
    system.run(f"{INSTALL} /helenus.deb")
    assert system.node_pid() == 0, "the node must wait for its configuration"
    assert system.run("systemd-analyze verify helenus.service 2>&1") == ""
    assert system.run("dpkg --verify helenus") == ""
    assert system.run("stat --format '%U:%G %a' /etc/helenus") == "root:helenus 750"
    # Shared backup directories rely on these ids.
    assert system.run("id helenus") == "uid=60942(helenus) gid=60942(helenus) groups=60942(helenus),60943(helenus-backup)"

    system.run(f"sed -i 's/^# cluster_name = .*/cluster_name = \"Shop\"/' {CONFIG}")
    system.run("systemctl enable --now helenus")
    system.wait_ready()
    system.cql("CREATE KEYSPACE shop WITH replication = {'class': 'SimpleStrategy', 'replication_factor': 1}")
    system.cql("CREATE TABLE shop.items (id int PRIMARY KEY)")
    system.cql("INSERT INTO shop.items (id) VALUES (7)")

    system.run("systemctl reload helenus")

    # systemd restarts a node that crashed.
    system.run(f"kill -9 {system.node_pid()}")
    system.wait_for("systemctl show --property NRestarts --value helenus", "1")
    system.wait_ready()

    # An upgrade keeps the process and the edited configuration.
    pid = system.node_pid()
    system.run("dpkg-deb --raw-extract /helenus.deb /next")
    system.run("sed -i 's/^Version: .*/&+1/' /next/DEBIAN/control")
    system.run("dpkg-deb --build -Znone /next /next.deb")
    assert "systemctl restart helenus" in system.run(f"{INSTALL} /next.deb")
    assert system.node_pid() == pid
    system.run("systemctl restart helenus")
    system.wait_ready()
    assert system.cql("SELECT cluster_name FROM system.local") == ["Shop"]

    system.run("apt-get remove --yes helenus")
    assert system.node_pid() == 0
    system.run(f"cp {CONFIG} /saved.toml")
    system.run("apt-get purge --yes helenus")
    assert system.run("find /etc -name 'helenus*'") == ""

    # The data survives a purge.
    system.run(f"{INSTALL} /helenus.deb")
    system.run(f"cp /saved.toml {CONFIG}")
    system.run("systemctl start helenus")
    system.wait_ready()
    assert system.cql("SELECT id FROM shop.items") == ["7"]


def test_user_of_an_earlier_release_keeps_its_id_and_joins_the_backup_group(system):
    system.run("useradd --system --user-group --uid 321 helenus")
    system.run(f"{INSTALL} /helenus.deb")
    assert system.run("id --user helenus") == "321"
    assert "60943" in system.run("id --groups helenus").split()
