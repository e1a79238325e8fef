#!/usr/bin/env python3
"""Full TLS handshakes with a proxy that has 10,000 hosts, beside one that has a single host.

`make bench NAME=handshakes` runs it, as root. Each host has a certificate of its own, and each handshake is
checked to get it. One client alternates between the two clusters. A missed bar does not fail the run.
"""

import argparse
import json
import random
import socket
import ssl
import statistics
import subprocess
import time
import tomllib
from contextlib import closing
from http.client import HTTPSConnection
from pathlib import Path

from harness import PROGRAMS, Machine, memory_mib, print_head, print_row, require, run_main, stop, temporary_machine, wait_until
from isolation import CLONE_NEWNET, LIBC
from saves_site import positive

#: Allows for noise.
TIME_RATIO_MAX = 1.05


def host(number: int) -> str:
    return f"shop.c{number:07}.test"


class Cluster:
    """The controller and the proxy of one `holdfast init`."""

    def __init__(self, machine: Machine, programs: Path, address: str, hosts: int) -> None:
        self.machine = machine
        self.address = address
        self.hosts = hosts
        self.client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self.client.check_hostname = False
        self.client.verify_mode = ssl.CERT_NONE
        init = f"init --json --domain example.test --name one --address {address} --proxy-listen {address}:443"
        more = ("--isolate-backends=false", "--dir", machine.directory / "one")
        made = json.loads(machine.run(programs / "holdfast", *init.split(), *more))
        self.commands: dict[str, str] = {unit["unit"]: unit["command"] for unit in made["start"]}
        self.start("controller")
        self.proxy = self.start("proxy")
        request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key.pem -subj /CN=bench"
        extensions = f"-addext basicConstraints=CA:FALSE -addext subjectAltName=DNS:{host(0)}"
        self.first = ssl.PEM_cert_to_DER_cert(machine.run("openssl", *request.split(), *extensions.split()))
        (machine.directory / "shop.json").write_text(json.dumps({"executable": {"command": ["true"]}}))
        cli = ("env", "HOLDFAST_CLI_CONFIG=one/etc/cli.toml", programs / "holdfast")
        wait_until("the controller", lambda: [machine.run(*cli, "templates", "put", "shop", "shop.json")])
        self.add_hosts()
        wait_until("the last certificate", lambda: self.handshake_us(hosts - 1))

    def start(self, program: str) -> "subprocess.Popen[bytes]":
        command = next(command for unit, command in self.commands.items() if program in unit)
        return self.machine.start(program, "sh", "-c", command)

    def certificate(self, number: int) -> bytes:
        """The CA's signature no longer matches, which does not change the proxy's work."""
        return self.first.replace(host(0).encode(), host(number).encode())

    def add_hosts(self) -> None:
        token = tomllib.loads((self.machine.directory / "one/etc/cli.toml").read_text())["token"]
        headers = {"authorization": f"Bearer {token}", "content-type": "application/json"}
        key = (self.machine.directory / "key.pem").read_text()
        with closing(HTTPSConnection(self.address, 7101, timeout=60, context=self.client)) as api:
            for number in range(self.hosts):
                for path, body in (
                    ("/ctrl/hosts", {"host": host(number), "name": f"key-{number}", "template": "shop"}),
                    ("/ctrl/certificates", {"pem": key + ssl.DER_cert_to_PEM_cert(self.certificate(number))}),
                ):
                    api.request("POST", path, json.dumps(body), headers)
                    response = api.getresponse()
                    require(response.status == 200, f"{path}: {response.read().decode()}")

    def handshake_us(self, number: int) -> float:
        began = time.perf_counter()
        with (
            socket.create_connection((self.address, 443), timeout=60) as plain,
            self.client.wrap_socket(plain, server_hostname=host(number)) as secure,
        ):
            elapsed = time.perf_counter() - began
            is_right = secure.getpeercert(binary_form=True) == self.certificate(number)
        require(is_right, f"{host(number)} got another certificate")
        return elapsed * 1e6

    def restart_s(self) -> float:
        """The first handshake with the new proxy must already get the right certificate."""
        stop(self.proxy)
        began = time.monotonic()
        self.proxy = self.start("proxy")
        wait_until("the port", lambda: socket.create_connection((self.address, 443)))
        self.handshake_us(self.hosts - 1)
        return time.monotonic() - began


def compare(clusters: list[Cluster], handshakes: int) -> None:
    print_head("hosts", [f"{it.hosts:,}" for it in clusters])
    print_row("from a start to the last host's handshake, s", [f"{it.restart_s():.2f}" for it in clusters])
    table = [[it.handshake_us(random.randrange(it.hosts)) for it in clusters] for _ in range(handshakes)]
    times = [statistics.median(column) for column in zip(*table, strict=True)]
    cells = [f"{it:.0f} ({it / times[0]:.2f} ×)" for it in times]
    met = [it / times[0] <= TIME_RATIO_MAX for it in times]
    print_row("a handshake, median, µs", cells, f"at most {TIME_RATIO_MAX} ×", met)
    print_row("the proxy's memory, MiB", [f"{memory_mib(it.proxy.pid, 'VmRSS'):.0f}" for it in clusters])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--programs", type=Path, default=PROGRAMS, help="the directory of Holdfast's programs")
    parser.add_argument("--hosts", type=positive, default=10_000, help="of the larger cluster")
    parser.add_argument("--handshakes", type=positive, default=5_000, help="with each cluster")
    args = parser.parse_args()
    # The ports of `init` are fixed.
    require(LIBC.unshare(CLONE_NEWNET) == 0, "it needs root, for a network namespace")
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    with temporary_machine("tls-") as machine:
        machine.directory.chmod(0o755)
        clusters = [
            Cluster(machine.stack.enter_context(machine.part(address)), args.programs.resolve(), address, hosts)
            for address, hosts in (("127.0.0.11", 1), ("127.0.0.12", args.hosts))
        ]
        compare(clusters, args.handshakes)


if __name__ == "__main__":
    run_main("bench-handshakes", main)
