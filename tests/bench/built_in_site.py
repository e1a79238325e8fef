"""A cluster with the built-in store: three controllers with copies, their drones, and a proxy."""

import ssl
import subprocess
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from harness import PROGRAMS, Access, Backend, Cluster, Controller, Drone, Failure, Machine, bootstrap_token, require, wait_until

CONTROLLERS = 3
#: With TLS each controller has an address and a certificate of its own.
TLS_HOSTS = [f"127.0.0.{it}" for it in range(1, CONTROLLERS + 1)]
BUILT_IN = "cluster://"
#: Saves leave out SQLite's shared memory.
WAL_INDEX = "db-shm"
#: Longest wait for gigabytes to be copied.
BULK_WAIT_S_MAX = 900
BULK_POLL_S = 0.25


def wait_long(what: str, is_done: Callable[[], object]) -> None:
    """As `wait_until`, with a longer timeout, and with polls that are too rare to disturb a measurement."""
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
    machine.run(PROGRAMS / "holdfast", "certs", *TLS_HOSTS)
    ca, token = machine.directory / "certs/ca.pem", machine.directory / "token"
    machine.variables = machine.variables | {"HOLDFAST_CA": str(ca), "HOLDFAST_TOKEN_FILE": str(token)}
    return Access(bootstrap_token(machine), ssl.create_default_context(cafile=ca))


def copy_of(backend: Backend) -> Path:
    """The directory in which the backend runs."""
    for key in backend.drone.directory.glob("files/copies/*/key"):
        if f'"{backend.key}"' in key.read_text():
            return key.with_name("data")
    raise Failure(f"{backend.drone.name} has no copy of {backend.key}")


class BuiltInCluster(Cluster):
    """The copies are beside the logs, unless `copies` names their directories."""

    def __init__(self, machine: Machine, copies: Sequence[Path] = (), access: Access | None = None) -> None:
        copies = copies or [machine.directory / f"copy-{number}" for number in range(1, CONTROLLERS + 1)]
        hosts = TLS_HOSTS if access else ()
        super().__init__(machine, CONTROLLERS, hosts=hosts, replicas=copies, access=access, election_timeout=None)

    def add_drone_on(self, name: str, store: str, **variables: str) -> Drone:
        inherited = self.machine.variables
        self.machine.variables = inherited | variables | {"HOLDFAST_FILES_STORE": store}
        drone = self.add_drone(name, None)
        self.machine.variables = inherited

        def is_owned() -> bool:
            return any(it["url"] == store and it.get("epoch") for it in self.api.get("/ctrl/files/stores")["stores"])

        wait_until(f"the owner of {store}", is_owned)
        return drone

    def wait_complete(self, bytes_min: int = 0) -> None:
        def is_complete() -> bool:
            copies = self.api.get("/ctrl/files/status")["controllers"]
            complete = [it for it in copies if it["complete"] and it["bytes"] >= bytes_min]
            require(len(complete) == CONTROLLERS, str(copies))
            return True

        wait_long("complete copies", is_complete)

    def verify(self, key: str, directory: Path, members: Sequence[Controller] = ()) -> None:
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
