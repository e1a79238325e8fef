"""Starts clusters for the tests and benchmarks in Python. PROGRAMS=DIR selects another build than target/release."""

import argparse
import http.client
import json
import os
import re
import secrets
import select
import shlex
import signal
import socket
import ssl
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple

from process_tree import killing_leftovers

ROOT = Path(__file__).resolve().parents[2]
PROGRAMS = Path(os.environ.get("PROGRAMS") or ROOT / "target/release").resolve()
CLUSTER, BUCKET = "bench.test", "bench"

#: Longest wait for anything.
WAIT_S_MAX = 120
#: A drone may take 36 s to terminate its backends.
STOP_S_MAX = 45

#: No periodic save may do a part of the work of the save that is measured, the one after the backend's end.
SAVED_AT_END = {"every_seconds": 86_400}


class Failure(Exception):
    """The run cannot go on, or its figures would be wrong."""


def require(condition: object, problem: str) -> None:
    if not condition:
        raise Failure(problem)


def require_programs(directory: Path, *names: str) -> None:
    for name in names:
        require((directory / name).exists(), f"{directory / name} is missing. `make build` builds the programs.")


def run_main(name: str, main: Callable[[], None]) -> None:
    """Exits with the message of a `Failure`, without a traceback."""
    try:
        main()
    except Failure as failure:
        sys.exit(f"{name}: {failure}")


def wait_until(what: str, is_done: Callable[[], object]) -> Any:
    """Polls, also through errors, since a server may not be listening yet. Returns the first true result."""
    give_up_at, error = time.monotonic() + WAIT_S_MAX, ""
    while time.monotonic() < give_up_at:
        try:
            if result := is_done():
                return result
        except (OSError, ValueError, Failure) as cause:
            error = f": {cause}"
        time.sleep(0.02)
    raise Failure(f"waited {WAIT_S_MAX} s for {what}{error}")


def positive(text: str) -> int:
    if int(text) < 1:
        raise argparse.ArgumentTypeError(f"must be at least 1, got {text}")
    return int(text)


def say(text: str) -> None:
    print(time.strftime("%T"), text, file=sys.stderr, flush=True)


# --- Processes and HTTP.


class Machine:
    """Starts programs in a temporary directory. They inherit no credentials, proxies or settings."""

    def __init__(self, stack: ExitStack, directory: Path) -> None:
        self.stack, self.directory = stack, directory
        self.variables = {"PATH": os.environ["PATH"], "HOME": str(directory)}
        self.ports: set[int] = set()

    @contextmanager
    def part(self, name: str) -> Iterator["Machine"]:
        """Starts programs in a subdirectory, and stops them at the end of the block."""
        with ExitStack() as stack:
            part = Machine(stack, self.directory / name)
            part.directory.mkdir()
            part.variables, part.ports = self.variables, self.ports
            try:
                yield part
            except Exception:
                part.show_logs()
                raise

    def free_port(self) -> int:
        while True:
            with socket.create_server(("127.0.0.1", 0)) as server:
                port: int = server.getsockname()[1]
            if port not in self.ports:
                self.ports.add(port)
                return port

    def start(self, name: str, *command: str | Path, **variables: str) -> "subprocess.Popen[bytes]":
        # In a session of its own it misses Ctrl-C, so drones are stopped while their controllers and the store still run.
        with (self.directory / f"{name}.log").open("w") as log:
            process = subprocess.Popen(
                command, cwd=self.directory, env=self.variables | variables, stdout=log, stderr=log, start_new_session=True
            )
        self.stack.callback(stop, process)
        return process

    def run(self, *command: str | Path, cwd: Path | None = None) -> str:
        done = subprocess.run(command, cwd=cwd or self.directory, env=self.variables, capture_output=True, text=True)
        require(done.returncode == 0, f"{shlex.join(map(str, command))} failed:\n{done.stdout}{done.stderr}")
        return done.stdout

    def show_logs(self) -> None:
        for log in sorted(self.directory.glob("*.log")):
            print(f"--- {log.name}", *log.read_text(errors="replace").splitlines()[-12:], sep="\n", file=sys.stderr)


@contextmanager
def temporary_machine(prefix: str, parent: Path | None = None) -> Iterator[Machine]:
    """Leaves no process or file behind, also after SIGTERM. Shows the logs if the block fails."""
    if parent:
        parent = parent.resolve()
        parent.mkdir(parents=True, exist_ok=True)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory(prefix=prefix, dir=parent) as directory, killing_leftovers(), ExitStack() as stack:
        machine = Machine(stack, Path(directory))
        try:
            yield machine
        except Exception:
            machine.show_logs()
            raise


def stop(process: "subprocess.Popen[bytes]") -> None:
    process.terminate()
    with suppress(subprocess.TimeoutExpired):
        process.wait(STOP_S_MAX)
    process.kill()
    process.wait()


class Access(NamedTuple):
    """For a cluster with access tokens. With `tls`, the machine's certs/ has a certificate for each controller's host."""

    token: str
    tls: ssl.SSLContext | None = None


