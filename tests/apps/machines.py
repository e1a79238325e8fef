"""A cluster with access tokens, whose drones are machines that can be powered off. It needs the namespaces of run.sh."""

import json
import os
import secrets
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.request import ProxyHandler, Request, build_opener

from rig import CLUSTER, PATIENCE_S, run

NETWORK = "10.0.0"
ADDRESS = f"{NETWORK}.1:7101"
CONTROLLER = f"http://{ADDRESS}"
PEER = "127.0.0.1:7201"


def until(what: str, is_true: Callable[[], object]) -> None:
    give_up_at = time.monotonic() + PATIENCE_S
    while not is_true():
        assert time.monotonic() < give_up_at, f"{what}: not within {PATIENCE_S} s"
        time.sleep(0.1)


class Cluster:
    def __init__(self, folder: Path, cleanup: ExitStack) -> None:
        self.folder, self.cleanup, self.mounts = folder, cleanup, folder / "mounts"
        self.token = secrets.token_hex(32)
        #: For the command line.
        self.env = {**os.environ, "HOLDFAST_CONTROLLER": CONTROLLER, "HOLDFAST_TOKEN": self.token}
        self.drones: dict[str, subprocess.Popen[bytes]] = {}

    def start(self) -> None:
        self.mounts.mkdir(parents=True)
        (self.folder / "store").mkdir()
        # Without an address of its own, a bridge takes that of a port.
        run(*"ip link add switch address 02:00:00:00:00:01 up type bridge".split())
        run(*f"ip address add {NETWORK}.1/24 dev switch".split())
        (self.folder / "token").touch(0o600)
        (self.folder / "token").write_text(self.token)
        self.spawn(
            "controller",
            f"""holdfast-controller --data-dir controller --listen {ADDRESS} --peer-listen {PEER} --auth tokens
            --bootstrap-token-file token --default-cluster {CLUSTER} --default-key-domain keys.{CLUSTER}""",
        )
        until("the controller", lambda: ADDRESS in run("ss", "-ltn"))
        run("holdfast", "cluster", "init", "--members", PEER, env=self.env)
        run("holdfast", "cluster", "ready", env=self.env)
        proxy = f"holdfast-proxy --controller {CONTROLLER} --cluster {CLUSTER} --listen 127.0.0.1:7100"
        self.spawn("proxy", proxy, HOLDFAST_TOKEN=self.create_token("proxy", role="proxy"))
        self.add_drone()

    def spawn(self, name: str, command: str, **env: str) -> subprocess.Popen[bytes]:
        with open(self.folder / f"{name}.log", "ab") as log:
            process = subprocess.Popen(command.split(), cwd=self.folder, env={**os.environ, **env}, stdout=log, stderr=log)
        self.cleanup.enter_context(process)
        self.cleanup.callback(process.kill)
        return process

    def add_drone(self) -> None:
        number = len(self.drones) + 2
        name, address = f"dr-{number}", f"{NETWORK}.{number}"
        (self.folder / f"{name}.sh").write_text(f"""
            until ip link set eth0 up 2>/dev/null; do sleep 0.1; done
            ip link set lo up
            ip address add {address}/24 dev eth0
            holdfast-drone --name {name} --controller {CONTROLLER} --cluster {CLUSTER} --ip {address} \
                --data-dir "$PWD/{name}" --mount-base "$PWD/mounts" --files-store "file://$PWD/store" --shared-user""")
        token = self.create_token(name, role="drone", drone=name)
        machine = self.spawn(name, f"unshare --net --pid --mount-proc --kill-child sh -e {name}.sh", HOLDFAST_TOKEN=token)
        self.drones[name] = machine
        until("its network", lambda: os.readlink(f"/proc/{machine.pid}/ns/net") != os.readlink("/proc/self/ns/net"))
        run(*f"ip link add {name} master switch up type veth peer name eth0 netns {machine.pid}".split())
        until(name, lambda: any(drone["name"] == name and drone["ready"] for drone in self.call("GET", "drones")["drones"]))

    def power_off(self, drone: str) -> None:
        """The link goes down first, so that no connection is closed or reset. All processes end with their PID namespace."""
        run("ip", "link", "set", drone, "down")
        self.drones[drone].kill()

    def call(self, method: str, path: str, body: object = None, token: str | None = None) -> Any:
        headers = {"authorization": f"Bearer {token or self.token}", "content-type": "application/json"}
        data = None if body is None else json.dumps(body).encode()
        request = Request(f"{CONTROLLER}/ctrl/{path}", data, headers, method=method)
        try:
            with build_opener(ProxyHandler({})).open(request, timeout=PATIENCE_S) as response:
                return json.load(response)
        except HTTPError as error:
            error.add_note(f"{method} {path}: {error.read().decode()}")
            raise

    def create_token(self, name: str, **scope: object) -> str:
        return self.call("POST", "tokens", {"name": name, **scope})["secret"]

    def key_url(self, key: str, template: str, user: str = "ann", ttl_ms: int = 3_600_000, token: str | None = None) -> str:
        body = {"key": {"name": key}, "template": template, "user": user, "key_url_ttl_ms": ttl_ms}
        return self.call("POST", "connect", body, token)["key_url"]

    def backends(self, key: str) -> list[dict[str, Any]]:
        """All that the key has had, oldest first."""
        rows = self.call("GET", "backends?limit=1000")["backends"]
        return sorted((row for row in rows if row["key"]["name"] == key), key=lambda row: row["fencing_token"])

    def await_end(self, key: str) -> None:
        until(f"the end of {key}", lambda: self.backends(key)[-1]["status"] == "terminated")

    def terminate(self, key: str) -> None:
        self.call("POST", f"b/{self.backends(key)[-1]['id']}/hard-terminate", {})
        self.await_end(key)


@contextmanager
def machines(folder: Path) -> Iterator[Cluster]:
    with ExitStack() as cleanup:
        cluster = Cluster(folder, cleanup)
        cluster.start()
        yield cluster
