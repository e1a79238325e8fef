"""One row in MariaDB and in PostgreSQL with their defaults, beside a large table that does not change."""

import argparse
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from built_in_site import BUILT_IN, BuiltInCluster
from harness import MB, Backend, Failure, Http, Machine, require, say
from saves_site import Target, settle
from writes_load import Load
from writes_site import print_figure, print_ratio, take_turns, writes_to

#: The interpreter that runs the benchmark may be out of the backends' reach.
PYTHON = "/usr/bin/python3"
#: Two periodic saves are due in this time.
IDLE_S = 21
#: PostgreSQL goes on writing after its last transaction, for example to analyse the table.
IDLE_ATTEMPTS = 8
#: The drone's reads include those of /proc and of its own pipes.
IDLE_MB_MAX = 1
#: MariaDB's redo log has 96 MiB, and PostgreSQL reuses segments of 16 MiB.
ROWS_TO_FILL_LOG = 120_000


class Engine(NamedTuple):
    name: str
    #: Starts the server, and becomes its client.
    script: str
    #: Makes a table with `rows` rows of 1 kB, and leaves the server no work on it.
    fill: str


MARIADB = Engine(
    "MariaDB",
    """set -e; export TMPDIR=$HOLDFAST_BACKEND_DIR PATH=/usr/sbin:/usr/bin:/bin
    mariadb-install-db --no-defaults --datadir="$PWD/db" --auth-root-authentication-method=normal >&2
    mariadbd --no-defaults --datadir="$PWD/db" --socket=./socket --skip-networking >&2 &
    until [ -S db/socket ]; do kill -0 $!; sleep 0.1; done
    exec mariadb --no-defaults --socket=db/socket --user=root --unbuffered --skip-column-names test""",
    """CREATE TABLE archive (n int PRIMARY KEY, t text);
    INSERT INTO archive SELECT seq, repeat('x', 1000) FROM seq_1_to_{rows};
    SET GLOBAL innodb_max_purge_lag_wait = 0;
    ANALYZE TABLE archive; FLUSH TABLES archive FOR EXPORT; UNLOCK TABLES""",
)
POSTGRESQL = Engine(
    "PostgreSQL",
    """set -e; for programs in /usr/lib/postgresql/*/bin; do PATH=$programs:/usr/bin:/bin; done
    export PGHOST=@holdfast-bench-$PORT
    initdb --no-sync --no-locale db >&2
    postgres -D db -k "$PGHOST" -c listen_addresses= >&2 &
    until pg_isready --quiet; do kill -0 $!; sleep 0.1; done
    exec psql --quiet --no-align --tuples-only --set ON_ERROR_STOP=1 postgres""",
    """CREATE TABLE archive AS SELECT n, repeat('x', 1000) AS t FROM generate_series(1, {rows}) n;
    VACUUM (FREEZE, ANALYZE) archive; CHECKPOINT; SELECT pg_switch_wal()""",
)


class Database:
    """A key on a drone of its own, so that the drone's reads are the key's."""

    def __init__(self, cluster: BuiltInCluster, proxy_port: int, engine: Engine, table_mb: int) -> None:
        key = f"{engine.name.lower()}-{table_mb}"
        say(f"starting {key}")
        self.drone = cluster.add_drone_on(f"dr-{key}", BUILT_IN, HOLDFAST_BACKEND_USER="nobody")
        source = Path(__file__).with_name("writes_sql_backend.py").read_text()
        command = (PYTHON, "-I", "-c", source, engine.script)
        self.backend = Backend(cluster.api, key, self.drone, files=True, command=command)
        self.target = Target(cluster.machine, proxy_port, f"/{self.backend.connected['token']}/")
        self.execute(engine.fill.format(rows=table_mb * 1_000) if table_mb else "SELECT 1")
        saved = cluster.api.get(f"/ctrl/key/files?name={key}")["head"]["bytes"]
        require(saved > table_mb * MB, f"the save of {key} has only {saved} bytes")

    def execute(self, statements: str) -> None:
        """Bypasses the proxy and its timeouts, and then waits until everything is saved."""
        direct = Http(self.backend.port())
        direct.connection.timeout = None
        direct.open("POST", "/", statements.encode()).read()
        settle(self.target)

    def load(self) -> Load:
        return Load(self.target.http.port, [writes_to(self.backend)])

    def read_mb(self) -> float:
        return int(Path(f"/proc/{self.drone.process.pid}/io").read_text().split()[1]) / MB

    def read_mb_per_write(self) -> float:
        before = self.read_mb()
        writes = len(self.load().run(0.5))
        return (self.read_mb() - before) / writes

    def read_mb_while_idle(self) -> float:
        """Measures the first period in which the database changes nothing."""
        for _ in range(IDLE_ATTEMPTS):
            saves, before = self.drone.counter("saves"), self.read_mb()
            time.sleep(IDLE_S)
            if self.drone.counter("saves") == saves:
                return self.read_mb() - before
        raise Failure(f"{self.backend.key} does not become idle")


def compare(what: str, beside: Database, alone: Database, baseline: str, args: argparse.Namespace) -> None:
    ours, theirs = beside.load(), alone.load()
    take_turns([ours, theirs], args.repeat, args.seconds / 2)
    print_ratio(f"{what}, ms; {baseline}", ours.median_ms(), theirs.median_ms(), at_most=1.5)
    print_ratio("MB that the drone reads for that row", beside.read_mb_per_write(), alone.read_mb_per_write())


def measure_databases(machine: Machine, args: argparse.Namespace) -> None:
    # The controllers share their disk with gigabytes of writes, which must not cause an election.
    machine.variables["HOLDFAST_ELECTION_TIMEOUT"] = "2s"
    cluster = BuiltInCluster(machine)
    proxy_port = cluster.start_proxy()
    large = {}
    for engine in (MARIADB, POSTGRESQL):
        beside, alone = (Database(cluster, proxy_port, engine, size) for size in (args.table_mb, 0))
        cluster.wait_complete()
        what = f"one {engine.name} row beside {args.table_mb:,} MB"
        compare(what, beside, alone, "a new database", args)
        # The log of a new database is mostly zeros, which a save does not hash.
        alone.execute(f"{engine.fill.format(rows=ROWS_TO_FILL_LOG)}; DROP TABLE archive")
        cluster.wait_complete()
        compare(what, beside, alone, "an empty database with a used log", args)
        large[engine.name] = beside
    with ThreadPoolExecutor() as pool:
        for name, read_mb in zip(large, pool.map(Database.read_mb_while_idle, large.values()), strict=True):
            what = f"MB that the drone reads while {name} is idle for {IDLE_S} s"
            print_figure(what, read_mb, under=IDLE_MB_MAX)
    require(not any(it.drone.counter("missed_changes") for it in large.values()), "changes were missed")
