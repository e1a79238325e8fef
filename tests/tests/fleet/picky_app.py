"""Accepts only the host name ALLOWED_HOST, as Django does, and takes its status from the file STATUS_FILE."""

import os
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        is_allowed = self.headers["host"] == os.environ["ALLOWED_HOST"] and self.headers["x-forwarded-proto"]
        self.send_response(int(Path(os.environ["STATUS_FILE"]).read_text() or 503) if is_allowed else 400)
        self.end_headers()


HTTPServer((os.environ["HOST"], int(os.environ["PORT"])), Handler).serve_forever()
