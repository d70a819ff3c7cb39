"""What one host cannot show, checked in the rendered manifests."""

import base64
import json
import os
import re

import pytest
import yaml
from kube import CHART, VALUES, refusal, run

TEMPLATE = ["helm", "template", "helenus", CHART, f"--set={VALUES}"]


def render(*options, **values):
    output = run(*TEMPLATE, "--values=-", *options, input=json.dumps(values))
    items = yaml.safe_load_all(output)
    return {f"{item['kind']}/{item['metadata']['name']}": item for item in items if item}


def pod_templates(objects):
    workloads = [name for name in objects if name.startswith(("StatefulSet/", "Job/"))]
    return {name: objects[name]["spec"]["template"] for name in workloads}


def selects(labels, workload):
    return labels.items() <= workload["spec"]["template"]["metadata"]["labels"].items()


@pytest.mark.parametrize("is_required, action", [("false", "ScheduleAnyway"), ("true", "DoNotSchedule")])
def test_pods_spread_over_zones(is_required, action):
    nodes = render(f"--set=requireZoneSpread={is_required}")["StatefulSet/helenus"]
    [constraint] = nodes["spec"]["template"]["spec"]["topologySpreadConstraints"]
    assert selects(constraint.pop("labelSelector")["matchLabels"], nodes)
    assert constraint == {"topologyKey": "topology.kubernetes.io/zone", "maxSkew": 1, "whenUnsatisfiable": action}


def test_network_policy_protects_the_internode_port():
    peer = {"ipBlock": {"cidr": "10.1.0.0/16"}}
    objects = render(f"--set-json=networkPolicy.peers={json.dumps([peer])}")
    policy = objects["NetworkPolicy/helenus"]["spec"]
    assert selects(policy["podSelector"]["matchLabels"], objects["StatefulSet/helenus"])
    internode, clients = policy["ingress"]
    assert internode["ports"] == [{"port": 7000}, {"port": 7001}]
    nodes, jobs, other = internode["from"]
    assert nodes == {"podSelector": policy["podSelector"]}
    assert selects(jobs["podSelector"]["matchLabels"], objects["Job/helenus-check"])
    assert other == peer
    assert clients == {"ports": [{"port": 9042}, {"port": 9180}], "from": [{"podSelector": {}}]}
    restricted = render(f"--set-json=networkPolicy.clients={json.dumps([peer])}")["NetworkPolicy/helenus"]
    assert restricted["spec"]["ingress"][1]["from"] == [nodes, jobs, peer]


@pytest.mark.parametrize("mode, has_ca", [("optional", True), ("disabled", False)])
def test_nodes_get_a_ca_only_for_internode_tls(mode, has_ca):
    objects = render(tls={"existingSecret": "tls"}, settings={"tls.internode": mode})
    container = pod_templates(objects)["StatefulSet/helenus"]["spec"]["containers"][0]
    assert ("HELENUS_TLS_CA_FILE" in [variable["name"] for variable in container["env"]]) == has_ca


def test_jobs_are_not_taken_for_nodes():
    objects = render()
    for job in objects["Job/helenus-check"], objects["Job/helenus-install"]:
        assert not selects(objects["Service/helenus"]["spec"]["selector"], job)
        assert not selects(objects["Service/helenus-nodes"]["spec"]["selector"], job)
        assert not selects(objects["PodDisruptionBudget/helenus"]["spec"]["selector"]["matchLabels"], job)


def test_joining_release_may_not_initialize():
    objects = render("--set=extraSeeds={other},clusterName=c,auth.enabled=false,networkPolicy.enabled=false")
    assert objects["ConfigMap/helenus-startup"]["data"]["HELENUS_CLUSTER_ALLOW_INITIALIZATION"] == "false"


def test_values_of_0_9_0_get_the_new_defaults():
    secret = "--set=auth.existingClusterSecret=fixed"
    missing = "--set=extraSeeds=null,maxStopDelaySeconds=null,requireZoneSpread=null,networkPolicy=null"
    missing += ",serviceAccount=null,encryption=null,podSecurityContext=null,securityContext=null"
    missing += ",openShift=null,commonLabels=null,podLabels=null,annotations=null"
    assert render(secret, missing) == render(secret)


