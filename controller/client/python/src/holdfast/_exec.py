"""Commands that run in a key's backend. Input has offsets and output has sequence numbers, so all but the start can be repeated."""

from __future__ import annotations

import copy
import threading
import time
from base64 import b64decode, b64encode
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, Self

from ._transport import Answer, Call, Cancellation, Transport
from .errors import BadAnswer, HoldfastError, OutcomeUnknown, Refused, Unreachable

#: How long an attempt may be silent, in seconds. A controller waits up to 9 s for the drone.
ATTEMPT_S = 12.0
#: Pause before a request is repeated for which the controller could not reach the drone, in seconds.
PAUSE_S = 0.2
#: How long closing may take, in seconds.
CLOSE_S_MAX = 3.0
#: Most input in one request.
CHUNK_BYTES_MAX = 32 * 1024
#: Most output that `Client.exec` collects.
OUTPUT_BYTES_MAX = 64 * 1024 * 1024


@dataclass(frozen=True)
class ExecOutput:
    """What a command has written and, once it has `exited`, how it has ended."""

    stdout: bytes
    stderr: bytes
    exited: bool = False
    #: As in a shell: 128 plus the number of a signal, 127 for a program that was not found. None if it is unknown.
    exit_code: int | None = None
    #: Set if the exit code is unknown, or the key's files could not be saved afterwards.
    problem: str | None = None


class Execution:
    """A command that `Client.start_exec` has started. One thread may write while another reads.

    Close it, or use it in a `with` block. The command gets SIGHUP if no method is called for 60 s.
    """

    def __init__(self, transport: Transport, cancel: Cancellation, deadline_s: float, request: Mapping[str, Any]) -> None:
        call = Call("POST", ("ctrl", "key", "exec"), body=request, attempt_s=ATTEMPT_S, is_repeatable=False)
        started = transport.run(call, cancel, deadline_s)
        self._path = started.read(lambda it: ("ctrl", "b", str(it["backend"]), "exec", str(it["id"])))
        self._transport = transport
        self._cancel = cancel
        self._deadline_s = deadline_s
        self._written = 0
        self._sequence = 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def write(self, data: bytes | str) -> bool:
        """Waits until the command has got this input. Returns False if it takes no more.

        After an error it is unknown how much has arrived, so close the command.
        """
        rest = memoryview(data.encode() if isinstance(data, str) else data)
        while rest:
            offset, is_closed = self._send(data=b64encode(rest[:CHUNK_BYTES_MAX]).decode())
            if is_closed:
                return False
            rest = rest[offset - self._written :]
            self._written = offset
        return True

    def end_input(self) -> None:
        """Ends the command's input."""
        while not self._send(end=True)[1]:
            pass

    def resize(self, columns: int, rows: int) -> None:
        """Changes the size of the command's terminal."""
        self._send(terminal={"columns": columns, "rows": rows})

    def read(self) -> ExecOutput:
        """Waits for output. The last has `exited`, and comes once the key's files are saved."""
        while True:
            output = self._poll()
            if output.stdout or output.stderr or output.exited:
                return output

    def close(self) -> None:
        """Sends the command SIGHUP if it still runs. It raises nothing: a drone that is not reached does the same after 60 s."""
        with suppress(HoldfastError):
            self._transport.run_within(Call("DELETE", self._path), CLOSE_S_MAX)

    def _cancelled_by(self, cancel: Cancellation) -> Self:
        clone = copy.copy(self)
        clone._cancel = cancel
        return clone

    def _send(self, **fields: object) -> tuple[int, bool]:
        call = Call("POST", (*self._path, "input"), body={"offset": self._written, **fields}, attempt_s=ATTEMPT_S)
        return self._run(call).read(lambda taken: (int(taken["offset"]), bool(taken["closed"])))

    def _poll(self) -> ExecOutput:
        call = Call("GET", (*self._path, "output"), {"after": str(self._sequence)}, attempt_s=ATTEMPT_S)
        self._sequence, output = self._run(call).read(lambda json: (int(json["sequence"]), _output_of(json)))
        return output

    def _run(self, call: Call) -> Answer:
        """Also repeats a request while the drone is not connected, as after a change of leader."""
        give_up_at_s = time.monotonic() + self._deadline_s
        while True:
            try:
                return self._transport.run(call, self._cancel, give_up_at_s - time.monotonic())
            except (Refused, Unreachable) as error:
                if isinstance(error, Refused) and error.code not in ("Overloaded", "NoLeader"):
                    raise
                if isinstance(error, Unreachable) or time.monotonic() >= give_up_at_s:
                    raise OutcomeUnknown(f"the command has started, and can no longer be reached: {error}") from error
            self._cancel.sleep(PAUSE_S)


def _output_of(json: Mapping[str, Any]) -> ExecOutput:
    end = json.get("exit") or {}
    return ExecOutput(b64decode(json["stdout"]), b64decode(json["stderr"]), "exit" in json, end.get("code"), end.get("problem"))


def communicate(execution: Execution, data: bytes | str | None) -> ExecOutput:
    """Collects all output. A thread writes the input meanwhile, since a command whose output is not read stops reading."""
    writing = Cancellation()
    failures: list[Exception] = []

    def feed(writer: Execution, data: bytes | str) -> None:
        try:
            if writer.write(data):
                writer.end_input()
        except Exception as error:
            failures.append(error)

    stdout, stderr = bytearray(), bytearray()
    try:
        if data is not None:
            threading.Thread(target=feed, args=(execution._cancelled_by(writing), data), name="holdfast input", daemon=True).start()
        # After a failed write, the command would wait forever for the rest of its input.
        while not failures:
            output = execution._poll()
            stdout += output.stdout
            stderr += output.stderr
            if len(stdout) + len(stderr) > OUTPUT_BYTES_MAX:
                raise BadAnswer(f"the command's output is longer than {OUTPUT_BYTES_MAX} bytes; stream it with start_exec")
            if output.exited:
                return replace(output, stdout=bytes(stdout), stderr=bytes(stderr))
        raise failures[0]
    finally:
        writing.cancel()
