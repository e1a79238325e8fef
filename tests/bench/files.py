#!/usr/bin/env python3
"""What a key's files cost, compared with a plain GET, restic and Litestream on one MinIO. `make bench NAME=files` runs it.

docs/reference/benchmarks/files.md has the method. PROGRAMS=DIR measures another build than target/release.
"""

import argparse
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
import statistics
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

ROOT = Path(__file__).resolve().parents[2]
PROGRAMS = Path(os.environ.get("PROGRAMS") or ROOT / "target/release").resolve()
TOOLS = ROOT / "target/tools/bench-files"
PACKAGES = {"minio": "minio-server", "restic": "restic", "litestream": "litestream"}
CLUSTER, BUCKET, REGION = "bench.test", "bench", "us-east-1"

MB, MIB = 1_000_000, 1 << 20
SIZES_MB = (1, 10, 100)
LARGE_BYTES = 1_000 * MB
DRAINED_KEYS, DRAINED_BYTES = 200, 5 * MB
#: One in so many drained keys is read back on another drone.
DRAINED_PER_SAMPLE = 20
#: Longest wait for anything.
WAIT_S_MAX = 120
#: A drone may take 36 s to terminate its backends.
STOP_S_MAX = 45

#: Four rows fill a page of SQLite.
ROW_BYTES = 1_000
CHANGE_ROW = f"UPDATE rows SET value = randomblob({ROW_BYTES}) WHERE id = (SELECT max(id) / 2 FROM rows)"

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


def wait_until(what: str, is_done: Callable[[], object]) -> None:
    """Polls, also through errors, since a server may not be listening yet."""
    give_up_at, error = time.monotonic() + WAIT_S_MAX, ""
    while time.monotonic() < give_up_at:
        try:
            if is_done():
                return
        except (OSError, ValueError, Failure) as cause:
            error = f": {cause}"
        time.sleep(0.02)
    raise Failure(f"waited {WAIT_S_MAX} s for {what}{error}")


@contextmanager
def timed(times_ms: list[float]) -> Iterator[None]:
    """Flushes first, so that nobody pays for what was written earlier."""
    os.sync()
    began = time.perf_counter()
    yield
    times_ms.append((time.perf_counter() - began) * 1_000)


def say(text: str) -> None:
    print(time.strftime("%T"), text, file=sys.stderr, flush=True)


