"""Starts three controllers with access tokens, and runs schemathesis against one of them. run.sh gives it namespaces of its own.

The drones only pretend: a real one would run the random commands of the requests.
"""

import json
import os
import secrets
import subprocess
import sys
import tempfile
import threading
import time
from contextlib import suppress
from pathlib import Path

import requests
from websockets.exceptions import ConnectionClosed
from websockets.sync.client import connect

HERE = Path(__file__).resolve().parent
CONTROLLER = HERE / "../../target/debug/holdfast-controller"
MEMBERS = (1, 2, 3)
URL = "http://127.0.0.1:7101"
CLUSTER = "apps.test"
TOKEN = secrets.token_hex(32)
HEADERS = {"authorization": f"Bearer {TOKEN}"}
#: Longer than a run, so the drones need not renew.
LEASE = {"renew_ms": 30_000_000, "soft_terminate_ms": 40_000_000, "hard_terminate_ms": 50_000_000, "expiry_ms": 60_000_000}
START_S_MAX = 60


def succeed(method, path, body=None):
    """Repeats a request until it succeeds."""
    give_up_at = time.monotonic() + START_S_MAX
    while True:
        try:
            answer = requests.request(method, URL + path, json=body, headers=HEADERS, timeout=START_S_MAX)
            answer.raise_for_status()
            return answer.json()
        except requests.RequestException:
            if time.monotonic() > give_up_at:
                raise
            time.sleep(0.1)


def start_controller(folder, member):
    flags = f"""--data-dir {member} --listen 127.0.0.1:710{member} --peer-listen 127.0.0.1:720{member}
        --advertise-url http://127.0.0.1:710{member} --default-cluster {CLUSTER} --default-key-domain keys.test --election-timeout 2s
        --auth tokens --bootstrap-token-file token"""
    with open(folder / "log", "a") as log:
        return subprocess.Popen([CONTROLLER, *flags.split()], cwd=folder, stdout=log, stderr=log)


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


def drone(name):
    url = f"{URL.replace('http', 'ws')}/ctrl/c/{CLUSTER}/drone-socket"
    with suppress(ConnectionClosed), connect(url, additional_headers=HEADERS, proxy=None) as socket:
        socket.send(json.dumps({"version": {"version": "0", "git_hash": ""}, "name": name, "incarnation": name, "data_id": name}))
        socket.send(json.dumps({"Backends": {"backends": [], "last": True}}))
        while True:
            socket.send(json.dumps({"Heartbeat": {"local_time": int(time.monotonic() * 1000)}}))
            with suppress(TimeoutError):
                for answer in answers(json.loads(socket.recv(timeout=1))):
                    socket.send(json.dumps(answer))


def fuzz(folder):
    succeed("POST", "/ctrl/cluster/init", {"members": [f"127.0.0.1:720{member}" for member in MEMBERS], "lease": LEASE})
    succeed("GET", "/ctrl/ready")
    # schemathesis.toml and hooks.py know these names.
    for name in ("dr-kept", "dr-known"):
        threading.Thread(target=drone, args=(name,), daemon=True).start()
    succeed("POST", "/ctrl/connect", {"spawn_config": {"id": "known", "executable": {"image": "app"}}})
    succeed("PUT", "/ctrl/templates/known", {"executable": {"image": "app"}})
    succeed("POST", "/ctrl/key/keep", {"name": "kept-running", "template": "known"})
    lock = succeed("POST", "/ctrl/key/acquire", {"name": "known", "holder": "test"})
    command = [Path(sys.executable).with_name("schemathesis"), "--config-file", HERE / "schemathesis.toml", "run"]
    command += [f"{URL}/ctrl/openapi.json", "--checks", "all", "--header", f"Authorization: Bearer {TOKEN}", *sys.argv[1:]]
    env = {"SCHEMATHESIS_HOOKS": str(HERE / "hooks.py"), "PYTHONDONTWRITEBYTECODE": "1", "KNOWN_TOKEN": str(lock["token"])}
    env["MAX_TTL_MS"] = str(succeed("GET", "/ctrl/cluster")["max_ttl_ms"])
    code = subprocess.call(command, cwd=folder, env=os.environ | env)
    # The cluster still serves.
    succeed("POST", "/ctrl/connect", {"spawn_config": {"executable": {"image": "app"}}})
    return code


def main():
    os.umask(0o077)
    os.environ["no_proxy"] = "*"
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "token").write_text(TOKEN)
        controllers = [start_controller(folder, member) for member in MEMBERS]
        try:
            code = fuzz(folder)
        finally:
            faults = [f"a controller has ended with {one.returncode}" for one in controllers if one.poll() is not None]
            faults += [line for line in (folder / "log").read_text().splitlines() if "panicked" in line or " ERROR " in line]
            print(*faults, sep="\n")
            for controller in controllers:
                controller.kill()
                controller.wait()
        return code or bool(faults)


sys.exit(main())
