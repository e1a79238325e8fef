"""JupyterLab with `files`, moving between two drones with separate disks. WAKES sets how often; by default 4."""

import itertools
import json
import os
import secrets
from collections import Counter
from pathlib import Path
from typing import Any
from urllib.request import ProxyHandler, Request, build_opener

from machines import Cluster, until
from playwright.sync_api import Browser
from rig import CLUSTER, PATIENCE_S, run

KEY = TEMPLATE = "notebooks"
PASSWORD = secrets.token_hex(24)
COMMAND = 'exec jupyter lab --ip "$HOST" --port "$PORT" --port-retries 0 --no-browser --allow-root'
#: What happens between two wakes, in turn.
EVENTS = ["drain", "kill", "home", "deploy", *["drain", "kill", "home"] * 7]


def contents(backend: dict[str, Any], path: str, body: object = None) -> Any:
    """Reads, or with a body writes, through JupyterLab's contents API."""
    data = None if body is None else json.dumps(body).encode()
    url, headers = f"http://{backend['address']}/api/contents/{path}", {"authorization": f"token {PASSWORD}"}
    with build_opener(ProxyHandler({})).open(Request(url, data, headers, method="PUT" if data else "GET"), timeout=PATIENCE_S) as response:
        return json.load(response)


def notebook(source: str) -> dict[str, Any]:
    cell = {"id": "only", "cell_type": "markdown", "metadata": {}, "source": source}
    return {"type": "notebook", "content": {"cells": [cell], "metadata": {}, "nbformat": 4, "nbformat_minor": 5}}


def release(cluster: Cluster, command: str, version: int) -> None:
    executable = {"command": ["sh", "-c", COMMAND], "env": {"JUPYTER_TOKEN": PASSWORD, "VERSION": str(version)}}
    file = cluster.folder / f"{TEMPLATE}.json"
    file.write_text(json.dumps({"executable": executable, "files": True}))
    run("holdfast", "templates", command, TEMPLATE, file, env=cluster.env)


def wake(cluster: Cluster, drone: str) -> dict[str, Any]:
    for name in cluster.drones:
        cluster.call("POST", f"c/{CLUSTER}/d/{name}/drain", {"undo": name == drone})
    run("holdfast", "connect", "--key", KEY, "--template", TEMPLATE, "--wait-for-drone", "--wait", env=cluster.env)
    until("JupyterLab", lambda: cluster.backends(KEY)[-1]["status"] == "ready")
    return cluster.backends(KEY)[-1]


def jupyterlab_files(_browser: Browser, cluster: Cluster, _output: Path) -> None:
    cluster.add_drone()
    drones = itertools.cycle(list(cluster.drones)[-2:])
    release(cluster, "put", 0)
    drone, written = next(drones), {}
    backend = wake(cluster, drone)
    events = list(itertools.islice(itertools.cycle(EVENTS), int(os.environ.get("WAKES", "4"))))
    for number, event in enumerate(events, start=1):
        # One new notebook, and one that every backend rewrites.
        for name in (f"{number}.ipynb", "last.ipynb"):
            written[name] = secrets.token_hex(1000)
            contents(backend, name, notebook(written[name]))
        if event == "drain":
            run("holdfast", "drones", "drain", drone, "--deadline", "0s", "--wait", env=cluster.env)
        elif event == "deploy":
            release(cluster, "deploy", number)
        else:
            cluster.terminate(KEY)
        if event in ("drain", "kill"):
            drone = next(drones)
        previous, backend = backend, wake(cluster, drone)
        assert backend["drone"] == drone and backend["id"] != previous["id"], backend
        names = [entry["name"] for entry in contents(backend, "")["content"] if entry["type"] == "notebook"]
        assert {name: contents(backend, name)["content"]["cells"][0]["source"] for name in names} == written, event
    print(f"    {len(events)} of {len(events)} wakes found every notebook, after {dict(Counter(events))}", flush=True)
    cluster.terminate(KEY)
    for name in cluster.drones:
        cluster.call("POST", f"c/{CLUSTER}/d/{name}/drain", {"undo": True})
