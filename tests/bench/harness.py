"""Starts clusters for the tests and benchmarks in Python. PROGRAMS=DIR selects another build than target/release."""

import hashlib
import hmac
import http.client
import json
import os
import re
import secrets
import select
import shlex
import shutil
import signal
import socket
import sqlite3
import ssl
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple
from xml.etree import ElementTree

from process_tree import killing_leftovers

ROOT = Path(__file__).resolve().parents[2]
PROGRAMS = Path(os.environ.get("PROGRAMS") or ROOT / "target/release").resolve()
TOOLS = ROOT / "target/tools/bench-files"
PACKAGES = {"minio": "minio-server", "restic": "restic", "litestream": "litestream"}
CLUSTER, BUCKET, REGION = "bench.test", "bench", "us-east-1"

MB, MIB = 1_000_000, 1 << 20
#: Longest wait for anything.
WAIT_S_MAX = 120
#: A drone may take 36 s to terminate its backends.
STOP_S_MAX = 45

#: Four rows fill a page of SQLite.
ROW_BYTES = 1_000

#: The program of every backend. It imports little, so that its start varies little. A GET returns the digest of its file.
BACKEND = """
import _socket, posix
server = _socket.socket()
server.setsockopt(_socket.SOL_SOCKET, _socket.SO_REUSEADDR, 1)
server.bind(("127.0.0.1", int(posix.environ[b"PORT"])))
server.listen(16)
while True:
    client, body = _socket.socket(fileno=server._accept()[0]), b""
    if client.recv(4096).startswith(b"GET"):
        import hashlib
        with open("db", "rb") as file:
            body = hashlib.file_digest(file, "sha256").hexdigest().encode()
    client.sendall(b"HTTP/1.1 200 OK\\r\\nconnection: close\\r\\ncontent-length: %d\\r\\n\\r\\n%s" % (len(body), body))
    client.close()
"""
BACKEND_COMMAND = (sys.executable, "-I", "-S", "-c", BACKEND)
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


def say(text: str) -> None:
    print(time.strftime("%T"), text, file=sys.stderr, flush=True)


