"""Runs the containers of deploy/kubernetes/ on Docker, with the names, variables, secrets and volumes that Kubernetes would give
them. This checks what a schema can't: commands, probes, the Jobs, and the return of a pod with an empty volume."""

import contextlib
import itertools
import json
import os
import re
import secrets
import subprocess
import tempfile
import time
from pathlib import Path

import yaml

NAMESPACE = "trial"
PREFIX = f"holdfast-pods-{os.getpid()}"
WAIT_S = 120
ROOT = Path(__file__).resolve().parents[2]
FILES = (ROOT / "deploy/kubernetes").glob("*.yaml")
OBJECTS = {(it["kind"], it["metadata"]["name"]): it for file in FILES for it in yaml.safe_load_all(file.read_text())}
SECRETS = {"holdfast-admin": {"token": secrets.token_hex(32)}}
NUMBERS = itertools.count()


def docker(*args):
    return subprocess.run(["docker", *args], check=True, capture_output=True, text=True, timeout=WAIT_S).stdout.strip()


def wait(what, holds):
    deadline = time.monotonic() + WAIT_S
    while time.monotonic() < deadline:
        with contextlib.suppress(subprocess.CalledProcessError):
            if holds():
                return print(f"  ✓ {what}", flush=True)
        time.sleep(1)
    raise TimeoutError(what)


class Pod:
    """A running pod of a workload. Its volumes are new."""

    def __init__(self, cleanup, workload, name):
        self.name, self.id, self.env = name, f"{PREFIX}-{next(NUMBERS)}", {}
        self.workload = OBJECTS[workload]["spec"]
        if "jobTemplate" in self.workload:
            self.workload = self.workload["jobTemplate"]["spec"]
        (self.container,) = self.workload["template"]["spec"]["containers"]
        for variable in self.container["env"]:
            self.env[variable["name"]] = self.value(variable)
        flags = [f"--name={self.id}", f"--network={PREFIX}", "--read-only", "--cap-drop=ALL", "--no-healthcheck"]
        flags += [f"--env={name}={value}" for name, value in self.env.items()]
        flags += [f"--network-alias={host}" for host in self.hosts()]
        flags += [self.volume(cleanup, mount) for mount in self.container.get("volumeMounts", [])]
        docker("run", "--detach", *flags, self.container["image"], *map(self.expand, self.container["command"]))
        cleanup.push(self.remove)

    def remove(self, failure, *_):
        if failure:
            print(f"--- {self.name}", flush=True)
            subprocess.run(["docker", "logs", "--tail=10", self.id], check=False)
        docker("rm", "--force", "--volumes", self.id)

    def expand(self, text):
        return re.sub(r"\$\((\w+)\)", lambda found: self.env[found[1]], text)

    def value(self, variable):
        match variable.get("valueFrom"):
            case {"fieldRef": {"fieldPath": path}}:
                return {"metadata.name": self.name, "metadata.namespace": NAMESPACE}[path]
            case {"secretKeyRef": {"name": name, "key": key}}:
                return SECRETS[name][key]
            case {"configMapKeyRef": {"name": name, "key": key}}:
                return OBJECTS["ConfigMap", name]["data"][key]
        return self.expand(variable["value"])

    def hosts(self):
        labels = self.workload["template"].get("metadata", {}).get("labels", {})
        for (kind, name), service in OBJECTS.items():
            if kind == "Service" and service["spec"]["selector"].items() <= labels.items():
                if name == self.workload.get("serviceName") and service["spec"].get("publishNotReadyAddresses"):
                    yield f"{self.name}.{name}.{NAMESPACE}.svc"
                    yield f"{name}.{NAMESPACE}.svc"
                # Docker knows no readiness. This pod stays ready in the test, so it stands for the service.
                elif self.name == "holdfast-1":
                    yield name

    def volume(self, cleanup, mount):
        if any(claim["metadata"]["name"] == mount["name"] for claim in self.workload.get("volumeClaimTemplates", [])):
            return f"--volume={mount['mountPath']}"
        (volume,) = (it for it in self.workload["template"]["spec"]["volumes"] if it["name"] == mount["name"])
        if "secret" not in volume:
            return f"--tmpfs={mount['mountPath']}:mode=1777"
        folder = Path(cleanup.enter_context(tempfile.TemporaryDirectory()), "secret")
        folder.mkdir()
        secret = SECRETS[volume["secret"]["secretName"]]
        for item in volume["secret"].get("items", [{"key": key, "path": key} for key in secret]):
            (folder / item["path"]).write_text(secret[item["key"]])
        return f"--volume={folder}:{mount['mountPath']}:ro"

    def passes(self, probe):
        get = self.container[f"{probe}Probe"]["httpGet"]
        (port,) = (it["containerPort"] for it in self.container["ports"] if it["name"] == get["port"])
        # A kubelet verifies no certificate.
        curl = ["nsenter", "--net", "--target", docker("inspect", "--format={{.State.Pid}}", self.id), "curl", "--noproxy", "*", "-fsk"]
        url = f"{get.get('scheme', 'HTTP').lower()}://127.0.0.1:{port}{get['path']}"
        return subprocess.run([*curl, url], check=False, capture_output=True, timeout=WAIT_S).returncode == 0

    def holdfast(self, arguments):
        return docker("exec", self.id, "holdfast", *arguments.split())

    def voters(self):
        members = json.loads(self.holdfast("cluster members --json"))
        return [member["id"] for member in members if member["role"] in ("leader", "follower")]


