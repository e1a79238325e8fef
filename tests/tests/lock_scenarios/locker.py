"""Drives the Python clients in the lock scenarios: `locker.py threads|asyncio ARGUMENTS`, as locker.rs describes them."""

import asyncio
import contextlib
import contextvars
import ctypes
import multiprocessing
import os
import queue
import signal
import sys
import threading
import time

import holdfast
import holdfast.aio

DEADLINE_S = float(os.environ.get("HOLDFAST_TIMEOUT", "30s").removesuffix("s"))
#: How long each way to learn of a loss may stay silent, in seconds.
SILENCE_S = 2.0


def hold(key: str, wait_s: str) -> None:
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    client = holdfast.Client(deadline_s=DEADLINE_S)
    with contextlib.suppress(KeyboardInterrupt), client.hold(key, wait_s=float(wait_s)) as lease:
        print(lease.token)
        while True:
            signal.pause()


def watch(key: str) -> None:
    for event in holdfast.Client().watch_keys(prefix=key):
        print(event.kind)


def until_sigterm() -> contextlib.suppress:
    """SIGTERM cancels the current task, and the result ends that cancellation."""
    task = asyncio.current_task()
    assert task is not None
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
    return contextlib.suppress(asyncio.CancelledError)


async def hold_async(key: str, wait_s: str) -> None:
    with until_sigterm():
        async with holdfast.aio.Client(deadline_s=DEADLINE_S).hold(key, wait_s=float(wait_s)) as lease:
            print(lease.token)
            await asyncio.Event().wait()


async def watch_async(key: str) -> None:
    async for event in holdfast.aio.Client().watch_keys(prefix=key):
        print(event.kind)


def fork(key: str) -> None:
    """As `hold`, but first a forked child leaves the `with` block, and others hold keys through the inherited client."""
    client = holdfast.Client()

    def hold_own(name: str) -> None:
        with client.hold(name) as own:
            own.check()

    with contextlib.suppress(KeyboardInterrupt, holdfast.LeaseLost), client.hold(key) as lease:
        if child := os.fork():
            assert os.waitpid(child, 0)[1] == 0
            workers = [multiprocessing.get_context("fork").Process(target=hold_own, args=(f"{key}-{n}",)) for n in range(3)]
            for worker in workers:
                worker.start()
            for worker in workers:
                worker.join()
                assert worker.exitcode == 0
            lease.check()
            signal.signal(signal.SIGTERM, signal.default_int_handler)
            print(lease.token)
            while True:
                signal.pause()
        assert not lease.held, "the child believes that it holds its parent's key"


class Reports:
    """What each way to learn of a loss has said."""

    def __init__(self, lease) -> None:
        self.lease = lease
        self.expected = 0
        self.reasons = queue.SimpleQueue()

    def expect(self):
        """Returns a function that must be called once the lease is lost."""
        self.expected += 1
        return lambda: self.reasons.put(self.lease.loss().reason)

    def add_callbacks(self) -> None:
        """Neither the one that raises nor the one that blocks may affect the others."""
        for then in (lambda: 1 / 0, threading.Event().wait, lambda: None, lambda: None):
            report = self.expect()
            self.lease.call_when_lost(lambda report=report, then=then: (report(), then()))

    def conclude(self, raised: holdfast.LeaseLost) -> None:
        """Asks again after the block, and prints the cause if all agree."""
        self.add_callbacks()
        reasons = [raised.reason]
        for _ in range(2):
            assert not self.lease.held and self.lease.lost.is_set()
            reasons.append(self.lease.why_lost.name.lower())
            try:
                self.lease.check()
                reasons.append("held")
            except holdfast.LeaseLost as error:
                reasons.append(error.reason)
        reasons += [self.reasons.get(timeout=SILENCE_S) for _ in range(self.expected)]
        assert len(set(reasons)) == 1, reasons
        print("lost", raised.reason)