def digest(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def rows_digest(path: Path) -> str:
    """Litestream adds tables to a database, so only the rows can be compared."""
    result = hashlib.sha256()
    with closing(sqlite3.connect(path)) as database:
        for (value,) in database.execute("SELECT value FROM rows ORDER BY id"):
            result.update(value)
    return result.hexdigest()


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


def stop(process: "subprocess.Popen[bytes]") -> None:
    process.terminate()
    with suppress(subprocess.TimeoutExpired):
        process.wait(STOP_S_MAX)
    process.kill()
    process.wait()


def memory_mib(pid: int, field: str) -> float:
    return int(Path(f"/proc/{pid}/status").read_text().split(f"{field}:")[1].split()[0]) / 1024


class Access(NamedTuple):
    """For a cluster with TLS and access tokens."""

    tls: ssl.SSLContext
    token: str


class Http:
    """One connection that is kept alive."""

    def __init__(self, port: int, host: str = "127.0.0.1", access: Access | None = None) -> None:
        self.port, self.host, self.access = port, host, access
        self.url = f"{'https' if access else 'http'}://{host}:{port}"
        self.headers = {"authorization": f"Bearer {access.token}"} if access else {}
        self.connection = (
            http.client.HTTPSConnection(host, port, timeout=WAIT_S_MAX, context=access.tls)
            if access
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
        return json.load(self.open("POST", path, json.dumps(body).encode(), {"content-type": "application/json"}))


# --- The store and the peers.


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


class Restic:
    def __init__(self, machine: Machine, store: Minio, source: Path) -> None:
        self.machine, self.store, self.prefix = machine, store, f"restic-{source.name}/"
        self.directory = machine.directory / self.prefix
        self.directory.mkdir()
        shutil.copy(source, self.directory / "db")
        self.run("init")
        self.run("backup", "db")

    def run(self, *arguments: str | Path) -> None:
        repository = f"s3:http://{self.store.address}/{BUCKET}/{self.prefix}"
        flags = ("--repo", repository, "--insecure-no-password", "--no-cache", "--quiet")
        self.machine.run(TOOLS / "bin/restic", *flags, *arguments, cwd=self.directory)

    def restore(self, target: Path) -> None:
        self.run("restore", "latest", "--no-lock", "--target", target)

    def change_row(self) -> int:
        before = self.store.sizes(self.prefix)
        with closing(sqlite3.connect(self.directory / "db", isolation_level=None)) as database:
            database.execute(CHANGE_ROW)
        self.run("backup", "db")
        return self.store.added_bytes(self.prefix, before)


class Litestream:
    def __init__(self, machine: Machine, store: Minio, source: Path) -> None:
        self.machine, self.store, self.name = machine, store, f"litestream-{source.name}"
        self.database, self.config = (machine.directory / f"{self.name}.{end}" for end in ("db", "yml"))
        shutil.copy(source, self.database)
        replica = {
            "type": "s3",
            "endpoint": f"http://{store.address}",
            "force-path-style": True,
            "region": REGION,
            "bucket": BUCKET,
            "path": self.name,
            "access-key-id": store.key,
            "secret-access-key": store.secret,
        }
        self.settings = {"dbs": [{"path": str(self.database), "replica": replica}]}
        self.config.write_text(json.dumps(self.settings))
        machine.run(TOOLS / "bin/litestream", "replicate", "-config", self.config, "-once")

    def restore(self, target: Path) -> None:
        self.machine.run(TOOLS / "bin/litestream", "restore", "-config", self.config, "-o", target / "db", self.database)

    def change_row(self) -> int:
        """Litestream runs during the change, as it is meant to. Its start and its compactions are not counted."""
        level_0 = f"{self.name}/0000/"
        process = self.machine.start(self.name, TOOLS / "bin/litestream", "replicate", "-config", self.config)
        with closing(sqlite3.connect(self.database, isolation_level=None, timeout=WAIT_S_MAX)) as database:

            def change() -> int:
                before = self.store.sizes(level_0)
                database.execute(CHANGE_ROW)
                wait_until("Litestream's upload", lambda: self.store.added_bytes(level_0, before))
                return self.store.added_bytes(level_0, before)

            # The first upload after a start may be of the whole database.
            change()
            added = change()
            stop(process)
        return added


# --- Holdfast.


class Drone:
    """`prefix` is its part of the store. Without one it gets no keys with files."""

    def __init__(self, cluster: "Cluster", name: str, prefix: str | None) -> None:
        machine, api = cluster.machine, cluster.api
        self.name, self.directory, self.http = name, machine.directory / name, Http(machine.free_port())
        flags = f"""--name {name} --labels name={name} --controller {cluster.urls} --cluster {CLUSTER}
            --metrics-listen 127.0.0.1:{self.http.port}""".split()
        flags += ["--files-store", f"s3://{BUCKET}/{prefix}"] if prefix else []
        flags += [] if os.geteuid() == 0 else ["--shared-user"]
        self.process = machine.start(name, cluster.programs / "holdfast-drone", "--data-dir", self.directory, *flags)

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
            wait_until(f"the save of {self.key}", self.saved_bytes)
            wait_until(f"{self.drone.name} to sync its copies", self.drone.is_at_rest)


class Controller(NamedTuple):
    pid: int
    directory: Path
    http: Http


class Cluster:
    def __init__(self, machine: Machine, size: int, programs: Path = PROGRAMS) -> None:
        self.machine, self.programs = machine, programs
        ports = [machine.free_port() for _ in range(size)]
        peers = [f"127.0.0.1:{machine.free_port()}" for _ in ports]
        self.urls = ",".join(f"http://127.0.0.1:{port}" for port in ports)
        self.controllers: list[Controller] = []
        for number, (port, peer) in enumerate(zip(ports, peers, strict=True), 1):
            name = f"controller-{number}"
            # They share their disk with gigabytes of writes, which must not cause an election.
            flags = f"--listen 127.0.0.1:{port} --peer-listen {peer} --default-cluster {CLUSTER} --election-timeout 2s".split()
            process = machine.start(name, programs / "holdfast-controller", "--data-dir", machine.directory / name, *flags)
            self.controllers.append(Controller(process.pid, machine.directory / name, Http(port)))
        first = Http(ports[0])
        wait_until("the controllers", lambda: first.post("/ctrl/cluster/init", {"members": peers}))
        wait_until("a leader", lambda: first.get("/ctrl/cluster").get("leader"))
        self.api = Http(ports[first.get("/ctrl/cluster")["leader"] - 1])

    def add_drone(self, name: str, prefix: str | None = "holdfast") -> Drone:
        return Drone(self, name, prefix)


# --- The measurements.

#: The samples of each figure.
Samples = defaultdict[str, list[float]]


class Database:
    """One database in the hands of Holdfast, the peers and a plain object."""

    def __init__(self, cluster: Cluster, store: Minio, drones: tuple[Drone, Drone], size_mb: int) -> None:
        self.api, self.store, self.key = cluster.api, store, f"db-{size_mb}"
        self.home, self.elsewhere = drones
        self.samples: Samples = defaultdict(list)
        source, self.target = cluster.machine.directory / self.key, cluster.machine.directory / "restored"
        make_database(source, size_mb * MB)
        self.size, self.digest, self.rows_digest = source.stat().st_size, digest(source), rows_digest(source)
        store.open("PUT", self.key, body=source.read_bytes()).read()
        self.peers: dict[str, Restic | Litestream] = {
            "restic": Restic(cluster.machine, store, source),
            "litestream": Litestream(cluster.machine, store, source),
        }
        Backend(self.api, self.key, self.home, first=f"cp {shlex.quote(str(source))} db").end()

    def wake_without_files(self) -> None:
        os.sync()
        backend = Backend(self.api, "without-files", self.home, files=False)
        self.samples["without"].append(backend.wake_ms)
        backend.end()

    def wake_at_home(self) -> None:
        os.sync()
        before = self.home.counter("store_requests")
        backend = Backend(self.api, self.key, self.home)
        self.samples["requests"].append(self.home.counter("store_requests") - before)
        self.samples["home"].append(backend.wake_ms)
        backend.verify(self.digest)
        backend.end()

    def wake_elsewhere(self) -> None:
        self.home, self.elsewhere = self.elsewhere, self.home
        os.sync()
        before = self.home.counter("downloaded_bytes")
        backend = Backend(self.api, self.key, self.home)
        downloaded = self.home.counter("downloaded_bytes") - before
        require(downloaded > 0.9 * self.size, f"{self.home.name} downloaded only {downloaded} bytes of {self.key}")
        self.samples["elsewhere"].append(backend.wake_ms)
        backend.verify(self.digest)
        backend.end()

    def restore_by_others(self) -> None:
        self.target.mkdir()
        self.store.open("HEAD", self.key).read()
        with timed(self.samples["get"]):
            self.store.download(self.key, len)
        with timed(self.samples["get to file"]), (self.target / "db").open("wb") as file:
            self.store.download(self.key, file.write)
        require(digest(self.target / "db") == self.digest, f"the GET of {self.key} returned wrong data")
        shutil.rmtree(self.target)
        for name, peer in self.peers.items():
            self.target.mkdir()
            with timed(self.samples[name]):
                peer.restore(self.target)
            require(rows_digest(self.target / "db") == self.rows_digest, f"{name} restored wrong rows of {self.key}")
            shutil.rmtree(self.target)

    def change_row(self) -> dict[str, int]:
        """Returns the bytes that each system uploads."""
        program = f"import sqlite3; db = sqlite3.connect('db'); db.execute({CHANGE_ROW!r}); db.commit(); db.close()"
        before = self.home.counter("uploaded_bytes")
        backend = Backend(self.api, self.key, self.home, first=shlex.join([sys.executable, "-I", "-c", program]))
        changed = backend.digest()
        require(changed != self.digest, f"the row of {self.key} has not changed")
        backend.end()
        uploaded = self.home.counter("uploaded_bytes") - before
        backend = Backend(self.api, self.key, self.elsewhere)
        backend.verify(changed)
        backend.end()
        return {"holdfast": uploaded} | {name: peer.change_row() for name, peer in self.peers.items()}


def measure_memory(cluster: Cluster) -> Samples:
    """Each figure is of a new drone, since an allocator keeps memory that earlier transfers have freed."""
    api = cluster.api
    growths_mib: Samples = defaultdict(list)
    saver, downloader, drained = (cluster.add_drone(name) for name in ("dr-save", "dr-download", "dr-drain"))

    say("saving and downloading 1 GB")
    backend = Backend(api, "large", saver, first=f"head -c {LARGE_BYTES} /dev/urandom >db")
    expected = backend.digest()
    with saver.memory_growth(growths_mib["a save of 1 GB"]):
        backend.end()
    with downloader.memory_growth(growths_mib["a download of 1 GB"]):
        backend = Backend(api, "large", downloader)
    backend.verify(expected)
    backend.end()

    say(f"draining {DRAINED_KEYS} keys")
    first = f"head -c {DRAINED_BYTES} /dev/urandom >db"
    backends = [Backend(api, f"drained-{number}", drained, first=first) for number in range(DRAINED_KEYS)]
    digests = {backend.key: backend.digest() for backend in backends[::DRAINED_PER_SAMPLE]}
    with drained.memory_growth(growths_mib[f"{DRAINED_KEYS} keys of {DRAINED_BYTES // MB} MB draining at once"]):
        api.post(f"/ctrl/c/{CLUSTER}/d/{drained.name}/drain", {"deadline_ms": 0})
        for backend in backends:
            wait_until(f"the save of {backend.key}", backend.saved_bytes)
            require(backend.saved_bytes() == DRAINED_BYTES, f"the save of {backend.key} has a wrong size")
    for key, expected in digests.items():
        Backend(api, key, downloader).verify(expected)
    return growths_mib


# --- The report. A row's last cell says whether its bar is met.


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


def print_wakes(sizes: list[Samples]) -> None:
    medians = [{name: statistics.median(values) for name, values in samples.items()} for samples in sizes]
    for it in medians:
        it["home more"], it["elsewhere more"] = it["home"] - it["without"], it["elsewhere"] - it["without"]
        it["limit"] = 1.5 * it["get"] + 50

    def row(what: str, name: str, bar: str = "", is_met: Callable[[dict[str, float]], bool] | None = None) -> None:
        print_row(what, [f"{it[name]:.1f}" for it in medians], bar, [is_met(it) for it in medians] if is_met else None)

    print_head("median, ms", [f"{size} MB" for size in SIZES_MB])
    row("a wake without files", "without")
    row("a wake at home, more than that", "home more", "at most 5", lambda it: it["home more"] <= 5)
    requests = [sum(samples["requests"]) for samples in sizes]
    print_row("requests to the store in all those wakes", [f"{it:.0f}" for it in requests], "none", [it == 0 for it in requests])
    row("a plain GET", "get")
    row("a plain GET into a file", "get to file")
    row("1.5 × a plain GET + 50", "limit")
    row("a wake elsewhere, more than without files", "elsewhere more", "at most that", lambda it: it["elsewhere more"] <= it["limit"])
    row("`restic restore`", "restic", "slower than the wake", lambda it: it["restic"] > it["elsewhere more"])
    row("`litestream restore`", "litestream", "slower than the wake", lambda it: it["litestream"] > it["elsewhere more"])


def measure(machine: Machine, controllers: int, repeat: int) -> None:
    store, cluster = Minio(machine), Cluster(machine, controllers)
    drones = cluster.add_drone("dr-a"), cluster.add_drone("dr-b")
    say("making and saving the databases")
    databases = [Database(cluster, store, drones, size) for size in SIZES_MB]
    for number in range(repeat):
        say(f"repetition {number + 1} of {repeat}")
        for database in databases:
            database.wake_without_files()
            database.wake_at_home()
            database.restore_by_others()
            database.wake_elsewhere()
    print_setup(machine, controllers, repeat)
    print_wakes([database.samples for database in databases])

    uploaded = databases[-1].change_row()
    print_head(f"uploaded after one row has changed in {SIZES_MB[-1]} MB", ["kB"])
    print_row("Holdfast", [f"{uploaded['holdfast'] / 1_000:,.1f}"], "under 1,000", [uploaded["holdfast"] < MB])
    print_row("restic", [f"{uploaded['restic'] / 1_000:,.1f}"])
    print_row("Litestream", [f"{uploaded['litestream'] / 1_000:,.1f}"])

    growths_mib = measure_memory(cluster)
    print_head("the drone's peak memory, more than before", ["MiB"])
    for what, (mib,) in growths_mib.items():
        print_row(what, [f"{mib:.1f}"], "under 100", [mib < 100])


def install_tools() -> None:
    if all((TOOLS / "bin" / program).exists() for program in PACKAGES):
        return
    require(shutil.which("micromamba"), "micromamba is missing. Install it, so that MinIO, restic and Litestream can be fetched.")
    flags = ["--yes", "--quiet", "--prefix", str(TOOLS), "--override-channels", "-c", "conda-forge"]
    subprocess.run(["micromamba", "create", *flags, *PACKAGES.values()], stdout=sys.stderr, check=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--repeat", type=int, default=7, help="wakes and restores of each kind, of which the median counts")
    parser.add_argument("--controllers", type=int, default=3, choices=(1, 3, 5))
    parser.add_argument("--dir", type=Path, default=ROOT / "target/tmp", help="where to keep 8 GB during the run")
    args = parser.parse_args()
    require(args.repeat > 0, "--repeat must be at least 1")
    for program in (PROGRAMS / "holdfast-controller", PROGRAMS / "holdfast-drone"):
        require(program.exists(), f"{program} is missing. Run `make build`, or give PROGRAMS=DIR.")
    install_tools()
    args.dir.mkdir(parents=True, exist_ok=True)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory(prefix="files-", dir=args.dir.resolve()) as directory, ExitStack() as stack:
        machine = Machine(stack, Path(directory))
        try:
            measure(machine, args.controllers, args.repeat)
        except Exception:
            machine.show_logs()
            raise


if __name__ == "__main__":
    try:
        main()
    except Failure as failure:
        sys.exit(f"bench-files: {failure}")
