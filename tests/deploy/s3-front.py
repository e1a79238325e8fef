#!/usr/bin/env python3
"""Gives test-s3 TLS and credentials that can be revoked, until it is terminated.

Usage: s3-front.py PORT CERTIFICATE_FILE CREDENTIALS_FILE

CERTIFICATE_FILE has the key and the chain. Each line of CREDENTIALS_FILE is `KEY SECRET`, and the file may be replaced at any time.
A request that is signed with one of them is signed again, for the server in the `AWS_*` variables that test-s3 prints.
"""

import hashlib
import hmac
import os
import re
import ssl
import sys
from contextlib import closing
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qsl, quote, urlsplit

ALGORITHM = "AWS4-HMAC-SHA256"
AUTHORIZATION = re.compile(ALGORITHM + r" Credential=([^/]+)/([^,]+), ?SignedHeaders=([^,]+), ?Signature=(\w+)")
REFUSAL = b"<Error><Code>InvalidAccessKeyId</Code><Message>These credentials are not valid.</Message></Error>"


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def signature(self, secret: str, scope: str, signed_headers: str) -> str:
        """By AWS Signature Version 4."""
        path, _, query = self.path.partition("?")
        pairs = sorted((quote(name, safe=""), quote(value, safe="")) for name, value in parse_qsl(query, keep_blank_values=True))
        canonical = [self.command, path, "&".join(f"{name}={value}" for name, value in pairs)]
        canonical += [f"{name}:{self.headers[name].strip()}" for name in signed_headers.split(";")]
        canonical += ["", signed_headers, self.headers["x-amz-content-sha256"]]
        digest = hashlib.sha256("\n".join(canonical).encode()).hexdigest()
        key = f"AWS4{secret}".encode()
        for part in [*scope.split("/"), "\n".join([ALGORITHM, self.headers["x-amz-date"], scope, digest])]:
            key = hmac.digest(key, part.encode(), "sha256")
        return key.hex()

    def new_authorization(self) -> str | None:
        """None if the request's own is not valid."""
        given = AUTHORIZATION.fullmatch(self.headers.get("authorization", ""))
        if not given:
            return None
        key, scope, signed_headers, signature = given.groups()
        secrets = dict(line.split() for line in Path(sys.argv[3]).read_text().splitlines())
        if key not in secrets or signature != self.signature(secrets[key], scope, signed_headers):
            return None
        signature = self.signature(os.environ["AWS_SECRET_ACCESS_KEY"], scope, signed_headers)
        return f"{ALGORITHM} Credential={os.environ['AWS_ACCESS_KEY_ID']}/{scope}, SignedHeaders={signed_headers}, Signature={signature}"

    def respond(self, status: int, headers: dict[str, str], body: bytes) -> None:
        self.send_response_only(status)
        for name, value in {"content-length": str(len(body)), **headers}.items():
            if name not in ("connection", "transfer-encoding"):
                self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    def forward(self) -> None:
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        authorization = self.new_authorization()
        if authorization is None:
            self.respond(403, {}, REFUSAL)
            return
        self.headers.replace_header("authorization", authorization)
        with closing(HTTPConnection(urlsplit(os.environ["AWS_ENDPOINT"]).netloc)) as server:
            server.request(self.command, self.path, body or None, dict(self.headers.items()))
            response = server.getresponse()
            self.respond(response.status, {name.lower(): value for name, value in response.getheaders()}, response.read())

    do_DELETE = do_GET = do_HEAD = do_POST = do_PUT = forward


def main() -> None:
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(sys.argv[2])
    server = ThreadingHTTPServer(("", int(sys.argv[1])), Handler)
    # Each thread makes its own handshake, so that a slow client holds up no other.
    server.socket = tls.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
    server.serve_forever()


if __name__ == "__main__":
    main()
