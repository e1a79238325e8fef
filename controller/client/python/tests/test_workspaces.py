"""Commands, checkpoints and the deletion of keys, with a controller that refuses, or loses its responses."""

from __future__ import annotations

import asyncio
import queue
import threading
import unittest
from base64 import b64decode, b64encode
from datetime import UTC, datetime

from fake import FakeController, Reply, Request, refused

import holdfast

FILES = {"name": "k", "namespace": "", "store": "file:///s", "state": "saved"}
STARTED = 200, {"backend": "b", "id": "i"}
SILENCE = 200, {"sequence": 0, "stdout": "", "stderr": ""}


class Cat:
    """A command that copies its input, of which it takes a part at a time, and no more until that was read."""

    def __init__(self) -> None:
        self.pieces: queue.Queue[bytes | None] = queue.Queue(1)
        self.offset = 0
        self.is_connected = False

    def __call__(self, request: Request) -> Reply:
        if request.path.endswith("/input"):
            assert request.body["offset"] == self.offset
            data = b64decode(request.body.get("data", ""))
            assert len(data) <= 32_768
            self.pieces.put(data[:20_000] or None, timeout=60)
            self.offset += len(data[:20_000])
            return 200, {"offset": self.offset, "closed": not data}
        if not request.path.endswith("/output"):
            return STARTED
        if not self.is_connected:
            self.is_connected = True
            return refused(503, "Overloaded")
        piece = self.pieces.get(timeout=60)
        output = {"sequence": int(request.query["after"]) + 1, "stdout": b64encode(piece or b"").decode(), "stderr": ""}
        return 200, output if piece else {**output, "exit": {"code": 3, "problem": "not saved"}}


