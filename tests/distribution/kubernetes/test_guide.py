"""The commands of docs/operate/kubernetes.md."""

import re
import subprocess
import urllib.request

from kube import PASSWORD, attempt, run, wait_until


def test_connect_open_the_console_and_restore(release):
    release.kubectl("create", "secret", "generic", "superuser", f"--from-literal=password={PASSWORD}")
    values = "--set=auth.existingSecret=superuser,backup.volume.storageClass=shared"
    release.install(values, "--wait")
    release.wait_healthy()
    schema = ("CREATE KEYSPACE shop WITH replication = {'class': 'NetworkTopologyStrategy', 'datacenter1': 3};"
              "CREATE TABLE shop.orders (id text PRIMARY KEY)")
    release.cql(f"{schema}; INSERT INTO shop.orders (id) VALUES ('first')")
    query = "SELECT id FROM shop.orders"

    run("kubectl", "run", release.namespace, "--restart=Never", "--image=localhost/helenus:test", "--",
        "cqlsh", f"helenus.{release.namespace}", "-u", "cassandra", "-p", PASSWORD, "-e", query)
    run("kubectl", "wait", f"pod/{release.namespace}", "--for=jsonpath={.status.phase}=Succeeded", "--timeout=120s")
    assert "first" in run("kubectl", "logs", release.namespace)

    command = ["kubectl", "port-forward", f"--namespace={release.namespace}", "helenus-0", ":9180"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as forward:
        try:
            address = re.search(r"127\.0\.0\.1:\d+", forward.stdout.readline())[0]
            assert b"<html" in urllib.request.urlopen(f"http://{address}/", timeout=60).read()
        finally:
            forward.kill()

    wait_until("the scheduled backup exists", lambda: "Creation time" in release.admin(0, "backup", "list", via=attempt).stdout)
    release.admin(0, "backup")
    # Each command soon causes an extra backup, which may lack the table. Only `restore` depends on that.
    for command in ["restore", "--only", "shop.orders"], ["undrop", "shop.orders"]:
        release.cql("DROP TABLE shop.orders")
        release.admin(0, *command)
        assert "first" in release.cql(query)

    release.admin(0, "settraceprobability", "0.25", "--all-nodes")
    assert "0.25" in release.admin(2, "gettraceprobability")
    release.admin(0, "reloadconfig", "--all-nodes")
    assert "0.25" not in release.admin(2, "gettraceprobability")

    release.kubectl("delete", "pvc", "data-helenus-1", "--wait=false")
    release.delete(1)
    release.wait_healthy()

    # All volumes are lost.
    release.admin(0, "backup")
    release.cql("INSERT INTO shop.orders (id) VALUES ('archived')", "--consistency-level", "QUORUM")
    release.helm("uninstall")
    release.kubectl("delete", "pvc", "data-helenus-0", "data-helenus-1", "data-helenus-2")
    release.install(values, "--wait")
    release.wait_healthy()
    # The application creates its tables, and the new cluster backs them up.
    release.cql(schema)
    release.admin(0, "backup")
    release.admin(0, "restore", "--roles")
    assert sorted(release.cql(query).split()) == ["archived", "first", "id"]
