"""Numbered rows in the working directory, kept by one of several programs.

`database.py serve ENGINE` is a backend: POST /add/NUMBER writes a row, and any other request lists the rows. It shares a journal
with `test-backend`. `database.py check ENGINE` recovers the directory, checks its integrity, and prints its rows.

With `BUSY`, the backend also keeps changing data that is consistent only in a copy of one instant. `BALLAST_BYTES` makes SQLite's
database or the mapped file larger.
"""

import ctypes
import errno
import fcntl
import json
import mmap
import os
import signal
import socket
import sqlite3
import struct
import subprocess
import sys
import threading
import time
from pathlib import Path

BALLAST_BYTES = int(os.environ.get("BALLAST_BYTES", "0"))
ACCOUNTS = 64
#: After SIGTERM the backend serves until no request has come for this long.
QUIET_S = 0.2


def two_accounts() -> tuple[int, int]:
    first, second = os.urandom(2)
    return first % ACCOUNTS, second % ACCOUNTS


class Sqlite:
    def __init__(self, journal_mode: str) -> None:
        self.db = sqlite3.connect("rows.db", isolation_level=None, check_same_thread=False)
        self.db.execute(f"pragma journal_mode = {journal_mode}")
        if not self.db.execute("select name from sqlite_master").fetchall():
            self.db.execute("begin")
            self.db.execute("create table rows (number integer primary key, content blob unique)")
            self.db.execute("create table accounts (id integer primary key, balance integer, padding blob)")
            padding = max(3000, BALLAST_BYTES // ACCOUNTS)
            self.db.executemany("insert into accounts values (?, 0, randomblob(?))", [(n, padding) for n in range(ACCOUNTS)])
            self.db.execute("commit")

    def add(self, row: int) -> None:
        self.db.execute("insert into rows values (?, randomblob(100))", [row])

    def rows(self) -> list[int]:
        return [row for (row,) in self.db.execute("select number from rows")]

    def change(self) -> None:
        self.db.execute("begin")
        self.db.executemany("update accounts set balance = balance + ? where id = ?", zip((1, -1), two_accounts(), strict=True))
        self.db.execute("commit")

    def check(self) -> None:
        assert self.db.execute("pragma integrity_check").fetchall() == [("ok",)]
        assert self.db.execute("select count(*), sum(balance) from accounts").fetchall() == [(ACCOUNTS, 0)]


class Plain:
    """A log whose valid length is in another file, and a file that moves between two directories."""

    def __init__(self) -> None:
        if not Path("length").exists():
            for side in ("left", "right"):
                Path(side).mkdir()
            for name in ("left/ball", "log"):
                Path(name).touch()
            self.replace("length", 0)
        self.length = int(Path("length").read_text())
        assert Path("log").stat().st_size >= self.length
        os.truncate("log", self.length)

    def replace(self, name: str, number: int) -> None:
        Path("next").write_text(str(number))
        os.rename("next", name)

    def add(self, row: int) -> None:
        with open("log", "a") as log:
            self.length += log.write(f"{row}\n")
        self.replace("length", self.length)

    def rows(self) -> list[int]:
        return [int(row) for row in Path("log").read_text().split()]

    def change(self) -> None:
        source, target = ("left", "right") if Path("left/ball").exists() else ("right", "left")
        os.rename(f"{source}/ball", f"{target}/ball")
        now = time.time_ns()
        for name in ("first", "second"):
            self.replace(name, now)

    def check(self) -> None:
        assert len(os.listdir("left") + os.listdir("right")) == 1
        if Path("second").exists():
            assert int(Path("first").read_text()) >= int(Path("second").read_text())


class Generations:
    """Each write makes the next `rows.NUMBER` and deletes the last one. Nothing is synced, so it survives a kill but no power cut."""

    def newest(self) -> int:
        return max((int(path.suffix[1:]) for path in Path().glob("rows.*")), default=0)

    def add(self, row: int) -> None:
        number = self.newest()
        Path("next").write_text(" ".join(map(str, [*self.rows(), row])))
        os.rename("next", f"rows.{number + 1}")
        Path(f"rows.{number}").unlink(missing_ok=True)

    def rows(self) -> list[int]:
        number = self.newest()
        return [int(row) for row in Path(f"rows.{number}").read_text().split()] if number else []

    def change(self) -> None:
        """Only writes change its files."""

    def check(self) -> None:
        assert len(self.rows()) == self.newest()


class Direct:
    """A preallocated file with a block for each row, which is written by Linux AIO with O_DIRECT."""

    BLOCK = 4096

    def __init__(self) -> None:
        if not Path("blocks").exists():
            with open("blocks", "wb") as blocks:
                os.posix_fallocate(blocks.fileno(), 0, 256 * self.BLOCK)

    def call(self, name: str, *arguments: int) -> None:
        numbers = {"x86_64": {"setup": 206, "getevents": 208, "submit": 209}, "aarch64": {"setup": 0, "getevents": 4, "submit": 2}}
        syscall = ctypes.CDLL(None, use_errno=True).syscall
        while syscall(*map(ctypes.c_long, (numbers[os.uname().machine][name], *arguments))) < 0:
            # A save stops the backend, which interrupts the wait.
            assert ctypes.get_errno() == errno.EINTR, os.strerror(ctypes.get_errno())

    def add(self, row: int) -> None:
        write_command = 1
        file = os.open("blocks", os.O_WRONLY | os.O_DIRECT)
        block = (ctypes.c_uint64 * (self.BLOCK // 8)).from_buffer(mmap.mmap(-1, self.BLOCK))
        block[0] = row
        request = (ctypes.c_uint64 * 8)(0, 0, file << 32 | write_command, ctypes.addressof(block), self.BLOCK, row * self.BLOCK)
        requests = ctypes.pointer(request)
        context = ctypes.c_ulong()
        event = (ctypes.c_int64 * 4)()
        self.call("setup", 1, ctypes.addressof(context))
        self.call("submit", context.value, 1, ctypes.addressof(requests))
        self.call("getevents", context.value, 1, 1, ctypes.addressof(event), 0)
        assert event[2] == self.BLOCK, list(event)
        os.close(file)

    def rows(self) -> list[int]:
        return [row for row in memoryview(Path("blocks").read_bytes()).cast("Q")[:: self.BLOCK // 8] if row]

    def change(self) -> None:
        """Only writes change its files."""

    def check(self) -> None:
        assert Path("blocks").stat().st_size == 256 * self.BLOCK


class Mapping:
    """It writes only to memory, so the file's size and times show nothing. Word 0 counts the rows, which follow it."""

    ROW_WORDS = 1 << 16
    #: The first word of each of the next pages counts the passes over them.
    PAGES = range(ROW_WORDS, ROW_WORDS + 64 * 512, 512)

    def __init__(self) -> None:
        if not Path("mapped").exists():
            Path("mapped").write_bytes(bytes(8 * self.PAGES.stop + BALLAST_BYTES))
        self.words = memoryview(mmap.mmap(os.open("mapped", os.O_RDWR), 0)).cast("Q")

    def add(self, row: int) -> None:
        assert self.words[0] + 1 < self.ROW_WORDS
        self.words[self.words[0] + 1] = row
        self.words[0] += 1

    def rows(self) -> list[int]:
        return self.words[1 : self.words[0] + 1].tolist()

    def change(self) -> None:
        passes = self.words[self.PAGES[-1]] + 1
        for page in self.PAGES:
            self.words[page] = passes

    def check(self) -> None:
        passes = [self.words[page] for page in self.PAGES]
        assert passes == sorted(passes, reverse=True) and passes[0] - passes[-1] <= 1, passes
        assert 0 not in self.rows()


class Server:
    """A child process that listens on a Unix socket."""

    def start(self, command: list[str], address: str) -> None:
        self.process = subprocess.Popen(command, stdout=sys.stderr)
        while True:
            assert self.process.poll() is None, f"{command[0]} has exited"
            try:
                connection = socket.socket(socket.AF_UNIX)
                connection.connect(address)
                self.stream = connection.makefile("rwb")
                return self.greet()
            except (OSError, RuntimeError):
                time.sleep(0.005)

    def greet(self) -> None:
        """Raises RuntimeError while the server recovers."""
        raise NotImplementedError

    def send(self, message: bytes) -> None:
        self.stream.write(message)
        self.stream.flush()


class Redis(Server):
    def __init__(self) -> None:
        log = ["--appendonly", "yes", "--appendfsync", "always", "--auto-aof-rewrite-min-size", "32kb", "--save", ""]
        # A rewrite of the log would delete files while they are checked.
        log += ["--auto-aof-rewrite-percentage", "0" if sys.argv[1] == "check" else "100"]
        self.start(["redis-server", "--port", "0", "--unixsocket", "redis.sock", "--loglevel", "warning", *log], "redis.sock")

    def greet(self) -> None:
        self.ask("DBSIZE")

    def reply(self) -> object:
        line = self.stream.readline()
        kind, text = line[:1], line[1:].strip()
        if kind == b"*":
            return [self.reply() for _ in range(int(text))]
        if kind == b"$":
            return self.stream.readline().strip()
        if kind not in (b"+", b":"):
            raise RuntimeError(line)
        return text

    def ask(self, *commands: str) -> list:
        self.send("".join(f"{command}\r\n" for command in commands).encode())
        return [self.reply() for _ in commands]

    def add(self, row: int) -> None:
        self.ask(f"RPUSH rows {row}")

    def rows(self) -> list[int]:
        return [int(row) for row in self.ask("LRANGE rows 0 -1")[0]]

    def change(self) -> None:
        first, second = two_accounts()
        self.ask("MULTI", f"HINCRBY accounts {first} 1", f"HINCRBY accounts {second} -1", "EXEC")

    def check(self) -> None:
        try:
            assert sum(map(int, self.ask("HVALS accounts")[0])) == 0
            subprocess.run(["redis-check-aof", "appendonlydir/appendonly.aof.manifest"], stdout=sys.stderr, check=True)
        finally:
            self.process.kill()
            self.process.wait()


class Postgres(Server):
    def __init__(self) -> None:
        is_new, programs = not Path("pg").exists(), Path(os.environ["POSTGRES_BIN"])
        if is_new:
            options = ["--username=postgres", "--auth=trust", "--no-sync", "--no-locale", "--wal-segsize=1", "--data-checksums"]
            subprocess.run([programs / "initdb", "-D", "pg", *options], check=True)
        elif os.geteuid() == 0:
            os.setuid(Path("pg").stat().st_uid)
        # So small a log causes checkpoints under the load.
        settings = ["shared_buffers=1MB", "max_connections=5", "dynamic_shared_memory_type=mmap", "min_wal_size=2", "max_wal_size=2"]
        name = f"holdfast-test-{os.urandom(8).hex()}"
        command = [str(programs / "postgres"), "-D", "pg", "-F", "-h", "", "-p", "5432", "-k", f"@{name}"]
        self.start(command + [f"--{setting}" for setting in settings], f"\0{name}/.s.PGSQL.5432")
        if is_new:
            # The templates would triple the size of every export.
            for template in ("template0", "template1"):
                self.ask(f"ALTER DATABASE {template} IS_TEMPLATE false")
                self.ask(f"DROP DATABASE {template}")
            self.ask(f"""CREATE EXTENSION amcheck;
                CREATE TABLE rows (number bigint PRIMARY KEY);
                CREATE TABLE accounts (id int PRIMARY KEY, balance int, padding text);
                INSERT INTO accounts SELECT id, 0, repeat('x', 1000) FROM generate_series(0, {ACCOUNTS - 1}) id""")
            self.ask("CHECKPOINT")

    def greet(self) -> None:
        body = b"\0\3\0\0user\0postgres\0\0"
        self.send(struct.pack("!I", len(body) + 4) + body)
        self.results()

    def results(self) -> list[bytes]:
        """The values of a result with one column."""
        values = []
        while len(head := self.stream.read(5)) == 5:
            kind, length = struct.unpack("!cI", head)
            body = self.stream.read(length - 4)
            if kind == b"E":
                raise RuntimeError(body)
            if kind == b"D":
                values.append(body[6:])
            if kind == b"Z":
                return values
        raise RuntimeError("PostgreSQL has closed the connection")

    def ask(self, sql: str) -> list[bytes]:
        self.send(b"Q" + struct.pack("!I", len(sql) + 5) + sql.encode() + b"\0")
        return self.results()

    def add(self, row: int) -> None:
        self.ask(f"INSERT INTO rows VALUES ({row})")

    def rows(self) -> list[int]:
        return [int(row) for row in self.ask("SELECT number FROM rows")]

    def change(self) -> None:
        update = "UPDATE accounts SET balance = balance + {} WHERE id = {};"
        self.ask("".join(map(update.format, (1, -1), two_accounts())))

    def check(self) -> None:
        try:
            for table in ("rows", "accounts"):
                assert self.ask(f"SELECT msg FROM verify_heapam('{table}')") == []
                self.ask(f"SELECT bt_index_parent_check('{table}_pkey', heapallindexed => true)")
            assert self.ask("SELECT count(*) || ' ' || sum(balance) FROM accounts") == [f"{ACCOUNTS} 0".encode()]
        finally:
            # After SIGKILL its shared memory would stay allocated.
            self.process.send_signal(signal.SIGQUIT)
            self.process.wait()


Engine = Sqlite | Plain | Generations | Direct | Mapping | Redis | Postgres
ENGINES = {
    "SqliteWal": lambda: Sqlite("wal"),
    "SqliteJournal": lambda: Sqlite("delete"),
    "Plain": Plain,
    "Generations": Generations,
    "Direct": Direct,
    "Mapping": Mapping,
    "Redis": Redis,
    "Postgres": Postgres,
}


def enter_journal() -> None:
    """Records this start, and whether another backend of the key still runs. The lock on this script lasts until the exit."""
    try:
        fcntl.flock(os.open(__file__, os.O_RDONLY), fcntl.LOCK_EX | fcntl.LOCK_NB)
        event = "start"
    except BlockingIOError:
        event = "OVERLAP"
    key, token, backend = (os.environ[f"SESSION_BACKEND_{name}"] for name in ("KEY", "FENCING_TOKEN", "ID"))
    boot_ms = time.clock_gettime_ns(time.CLOCK_BOOTTIME) // 1_000_000
    with open(os.open(os.environ["JOURNAL"], os.O_WRONLY | os.O_APPEND), "w") as journal:
        journal.write(f"{event}\t{key}\t{token}\t{backend}\t{backend}\t{boot_ms}\t{key}\n")


def respond(connection: socket.socket, engine: Engine, lock: threading.Lock) -> None:
    with connection, connection.makefile("rb") as request:
        try:
            head = list(iter(lambda: request.readline().strip().lower(), b""))
            if not head:
                return
            request.read(sum(int(line.split(b":")[1]) for line in head if line.startswith(b"content-length:")))
            path = head[0].split()[1]
            with lock:
                if path.startswith(b"/add/"):
                    rows = [int(path.removeprefix(b"/add/"))]
                    engine.add(rows[0])
                else:
                    rows = sorted(engine.rows())
            body = json.dumps({**os.environ, "rows": rows}).encode()
            connection.sendall(b"HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: %d\r\n\r\n%s" % (len(body), body))
        except ConnectionError:
            # The client has gone.
            return


def keep_changing(engine: Engine, lock: threading.Lock) -> None:
    while True:
        with lock:
            engine.change()
        time.sleep(0.002)


def fail(failure: threading.ExceptHookArgs) -> None:
    sys.excepthook(failure.exc_type, failure.exc_value, failure.exc_traceback)
    os._exit(1)


def serve(engine: Engine) -> None:
    threading.excepthook = fail
    lock, terminated = threading.Lock(), []
    signal.signal(signal.SIGTERM, lambda *_: terminated.append(True))
    if "BUSY" in os.environ:
        threading.Thread(target=keep_changing, args=(engine, lock), daemon=True).start()
    listener = socket.create_server((os.environ["HOST"], int(os.environ["PORT"])))
    listener.settimeout(QUIET_S)
    while True:
        is_ending = bool(terminated)
        try:
            threading.Thread(target=respond, args=(listener.accept()[0], engine, lock), daemon=True).start()
        except TimeoutError:
            if is_ending:
                break
    # It finishes the requests that it has accepted.
    listener.close()
    deadline = time.monotonic() + 2
    while threading.active_count() > 1 + ("BUSY" in os.environ) and time.monotonic() < deadline:
        time.sleep(0.01)
    os._exit(0)


if sys.argv[1] == "serve":
    enter_journal()
    serve(ENGINES[sys.argv[2]]())
else:
    recovered = ENGINES[sys.argv[2]]()
    print(json.dumps(sorted(recovered.rows())))
    recovered.check()