def digest(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def make_database(path: Path, size: int) -> None:
    with closing(sqlite3.connect(path, isolation_level=None)) as database:
        database.execute("CREATE TABLE rows (id INTEGER PRIMARY KEY, value BLOB)")
        database.execute(
            "WITH RECURSIVE ids(id) AS (SELECT 1 UNION ALL SELECT id + 1 FROM ids WHERE id < ?) "
            "INSERT INTO rows SELECT id, randomblob(?) FROM ids",
            (size // 1024, ROW_BYTES),
        )
        database.execute("PRAGMA journal_mode = WAL")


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


def memory_mib(pid: int, field: str) -> float:
    return int(Path(f"/proc/{pid}/status").read_text().split(f"{field}:")[1].split()[0]) / 1024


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


# --- The store.


def install_tools() -> None:
    if all((TOOLS / "bin" / program).exists() for program in PACKAGES):
        return
    require(shutil.which("micromamba"), "micromamba is missing. Install it, so that MinIO, restic and Litestream can be fetched.")
    flags = ["--yes", "--quiet", "--prefix", str(TOOLS), "--override-channels", "-c", "conda-forge"]
    subprocess.run(["micromamba", "create", *flags, *PACKAGES.values()], stdout=sys.stderr, check=True)


class Minio:
    def __init__(self, machine: Machine) -> None:
        self.http, self.key, self.secret = Http(machine.free_port()), "bench", secrets.token_hex(16)
        self.address = f"127.0.0.1:{self.http.port}"
        machine.start(
            "minio",
            *(TOOLS / "bin/minio", "server", "--address", self.address, "--certs-dir", "certs", "minio"),
            MINIO_ROOT_USER=self.key,
            MINIO_ROOT_PASSWORD=self.secret,
            MINIO_SITE_REGION=REGION,
            MINIO_UPDATE="off",
            MINIO_CALLHOME_ENABLE="off",
            MINIO_BROWSER="off",
        )
        machine.variables |= {
            "AWS_ACCESS_KEY_ID": self.key,
            "AWS_SECRET_ACCESS_KEY": self.secret,
            "AWS_ENDPOINT": f"http://{self.address}",
            "AWS_ALLOW_HTTP": "true",
            "AWS_REGION": REGION,
            "AWS_DEFAULT_REGION": REGION,
            "AWS_EC2_METADATA_DISABLED": "true",
        }
        wait_until("MinIO", lambda: self.open("PUT", "").read() == b"")

    def open(self, method: str, name: str, query: str = "", body: bytes | None = None) -> http.client.HTTPResponse:
        """Signs by AWS Signature Version 4. `query` must be sorted and escaped."""
        path, now = f"/{BUCKET}/{name}", time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
        headers = {"host": self.address, "x-amz-content-sha256": "UNSIGNED-PAYLOAD", "x-amz-date": now}
        names, scope = ";".join(headers), f"{now[:8]}/{REGION}/s3/aws4_request"
        lines = [method, path, query, *(f"{name}:{value}" for name, value in headers.items()), "", names, "UNSIGNED-PAYLOAD"]
        request_digest = hashlib.sha256("\n".join(lines).encode()).hexdigest()
        signature = f"AWS4{self.secret}".encode()
        for part in (*scope.split("/"), f"AWS4-HMAC-SHA256\n{now}\n{scope}\n{request_digest}"):
            signature = hmac.digest(signature, part.encode(), "sha256")
        headers["authorization"] = (
            f"AWS4-HMAC-SHA256 Credential={self.key}/{scope}, SignedHeaders={names}, Signature={signature.hex()}"
        )
        return self.http.open(method, f"{path}?{query}" if query else path, body, headers)

    def download(self, name: str, write: Callable[[memoryview], object]) -> None:
        response, buffer = self.open("GET", name), memoryview(bytearray(MIB))
        while count := response.readinto(buffer):
            write(buffer[:count])

    def sizes(self, prefix: str) -> dict[str, int]:
        listing = ElementTree.parse(self.open("GET", "", f"list-type=2&prefix={prefix.replace('/', '%2F')}"))
        return {it.findtext("{*}Key", ""): int(it.findtext("{*}Size", "")) for it in listing.findall("{*}Contents")}

    def added_bytes(self, prefix: str, before: dict[str, int]) -> int:
        return sum(size for name, size in self.sizes(prefix).items() if name not in before)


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

    def is_at_rest(self) -> bool:
        """Whether every copy is saved and synced, and every outdated one deleted."""
        notes = [json.loads(path.read_text()) for path in self.directory.glob("files/copies/*/note")]
        return all(note["is_synced"] and not note["opened"] for note in notes) and not any(self.directory.glob("files/incoming/*"))

    @contextmanager
    def memory_growth(self, growths_mib: list[float]) -> Iterator[None]:
        # This resets VmHWM to VmRSS.
        Path(f"/proc/{self.process.pid}/clear_refs").write_text("5")
        before = memory_mib(self.process.pid, "VmRSS")
        yield
        growths_mib.append(memory_mib(self.process.pid, "VmHWM") - before)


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
        command: Sequence[str] = BACKEND_COMMAND,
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
        began = time.perf_counter()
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
            self.wake_ms = (time.perf_counter() - began) * 1_000
        is_as_asked = self.connected["spawned"] and self.connected["drone"] == drone.name
        has_files = bool(self.connected.get("files"))
        require(is_as_asked and has_files == self.files, f"{key} was not started as asked: {self.connected}")

    def port(self) -> int:
        return int(self.api.post("/ctrl/connect", self.request)["address"].rsplit(":", 1)[1])

    def digest(self) -> str:
        return Http(self.port()).open("GET", "/").read().decode()

    def verify(self, expected: str) -> None:
        require(self.digest() == expected, f"{self.key} has wrong data on {self.drone.name}")

    def saved_bytes(self) -> int:
        """The size of this backend's own save, or 0 before it is committed."""
        info = self.api.get(f"/ctrl/key/files?name={self.key}")
        is_saved = info["state"] == "saved" and int(info["head"]["id"].split("-")[1]) == self.connected["fencing_token"]
        return int(info["head"]["bytes"]) if is_saved else 0

    def end(self) -> None:
        backend = self.connected["backend_id"]
        self.api.post(f"/ctrl/b/{backend}/soft-terminate", {})
        wait_until(f"the end of {self.key}", lambda: self.api.get(f"/pub/b/{backend}/status")["status"] == "terminated")
        if self.files:
            # A backend that has changed nothing makes no save of its own.
            wait_until(f"the save of {self.key}", lambda: self.api.get(f"/ctrl/key/files?name={self.key}")["state"] == "saved")
            wait_until(f"{self.drone.name} to sync its copies", self.drone.is_at_rest)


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

#: The samples of each figure.
Samples = defaultdict[str, list[float]]


def print_row(what: str, cells: list[str], bar: str = "", met: list[bool] | None = None) -> None:
    cells = [cell if is_met else f"**{cell}**" for cell, is_met in zip(cells, met or [True] * len(cells), strict=True)]
    verdict = "" if met is None else "met" if all(met) else "**missed**"
    print(f"| {what} | {' | '.join(cells)} | {bar} | {verdict} |", flush=True)


def print_head(what: str, columns: list[str]) -> None:
    print(f"\n| {what} | {' | '.join(columns)} | bar | result |\n| --- |{' ---: |' * len(columns)} --- | --- |")


def print_setup(machine: Machine, controllers: int, repeat: int) -> None:
    versions = [path.stem.rsplit("-", 1)[0] for name in PACKAGES.values() for path in TOOLS.glob(f"conda-meta/{name}-*.json")]
    version = machine.run(PROGRAMS / "holdfast-drone", "--version").strip()
    print(f"{', '.join([version, *versions])}; cores: {os.cpu_count()}, controllers: {controllers}, repetitions: {repeat}")
