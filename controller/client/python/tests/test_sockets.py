"""Timeouts in a busy program, and what eventlet takes away."""

from __future__ import annotations

import select
import socket
import unittest
from unittest import mock

from fake import FakeController

import holdfast
from holdfast._sockets import is_readable, receive

LISTING = 200, {"keys": [], "index": 7}


class BusyTest(unittest.TestCase):
    def test_a_connection_and_a_response_count_although_their_timers_have_fired(self) -> None:
        class Late(socket.socket):
            """As under a hub that was blocked, and runs its timers first."""

            is_late = False

            def connect(self, address) -> None:
                super().connect(address)
                self.is_late = True
                raise TimeoutError

            def recv_into(self, *arguments) -> int:
                if self.is_late and is_readable(self, 30):
                    self.is_late = False
                    raise TimeoutError
                return super().recv_into(*arguments)

        with FakeController(lambda _: LISTING) as fake, mock.patch("socket.socket", Late):
            self.assertEqual(holdfast.Client(fake.url, deadline_s=0).keys().index, 7)

    def test_silence_still_times_out(self) -> None:
        ours, theirs = socket.socketpair()
        with ours, theirs:
            ours.settimeout(0.01)
            self.assertRaises(TimeoutError, receive, ours, lambda: ours.recv(1))

    def test_a_connection_is_kept_without_poll(self) -> None:
        with FakeController(lambda _: LISTING) as fake, mock.patch("holdfast._transport.PROBE_S", 60):
            with mock.patch("holdfast._sockets.select", mock.Mock(["select"], select=select.select)):
                client = holdfast.Client(fake.url)
                client.keys()
                client.keys()
        self.assertEqual(len({request.connection for request in fake.requests}), 1)
