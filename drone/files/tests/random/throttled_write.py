"""Joins a cgroup, and writes the first two pages of a file with Linux AIO. Prints a line once the kernel has
accepted the write, and exits when it has landed."""

import ctypes
import mmap
import os
import sys
from pathlib import Path

IOCB_CMD_PWRITE = 1
BYTES = 8192


def call(*arguments: int) -> None:
    if ctypes.CDLL(None, use_errno=True).syscall(*map(ctypes.c_long, arguments)) < 0:
        raise OSError(ctypes.get_errno(), f"system call {arguments[0]}")


cgroup, path = sys.argv[1:3]
io_setup, io_submit, io_getevents = map(int, sys.argv[3:])
file = os.open(path, os.O_WRONLY | os.O_DIRECT)
pages = mmap.mmap(-1, BYTES)
pages.write(b"x" * BYTES)
context = ctypes.c_long()
call(io_setup, 1, ctypes.addressof(context))
# `struct iocb` and `struct io_event`, on a little-endian machine.
start = ctypes.addressof(ctypes.c_char.from_buffer(pages))
request = (ctypes.c_long * 8)(0, 0, IOCB_CMD_PWRITE | file << 32, start, BYTES)
event = (ctypes.c_long * 4)()
requests = ctypes.c_long(ctypes.addressof(request))

Path(cgroup, "cgroup.procs").write_text("0")
call(io_submit, context.value, 1, ctypes.addressof(requests))
os.close(file)
print(flush=True)
call(io_getevents, context.value, 1, 1, ctypes.addressof(event), 0)
assert event[2] == BYTES
