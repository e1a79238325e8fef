#!/usr/bin/env python3
"""How fast each client moves bytes into and out of a command, beside curl through the proxy, all over TLS.

`make bench NAME=exec` runs it, as root. README.md has the method. A missed bar does not fail the run.
"""

import argparse
import json
import os
import re
import statistics
import subprocess
import sys
import time
import tomllib
from collections.abc import Callable
from pathlib import Path

from harness import MB, PROGRAMS, ROOT, Machine, print_head, print_row, require, run_main, temporary_machine, wait_until
from isolation import CLONE_NEWNET, LIBC
from saves_site import positive

sys.path.insert(0, str(ROOT / "controller/client/python/src"))
import holdfast  # noqa: E402

RATE_RATIO_MIN = 0.25
ADDRESS = "10.9.0.1"
API = f"https://{ADDRESS}:7101"
KEY = "work"

#: Counts the body of a PUT, and responds to a GET with the file that its argument names.
SERVER = """
import http.server, os, sys
class Handler(http.server.BaseHTTPRequestHandler):
    def do_PUT(self):
        left = int(self.headers["content-length"])
        while left and (piece := self.rfile.read(min(left, 1 << 16))):
            left -= len(piece)
        self.send_response(204)
        self.end_headers()
    def do_GET(self):
        self.send_response(200)
        self.send_header("content-length", os.path.getsize(sys.argv[1]))
        self.end_headers()
        with open(sys.argv[1], "rb") as file:
            self.connection.sendfile(file)
http.server.ThreadingHTTPServer((os.environ["HOST"], int(os.environ["PORT"])), Handler).serve_forever()
"""

#: Moves the file "in" or "out", and returns the bytes that have arrived and the seconds.
Transfer = Callable[[str], tuple[float, float]]


class Workspace:
    """One machine of `holdfast init`, and a backend with the shortest ttl."""

    def __init__(self, machine: Machine, programs: Path, size: int) -> None:
        self.machine = machine
        self.cli = programs / "holdfast"
        self.data = os.urandom(size)
        self.file = machine.directory / "data"
        self.file.write_bytes(self.data)
        place = ("--dir", machine.directory / "one", "--name", "one", "--address", ADDRESS)
        made = json.loads(machine.run(self.cli, "init", "--domain", "example.test", "--json", "--isolate-backends=false", *place))
        for unit in made["start"]:
            if re.search("controller|drone|proxy", unit["unit"]):
                machine.start(unit["unit"], "sh", "-c", unit["command"])
        etc = machine.directory / "one/etc"
        self.ca = str(etc / "ca.pem")
        self.token = tomllib.loads((etc / "cli.toml").read_text())["token"]
        machine.variables |= {"HOLDFAST_CONTROLLER": API, "HOLDFAST_CA": self.ca, "HOLDFAST_TOKEN": self.token}
        wait_until("the drone", lambda: " ready" in machine.run(self.cli, "drones", "list"))
        server = ("/usr/bin/python3", "-c", SERVER, self.file)
        connect = ("connect", "--key", KEY, "--ttl", "6s", "--wait", "--json")
        self.url = json.loads(machine.run(self.cli, *connect, "--", *server))["url"]

    def proxy(self, direction: str) -> tuple[float, float]:
        upload = ("--upload-file", str(self.file), "--header", "expect:") if direction == "in" else ()
        figures = "%{size_upload} %{size_download} %{time_total}"
        curl = ("curl", "-fsS", "--insecure", "--connect-to", f"::{ADDRESS}:", "-o", os.devnull, "-w", figures)
        sent, received, seconds = map(float, self.machine.run(*curl, *upload, self.url).split())
        return sent + received, seconds

    def command_line(self, direction: str) -> tuple[float, float]:
        scripts = {"in": 'cat "$2" | "$0" keys exec "$1" -i -- wc -c', "out": '"$0" keys exec "$1" -- cat "$2" | wc -c'}
        began = time.monotonic()
        count = int(self.machine.run("sh", "-c", scripts[direction], self.cli, KEY, self.file))
        return count, time.monotonic() - began

    def python(self, direction: str) -> tuple[float, float]:
        client = holdfast.Client(API, token=self.token, ca_file=self.ca)
        began = time.monotonic()
        count = 0
        if direction == "in":
            count = int(client.exec(KEY, ["wc", "-c"], input=self.data).stdout)
        else:
            with client.start_exec(KEY, ["cat", str(self.file)]) as execution:
                while not (output := execution.read()).exited:
                    count += len(output.stdout)
        return count, time.monotonic() - began

    def javascript(self, direction: str) -> tuple[float, float]:
        script = Path(__file__).resolve().with_suffix(".mjs")
        count, seconds = map(float, self.machine.run("node", script, KEY, direction, self.file).split())
        return count, seconds

    def rate(self, transfer: Transfer, direction: str) -> float:
        count, seconds = transfer(direction)
        require(count == len(self.data), f"{count:.0f} of {len(self.data)} bytes have arrived")
        return count / MB / seconds

    def counter(self, name: str) -> int:
        curl = ("curl", "-fsS", "--cacert", self.ca, "--oauth2-bearer", self.token, f"{API}/metrics")
        values = re.findall(rf"^{name}\S* (\d+)$", self.machine.run(*curl), re.MULTILINE)
        require(values, f"the controller has no metric {name}")
        return sum(map(int, values))


def compare(workspace: Workspace, rounds: int) -> None:
    transfers: dict[str, Transfer] = {
        "proxy": workspace.proxy,
        "command line (Rust)": workspace.command_line,
        "Python": workspace.python,
        "JavaScript": workspace.javascript,
    }
    print_head("MB/s", list(transfers))
    for direction in ("in", "out"):
        table = [[workspace.rate(transfer, direction) for transfer in transfers.values()] for _ in range(rounds)]
        rates = [statistics.median(column) for column in zip(*table, strict=True)]
        cells = [f"{rate:.0f} ({rate / rates[0]:.2f} ×)" for rate in rates]
        met = [rate / rates[0] >= RATE_RATIO_MIN for rate in rates]
        print_row(direction, cells, f"at least {RATE_RATIO_MIN} ×", met)
    late = workspace.counter("holdfast_renewals_late_total")
    print_head("", ["all", "late"])
    cells = [str(workspace.counter("holdfast_renewals_total")), str(late)]
    print_row("renewals meanwhile", cells, "none late", [True, late == 0])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--programs", type=Path, default=PROGRAMS, help="the directory of Holdfast's programs")
    parser.add_argument("--megabytes", type=positive, default=100, help="the size of a transfer")
    parser.add_argument("--rounds", type=positive, default=3, help="transfers, of which the median counts")
    args = parser.parse_args()
    # The ports of `init` are fixed.
    require(LIBC.unshare(CLONE_NEWNET) == 0, "it needs root, for a network namespace")
    subprocess.run(f"ip link set lo up && ip address add {ADDRESS}/32 dev lo", shell=True, check=True)
    with temporary_machine("exec-") as root, root.part("site") as machine:
        # The backend has a user of its own.
        root.directory.chmod(0o755)
        compare(Workspace(machine, args.programs.resolve(), args.megabytes * MB), args.rounds)


if __name__ == "__main__":
    run_main("bench-exec", main)
