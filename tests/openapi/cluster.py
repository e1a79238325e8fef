"""Starts three controllers with access tokens, and runs schemathesis against one of them. run.sh gives it namespaces of its own.

The drones only pretend: a real one would run the random commands of the requests.
"""

import json
import os
import subprocess
import sys
import tempfile
import threading
import time
from contextlib import ExitStack, suppress
from pathlib import Path

from websockets.exceptions import ConnectionClosed
from websockets.sync.client import connect

sys.path.append(str(Path(__file__).resolve().parents[1] / "bench"))
from harness import ROOT, Access, Cluster, Machine, bootstrap_token, wait_until

HERE = Path(__file__).resolve().parent
CLUSTER = "apps.test"
#: Longer than a run, so the drones need not renew.
LEASE = {"renew_ms": 30_000_000, "soft_terminate_ms": 40_000_000, "hard_terminate_ms": 50_000_000, "expiry_ms": 60_000_000}


def succeed(api, method, path, body=None):
    """Repeats a request until it succeeds."""
    return wait_until(path, lambda: [api.call(method, path, body)])[0]


def answers(message):
    """What a drone says to a message."""
    if asked := message.get("ReadLogs"):
        yield {"Logs": {"id": asked["id"], "lines": ["a line"], "last": True}}
    if action := message.get("Action"):
        ready = {"status": "ready", "address": "127.0.0.1:1"}
        ended = {"status": "terminated", "last_status": "ready", "termination": "hard", "reason": "external", "exit_code": 137}
        state = ready if "Spawn" in action["action"] else ended
        yield {"AckAction": {"action_id": action["action_id"]}}
        yield {"BackendEvent": {"event_id": 1, "backend_id": action["backend_id"], "state": state, "timestamp": 0}}
        yield {"BackendMetrics": {"backend_id": action["backend_id"], "mem_used": 1}}


def drone(api, name):
    url = f"{api.url.replace('http', 'ws')}/ctrl/c/{CLUSTER}/drone-socket"
    with suppress(ConnectionClosed), connect(url, additional_headers=api.headers, proxy=None) as socket:
        socket.send(json.dumps({"version": {"version": "0", "git_hash": ""}, "name": name, "incarnation": name, "data_id": name}))
        socket.send(json.dumps({"Backends": {"backends": [], "last": True}}))
        while True:
            socket.send(json.dumps({"Heartbeat": {"local_time": int(time.monotonic() * 1000)}}))
            with suppress(TimeoutError):
                for answer in answers(json.loads(socket.recv(timeout=1))):
                    socket.send(json.dumps(answer))


def fuzz(folder, api):
    # schemathesis.toml and hooks.py know these names.
    for name in ("dr-kept", "dr-known"):
        threading.Thread(target=drone, args=(api, name), daemon=True).start()
    succeed(api, "POST", "/ctrl/connect", {"spawn_config": {"id": "known", "executable": {"image": "app"}}})
    succeed(api, "PUT", "/ctrl/templates/known", {"executable": {"image": "app"}})
    succeed(api, "POST", "/ctrl/key/keep", {"name": "kept-running", "template": "known"})
    lock = succeed(api, "POST", "/ctrl/key/acquire", {"name": "known", "holder": "test"})
    command = [Path(sys.executable).with_name("schemathesis"), "--config-file", HERE / "schemathesis.toml", "run"]
    command += [f"{api.url}/ctrl/openapi.json", "--checks", "all", "--header", f"Authorization: Bearer {api.access.token}", *sys.argv[1:]]
    env = {"SCHEMATHESIS_HOOKS": str(HERE / "hooks.py"), "PYTHONDONTWRITEBYTECODE": "1", "KNOWN_TOKEN": str(lock["token"])}
    env["MAX_TTL_MS"] = str(succeed(api, "GET", "/ctrl/cluster")["max_ttl_ms"])
    code = subprocess.call(command, cwd=folder, env=os.environ | env)
    # The cluster still serves.
    succeed(api, "POST", "/ctrl/connect", {"spawn_config": {"executable": {"image": "app"}}})
    return code


def main():
    os.environ["no_proxy"] = "*"
    with tempfile.TemporaryDirectory() as name, ExitStack() as stack:
        folder = Path(name)
        machine = stack.enter_context(Machine(stack, folder).part("cluster"))
        access = Access(bootstrap_token(machine))
        cluster = Cluster(machine, 3, ROOT / "target/debug", name=CLUSTER, access=access, key_domain="keys.test", lease=LEASE)
        controllers = [member.process for member in cluster.members]
        try:
            code = fuzz(folder, cluster.members[0].http)
        finally:
            faults = [f"a controller has ended with {one.returncode}" for one in controllers if one.poll() is not None]
            lines = [line for log in machine.directory.glob("*.log") for line in log.read_text().splitlines()]
            faults += [line for line in lines if "panicked" in line or " ERROR " in line]
            print(*faults, sep="\n")
        return code or bool(faults)


sys.exit(main())