def bootstrap_token(machine: Machine) -> str:
    """Writes the file from which controllers with `Access` read their first token."""
    file = machine.directory / "token"
    file.touch(0o600)
    file.write_text(secrets.token_hex(32))
    return file.read_text()


class Http:
    """One connection that is kept alive."""

    def __init__(self, port: int, host: str = "127.0.0.1", access: Access | None = None) -> None:
        self.port, self.host, self.access = port, host, access
        self.url = f"{'https' if access and access.tls else 'http'}://{host}:{port}"
        self.headers = {"authorization": f"Bearer {access.token}"} if access else {}
        self.connection = (
            http.client.HTTPSConnection(host, port, timeout=WAIT_S_MAX, context=access.tls)
            if access and access.tls
            else http.client.HTTPConnection(host, port, timeout=WAIT_S_MAX)
        )

    def another(self) -> "Http":
        """A second connection to the same server."""
        return Http(self.port, self.host, self.access)

    def open(
        self, method: str, path: str, body: bytes | None = None, headers: dict[str, str] | None = None
    ) -> http.client.HTTPResponse:
        # An idle connection is readable only if the server has closed it.
        if self.connection.sock and select.select([self.connection.sock], [], [], 0)[0]:
            self.connection.close()
        try:
            self.connection.request(method, path, body, self.headers | (headers or {}))
            response = self.connection.getresponse()
        except OSError:
            self.connection.close()
            raise
        if response.status != 200:
            raise Failure(f"{method} {path}: {response.status} {response.read().decode(errors='replace')}")
        return response

    def get(self, path: str) -> Any:
        return json.load(self.open("GET", path))

    def post(self, path: str, body: object) -> Any:
        return self.call("POST", path, body)

    def call(self, method: str, path: str, body: object = None) -> Any:
        data = None if body is None else json.dumps(body).encode()
        return json.load(self.open(method, path, data, {"content-type": "application/json"}))


# --- Holdfast.


class Drone:
    """`prefix` is its part of the store. Without one it gets no keys with files."""

    def __init__(self, cluster: "Cluster", name: str, prefix: str | None) -> None:
        machine, api = cluster.machine, cluster.api
        self.name, self.directory, self.http = name, machine.directory / name, Http(machine.free_port())
        flags = f"""--name {name} --labels name={name} --controller {cluster.urls} --cluster {cluster.name}
            --metrics-listen 127.0.0.1:{self.http.port}""".split()
        flags += ["--files-store", f"s3://{BUCKET}/{prefix}"] if prefix else []
        # Unless a benchmark's variables say otherwise, the drone leaves this machine's network alone.
        user = {"HOLDFAST_BACKEND_USER": "root"} if os.geteuid() == 0 else {"HOLDFAST_SHARED_USER": "true"}
        variables = {"HOLDFAST_ISOLATE_BACKENDS": "false"} | user | machine.variables
        program = cluster.programs / "holdfast-drone"
        self.process = machine.start(name, program, "--data-dir", self.directory, *flags, **variables)

        def is_ready() -> bool:
            return any(it["name"] == name and it["ready"] for it in api.get("/ctrl/drones")["drones"])

        wait_until(name, lambda: self.process.poll() is not None or is_ready())
        require(self.process.returncode is None, f"{name} has exited")
        if prefix:
            wait_until("the store's owner", lambda: any(it.get("epoch") for it in api.get("/ctrl/files/stores")["stores"]))

    def counter(self, name: str) -> int:
        found = re.search(rf"^holdfast_drone_files_{name}_total (\d+)", self.http.open("GET", "/metrics").read().decode(), re.M)
        if not found:
            raise Failure(f"{self.name} has no metric files_{name}")
        return int(found[1])


class Backend:
    """Wakes a key on a drone, and waits until it is ready. `first` is a shell command that runs before the program.

    `files` and `settings` are fields of the `spawn_config`.
    """

    def __init__(
        self,
        api: Http,
        key: str,
        drone: Drone,
        *,
        files: object = SAVED_AT_END,
        first: str = "",
        command: Sequence[str],
        **settings: object,
    ) -> None:
        self.api, self.key, self.drone, self.files = api, key, drone, bool(files)
        if first:
            command = ["/bin/sh", "-c", f'{first} && exec "$@"', "sh", *command]
        if files:
            # The figures are those of `response`, and compare releases whose defaults differ.
            files = {"save": "response", "home": False} | (files if isinstance(files, dict) else {})
        config = {"executable": {"command": command}, "labels": {"name": drone.name}} | ({"files": files} if files else {})
        self.request = {"key": {"name": key}, "spawn_config": config | settings}
        watcher = api.another()
        for connection in (api, watcher):
            connection.open("GET", "/pub/health").read()
        self.connected = api.post("/ctrl/connect", self.request)
        with closing(watcher.connection):
            for line in watcher.open("GET", f"/pub/b/{self.connected['backend_id']}/status-stream"):
                if line.startswith(b"data:"):
                    status = json.loads(line.removeprefix(b"data:"))
                    require(status["status"] != "terminated", f"{key} did not start: {status}")
                    if status["status"] == "ready":
                        break
            else:
                raise Failure(f"the status stream of {key} ended before it was ready")
        is_as_asked = self.connected["spawned"] and self.connected["drone"] == drone.name
        has_files = bool(self.connected.get("files"))
        require(is_as_asked and has_files == self.files, f"{key} was not started as asked: {self.connected}")

    def port(self) -> int:
        return int(self.api.post("/ctrl/connect", self.request)["address"].rsplit(":", 1)[1])