@pytest.mark.parametrize("values, reason", [
    ("replicas=0", "at least 1"),
    ("replicas=2.5", "whole number"),
    ("image.tag=0.9.0", "helm rollback"),
    ("settings.cluster_name=other", "clusterName"),
    ("env[0].name=HELENUS_CLUSTER_ALLOW_INITIALIZATION", "second cluster"),
    ("extraSeeds={other}", "clusterName"),
    ("extraSeeds={other},clusterName=c", "existingClusterSecret"),
    ("extraSeeds={other},clusterName=c,auth.enabled=false", "networkPolicy.peers"),
    ("replicaCount=5", "replicaCount"),
    ("tls.existingSecrets=tls", "existingSecrets"),
    ("backup.volume.storageclass=nfs", "storageclass"),
    ("resources.limit.memory=4Gi", "'limit'"),
    ("podSecurityContext.runAsUid=5", "runAsUid"),
    ("persistence.size=20GB", "persistence/size"),
    ("initScripts.schema=text", "schema"),
    ("settings.cluster.num_tokens=8", r"settings.cluster\.num_tokens"),
    ("env[0].name=HELENUS_CLUSTER_PREVIOUS_SECRET,env[0].value=text", "secretKeyRef"),
    (r"podLabels.app\.kubernetes\.io/name=other", "app.kubernetes.io/name"),
    ("encryption.previousSecret=old", "encryption.existingSecret"),
    ("serviceAccount.annotations.role=backup", "serviceAccount.create"),
])
def test_bad_values(values, reason):
    assert reason in refusal(*TEMPLATE, f"--set={values}")


def test_schema_has_the_keys_of_the_values_and_no_others():
    def compare(values, schema, path):
        if isinstance(values, dict) and values and path != ".resources":
            assert schema["additionalProperties"] is False, path
            assert set(schema["properties"]) == set(values), path
            for key, value in values.items():
                compare(value, schema["properties"][key], f"{path}.{key}")

    values = yaml.safe_load((CHART / "values.yaml").read_text())
    schema = json.loads((CHART / "values.schema.json").read_text())
    # A parent chart passes these two.
    compare(values | {"global": {}, "enabled": True}, schema, "")


def test_unquoted_settings_keep_their_digits():
    objects = render(settings={"a": 1000000, "b": 0.00001, "c": False, "d": "1e+06", "e": None})
    expected = ["--set=a=1000000", "--set=b=0.00001", "--set=c=false", "--set=d=1e+06"]
    for name in "StatefulSet/helenus", "Job/helenus-check", "Job/helenus-settings":
        [container] = pod_templates(objects)[name]["spec"]["containers"]
        assert (container["command"] + container.get("args", []))[-4:] == expected


def test_every_secret_setting_is_rejected():
    config = run(os.environ["BINARY_UNDER_TEST"], "config")
    keys = []
    for section, text in re.findall(r"^\[(\w+)]$(.*?)(?=^\[|\Z)", config, re.M | re.S):
        names = re.findall(r"Valid values: a (?:password|shell command).*\n(\w+) =", text)
        keys += [rf"{section}\.{name}" for name in names]
    assert len(keys) >= 5
    for key in keys:
        message = refusal(*TEMPLATE, f"--set=settings.{key}=hunter2")
        assert "secretKeyRef" in message
        assert "hunter2" not in message


def test_init_scripts_are_only_in_a_secret():
    script = "CREATE ROLE app WITH PASSWORD = 'hunter2';\n"
    objects = render(initScripts={"roles.cql": script})
    assert "hunter2" not in json.dumps(objects)
    assert base64.b64decode(objects["Secret/helenus-init"]["data"]["roles.cql"]).decode() == script


def test_common_values_reach_every_pod():
    objects = render(
        openShift=True,
        priorityClassName="high",
        commonLabels={"team": "shop"},
        podLabels={"tier": "data"},
        annotations={"owner": "shop"},
        serviceAccount={"name": "backup"},
        podSecurityContext={"supplementalGroups": [1000680000]},
        securityContext={"readOnlyRootFilesystem": False},
    )
    for item in objects.values():
        assert item["metadata"]["labels"]["team"] == "shop"
    for name in "StatefulSet/helenus", "Service/helenus", "Service/helenus-nodes":
        assert objects[name]["metadata"]["annotations"] == {"owner": "shop"}
    for template in pod_templates(objects).values():
        assert template["metadata"]["labels"].items() >= {"team": "shop", "tier": "data"}.items()
        pod = template["spec"]
        assert (pod["priorityClassName"], pod["serviceAccountName"]) == ("high", "backup")
        assert not {"runAsUser", "runAsGroup", "fsGroup"} & set(pod["securityContext"])
        assert pod["securityContext"]["runAsNonRoot"]
        assert pod["securityContext"]["supplementalGroups"] == [1000680000]
        for container in pod["containers"] + pod.get("initContainers", []):
            assert container["securityContext"]["readOnlyRootFilesystem"] is False
            assert container["securityContext"]["capabilities"] == {"drop": ["ALL"]}
    # Kubernetes does not let these change.
    plain = render()["StatefulSet/helenus"]["spec"]
    for field in "selector", "volumeClaimTemplates":
        assert objects["StatefulSet/helenus"]["spec"][field] == plain[field]


def test_notes_warn_of_passwords_without_tls():
    install = ["helm", "install", "--dry-run=client", *TEMPLATE[2:]]
    warning = "WARNING: passwords"
    assert warning in run(*install)
    assert warning not in run(*install, "--set=tls.existingSecret=tls")
    assert warning not in run(*install, "--set=auth.enabled=false")
