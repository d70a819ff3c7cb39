"""Helpers that drive Helm and kubectl."""

import json
import os
import pathlib
import signal
import subprocess
import time

HERE = pathlib.Path(__file__).resolve().parent
CHART = HERE.parents[2] / "config/helm/helenus"
BUILDS = pathlib.Path(os.environ["KUBERNETES_BUILDS"])
PASSWORD = "s3cret-pass"
VALUES = f"image.repository=localhost/helenus,image.tag=test,auth.password={PASSWORD}," \
    "resources.requests.cpu=50m,resources.requests.memory=256Mi"
DEADLINE_SECONDS = 420


def attempt(*command, **options):
    return subprocess.run(command, capture_output=True, text=True, timeout=3 * DEADLINE_SECONDS, **options)


def run(*command, **options):
    result = attempt(*command, **options)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def refusal(*command):
    """Returns the output of a command that must fail."""
    result = attempt(*command)
    assert result.returncode != 0, result.stdout + result.stderr
    return result.stdout + result.stderr


def report(text):
    print(time.strftime("%T"), text, flush=True)


def wait_until(description, condition, seconds=DEADLINE_SECONDS, interval=3):
    start = time.monotonic()
    while not condition():
        assert time.monotonic() - start < seconds, f"gave up waiting until {description}"
        time.sleep(interval)
    report(f"{description} after {time.monotonic() - start:.0f} s")


def load_image(tag):
    if f"localhost/helenus:{tag}" not in run("ctr", "images", "list", "--quiet").split():
        run("ctr", "images", "import", BUILDS / f"{tag}.tar")


def is_ready(pod):
    conditions = {condition["type"]: condition["status"] for condition in pod["status"].get("conditions", [])}
    return conditions.get("Ready") == "True" and "deletionTimestamp" not in pod["metadata"]


