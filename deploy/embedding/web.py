#!/usr/bin/env python3
"""The web tier of docs/guides/embedding.md. It has no login: it believes `?user=`, and lets anyone remove a user."""

import json
import os
import threading
import urllib.request
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qsl

CONTROLLER = os.environ.get("CONTROLLER", "http://127.0.0.1:7101")
# `holdfast dev` needs no access token.
TOKEN = os.environ.get("HOLDFAST_TOKEN")
KEY = "board-1"
ROOT = Path(__file__).resolve().parents[2]
FILES = {
    "/": ("text/html", "deploy/embedding/page.html"),
    "/page.mjs": ("text/javascript", "deploy/embedding/page.mjs"),
    "/controller/client/js/src/browser.js": ("text/javascript", "controller/client/js/src/browser.js"),
}
removed: set[str] = set()
# A URL that is issued after a revocation is valid, so none may be on its way while a user is removed.
membership = threading.Lock()


def holdfast(path: str, **body: object) -> bytes:
    headers = {"content-type": "application/json"} | ({"authorization": f"Bearer {TOKEN}"} if TOKEN else {})
    request = urllib.request.Request(f"{CONTROLLER}/ctrl/{path}", json.dumps(body).encode(), headers)
    with urllib.request.urlopen(request, timeout=30) as response:
        return bytes(response.read())


class Site(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        if file := FILES.get(self.path.partition("?")[0]):
            self.respond(file[0], (ROOT / file[1]).read_bytes())
        else:
            self.send_error(404)

    def do_POST(self) -> None:
        path, _, query = self.path.partition("?")
        user = dict(parse_qsl(query)).get("user")
        try:
            with membership:
                if user and path == "/key-url" and user not in removed:
                    body = holdfast("key/url", name=KEY, template="board", user=user, ttl_ms=3_600_000)
                elif user and path == "/remove":
                    removed.add(user)
                    body = holdfast("key/revoke", name=KEY, user=user)
                else:
                    self.send_error(403)
                    return
        except OSError as error:
            self.send_error(502, explain=str(error))
            return
        self.respond("application/json", body)

    def respond(self, kind: str, body: bytes) -> None:
        self.send_response(200)
        self.send_header("content-type", f"{kind}; charset=utf-8")
        self.end_headers()
        self.wfile.write(body)


if __name__ == "__main__":
    ThreadingHTTPServer(("127.0.0.1", int(os.environ.get("PORT", "8000"))), Site).serve_forever()
