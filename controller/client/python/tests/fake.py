"""A controller that answers as a test says."""

from __future__ import annotations

import json
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import TracebackType
from typing import Any, Self
from urllib.parse import parse_qsl, urlsplit

#: Status and JSON, or events of a stream, or raw bytes, after which the connection breaks.
Reply = tuple[int, Any] | list[str] | bytes


class Request:
    """What was asked."""

    def __init__(self, handler: BaseHTTPRequestHandler) -> None:
        parts = urlsplit(handler.path)
        self.connection: socket.socket = handler.connection
        self.method = handler.command
        self.path = parts.path
        self.query = dict(parse_qsl(parts.query, keep_blank_values=True))
        self.headers = {name.lower(): value for name, value in handler.headers.items()}
        length = int(self.headers.get("content-length", 0))
        self.body: Any = json.loads(handler.rfile.read(length) or b"null")


class _Server(ThreadingHTTPServer):
    request_queue_size = 64

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Prints nothing: clients may leave before the answer."""


class FakeController:
    """Listens until its `with` block ends.

    Any slow request causes probes, so `answer` and `requests` get them only with `sees_probes`.
    """

    def __init__(self, answer: Callable[[Request], Reply], *, sees_probes: bool = False) -> None:
        self.requests: list[Request] = []
        #: Headers of each response with JSON.
        self.headers: dict[str, str] = {}
        self._connections: list[socket.socket] = []
        fake = self

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"
            disable_nagle_algorithm = True

            def setup(self) -> None:
                super().setup()
                fake._connections.append(self.connection)

            def _answer(self) -> None:
                request = Request(self)
                if request.path == "/pub/health" and not sees_probes:
                    self.send_error(404)
                    return
                fake.requests.append(request)
                reply = answer(request)
                self.close_connection |= not isinstance(reply, tuple)
                if isinstance(reply, bytes):
                    self.wfile.write(reply)
                    return
                if isinstance(reply, list):
                    self.send_response(200)
                    self.end_headers()
                    self.wfile.write("".join(reply).encode())
                    return
                status, body = reply
                sent = json.dumps(body).encode()
                self.send_response(status)
                for name, value in fake.headers.items():
                    self.send_header(name, value)
                self.send_header("content-length", str(len(sent)))
                self.end_headers()
                self.wfile.write(sent)

            do_GET = do_POST = do_PUT = do_DELETE = _answer

            def log_message(self, format: str, *args: Any) -> None:
                pass

        self._server = _Server(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self._server.server_port}"
        self._thread = threading.Thread(target=self._server.serve_forever, kwargs={"poll_interval": 0.01})

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, _: type[BaseException] | None, __: BaseException | None, ___: TracebackType | None) -> None:
        self.stop()

    def stop(self) -> None:
        """Stops listening, and ends all connections."""
        self._server.shutdown()
        self._thread.join()
        self._server.server_close()
        for connection in self._connections:
            with suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)


def refused(status: int, code: str) -> Reply:
    """The answer to a refused request."""
    return status, {"id": "e", "kind": "Other", "code": code, "message": f"refused: {code}"}


def until(condition: Callable[[], object]) -> None:
    """Polls until `condition` holds, and fails after a minute."""
    end_s = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < end_s, "the condition never held"
        time.sleep(0.01)
