"""A backend that responds with the path and the headers of each request, and with its variables."""

import json
import os
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        headers = {name.lower(): value for name, value in self.headers.items()}
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps({**os.environ, "path": self.path, "headers": headers}).encode())

    do_POST = do_GET


ThreadingTCPServer.allow_reuse_address = True
ThreadingTCPServer((os.environ["HOST"], int(os.environ["PORT"])), Handler).serve_forever()