class WorkspacesTest(unittest.TestCase):
    def test_output_is_read_while_input_is_written(self) -> None:
        data = bytes(range(256)) * 400
        with FakeController(Cat()) as fake:
            output = holdfast.Client(fake.url).exec("k", ["cat"], input=data)
        self.assertEqual(output, holdfast.ExecOutput(data, b"", True, 3, "not saved"))
        self.assertEqual((fake.requests[-1].method, fake.requests[-1].path), ("DELETE", "/ctrl/b/b/exec/i"))

    def test_a_command_waits_for_a_starting_backend(self) -> None:
        replies = [refused(409, "ChangeInProgress"), refused(409, "ChangeInProgress"), STARTED]
        with FakeController(lambda _: replies.pop(0)) as fake:
            holdfast.Client(fake.url).start_exec("k", ["true"])
        self.assertEqual(replies, [])

    def test_a_command_whose_drone_is_lost_has_an_unknown_outcome(self) -> None:
        with (
            FakeController(lambda request: refused(503, "Overloaded") if request.path.endswith("/output") else STARTED) as fake,
            self.assertRaisesRegex(holdfast.OutcomeUnknown, "has started"),
        ):
            holdfast.Client(fake.url, deadline_s=0.2).exec("k", ["true"])

    def test_a_command_that_was_cut_off_has_an_unknown_outcome(self) -> None:
        for reply in (refused(404, "NotFound"), refused(401, "Unauthorized")):
            with FakeController(lambda request, reply=reply: reply if request.method == "GET" else STARTED) as fake:
                self.assertRaises(holdfast.OutcomeUnknown, holdfast.Client(fake.url).exec, "k", ["true"])

    def test_the_input_is_not_ended_after_a_failed_write(self) -> None:
        async def stream(url: str) -> None:
            execution = await holdfast.aio.Client(url).start_exec("k", ["cat"], stdin=True)
            for step in (lambda: execution.write("x"), execution.end_input):
                with self.assertRaises(holdfast.HoldfastError):
                    await step()

        with FakeController(lambda request: refused(500, "Other") if "input" in request.path else STARTED) as fake:
            execution = holdfast.Client(fake.url).start_exec("k", ["cat"], stdin=True)
            self.assertRaises(holdfast.HoldfastError, execution.write, "x")
            self.assertRaises(holdfast.HoldfastError, execution.end_input)
            asyncio.run(stream(fake.url))
        self.assertEqual([request.body for request in fake.requests if "end" in request.body], [])

    def test_the_asyncio_handle_keeps_its_positions(self) -> None:
        async def stream(url: str) -> None:
            async with await holdfast.aio.Client(url).start_exec("k", ["cat"], stdin=True) as execution:
                for word in (b"one", b"two"):
                    self.assertTrue(await execution.write(word))
                    self.assertEqual((await execution.read()).stdout, word)
                await execution.end_input()
                self.assertTrue((await execution.read()).exited)

        with FakeController(Cat()) as fake:
            asyncio.run(stream(fake.url))
        self.assertEqual([request.query["after"] for request in fake.requests if request.query], ["0", "0", "1", "2"])
        self.assertEqual(fake.requests[-1].method, "DELETE")

    def test_a_failed_write_closes_the_command_without_ending_its_input(self) -> None:
        replies = {"input": refused(409, "ChangeUnsafe"), "output": SILENCE}
        with FakeController(lambda request: replies.get(request.path.split("/")[-1], STARTED)) as fake:
            self.assertRaisesRegex(holdfast.OutcomeUnknown, "ChangeUnsafe", holdfast.Client(fake.url).exec, "k", ["cat"], input="x")
        self.assertEqual([request.body for request in fake.requests if "input" in request.path], [{"offset": 0, "data": "eA=="}])
        self.assertEqual(fake.requests[-1].method, "DELETE")

    def test_a_cancelled_task_closes_its_command(self) -> None:
        seen = {method: threading.Event() for method in ("POST", "GET", "DELETE")}

        def answer(request: Request) -> Reply:
            seen[request.method].set()
            return SILENCE if request.method == "GET" else STARTED

        async def cancel(url: str) -> None:
            task = asyncio.create_task(holdfast.aio.Client(url).exec("k", ["sleep", "600"]))
            await asyncio.to_thread(seen["GET"].wait, 60)
            task.cancel()
            await asyncio.wait([task])

        with FakeController(answer) as fake:
            asyncio.run(cancel(fake.url))
            self.assertTrue(seen["DELETE"].wait(60))

    def test_what_may_have_taken_effect_is_not_sent_again(self) -> None:
        with FakeController(lambda _: b"") as fake:
            client = holdfast.Client(fake.url)
            self.assertRaises(holdfast.OutcomeUnknown, client.exec, "k", ["true"])
            self.assertRaises(holdfast.OutcomeUnknown, client.forget_files_save, "k", "good")
            self.assertRaises(holdfast.OutcomeUnknown, client.copy_files, "k", "fork")
            self.assertRaises(holdfast.OutcomeUnknown, client.restore_files, "k", at=datetime(2030, 1, 2, tzinfo=UTC), restart=True)
        self.assertEqual([request.path.split("/")[-1] for request in fake.requests], ["exec", "forget", "copy", "restore"])
        self.assertEqual(fake.requests[-1].body, {"name": "k", "namespace": "", "at": "2030-01-02T00:00:00+00:00", "restart": True})

    def test_a_deletion_is_repeated_only_while_it_is_in_progress(self) -> None:
        replies = [refused(409, "ChangeInProgress"), (200, {"updated": True}), refused(409, "KeyHeld")]
        with FakeController(lambda _: replies.pop(0)) as fake:
            self.assertTrue(holdfast.Client(fake.url).delete_key("k"))
            self.assertRaisesRegex(holdfast.Refused, "KeyHeld", holdfast.Client(fake.url).delete_key, "k")

    def test_a_host_name_cannot_select_another_route(self) -> None:
        with FakeController(lambda _: (200, {"updated": True})) as fake:
            for host in ("", "..", "a/b"):
                self.assertRaises(holdfast.Refused, holdfast.Client(fake.url).remove_host, host)
                self.assertRaises(holdfast.Refused, holdfast.Client(fake.url).remove_certificate, host)

    def test_a_certificate_is_installed_listed_with_its_hosts_and_removed(self) -> None:
        row = {"name": "*.a.test", "source": "own", "state": "valid", "expires_at": 7}
        host = {"host": "b.a.test", "name": "k", "template": "t", "certificate": row}
        expected = [holdfast.Certificate("*.a.test", "own", "valid", expires_at=7)]
        with FakeController(lambda _: (200, {"certificates": [row], "hosts": [host], "updated": True})) as fake:
            client = holdfast.Client(fake.url)
            client.install_certificate(b"PEM")
            self.assertEqual(client.install_certificate("PEM"), expected)
            self.assertEqual(list(client.certificates()), expected)
            self.assertEqual([host.certificate for host in client.hosts()], expected)
            self.assertTrue(client.remove_certificate("*.a.test"))
        self.assertEqual((fake.requests[0].path, fake.requests[0].body), ("/ctrl/certificates", {"pem": "PEM"}))
