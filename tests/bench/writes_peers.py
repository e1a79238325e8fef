"""A saved write, compared with a put to etcd."""

import argparse
import itertools
import os
from pathlib import Path

from built_in_site import CONTROLLERS
from harness import Failure, Http, Machine, require, wait_until
from writes_grpc import GrpcLoad, put
from writes_load import Load
from writes_site import APPENDED_BYTES, KEYS, Appenders, print_ratio, take_turns

#: One client's turns are short and many, since the machine's speed varies.
SHORT_TURN_S = 0.3
SHORT_TURNS_PER_REPEAT = 3
#: The bars, as Holdfast's figure divided by etcd's.
TIME_RATIO_MAX = 2.5
RATE_RATIO_MIN = 0.25


class Etcd:
    """Three members with their defaults. Clients use the leader's gRPC API."""

    def __init__(self, machine: Machine, program: Path) -> None:
        require(program.exists(), f"{program} is missing. `make bench NAME=writes` downloads it, and --etcd names another.")
        self.members = [Http(machine.free_port()) for _ in range(CONTROLLERS)]
        peers = {f"etcd-{it}": f"http://127.0.0.1:{machine.free_port()}" for it in range(CONTROLLERS)}
        initial = ",".join(f"{name}={url}" for name, url in peers.items())
        for (name, peer), member in zip(peers.items(), self.members, strict=True):
            flags = f"""--name {name} --data-dir {name} --initial-cluster {initial}
                --listen-client-urls {member.url} --advertise-client-urls {member.url}
                --listen-peer-urls {peer} --initial-advertise-peer-urls {peer}"""
            machine.start(name, program.resolve(), *flags.split())
        wait_until("etcd", self.leader)
        self.name = f"etcd {self.leader().get('/version')['etcdserver']}"

    def leader(self) -> Http:
        for member in self.members:
            status = member.post("/v3/maintenance/status", {})
            if status.get("leader") == status["header"]["member_id"]:
                return member
        raise Failure("etcd has no leader")

    def load(self, keys: int, *, is_shared: bool = False) -> Load:
        puts = [put(b"key-%d" % number, os.urandom(APPENDED_BYTES)) for number in range(keys)]
        return GrpcLoad(self.leader().port, [itertools.repeat(it) for it in puts], is_shared=is_shared)


def measure_etcd(machine: Machine, args: argparse.Namespace) -> None:
    etcd, site = Etcd(machine, args.etcd), Appenders(machine, KEYS)
    one, etcd_one = site.load(1), etcd.load(1)
    take_turns([one, etcd_one], SHORT_TURNS_PER_REPEAT * args.repeat, SHORT_TURN_S)
    many = site.load(KEYS)
    etcd_many = {f"{KEYS} connections": etcd.load(KEYS), "one connection": etcd.load(KEYS, is_shared=True)}
    take_turns([many, *etcd_many.values()], args.repeat, args.seconds)
    site.verify()
    writes, saves = len(one.times_ms + many.times_ms), site.drone.counter("saves")
    require(saves >= writes, f"{writes} writes were acknowledged after only {saves} saves")

    what = f"one client's append, ms; a put to {etcd.name}"
    print_ratio(what, one.median_ms(), etcd_one.median_ms(), at_most=TIME_RATIO_MAX)
    fastest = max(etcd_many.values(), key=Load.rate)
    for connections, load in etcd_many.items():
        what = f"{KEYS} keys at once, per second; {etcd.name} on {connections}"
        print_ratio(what, many.rate(), load.rate(), at_least=RATE_RATIO_MIN if load is fastest else None)
