"""Drives the Python clients in the lock scenarios: `locker.py threads|asyncio ARGUMENTS`, as locker.rs describes them."""

import asyncio
import contextlib
import multiprocessing
import os
import signal
import sys

import holdfast
import holdfast.aio

DEADLINE_S = float(os.environ.get("HOLDFAST_TIMEOUT", "30s").removesuffix("s"))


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


async def hold_async(key: str, wait_s: str) -> None:
    task = asyncio.current_task()
    assert task is not None
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
    with contextlib.suppress(asyncio.CancelledError):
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


style, verb, *arguments = sys.argv[1:]
if style == "asyncio":
    asyncio.run({"hold": hold_async, "watch": watch_async}[verb](*arguments))
else:
    {"hold": hold, "watch": watch, "fork": fork}[verb](*arguments)
