"""The backend of the guide, with paths for the tests. `deploy/embedding` must be in PYTHONPATH."""

import json
import os
import time
from contextlib import suppress

from backend import Board, query, serve

WORKER = """
self.oninstall = () => self.skipWaiting();
self.onactivate = (event) => event.waitUntil(self.clients.claim());
self.onfetch = (event) => event.respondWith(fetch(event.request));
"""


class App(Board):
    def do_GET(self) -> None:
        if self.path == "/user":
            self.respond("text/plain", self.user)
        elif self.path == "/announce":
            self.respond("text/html", f"<script>parent.postMessage({json.dumps(self.user)}, '*')</script>")
        elif self.path == "/worker.js":
            self.respond("text/javascript", WORKER)
        elif self.path == "/secrets":
            secrets = [os.environ["HOLDFAST_PROXY_SECRET"], *self.headers.get_all("x-verified-proxy-secret", [])]
            self.respond("application/json", json.dumps(secrets))
        elif self.path == "/stream":
            self.send_response(200)
            self.end_headers()
            self.close_connection = True
            with suppress(OSError):
                while True:
                    self.wfile.write(b"%d notes\n" % len(query("SELECT text FROM notes")))
                    time.sleep(0.1)
        else:
            super().do_GET()


serve(App)
