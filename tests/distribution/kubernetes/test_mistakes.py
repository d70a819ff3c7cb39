"""Mistakes that the chart catches before a pod stops, and their remedies."""

import json
import secrets
import time

import yaml
from kube import CHART, attempt, refusal, run, wait_until
from load import Load


def upgrade_without(release, key):
    """Follows the end of "Undo a bad upgrade" in the guide."""
    values = yaml.safe_load(run("helm", "get", "values", "-oyaml", "-n", release.namespace, "helenus"))
    del values[key]
    release.helm("upgrade", CHART, "--values=-", input=yaml.safe_dump(values))


def test_bad_settings_stop_no_pod(release):
    typo = r"--set=settings.cluster\.num_tokenz=8"
    remedy = "the closest match is 'cluster.num_tokens'"
    release.install("--set=replicas=2")
    release.wait_healthy(2)
    containers = release.containers()
    assert remedy in release.upgrade(typo, "--set=replicas=1", via=refusal)
    for change, reason in {
        r"settings.tls\.client=required": "require tls.certificate_file",
        "env[0].name=HELENUS_WORKER_THREAD,env[0].value=two": "HELENUS_WORKER_THREADS",
        "resources.limits.memory=200Mi,resources.requests.memory=200Mi": "at least 256MiB",
        "auth.existingSecret=missing": "Secret 'missing'",
    }.items():
        assert reason in release.upgrade(f"--set={change}", via=refusal)
    assert remedy in release.helm("rollback", "2", via=refusal)
    release.helm("rollback", "1")
    release.wait_healthy(2)
    assert release.containers() == containers


def test_bad_setting_fails_an_install(release):
    typo = "--set=replicas=1,settings.worker_thread=2"
    assert "'worker_threads'" in release.install(typo, "--timeout=60s", via=refusal)
    upgrade_without(release, "settings")
    release.wait_healthy(1)
    release.uninstall()


def test_bad_upgrade_is_rolled_back(cluster):
    with Load(cluster):
        containers = cluster.containers()
        # Only the node itself reads this file.
        cluster.upgrade(r"--set=settings.cluster\.previous_secret_file=/missing")
        wait_until("a pod fails", lambda: "previous_secret_file" in cluster.logs(2))
        cluster.helm("rollback", "1")
        cluster.wait_rolled_out()
        assert [cluster.containers()[n] for n in (0, 1)] == [containers[n] for n in (0, 1)]


def test_stored_value_that_is_now_rejected_can_be_removed(release):
    release.install("--set=replicas=1,replicaCount=5", "--skip-schema-validation")
    assert "replicaCount" in release.upgrade(via=refusal)
    upgrade_without(release, "replicaCount")
    release.upgrade()


def test_secret_setting_is_taken_from_a_secret(release):
    release.kubectl("create", "secret", "generic", "old", f"--from-literal=secret={'x' * 32}")
    source = {"secretKeyRef": {"name": "old", "key": "secret"}}
    env = [{"name": "HELENUS_CLUSTER_PREVIOUS_SECRET", "valueFrom": source}]
    release.install("--set=replicas=1", f"--set-json=env={json.dumps(env)}")
    assert 'previous_secret = "<redacted>"' in release.admin(0, "config")


def test_reinstall_needs_a_pod_for_each_member(release):
    release.install("--set=replicas=4")
    release.wait_healthy(4)
    with Load(release, expects_outage=True):
        # A refused scale-down must not lower the number, and its Job must not remain.
        assert "shop" in release.upgrade("--set=replicas=2", via=refusal)
        release.uninstall()
        assert "--set replicas=4" in release.install(via=refusal)
        # An earlier chart has left only its claims.
        release.kubectl("delete", "configmap/helenus-replicas")
        assert "--set replicas=4" in release.install(via=refusal)
        release.install("--set=replicas=4")
        release.wait_healthy(4)
        # The claim of the decommissioned pod remains, and does not count.
        release.scale(3)
        release.uninstall()
        release.install()
        release.wait_healthy()