def check(cleanup):
    def controller(number):
        return Pod(cleanup, ("StatefulSet", "holdfast"), f"holdfast-{number}")

    def init():
        job = Pod(cleanup, ("Job", "holdfast-init"), "holdfast-init")
        assert docker("wait", job.id) == "0"
        return docker("logs", job.id)

    certs = Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
    names = f"holdfast,*.holdfast-peers.{NAMESPACE}.svc,127.0.0.1"
    subprocess.run([ROOT / "target/release/holdfast", "certs", "--dir", certs, names], check=True, capture_output=True)
    SECRETS["holdfast-admin"] |= {name: (certs / name).read_text() for name in ("ca.pem", "holdfast.pem", "holdfast-key.pem")}

    first, second, third = pods = [controller(number) for number in range(3)]
    wait("pods without a cluster are alive", lambda: all(pod.passes("startup") and pod.passes("liveness") for pod in pods))
    assert not first.passes("readiness")
    assert "already" not in init()
    wait("after the Job they are ready", lambda: all(pod.passes("readiness") for pod in pods))

    token = first.holdfast("tokens create proxies --role proxy")
    SECRETS["holdfast-proxy"] = {"token": token, "ca.pem": (certs / "ca.pem").read_text()}
    proxy = Pod(cleanup, ("Deployment", "holdfast-proxy"), "holdfast-proxy")
    wait("the proxy is ready", lambda: proxy.passes("liveness") and proxy.passes("startup"))

    backup = Pod(cleanup, ("CronJob", "holdfast-backup"), "holdfast-backup")
    assert docker("wait", backup.id) == "0"
    assert "/backups/holdfast-" in docker("logs", backup.id)

    docker("kill", first.id)
    # The fourth takes the address of the first, whose name must then be resolved again.
    controller(3)
    emptied = controller(0)
    status = ["docker", "exec", second.id, "holdfast", "cluster", "status"]
    wait(
        "a pod with an empty volume is reported",
        lambda: b"lost disk" in subprocess.run(status, check=False, capture_output=True, timeout=WAIT_S).stdout,
    )
    assert not emptied.passes("readiness")
    assert "formed already" in init()
    second.holdfast("cluster remove 1")
    wait("it joins once its old member is removed, and so does a new pod", lambda: emptied.voters() == [2, 3, 4, 5])

    # Only the fourth pod remains a member, and it has no majority.
    docker("kill", emptied.id, second.id, third.id)
    pods = [controller(number) for number in range(3)]
    wait("the first three pods are back with empty volumes", lambda: all(pod.passes("startup") for pod in pods))
    assert "formed already" in init()


with contextlib.ExitStack() as stack:
    os.umask(0o022)
    docker("network", "create", "--internal", PREFIX)
    stack.callback(docker, "network", "rm", PREFIX)
    check(stack)
