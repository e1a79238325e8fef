"""A lost block of the asyncio client waits for the executor work that was started in it, and for no other."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import threading
import time
import unittest
from collections.abc import AsyncGenerator, AsyncIterator
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from multiprocessing import get_context
from unittest import mock

from fake import FakeController, Reply, Request, refused

import holdfast

LEASE = {"token": 9, "renew_in_ms": 50, "soft_in_ms": 20_000, "hard_in_ms": 30_000, "updated": True}
#: How long a job runs, in seconds. The loss comes well before its end.
WORK_S = 0.6
#: A block that takes longer than this has waited for the wrong work, in seconds.
PROMPT_S = 5.0


class ExecutorTest(unittest.IsolatedAsyncioTestCase):
    async def asyncSetUp(self) -> None:
        self.is_lost = False
        self.fake = self.enterContext(FakeController(self.answer))
        self.client = holdfast.aio.Client(self.fake.url)
        self.loop = asyncio.get_running_loop()
        self.has_worked = False
        self.unblock = threading.Event()

    async def asyncTearDown(self) -> None:
        self.unblock.set()

    def answer(self, request: Request) -> Reply:
        return refused(409, "NotHolder") if self.is_lost and "renew" in request.path else (200, LEASE)

    def work(self) -> None:
        time.sleep(WORK_S)
        self.has_worked = True

    @contextlib.asynccontextmanager
    async def lost_block(self) -> AsyncIterator[None]:
        """Holds a key, and loses it after the body by a refused renewal."""
        began_s = time.monotonic()
        with self.assertRaises(holdfast.LeaseLost):
            async with self.client.hold("k", end_process=False):
                yield
                self.is_lost = True
                await asyncio.sleep(60)
        self.assertLess(time.monotonic() - began_s, PROMPT_S)

    async def test_a_loss_is_raised_once_the_thread_of_a_task_in_an_inner_block_has_finished(self) -> None:
        async with self.lost_block(), holdfast.aio.Client(self.fake.url).hold("inner"):
            task = asyncio.create_task(asyncio.to_thread(self.work))
        self.assertTrue(task.cancelled() and self.has_worked)

    async def test_a_loss_waits_for_a_process_pool(self) -> None:
        with ProcessPoolExecutor(1, get_context("spawn")) as pool:
            async with self.lost_block():
                future = self.loop.run_in_executor(pool, time.sleep, WORK_S)
            await asyncio.wait([future], timeout=0.05)
            self.assertTrue(future.done())

    async def test_a_loss_waits_neither_for_earlier_work_nor_for_cancelled_work_in_the_queue(self) -> None:
        self.loop.set_default_executor(pool := ThreadPoolExecutor(1))
        async with self.client.hold("earlier"):
            self.loop.run_in_executor(None, self.unblock.wait)
        async with self.lost_block():
            for executor in (None, pool):
                self.loop.run_in_executor(executor, self.work).cancel()
        self.unblock.set()
        await asyncio.to_thread(int)
        self.assertFalse(self.has_worked)

    async def test_a_loss_does_not_wait_for_a_name_lookup(self) -> None:
        async with self.lost_block():
            with mock.patch.object(socket, "getaddrinfo", lambda *_: self.unblock.wait()):
                self.loop.run_in_executor(None, socket.getaddrinfo, "localhost", 80)

    async def test_results_and_errors_pass_and_a_normal_exit_neither_cancels_nor_waits(self) -> None:
        async with self.client.hold("k"):
            self.assertEqual(await asyncio.to_thread(int, "11", base=2), 3)
            with self.assertRaises(ValueError):
                await asyncio.to_thread(int, "x")
            with self.assertRaises(TypeError):
                await self.loop.run_in_executor(None, asyncio.sleep, 0)
            future = self.loop.run_in_executor(None, self.unblock.wait, PROMPT_S)
        self.unblock.set()
        self.assertTrue(await future)

    async def rows(self) -> AsyncGenerator[None, None]:
        async with self.client.hold("k", end_process=False):
            yield

    async def test_a_lost_block_in_a_generator_waits_for_its_consumers_thread_when_it_is_closed(self) -> None:
        rows = self.rows()
        await anext(rows)
        self.loop.run_in_executor(None, self.work)

        async def close() -> None:
            self.is_lost = True
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.sleep(60)
            await rows.aclose()

        # The closing task belongs to the block, like the one that asyncio starts for a collected generator.
        task, began_s = asyncio.create_task(close()), time.monotonic()
        while not task.done():
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.wait([task])
        self.assertTrue(self.has_worked)
        self.assertLess(time.monotonic() - began_s, PROMPT_S)
