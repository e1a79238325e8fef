"""Takes each byte of a POST's body for the number of a row, and confirms the row by a server-sent event."""

import os
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import ThreadingTCPServer


class Handler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        self.send_response(200)
        self.send_header("content-type", "text/event-stream")
        self.end_headers()
        while row := self.rfile.read(1).decode():
            Path(f"row-{row}").write_text(row)
            self.wfile.write(f"data: stored {row}\n\n".encode())


ThreadingTCPServer.allow_reuse_address = True
ThreadingTCPServer((os.environ["HOST"], int(os.environ["PORT"])), Handler).serve_forever()
