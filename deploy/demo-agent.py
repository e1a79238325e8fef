#!/usr/bin/env python3
"""An agent that does each task at its time, and need not run in between. docs/guides/agents.md explains it.

POST {"name": "report", "in_seconds": 60} adds a task, unless one has that name. GET lists the tasks.
"""

import json
import math
import os
import socket
import sqlite3
import threading
import time
from contextlib import closing
from datetime import UTC, datetime
from http.client import HTTPConnection, HTTPException
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

ATTEMPTS_MAX = 30
BODY_BYTES_MAX = 65536
DELAY_SECONDS_MAX = 366 * 86400
WORK_SECONDS = 3

# Without it, an older view of the tasks could overwrite the alarm of a newer one.
alarm_lock = threading.Lock()


class DroneConnection(HTTPConnection):
    def connect(self) -> None:
        self.sock = socket.socket(socket.AF_UNIX)
        self.sock.connect(os.environ["HOLDFAST_SOCKET"])


def drone(method: str, path: str, body: object = None) -> Any:
    """Sends a request to the backend's socket. It is repeated while the drone reloads, or cannot serve it yet."""
    for _ in range(ATTEMPTS_MAX):
        try:
            with closing(DroneConnection("drone")) as connection:
                connection.request(method, path, None if body is None else json.dumps(body))
                response = connection.getresponse()
                content = response.read().decode()
        except (OSError, HTTPException) as error:
            problem = str(error)
        else:
            if response.status == 200:
                return json.loads(content)
            problem = content
            if response.status not in (429, 503):
                break
        time.sleep(1)
    raise RuntimeError(f"{method} {path}: {problem}")


def sql(statement: str, *values: object) -> list[Any]:
    with closing(sqlite3.connect("tasks.db")) as database, database:
        return database.execute(statement, values).fetchall()


def save_and_move_alarm() -> None:
    """Saves the tasks, and only then sets the alarm to the first one that is not done."""
    with alarm_lock:
        # Read before the save, so that the alarm skips only tasks whose results are in it.
        [(due,)] = sql("SELECT min(due) FROM tasks WHERE result IS NULL")
        drone("POST", "/save")
        if due is None:
            drone("DELETE", "/alarm")
        else:
            drone("PUT", "/alarm", {"at": datetime.fromtimestamp(due, UTC).isoformat()})


def work(name: str) -> str:
    """Stands for the real work, which must be safe to repeat."""
    time.sleep(WORK_SECONDS)
    return f"done by a backend that was started by {drone('GET', '/self')['started_by']}"


def work_when_due() -> None:
    while True:
        save_and_move_alarm()
        # From here until the alarm is moved, the backend stays awake, and is restarted if it dies.
        alarm = drone("GET", "/alarm?wait")["alarm"]
        # The alarm's time decides what is due, since this machine's clock may be behind the leader's.
        now = datetime.fromisoformat(alarm["at"]).timestamp()
        for (name,) in sql("SELECT name FROM tasks WHERE result IS NULL AND due <= ? ORDER BY due", now):
            sql("UPDATE tasks SET result = ? WHERE name = ?", work(name), name)
            print(f"finished {name}", flush=True)


class Tasks(BaseHTTPRequestHandler):
    # Seconds that a client may stay silent.
    timeout = 30

    def do_POST(self) -> None:
        length = self.headers.get("Content-Length", "")
        if not length.isdecimal() or int(length) > BODY_BYTES_MAX:
            self.send_error(400, f"Content-Length must be 0..={BODY_BYTES_MAX}")
            return
        try:
            task = json.loads(self.rfile.read(int(length)))
        except ValueError:
            task = None
        match task:
            case {"name": str(name), "in_seconds": int(delay)} if 0 <= delay <= DELAY_SECONDS_MAX:
                sql("INSERT OR IGNORE INTO tasks VALUES (?, ?, NULL)", name, math.ceil(time.time()) + delay)
                save_and_move_alarm()
                self.do_GET()
            case _:
                self.send_error(400, f"send JSON with a name, and in_seconds as an integer of 0..={DELAY_SECONDS_MAX}")

    def do_GET(self) -> None:
        tasks = sql("SELECT name, result FROM tasks ORDER BY due")
        body = "".join(f"{name}: {result or 'waiting'}\n" for name, result in tasks).encode()
        self.send_response(200)
        self.send_header("Content-Type", "text/plain; charset=utf-8")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


if __name__ == "__main__":
    sql("CREATE TABLE IF NOT EXISTS tasks (name TEXT PRIMARY KEY, due INTEGER NOT NULL, result TEXT)")
    server = ThreadingHTTPServer((os.environ["HOST"], int(os.environ["PORT"])), Tasks)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    # In the main thread, so that an error exits with 1. An exit with 0 would tell Holdfast that the alarm's work is done.
    work_when_due()
