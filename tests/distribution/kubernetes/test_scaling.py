"""Changes of `replicas`, and changes that must be refused."""

import json
import time
from concurrent.futures import ThreadPoolExecutor

from kube import CHART, VALUES, attempt, refusal, wait_until
from load import Load

# The hooks accept this request above the limit, and then Kubernetes rejects the StatefulSet.
INVALID_POD = "resources.requests.memory=3Gi"
INVALID_POD_ERROR = "must be less than or equal to memory limit"


def test_scaling_restarts_no_pod(release):
    release.install("--set=replicas=1")
    release.wait_healthy(1)
    first = release.containers()[0]
    release.scale(3)
    containers = release.containers()
    assert containers[0] == first
    with Load(release):
        # The new table has rows that no other node holds.
        release.cql("CREATE KEYSPACE single WITH replication = {'class': 'NetworkTopologyStrategy', 'datacenter1': 1};"
                    "CREATE TABLE single.rows (k int PRIMARY KEY)")
        release.scale(5)
        release.cql(";".join(f"INSERT INTO single.rows (k) VALUES ({key})" for key in range(50)))
        release.scale(3)
        release.scale(4)
        assert release.exec(3, "ls", "/var/lib/cassandra/data/helenus/abandoned")
        release.helm("rollback")
        release.wait_healthy(3)
        assert release.cql("SELECT count(*) FROM single.rows").split() == ["count", "50"]
    assert release.containers() == containers


def test_harmful_changes_are_refused(cluster):
    with Load(cluster):
        containers = cluster.containers()
        for change, reason in {
            "clusterName=other": "clusterName cannot change",
            "dataCenter=other": "dataCenter cannot change",
            "tls.existingSecret=tls": "would split the cluster",
            "persistence.size=1Gi": "cannot shrink",
            "persistence.storageClass=shared": "storageClass cannot change",
            "replicas=2": "shop",
        }.items():
            assert reason in cluster.upgrade(f"--set={change}", via=refusal)
        assert "shop" in cluster.kubectl("logs", "job/helenus-scaledown")
        cluster.scale(4)
        assert containers.items() <= cluster.containers().items()

        bring_back = cluster.keep_down(1)
        assert "helenus-1" in cluster.upgrade("--set=replicas=3", via=refusal)
        assert "helenus-1" in cluster.helm("rollback", "1", via=refusal)
        bring_back()
        cluster.wait_healthy(4)


def test_kubectl_scale_deletes_no_data(cluster):
    with Load(cluster):
        before = cluster.member(2)["host_id"]
        cluster.kubectl("scale", "statefulset/helenus", "--replicas=2")
        wait_until("the pod is gone", lambda: len(cluster.pods()) == 2)
        cluster.kubectl("scale", "statefulset/helenus", "--replicas=3")
        cluster.wait_healthy()
        assert cluster.member(2)["host_id"] == before
        # Kubernetes now records kubectl as the owner of the field.
        cluster.scale(4, "--force-conflicts")


def test_decommissioned_pod_keeps_running(release):
    release.install("--set=replicas=4")
    release.wait_healthy(4)
    with Load(release):
        containers = release.containers()
        release.admin(3, "decommission")
        wait_until("it is unready", lambda: release.ready() == {0, 1, 2})
        time.sleep(15)
        release.admin(3, "alive")
        assert release.containers() == containers
        release.scale(3)


def test_pod_that_restarts_during_a_scale_down_does_not_join_again(release):
    release.install("--set=replicas=2")
    release.wait_healthy(2)
    assert INVALID_POD_ERROR in release.upgrade(f"--set=replicas=1,{INVALID_POD}", via=refusal)
    release.delete(1)
    wait_until("it has started", lambda: "does not join as a new member" in release.logs(1))
    time.sleep(40)
    assert len(release.members()) == 1
    release.scale(2)


def add_paused_pod(release):
    """Installs one pod, and adds one that pauses after it has read its settings.

    Returns a function that resumes it.
    """
    marker = "/var/lib/cassandra/resume"
    # Bash expands this variable before it runs the first line of a script.
    pause = f"`while [[ $POD_NAME == helenus-1 && ! -e {marker} ]]; do sleep 1; done`"
    env = json.dumps([{"name": "BASH_ENV", "value": pause}])
    release.install("--set=replicas=1", f"--set-json=env={env}")
    release.wait_healthy(1)
    release.upgrade("--set=replicas=2")
    wait_until("the new pod has its settings", lambda: 1 in release.containers())
    return lambda: release.exec(1, "touch", marker)


def test_starting_pod_does_not_join_after_a_scale_down(release):
    def is_job_waiting():
        return "helenus-1 is not about to join" in job_log()

    def job_log():
        return release.kubectl("logs", "job/helenus-scaledown", via=attempt).stdout

    resume = add_paused_pod(release)
    with ThreadPoolExecutor() as executor:
        # Kubernetes rejects the StatefulSet, which prolongs the moment before the pod's removal.
        change = f"--set=replicas=1,{INVALID_POD}"
        upgrade = executor.submit(release.upgrade, change, via=refusal)
        wait_until("the Job ends or waits", lambda: upgrade.done() or is_job_waiting())
        time.sleep(5)
        resume()
    wait_until("it has joined", lambda: "registered with the cluster" in release.logs(1))
    if INVALID_POD_ERROR in upgrade.result():
        assert len(release.members()) == 1, "the Job has allowed the removal of a member"
    else:
        assert "joining" in job_log()
        release.wait_healthy(2)
    release.scale(1)


def test_silent_pod_blocks_a_rollback_until_it_confirms(release):
    resume = add_paused_pod(release)
    assert "helenus-1 is down, or may still join" in release.helm("rollback", via=refusal)
    release.crash(1)
    wait_until("it has the new settings", lambda: 1 in release.containers())
    resume()
    release.helm("rollback", "1")
    release.wait_healthy(1)


def test_rejected_scale_down_leaves_the_pods_able_to_heal(cluster):
    with Load(cluster):
        cluster.upgrade("--set=replicas=2", via=refusal)
        cluster.wipe(2)
        cluster.wait_healthy()


def test_pods_that_never_started_can_be_removed(cluster):
    cluster.kubectl("create", "quota", "claims", "--hard=persistentvolumeclaims=3")
    cluster.upgrade("--set=replicas=4")
    cluster.scale(3)


def test_hook_checks_a_change_that_was_rendered_offline(release):
    def run_hook(change):
        """Runs the Job as Argo CD would before a sync, and returns its phase and log."""
        job = release.helm("template", CHART, f"--set={VALUES},{change}", "--show-only=templates/scaledown.yaml")
        release.kubectl("apply", "--filename=-", input=job)
        wait_until("it ends", lambda: {"succeeded", "failed"} & set(release.get("job/helenus-check")["status"]))
        [pod] = release.get("pods", "--selector=job-name=helenus-check")["items"]
        log = release.kubectl("logs", "job/helenus-check")
        release.kubectl("delete", "job/helenus-check", "--cascade=foreground")
        return f"{pod['status']['phase']}: {log}"

    assert run_hook("replicas=2").startswith("Succeeded: this change removes no pod")
    release.install("--set=replicas=2")
    release.wait_healthy(2)
    assert run_hook("clusterName=other").startswith("Failed: clusterName cannot change")
    assert run_hook("dataCenter=other").startswith("Failed: dataCenter cannot change")
    assert run_hook("replicas=1").startswith("Succeeded")
    wait_until("one member remains", lambda: len(release.members()) == 1)