def work(key: str, ttl_s: str) -> None:
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with contextlib.suppress(KeyboardInterrupt):
        lease = holdfast.Client(deadline_s=DEADLINE_S).hold(key, ttl_s=float(ttl_s))
        reports = Reports(lease)

        def wait(report) -> None:
            lease.lost.wait()
            report()

        try:
            with lease:
                reports.add_callbacks()
                for _ in range(2):
                    threading.Thread(target=wait, args=(reports.expect(),), daemon=True).start()
                print(lease.token)
                while lease.held:
                    time.sleep(0.01)
        except holdfast.LeaseLost as error:
            reports.conclude(error)
        else:
            sys.exit("the block did not raise LeaseLost")
        while True:
            signal.pause()


async def work_async(key: str, ttl_s: str) -> None:
    async def wait(report) -> None:
        await lease.lost.wait()
        report()

    with until_sigterm():
        try:
            async with holdfast.aio.Client(deadline_s=DEADLINE_S).hold(key, ttl_s=float(ttl_s)) as lease:
                reports = Reports(lease)
                reports.add_callbacks()
                # A loss would cancel tasks that inherit the block's context.
                waiters = [asyncio.create_task(wait(reports.expect()), context=contextvars.Context()) for _ in range(2)]
                print(lease.token)
                for _ in range(3):
                    try:
                        await asyncio.Event().wait()
                    except asyncio.CancelledError:
                        if lease.held:
                            raise
                await asyncio.sleep(SILENCE_S)
                sys.exit("the body was not cancelled again")
        except holdfast.LeaseLost as error:
            await asyncio.wait(waiters, timeout=SILENCE_S)
            reports.conclude(error)
        await asyncio.Event().wait()


def busy(key: str, ttl_s: str, step_ms: str) -> None:
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    client = holdfast.Client(deadline_s=DEADLINE_S)
    with contextlib.suppress(KeyboardInterrupt), client.hold(key, ttl_s=float(ttl_s)) as lease:
        print(lease.token)
        while True:
            time.sleep(float(step_ms) / 1000)
            lease.check()


async def busy_async(key: str, ttl_s: str, step_ms: str) -> None:
    with until_sigterm():
        async with holdfast.aio.Client(deadline_s=DEADLINE_S).hold(key, ttl_s=float(ttl_s)) as lease:
            print(lease.token)
            while True:
                time.sleep(float(step_ms) / 1000)
                await asyncio.sleep(0)


def keep_gil() -> None:
    """Blocks every thread of the interpreter forever, so that only the C library's timers can end the process."""
    while True:
        ctypes.PyDLL(None).pause()


def stubborn(key: str, ttl_s: str) -> None:
    with holdfast.Client(deadline_s=DEADLINE_S).hold(key, ttl_s=float(ttl_s)) as lease:
        print(lease.token, flush=True)
        # Renewals need the GIL, so this keeps the key until the scenario takes it.
        lease.lost.wait()
        keep_gil()


async def stubborn_async(key: str, ttl_s: str) -> None:
    async with holdfast.aio.Client(deadline_s=DEADLINE_S).hold(key, ttl_s=float(ttl_s)) as lease:
        print(lease.token, flush=True)
        while lease.held:
            time.sleep(0.01)
        keep_gil()


def show(found: holdfast.Holder | None, is_known: bool = True) -> None:
    print(f"{found.token} {found.holder or found.backend}" if found else "none" if is_known else "unknown")


def holder(key: str) -> None:
    with holdfast.Client(deadline_s=DEADLINE_S) as client:
        show(client.holder(key))


async def holder_async(key: str) -> None:
    async with holdfast.aio.Client(deadline_s=DEADLINE_S) as client:
        show(await client.holder(key))


def holders(key: str) -> None:
    watch = holdfast.Client(deadline_s=DEADLINE_S).watch_holder(key)
    for found in watch:
        show(found, watch.is_known)


async def holders_async(key: str) -> None:
    watch = holdfast.aio.Client(deadline_s=DEADLINE_S).watch_holder(key)
    async for found in watch:
        show(found, watch.is_known)


def stop(key: str) -> None:
    with holdfast.Client(deadline_s=DEADLINE_S) as client:
        show(client.stop_key(key))


async def stop_async(key: str) -> None:
    async with holdfast.aio.Client(deadline_s=DEADLINE_S) as client:
        show(await client.stop_key(key))


style, verb, *arguments = sys.argv[1:]
if style == "asyncio":
    asyncio.run(globals()[f"{verb}_async"](*arguments))
else:
    globals()[verb](*arguments)