class Controller:
    """Passes only flags that 0.4 knows, unless `replica` gives it a --files-dir."""

    def __init__(self, cluster: "Cluster", number: int, api: Http, replica: Path | None, flags: Sequence[str]) -> None:
        self.machine, self.name, self.http, self.replica = cluster.machine, f"controller-{number}", api, replica
        self.directory = self.machine.directory / self.name
        has_tls = api.access and api.access.tls
        self.peer = f"{api.host if has_tls else '127.0.0.1'}:{self.machine.free_port()}"
        self.command = [cluster.programs / "holdfast-controller", "--data-dir", self.directory, *flags]
        self.command += f"--listen {api.host}:{api.port} --peer-listen {self.peer} --default-cluster {cluster.name}".split()
        self.command += ["--files-dir", replica] if replica else []
        self.command += ["--bootstrap-token-file", "token"] if api.access else []
        # Earlier releases refuse the flag, and ignore the variable.
        self.variables = {} if has_tls else {"HOLDFAST_PLAIN_TEXT": "true"}
        if has_tls:
            self.command += ["--peer-ca", "certs/ca.pem"]
            for flag in ("--tls", "--peer-tls"):
                self.command += [f"{flag}-cert", f"certs/{api.host}.pem", f"{flag}-key", f"certs/{api.host}-key.pem"]
        self.start()

    def start(self) -> None:
        self.process = self.machine.start(self.name, *self.command, **self.variables)

    def export(self, key: str, save: str) -> list[str | Path]:
        """The command that reads a save from this controller's replica alone."""
        return [PROGRAMS / "holdfast", "files", "export", key, "--save", save, "--files-store", f"file://{self.replica}"]


class Cluster:
    """Starts controllers and forms a cluster of them. `hosts` and `replicas` have one item for each, if any."""

    def __init__(
        self,
        machine: Machine,
        size: int,
        programs: Path = PROGRAMS,
        *,
        name: str = CLUSTER,
        hosts: Sequence[str] = (),
        replicas: Sequence[Path] = (),
        access: Access | None = None,
        key_domain: str | None = None,
        lease: dict[str, int] | None = None,
        # Gigabytes of writes to the controllers' disk must not cause an election. None is the program's default.
        election_timeout: str | None = "2s",
    ) -> None:
        self.machine, self.programs, self.name = machine, programs, name
        flags = ["--election-timeout", election_timeout] if election_timeout else []
        flags += ["--default-key-domain", key_domain] if key_domain else []
        apis = [Http(machine.free_port(), host, access) for host in hosts or ["127.0.0.1"] * size]
        self.members = [Controller(self, at + 1, apis[at], replicas[at] if replicas else None, flags) for at in range(size)]
        self.urls = ",".join(api.url for api in apis)
        init = {"members": [it.peer for it in self.members]} | ({"lease": lease} if lease else {})
        wait_until("the controllers", lambda: apis[0].post("/ctrl/cluster/init", init))
        wait_until("the cluster", lambda: [apis[0].get("/ctrl/ready")])
        self.api = self.leader().http.another()

    def leader(self) -> Controller:
        number: int = wait_until("a leader", lambda: self.members[0].http.get("/ctrl/cluster").get("leader"))
        return self.members[number - 1]

    def start_proxy(self, port: int = 0, **variables: str) -> int:
        port = port or self.machine.free_port()
        flags = f"--controller {self.urls} --cluster {self.name} --listen 127.0.0.1:{port}".split()
        self.proxy = self.machine.start("proxy", self.programs / "holdfast-proxy", *flags, **variables)
        return port

    def add_drone(self, name: str, prefix: str | None = "holdfast") -> Drone:
        return Drone(self, name, prefix)


# --- The report. A row's last cell says whether its bar is met.


def print_row(what: str, cells: list[str], bar: str = "", met: list[bool] | None = None) -> None:
    cells = [cell if is_met else f"**{cell}**" for cell, is_met in zip(cells, met or [True] * len(cells), strict=True)]
    verdict = "" if met is None else "met" if all(met) else "**missed**"
    print(f"| {what} | {' | '.join(cells)} | {bar} | {verdict} |", flush=True)


def print_head(what: str, columns: list[str]) -> None:
    print(f"\n| {what} | {' | '.join(columns)} | bar | result |\n| --- |{' ---: |' * len(columns)} --- | --- |")


def print_setup(machine: Machine, controllers: int, repeat: int) -> None:
    version = machine.run(PROGRAMS / "holdfast-drone", "--version").strip()
    print(f"{version}; cores: {os.cpu_count()}, controllers: {controllers}, repetitions: {repeat}")