def test_pods_are_ready_once_they_see_each_other(cluster):
    def are_all_ready():
        ready = cluster.ready()
        for ordinal in ready:
            assert [member["status"] for member in cluster.members(ordinal)] == ["UN"] * 3
        return len(ready) == 3

    # Lets the cached addresses expire, and caches them anew just before they change.
    time.sleep(31)
    for ordinal in range(3):
        run("getent", "ahostsv4", f"helenus-{ordinal}.helenus-nodes.{cluster.namespace}")
    cluster.crash(0, 1, 2)
    wait_until("all pods are ready", are_all_ready, interval=0.5)

    # A member that stays down delays a restarted pod, and does not affect a running one.
    bring_back = cluster.keep_down(2)
    cluster.crash(1)
    wait_until("the node serves", lambda: cluster.admin(1, "ready", via=attempt).returncode == 0)
    assert cluster.ready() == {0}
    wait_until("its pod is ready", lambda: cluster.ready() == {0, 1}, seconds=90)
    bring_back()
    cluster.wait_healthy()


def test_volumes_grow_without_a_restart(cluster):
    def sizes():
        claims = cluster.get("pvc")["items"]
        return [claim["spec"]["resources"]["requests"]["storage"] for claim in claims]

    with Load(cluster):
        containers = cluster.containers()
        cluster.upgrade("--set=persistence.size=20480Mi")
        assert "--cascade=orphan" in cluster.upgrade("--set=persistence.size=40Gi", via=refusal)
        patch = json.dumps({"spec": {"resources": {"requests": {"storage": "40Gi"}}}})
        cluster.kubectl("patch", "pvc", *[f"data-helenus-{n}" for n in range(3)], "-p", patch)
        cluster.kubectl("delete", "statefulset", "helenus", "--cascade=orphan")
        cluster.upgrade("--set=persistence.size=40Gi")
        cluster.wait_rolled_out()
        cluster.scale(4)
        assert sizes() == ["40Gi"] * 4
        assert containers.items() <= cluster.containers().items()


def test_encryption_as_any_user(release):
    def create_key(name, key):
        release.kubectl("create", "secret", "generic", name, f"--from-literal=key={key}\n")

    def roll_out(change):
        release.upgrade(f"--set={change}")
        release.wait_rolled_out(2)

    def status():
        return release.admin(0, "encryption", "status", via=attempt).stdout

    def master_key():
        return status().split("master key ")[1].split(",")[0]

    # OpenShift assigns such a user, which the image does not know.
    user = {"runAsUser": 1000680000, "fsGroup": 1000680000}
    release.install(
        "--set=replicas=2,openShift=true,serviceAccount.create=true",
        f"--set-json=podSecurityContext={json.dumps(user)}",
        r"--set=initScripts.roles\.cql=CREATE ROLE app;",
    )
    release.wait_healthy(2)
    assert release.exec(0, "id", "-u") == "1000680000\n"
    assert release.pods()[0]["spec"]["serviceAccountName"] == "helenus"

    create_key("short", "abc")
    assert "64 hexadecimal" in release.upgrade("--set=encryption.existingSecret=short", via=refusal)
    create_key("first", secrets.token_hex(32))
    roll_out("encryption.existingSecret=first")
    wait_until("encryption is on", lambda: "Encryption is on" in status())
    first = master_key()

    create_key("second", secrets.token_hex(32))
    for name, reason in ("", "cannot be turned off"), ("second", "previousSecret=first"):
        assert reason in release.upgrade(f"--set=encryption.existingSecret={name}", via=refusal)
    roll_out("encryption.existingSecret=second,encryption.previousSecret=first")
    wait_until("the key is rotated", lambda: master_key() != first)
    roll_out("encryption.previousSecret=")
    release.scale(1)
    assert "app" in release.cql("LIST ROLES")