class Release:
    """A release of the chart. Its pods are identified by their ordinals."""

    def __init__(self, namespace, name="helenus"):
        self.namespace = namespace
        self.name = name
        self.service = f"{name}.{namespace}.svc.cluster.local"

    def kubectl(self, *arguments, via=run, **options):
        return via("kubectl", "--namespace", self.namespace, *arguments, **options)

    def helm(self, verb, *arguments, via=run, **options):
        start = time.monotonic()
        common = [f"--namespace={self.namespace}", f"--timeout={DEADLINE_SECONDS}s"]
        result = via("helm", verb, *common, self.name, *arguments, **options)
        report(f"helm {verb} took {time.monotonic() - start:.0f} s")
        return result

    def install(self, *options, **keywords):
        return self.helm("install", CHART, f"--set={VALUES}", *options, **keywords)

    def upgrade(self, *options, **keywords):
        return self.helm("upgrade", CHART, "--reuse-values", *options, **keywords)

    def uninstall(self):
        self.helm("uninstall")
        wait_until("no pod or Job remains", lambda: not self.get("pods,jobs")["items"], seconds=120)

    def scale(self, replicas, *options):
        self.upgrade(f"--set=replicas={replicas}", *options)
        self.wait_healthy(replicas)

    def get(self, *arguments):
        return json.loads(self.kubectl("get", "--output=json", *arguments))

    def pods(self):
        selector = f"--selector=app.kubernetes.io/name=helenus,app.kubernetes.io/instance={self.name}"
        return {int(pod["metadata"]["name"].split("-")[-1]): pod for pod in self.get("pods", selector)["items"]}

    def ready(self):
        return {ordinal for ordinal, pod in self.pods().items() if is_ready(pod)}

    def containers(self):
        """Returns the id of each running container, which changes with any kind of restart."""
        return {
            ordinal: container["containerID"].removeprefix("containerd://")
            for ordinal, pod in self.pods().items()
            for container in pod["status"].get("containerStatuses", [])
            if "running" in container["state"]
        }

    def logs(self, ordinal):
        return self.kubectl("logs", f"{self.name}-{ordinal}", via=attempt).stdout

    def exec(self, ordinal, *command, **keywords):
        return self.kubectl("exec", f"{self.name}-{ordinal}", "--", *command, **keywords)

    def admin(self, ordinal, *arguments, **keywords):
        return self.exec(ordinal, "helenus", *arguments, **keywords)

    def cql(self, statement, *options):
        return self.admin(0, "shell", "-u", "cassandra", "-p", PASSWORD, "--output=csv", *options, "-e", statement)

    def members(self, ordinal=0):
        return json.loads(self.admin(ordinal, "status", "--json"))

    def member(self, ordinal):
        [member] = [m for m in self.members() if m["name"].endswith(f"/{self.namespace}/{self.name}-{ordinal}")]
        return member

    def wait_healthy(self, replicas=3, members=None):
        """Waits until the pods are ready, and each sees only members that are up and normal."""

        def is_healthy():
            pods = self.pods()
            if set(pods) != set(range(replicas)) or not all(map(is_ready, pods.values())):
                return False
            expected = ["UN"] * (members or replicas)
            if any([member["status"] for member in self.members(ordinal)] != expected for ordinal in pods):
                return False
            operations = json.loads(self.admin(0, "operations", "--json"))
            return all(operation["phase"] in ("completed", "aborted") for operation in operations)

        wait_until(f"{replicas} pods are healthy", is_healthy)

    def addresses(self):
        return {pod["status"]["podIP"] for pod in self.pods().values()}

    def wait_published(self):
        """Waits until the cached DNS answer for the service includes a current pod."""
        addresses = self.addresses()
        wait_until("the service resolves", lambda: addresses & set(attempt("getent", "ahostsv4", self.service).stdout.split()))

    def wait_rolled_out(self, replicas=3):
        self.kubectl("rollout", "status", f"statefulset/{self.name}", f"--timeout={DEADLINE_SECONDS}s")
        self.wait_healthy(replicas)

    def signal(self, number, *ordinals):
        containers = self.containers()
        processes = dict(line.split()[:2] for line in run("ctr", "tasks", "list").splitlines())
        for ordinal in ordinals:
            os.kill(int(processes[containers[ordinal]]), number)

    def delete(self, *ordinals, now=False, seconds=DEADLINE_SECONDS):
        """Deletes pods, and waits at most `seconds` until they are gone."""

        def uids():
            return {pod["metadata"]["uid"] for ordinal, pod in self.pods().items() if ordinal in ordinals}

        deleted = uids()
        # kubectl 1.34 can wait for ever if a new pod takes the name (kubernetes/kubernetes#135562).
        names = [f"{self.name}-{ordinal}" for ordinal in ordinals]
        self.kubectl("delete", "pod", "--wait=false", f"--now={now}", *names)
        wait_until("the pods are gone", lambda: deleted.isdisjoint(uids()), seconds, interval=0.3)

    def crash(self, *ordinals):
        """Deletes pods at the same moment, without letting their nodes shut down."""
        self.signal(signal.SIGSTOP, *ordinals)
        self.delete(*ordinals, now=True)

    def wipe(self, *ordinals):
        self.kubectl("delete", "pvc", "--wait=false", *[f"data-{self.name}-{ordinal}" for ordinal in ordinals])
        self.crash(*ordinals)

    def keep_down(self, ordinal):
        """Restarts a pod with an unreadable data directory. Returns a function that brings it back."""
        volume = self.get("pvc", f"data-{self.name}-{ordinal}")["spec"]["volumeName"]
        directory = pathlib.Path("/var/lib/volumes", volume, "data")
        mode = directory.stat().st_mode
        self.signal(signal.SIGSTOP, ordinal)
        directory.chmod(0)
        self.signal(signal.SIGKILL, ordinal)
        witness = 1 if ordinal == 0 else 0
        wait_until("a member is down", lambda: any(member["status"] == "DN" for member in self.members(witness)))

        def bring_back():
            directory.chmod(mode)
            self.delete(ordinal)

        return bring_back
