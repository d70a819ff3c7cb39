"""Pods may initialize a cluster only during the first install."""

import time

from kube import CHART, VALUES, refusal, wait_until
from load import Load


def assert_empty_pods_wait(release):
    ordinals = list(release.pods())
    release.wipe(*ordinals)
    wait_until("the empty pods run", lambda: len(release.containers()) == len(ordinals))
    # Long enough for outdated DNS answers to expire, after which the pods reach each other.
    time.sleep(45)
    assert release.ready() == set()
    for ordinal in ordinals:
        assert "allow_initialization" in release.admin(ordinal, "ready", via=refusal)


def test_three_lost_volumes_form_no_second_cluster(cluster):
    for ordinal in range(3):
        assert "does not resolve" not in cluster.logs(ordinal), "the first start asked DNS too early"
    assert_empty_pods_wait(cluster)
    # Neither change needs a working cluster, and neither restores the permission.
    cluster.upgrade("--set=podDisruptionBudget.enabled=false")
    cluster.helm("rollback", "1")
    assert_empty_pods_wait(cluster)

    cluster.uninstall()
    cluster.kubectl("delete", "pvc", "--all")
    cluster.install()
    cluster.wait_healthy()
    cluster.get("configmap/helenus-initialized")


def test_upgrade_completes_a_failed_install(release):
    release.install("--set=replicas=1,nodeSelector.disk=missing", "--timeout=10s", via=refusal)
    release.helm("upgrade", CHART, f"--set={VALUES},replicas=1")
    release.wait_healthy(1)
    assert_empty_pods_wait(release)


def test_cluster_that_forms_after_a_timeout_is_not_formed_again(release):
    release.install("--set=replicas=1", "--wait", "--timeout=2s", via=refusal)
    release.wait_healthy(1)
    time.sleep(45)
    release.wipe(0)
    time.sleep(45)
    assert release.ready() == set()
    assert "All volumes are lost" in release.kubectl("logs", "helenus-0", "--container=await-seeds")
    release.upgrade()
    release.delete(0, now=True)
    wait_until("the empty pod runs", release.containers)
    assert_empty_pods_wait(release)


def test_reinstall_keeps_the_data(cluster):
    with Load(cluster, expects_outage=True):
        # The other pods cannot be spared, which must not delay the uninstall.
        bring_back = cluster.keep_down(2)
        cluster.uninstall()
        cluster.install()
        wait_until("the pods exist", lambda: len(cluster.pods()) == 3)
        bring_back()
        cluster.wait_healthy()
        assert cluster.exec(0, "sh", "-c", "echo $HELENUS_CLUSTER_ALLOW_INITIALIZATION") == "false\n"
