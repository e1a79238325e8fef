#!/usr/bin/env python3
"""Writes numbered notes to a key URL from several threads, until it is terminated. No write is repeated.

Usage: writers.py WRITERS URL CA_FILE PROXIES_FILE

PROXIES_FILE lists the numbers of the machines whose proxies are up, and may be replaced at any time. Each acknowledged note is a
line of standard output, and each other one is a line of standard error.
"""

import itertools
import os
import socket
import ssl
import sys
import time
from http.client import HTTPException, HTTPResponse
from pathlib import Path
from threading import Thread
from urllib.parse import SplitResult, urlsplit

TIMEOUT_S = 30
# Between two writes of one writer. The machines share the processors with the writers.
PAUSE_S = 0.05


def post(connection: ssl.SSLSocket, url: SplitResult, note: str) -> bool:
    """Returns whether the connection can take another request."""
    head = f"POST {url.path}?{url.query} HTTP/1.1\r\nHost: {url.netloc}\r\nContent-Length: {len(note)}\r\n\r\n"
    connection.sendall((head + note).encode())
    with HTTPResponse(connection) as response:
        response.begin()
        body = response.read()
        if response.status != 200:
            raise HTTPException(f"{response.status} {body[:200]!r}")
        return not response.will_close


def write(writer: int, url: SplitResult, tls: ssl.SSLContext, proxies: Path) -> None:
    def choose_proxy() -> str:
        machines = proxies.read_text().split()
        return f"10.0.0.{machines[writer % len(machines)]}"

    numbers = itertools.count(1)
    while True:
        proxy = choose_proxy()
        try:
            with tls.wrap_socket(socket.create_connection((proxy, 443), TIMEOUT_S), server_hostname=url.hostname) as connection:
                is_open = True
                while is_open and proxy == choose_proxy():
                    note = f"{writer}-{next(numbers)}"
                    is_open = post(connection, url, note)
                    # One system call, so that the lines of the threads do not mix.
                    os.write(1, f"{note}\n".encode())
                    time.sleep(PAUSE_S)
        except (OSError, HTTPException) as error:
            os.write(2, f"writer {writer} at {proxy}: {error!r}\n".encode())
            time.sleep(PAUSE_S)


def main() -> None:
    writers, url, ca_file, proxies = sys.argv[1:]
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.load_verify_locations(ca_file)
    for writer in range(int(writers)):
        Thread(target=write, args=(writer, urlsplit(url), tls, Path(proxies))).start()


if __name__ == "__main__":
    main()
