"""A cluster with the built-in store: three controllers with copies, their drones, and a proxy."""

import secrets
import ssl
import subprocess
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from harness import CLUSTER, PROGRAMS, Access, Cluster, Drone, Failure, Http, Machine, require, wait_until
from saves_site import WAL_INDEX, Metrics

CONTROLLERS = 3
BUILT_IN = "cluster://"
#: Longest wait for gigabytes to be copied.
BULK_WAIT_S_MAX = 900
BULK_POLL_S = 0.25


def wait_long(what: str, is_done: Callable[[], object]) -> None:
    """As `wait_until`, with more patience, and with polls that are too rare to disturb a measurement."""
    give_up_at, error = time.monotonic() + BULK_WAIT_S_MAX, ""
    while time.monotonic() < give_up_at:
        try:
            if is_done():
                return
        except (OSError, Failure) as cause:
            error = f": {cause}"
        time.sleep(BULK_POLL_S)
    raise Failure(f"waited {BULK_WAIT_S_MAX} s for {what}{error}")


def make_access(machine: Machine) -> Access:
    """Gives TLS and an admin token to all programs that the machine starts from now on."""
    machine.run(PROGRAMS / "holdfast", "certs", *(f"127.0.0.{it}" for it in range(1, CONTROLLERS + 1)))
    ca, token = machine.directory / "certs/ca.pem", machine.directory / "token"
    token.touch(0o600)
    token.write_text(secrets.token_hex(32))
    machine.variables = machine.variables | {"HOLDFAST_CA": str(ca), "HOLDFAST_TOKEN_FILE": str(token)}
    return Access(ssl.create_default_context(cafile=ca), token.read_text())


class Member:
    """A controller with its copy. With `access` it has an address and a certificate of its own."""

    def __init__(self, machine: Machine, number: int, copy: Path, access: Access | None) -> None:
        self.machine, self.number, self.copy = machine, number, copy
        host = f"127.0.0.{number if access else 1}"
        self.name, self.http = f"controller-{number}", Http(machine.free_port(), host, access)
        self.peer = f"{host}:{machine.free_port()}"
        self.start()

    def start(self) -> None:
        host, port = self.http.host, self.http.port
        flags = f"--listen {host}:{port} --peer-listen {self.peer} --default-cluster {CLUSTER}".split()
        if self.http.access:
            flags += ["--bootstrap-token-file", "token", "--peer-ca", "certs/ca.pem"]
            for flag in ("--tls", "--peer-tls"):
                flags += [f"{flag}-cert", f"certs/{host}.pem", f"{flag}-key", f"certs/{host}-key.pem"]
        directories = ("--data-dir", self.machine.directory / self.name, "--files-dir", self.copy)
        self.process = self.machine.start(self.name, PROGRAMS / "holdfast-controller", *directories, *flags)

    def metrics(self) -> Metrics:
        return Metrics.read(self.http)

    def export(self, key: str, save: str) -> list[str | Path]:
        """The command that reads a save from this copy alone."""
        return [PROGRAMS / "holdfast", "files", "export", key, "--save", save, "--files-store", f"file://{self.copy}"]


class BuiltInCluster(Cluster):
    """The copies are beside the logs, unless `copies` names their directories."""

    def __init__(self, machine: Machine, copies: Sequence[Path] = (), access: Access | None = None) -> None:
        self.machine, self.programs = machine, PROGRAMS
        copies = copies or [machine.directory / f"copy-{number}" for number in range(1, CONTROLLERS + 1)]
        self.members = [Member(machine, number, copy, access) for number, copy in enumerate(copies, 1)]
        self.urls = ",".join(member.http.url for member in self.members)
        first = self.members[0].http
        wait_until("the controllers", lambda: first.post("/ctrl/cluster/init", {"members": [it.peer for it in self.members]}))
        self.api = self.leader().http.another()

    def leader(self) -> Member:
        first = self.members[0].http
        wait_until("a leader", lambda: first.get("/ctrl/cluster").get("leader"))
        number: int = first.get("/ctrl/cluster")["leader"]
        return self.members[number - 1]

    def follower(self) -> Member:
        """One that `api` does not lead to."""
        leader = self.leader()
        return next(it for it in reversed(self.members) if it is not leader and it.http.port != self.api.port)

    def add_drone_on(self, name: str, store: str, **variables: str) -> Drone:
        inherited = self.machine.variables
        self.machine.variables = inherited | variables | {"HOLDFAST_FILES_STORE": store}
        drone = self.add_drone(name, None)
        self.machine.variables = inherited

        def is_owned() -> bool:
            return any(it["url"] == store and it.get("epoch") for it in self.api.get("/ctrl/files/stores")["stores"])

        wait_until(f"the owner of {store}", is_owned)
        return drone

    def start_proxy(self, **variables: str) -> int:
        port = self.machine.free_port()
        flags = f"--controller {self.urls} --cluster {CLUSTER} --listen 127.0.0.1:{port}".split()
        self.proxy = self.machine.start("proxy", PROGRAMS / "holdfast-proxy", *flags, **variables)
        return port

    def wait_complete(self, bytes_min: int = 0) -> None:
        def is_complete() -> bool:
            copies = self.api.get("/ctrl/files/status")["controllers"]
            complete = [it for it in copies if it["complete"] and it["bytes"] >= bytes_min]
            require(len(complete) == CONTROLLERS, str(copies))
            return True

        wait_long("complete copies", is_complete)

    def verify(self, key: str, directory: Path, members: Sequence[Member] = ()) -> None:
        """Compares the key's last save in each copy, or in those of `members`, with a directory."""
        save = self.api.get(f"/ctrl/key/files?name={key}")["head"]["id"]
        self.wait_complete()
        compare = ["tar", "--compare", "--verbose", "--file", "-", "--directory", str(directory)]
        present = {it.name for it in directory.iterdir()} - {WAL_INDEX}
        for member in members or self.members:
            with tempfile.TemporaryFile("w+") as said:
                export = member.export(key, save)
                with subprocess.Popen(export, env=self.machine.variables, stdout=subprocess.PIPE, stderr=said) as exporter:
                    compared = subprocess.run(compare, stdin=exporter.stdout, capture_output=True, text=True)
                said.seek(0)
                saved = {Path(line).name for line in compared.stdout.splitlines()}
                require(
                    exporter.returncode == compared.returncode == 0 and saved >= present,
                    f"{key} in the copy of {member.name} differs from {directory}: {compared.stdout} {compared.stderr} {said.read()}",
                )
