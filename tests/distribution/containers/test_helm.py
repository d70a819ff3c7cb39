"""Runs the pods of the rendered Helm chart as Docker containers, without Kubernetes."""

import base64
import os

import yaml
from engine import HERE, IMAGE, extended, live_addresses, run, select, wait_ready, wait_until

CHART = "config/helm/helenus"
SCRIPTS = HERE / "fixtures/init"


def render(tmp_path):
    repository, tag = IMAGE.split(":")
    (tmp_path / "values.yaml").write_text(yaml.safe_dump({
        "image": {"repository": repository, "tag": tag},
        "auth": {"password": "secret"},
        "tls": {"existingSecret": "certificate"},
        "settings": {"cluster.num_tokens": "8"},
        "initScripts": {script.name: script.read_text() for script in SCRIPTS.iterdir()},
        "backup": {"volume": {"storageClass": "nfs"}},
        "serviceMonitor": {"enabled": True},
    }))
    values = ["--values", tmp_path / "values.yaml"]
    run("helm", "lint", "--strict", CHART, *values)
    items = yaml.safe_load_all(run("helm", "template", "db", CHART, *values))
    return {item["metadata"]["name"] if item["kind"] in ("Secret", "ConfigMap") else item["kind"]: item
            for item in items if item}


def decode(secret):
    return {key: base64.b64decode(value).decode() for key, value in secret["data"].items()}


def write_volumes(tmp_path, objects):
    """Creates a directory for each volume that the pods share."""
    tool = ["docker", "run", "--rm", f"--user={os.getuid()}", f"--volume={tmp_path}:/out", IMAGE, "cert"]
    run(*tool, "ca", "--dir", "/out/ca")
    run(*tool, "node", "node", "--dir", "/out/ca", "--host", "127.0.0.1")
    names = {"tls.crt": "node.pem", "tls.key": "node.key", "ca.crt": "ca.pem"}
    for volume, files in {
        "tls": {name: (tmp_path / "ca" / source).read_text() for name, source in names.items()},
        "superuser": decode(objects["db-helenus-superuser"]),
        "cluster": decode(objects["db-helenus-cluster"]),
        "init": decode(objects["db-helenus-init"]),
    }.items():
        (tmp_path / volume).mkdir()
        for name, text in files.items():
            (tmp_path / volume / name).write_text(text)
    (tmp_path / "backups").mkdir()
    (tmp_path / "backups").chmod(0o777)


@extended
def test_helm_pods_survive_new_addresses_and_outdated_dns(containers, tmp_path):
    objects = render(tmp_path)
    write_volumes(tmp_path, objects)
    stateful_set = objects["StatefulSet"]
    pod = stateful_set["spec"]["template"]["spec"]
    [container] = pod["containers"]
    names = [f"{stateful_set['metadata']['name']}-{n}.{stateful_set['spec']['serviceName']}" for n in range(3)]

    def publish_names(addresses):
        (tmp_path / "hosts").write_text("".join(f"{a} {name}\n" for a, name in zip(addresses, names)))

    def environment(ordinal, address):
        pod_name = names[ordinal].split(".")[0]
        fields = {"status.podIP": address, "metadata.name": pod_name}
        variables = dict(objects["db-helenus-startup"]["data"])
        for variable in container["env"]:
            if "value" in variable:
                variables[variable["name"]] = variable["value"].replace("$(POD_NAME)", pod_name)
            else:
                variables[variable["name"]] = fields.get(variable["valueFrom"]["fieldRef"]["fieldPath"], "")
        return variables

    def start(ordinal, address):
        data = tmp_path / f"data{ordinal}"
        data.mkdir(exist_ok=True)
        data.chmod(0o777)
        mounts = [f"--volume={data if mount['name'] == 'data' else tmp_path / mount['name']}:{mount['mountPath']}"
                  for mount in container["volumeMounts"]]
        return containers.start(
            f"pod{ordinal}", f"--ip={address}", f"--user={pod['securityContext']['runAsUser']}", "--read-only",
            "--cap-drop=ALL", f"--volume={tmp_path / 'hosts'}:/etc/hosts", *mounts, command=container["args"],
            **environment(ordinal, address),
        )

    def check(pods, addresses):
        wait_until(lambda: all(live_addresses(pod) == set(addresses) for pod in pods), *pods)
        login = ["-u", "cassandra", "-p", "secret", "--ca-file", "/etc/helenus/tls/ca.crt"]
        wait_ready(*pods)
        for pod, address in zip(pods, addresses):
            run("docker", "exec", pod, *container["readinessProbe"]["exec"]["command"])
            peers = set(addresses) - {address}
            wait_until(lambda: set(select(pod, "SELECT rpc_address FROM system.peers", *login)) == peers, pod)
        assert select(pods[0], "SELECT count FROM shop.runs", *login, "--consistency-level", "ALL") == ["1"]

    def restart(pods, addresses):
        run("docker", "stop", *pods)
        return [start(ordinal, address) for ordinal, address in enumerate(addresses)]

    addresses = [f"172.30.78.{n}" for n in (10, 11, 12)]
    publish_names(addresses)
    pods = [start(ordinal, address) for ordinal, address in enumerate(addresses)]
    check(pods, addresses)
    assert objects["PersistentVolumeClaim"]["spec"]["accessModes"] == ["ReadWriteMany"]
    wait_until(lambda: "Creation time" in run("docker", "exec", pods[0], "helenus", "backup", "list", "/backups"), *pods)
    run("docker", "exec", pods[0], *container["livenessProbe"]["exec"]["command"])

    # Every pod moves, and the names follow only after the nodes have started.
    addresses = [f"172.30.78.{n}" for n in (20, 21, 22)]
    pods = restart(pods, addresses)
    wait_ready(*pods)
    publish_names(addresses)
    check(pods, addresses)

    # The pods exchange their addresses.
    addresses = addresses[1:] + addresses[:1]
    publish_names(addresses)
    check(restart(pods, addresses), addresses)
