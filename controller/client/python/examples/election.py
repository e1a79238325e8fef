"""Leader election: run several copies, each with its own address. SIGTERM hands over at once.

HOLDFAST_CONTROLLER=http://127.0.0.1:7101 python3 election.py 10.0.0.1:8080
"""

import asyncio
import signal
import sys
from contextlib import suppress

from holdfast import HoldfastError, LeaseLost
from holdfast.aio import Client


async def campaign(client: Client, address: str) -> None:
    while True:
        try:
            async with client.hold("leader", holder=address, ttl_s=6, wait_s=None) as lease:
                print(f"{address} leads with token {lease.token}", flush=True)
                try:
                    await asyncio.Event().wait()  # The leader's work. A loss or SIGTERM cancels it.
                finally:
                    print(f"{address} leads no more", flush=True)
        except LeaseLost:
            # The work has stopped, so the successor need not wait. The client retries a failed release.
            with suppress(HoldfastError):
                await lease.release()


async def main(address: str) -> None:
    task = asyncio.current_task()
    assert task is not None
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
    async with Client() as client, asyncio.TaskGroup() as tasks:
        tasks.create_task(campaign(client, address))
        leaders = client.watch_holder("leader")
        async for leader in leaders:
            if leaders.is_known:
                print(f"the leader is {leader.holder}" if leader else "there is no leader", flush=True)
            else:
                print("the leader is unknown", flush=True)


if len(sys.argv) != 2:
    sys.exit("usage: election.py ADDRESS")
with suppress(asyncio.CancelledError):
    asyncio.run(main(sys.argv[1]))
