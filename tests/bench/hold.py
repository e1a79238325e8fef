"""Holds locks until standard input ends. src/lock_clients.rs runs it, and describes its output."""

import os
import sys

import holdfast


def main(prefix: str, locks: int) -> None:
    print(len(os.listdir("/proc/self/task")), flush=True)
    client = holdfast.Client()
    leases = [client.hold(f"{prefix}-{number}") for number in range(locks)]
    print(len(leases), flush=True)
    sys.stdin.read()
    print(sum(lease.held for lease in leases), flush=True)


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
