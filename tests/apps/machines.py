"""A cluster with access tokens, whose drones are machines that can be powered off. It needs the namespaces of run.sh."""

import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

from rig import CLUSTER, PATIENCE_S, run

sys.path.append(str(Path(__file__).resolve().parents[1] / "bench"))
import harness

NETWORK = "10.0.0"


def until(what: str, is_true: Callable[[], object]) -> None:
    give_up_at = time.monotonic() + PATIENCE_S
    while not is_true():
        assert time.monotonic() < give_up_at, f"{what}: not within {PATIENCE_S} s"
        time.sleep(0.1)


class Cluster:
    def __init__(self, folder: Path, cleanup: ExitStack) -> None:
        self.folder, self.mounts = folder, folder / "mounts"
        self.drones: dict[str, subprocess.Popen[bytes]] = {}
        self.mounts.mkdir(parents=True)
        (self.folder / "store").mkdir()
        # Without an address of its own, a bridge takes that of a port.
        run(*"ip link add switch address 02:00:00:00:00:01 up type bridge".split())
        run(*f"ip address add {NETWORK}.1/24 dev switch".split())
        self.machine = harness.Machine(cleanup, folder)
        self.machine.variables = dict(os.environ)
        self.token = harness.bootstrap_token(self.machine)
        cluster = harness.Cluster(
            self.machine,
            1,
            harness.ROOT / "target/debug",
            name=CLUSTER,
            hosts=[f"{NETWORK}.1"],
            access=harness.Access(self.token),
            key_domain=f"keys.{CLUSTER}",
            election_timeout=None,
        )
        self.api = cluster.api
        #: For the command line.
        self.env = {**os.environ, "HOLDFAST_CONTROLLER": self.api.url, "HOLDFAST_TOKEN": self.token}
        cluster.start_proxy(7100, HOLDFAST_TOKEN=self.create_token("proxy", role="proxy"))
        self.add_drone()

    def add_drone(self) -> None:
        number = len(self.drones) + 2
        name, address = f"dr-{number}", f"{NETWORK}.{number}"
        (self.folder / f"{name}.sh").write_text(f"""
            until ip link set eth0 up 2>/dev/null; do sleep 0.1; done
            ip link set lo up
            ip address add {address}/24 dev eth0
            holdfast-drone --name {name} --controller {self.api.url} --cluster {CLUSTER} --ip {address} \
                --data-dir "$PWD/{name}" --mount-base "$PWD/mounts" --files-store "file://$PWD/store" \
                --shared-user --isolate-backends=false --backend-user root""")
        token = self.create_token(name, role="drone", drone=name)
        command = f"unshare --net --pid --mount-proc --kill-child sh -e {name}.sh"
        machine = self.machine.start(name, *command.split(), HOLDFAST_TOKEN=token)
        # unshare ignores SIGTERM.
        self.machine.stack.callback(machine.kill)
        self.drones[name] = machine
        until("its network", lambda: os.readlink(f"/proc/{machine.pid}/ns/net") != os.readlink("/proc/self/ns/net"))
        run(*f"ip link add {name} master switch up type veth peer name eth0 netns {machine.pid}".split())
        until(name, lambda: any(drone["name"] == name and drone["ready"] for drone in self.call("GET", "drones")["drones"]))

    def power_off(self, drone: str) -> None:
        """The link goes down first, so that no connection is closed or reset. All processes end with their PID namespace."""
        run("ip", "link", "set", drone, "down")
        self.drones[drone].kill()

    def call(self, method: str, path: str, body: object = None, token: str | None = None) -> Any:
        api = harness.Http(self.api.port, self.api.host, harness.Access(token or self.token))
        with closing(api.connection):
            return api.call(method, f"/ctrl/{path}", body)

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
        yield Cluster(folder, cleanup)
