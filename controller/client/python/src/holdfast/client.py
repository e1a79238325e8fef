"""The client for programs with threads. `holdfast.aio` has the one for asyncio."""

from __future__ import annotations

import copy
import os
import random
import socket
import uuid
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from concurrent import futures
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial
from typing import Any, Self, Unpack

from . import _sse
from ._acquire import acquire
from ._clusters import Cluster
from ._controllers import Controllers
from ._deadlines import Wait
from ._exec import ExecOutput, Execution, communicate
from ._holder_watch import Contact, HolderWatch
from ._holders import holder_after, holder_in_page, holder_of_key, ttl_in_page
from ._keeper import Keeper
from ._lease import RELEASE_S_MAX, Lease
from ._management import Management
from ._retries import backoff_s
from ._token_file import choose_token
from ._transport import WAIT_S_MAX, Answer, Attempts, Call, Cancellation, Transport, converted
from ._waiting import OutageWarning, is_outage, run_waiting
from .errors import BackendEnded, BadAnswer, ClusterGone, HistoryGone, HoldfastError, Refused
from .types import (
    STATUSES,
    Connection,
    ConnectOptions,
    HeldKey,
    Holder,
    KeyEvent,
    KeyList,
    SpawnConfig,
    Status,
)

#: How long a request is repeated by default, in seconds.
DEADLINE_S_DEFAULT = 30.0
#: The listing from whose index a watch begins now.
_LIST_ONE = Call("GET", ("ctrl", "keys"), {"limit": "1"})


class Client(Management):
    """A client of a Holdfast cluster. Threads may share it, a forked child may use it, and it can be pickled.

    It learns the leader and the other members from any controller, and continues with another one when that
    fails. `urls` are like `http://10.0.0.1:7101`, or `https://TOKEN@10.0.0.1:7101` with an access token.
    `token` is for the URLs that have none; so is `token_file`, which is read again when the token is refused.
    Certificates are checked against the CAs in `ca_file` (PEM), or else those that the system trusts. The
    defaults are the environment variables `HOLDFAST_CONTROLLER` (URLs separated by commas),
    `HOLDFAST_TOKEN_FILE` or else `HOLDFAST_TOKEN`, and `HOLDFAST_CA`. An empty argument means none.

    A request that fails is repeated for `deadline_s`. It raises `Refused`, `Unreachable`, `OutcomeUnknown` or `BadAnswer`.
    """

    def __init__(
        self,
        urls: str | Sequence[str] | None = None,
        *,
        token: str | None = None,
        token_file: str | os.PathLike[str] | None = None,
        ca_file: str | os.PathLike[str] | None = None,
        deadline_s: float = DEADLINE_S_DEFAULT,
    ) -> None:
        given = urls or os.environ.get("HOLDFAST_CONTROLLER") or "http://127.0.0.1:7101"
        token, token_file = choose_token(token, token_file)
        # The variable may be meant for another program, so it must not stop a client without TLS.
        is_ca_lazy = ca_file is None
        ca_file = os.environ.get("HOLDFAST_CA") if ca_file is None else ca_file
        controllers = Controllers(given.split(",") if isinstance(given, str) else given, token)
        ca_file = os.path.abspath(ca_file) if ca_file else None
        self._transport = Transport(controllers, ca_file, is_ca_lazy, token_file)
        self._keeper = Keeper(self._transport)
        self._deadline_s = deadline_s
        #: Shared with the clones of `cancelled_by`.
        self._closing = Cancellation()
        self._cancel = self._closing

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Ends the client. Its calls and watches, running or later ones, raise `Cancelled`.

        Its leases are lost, with the reason `released`. Their work may still be running, so their keys are
        given back as after any loss. It waits up to 5 s for releases that are due; the rest go on in the
        background.
        """
        self._shut_down()
        self._wait_for_releases()

    def _shut_down(self) -> None:
        self._keeper.close()
        self._closing.cancel("the client is closed")
        self._transport.close()

    def _wait_for_releases(self) -> None:
        self._keeper.releases.wait(RELEASE_S_MAX)

    def connect(
        self,
        key: str | None = None,
        spawn_config: SpawnConfig | None = None,
        *,
        namespace: str = "",
        tag: str = "",
        user: str | None = None,
        auth: Mapping[str, Any] | None = None,
        wait_s: float = 40.0,
        request_id: str | None = None,
        token_ttl_s: float | None = None,
        template: str | None = None,
        key_url_ttl_s: float | None = None,
    ) -> Connection:
        """Returns the backend that holds a key. If the key is free, a backend is started as `spawn_config` says.

        Without a key a new one with a random name is made. `wait_s` is how long to wait for a key whose backend is ending.
        Controllers allow two minutes at most. `token_ttl_s` is how long the URL is valid, by default an hour.

        `template` names a stored spawn config, in place of `spawn_config`. With it, `key_url_ttl_s` (at most 30 days) asks for
        a `key_url`, which starts the key again whenever it is free.

        `ttl_ms` of the result may differ from that of `spawn_config`: it is lowered to the cluster's ceiling, and a held key
        keeps its own. Raises `BadAnswer` if `files` was asked for and the key's backend was started without them.
        """
        wait = Wait(min(wait_s, WAIT_S_MAX))
        body: dict[str, Any] = {"auth": auth or {}, "wait_ms": wait.whole_ms}
        headers = {} if request_id is None else {"x-request-id": request_id}
        if key is None:
            # A repetition would start another backend.
            headers["idempotency-key"] = uuid.uuid4().hex
        else:
            body["key"] = {"name": key, "namespace": namespace, "tag": tag}
        body |= {} if spawn_config is None else {"spawn_config": spawn_config}
        body |= {} if user is None else {"user": user}
        body |= {} if token_ttl_s is None else {"token_ttl_ms": round(token_ttl_s * 1000)}
        body |= {} if template is None else {"template": template}
        body |= {} if key_url_ttl_s is None else {"key_url_ttl_ms": round(key_url_ttl_s * 1000)}
        call = Call("POST", ("ctrl", "connect"), {}, body, headers)
        connection = run_waiting(self._transport, call, self._cancel, self._deadline_s, wait, Attempts()).read(Connection.of)
        if (spawn_config or {}).get("files") not in (None, False) and connection.files is None:
            raise BadAnswer(
                f"the backend {connection.backend_id} does not have the key's files: it was started without them. "
                "Terminate it, or omit spawn_config.files"
            )
        return connection

    def connect_ready(
        self,
        key: str | None = None,
        spawn_config: SpawnConfig | None = None,
        **options: Unpack[ConnectOptions],
    ) -> Connection:
        """As `connect`, but returns only when the backend is ready, so that `address` is set.

        Raises `BackendEnded` if it ends before.
        """
        while True:
            connection = self.connect(key, spawn_config, **options)
            if connection.address:
                return connection
            # A key that was made for this request is from now on asked for by its name.
            key = connection.key.name
            options["namespace"] = connection.key.namespace
            options["tag"] = connection.key.tag
            for status in self.follow_status(connection.backend_id):
                if status.status == "ready":
                    break
                if status.status == "terminated":
                    why = status.message or status.termination_reason or f"exit code {status.exit_code}"
                    raise BackendEnded(f"the backend {connection.backend_id} ended before it was ready: {why}")

    def status(self, backend_id: str) -> Status:
        """Returns the latest status of a backend."""
        return self._run(Call("GET", ("pub", "b", backend_id, "status"))).read(Status.of)

    def follow_status(self, backend_id: str) -> Iterator[Status]:
        """Yields each status of a backend once, past ones first, until it is terminated. Reconnects by itself."""
        seen = -1

        def resume(last_id: str | None) -> Call:
            headers = {"last-event-id": last_id} if last_id else {}
            return Call("GET", ("pub", "b", backend_id, "status-stream"), headers=headers, stream=True)

        for event in self._events(lambda last_id: self._run(resume(last_id)), None):
            if event.data is None:
                continue
            status = converted(event.data, Status.of, "the stream")
            rank = STATUSES.index(status.status) if status.status in STATUSES else seen
            if rank > seen:
                seen = rank
                yield status
            if status.status == "terminated":
                return

    def terminate(self, backend_id: str, *, hard: bool = False) -> None:
        """Asks a backend to end: after its grace period, or at once."""
        self._run(Call("POST", ("ctrl", "b", backend_id, "hard-terminate" if hard else "soft-terminate")))

    def keys(self, *, namespace: str | None = None, prefix: str = "") -> KeyList:
        """Returns all held keys, of one namespace if it is given."""
        rows: list[HeldKey] = []
        index: int | None = None

        def take(page: dict[str, Any]) -> str | None:
            nonlocal index
            # What changes while further pages are read follows after the index of the first.
            index = page.get("index") if index is None else index
            rows.extend(HeldKey.of(row) for row in page["keys"])
            return page.get("next_cursor")

        query = {"prefix": prefix} | ({} if namespace is None else {"namespace": namespace})
        while True:
            cursor = self._run(Call("GET", ("ctrl", "keys"), query)).read(take)
            if not cursor:
                return KeyList(rows, index)
            if cursor == query.get("cursor"):
                raise BadAnswer("the next page of the listing is the same page again")
            query["cursor"] = cursor

    def watch_keys(self, *, namespace: str | None = None, prefix: str = "", start: str | int | None = None) -> Iterator[KeyEvent]:
        """Yields what becomes of keys, without a gap however often the watch reconnects.

        It begins after `start`: the `index` of a `KeyList`, or the `position` of an event. By default it
        begins at this call, which then waits for one request. Only reading it raises errors, such as
        `HistoryGone` if the events after its start are no longer kept, or another cluster has
        replaced the client's own.
        """
        if start is not None:
            return self._watch(namespace, prefix, start)
        listing: futures.Future[Answer] = futures.Future()
        try:
            listing.set_result(self._run(_LIST_ONE))
        except HoldfastError as error:
            listing.set_exception(error)
        return self._watch(namespace, prefix, listing)

    def _list_ahead(self) -> futures.Future[Answer]:
        return self._transport.run_ahead(_LIST_ONE, self._cancel, self._deadline_s)

    def _watch(
        self, namespace: str | None, prefix: str, start: str | int | futures.Future[Answer]
    ) -> Iterator[KeyEvent]:
        cluster = None
        if isinstance(start, futures.Future):
            cluster = start.result().cluster
            start = start.result().read(lambda page: page.get("index"))
        yield from self._key_events(namespace, prefix, start, cluster, self._run)

    def _key_events(
        self,
        namespace: str | None,
        prefix: str,
        start: object,
        cluster: Cluster | None,
        run: Callable[[Call], Answer],
        heard: Callable[[], None] = lambda: None,
    ) -> Generator[KeyEvent, None, None]:
        """Yields the events after `start` in `cluster`, by default the cluster of the first connection."""
        filters = {"prefix": prefix} | ({} if namespace is None else {"namespace": namespace})

        def resume(last_id: str | None) -> Answer:
            nonlocal cluster
            query = filters | ({} if last_id is None else {"from": last_id})
            try:
                if cluster in (None, self._transport.cluster):
                    answer = run(Call("GET", ("ctrl", "keys", "watch"), query, stream=True, cluster=cluster))
                    cluster = answer.cluster
                    return answer
            except Refused as error:
                if error.status == 410:
                    raise HistoryGone(str(error)) from None
                if error.status != 421:
                    raise
                if cluster in (None, self._transport.cluster):
                    raise ClusterGone(410, "Gone", str(error)) from None
            raise ClusterGone(410, "Gone", "the client has moved to another cluster; list the keys again")

        for event in self._events(resume, None if start is None else str(start)):
            heard()
            if event.data is not None:
                position = {"position": event.id or ""}
                yield converted(event.data, lambda data: KeyEvent.of({**data, **position}), "the watch")

    def holder(self, name: str, *, namespace: str = "") -> Holder | None:
        """Returns who holds a key, or None if it is free."""
        return self._find_holder(name, namespace)[0]

    def watch_holder(self, name: str, *, namespace: str = "") -> HolderWatch:
        """Yields who holds a key, or None while it is free: now, and at each change.

        It continues through any outage, a gap in the history and a restore. Changes within a gap are skipped.
        After the last holder's ttl without contact it yields None, and its `is_known` is False until it yields
        the current state. It raises `Refused` if retrying cannot help, as for an unknown access token.
        """
        return HolderWatch(
            lambda cancel, contact: self.cancelled_by(cancel)._holders(name, namespace, contact), self._cancel
        )

    def stop_key(self, name: str, *, namespace: str = "", wait_s: float | None = None) -> Holder | None:
        """Asks a key's holder to end, and returns it once it no longer has the key. None if the key was free.

        A backend is terminated, and a program loses its lease. A later holder is not affected. If `wait_s`
        is over first, it raises `Refused` with the code `KeyHeld`, and the stop stays in force.
        """
        wait = Wait(wait_s)
        holder, cluster = self._find_holder(name, namespace)
        if holder is not None:
            body = {"name": name, "namespace": namespace, "token": holder.token, "wait_ms": wait.whole_ms}
            call = Call("POST", ("ctrl", "key", "stop"), body=body, cluster=cluster)
            run_waiting(self._transport, call, self._cancel, self._deadline_s, wait, Attempts())
        return holder

    def _find_holder(self, name: str, namespace: str) -> tuple[Holder | None, Cluster | None]:
        try:
            answer = self._run(Call("GET", ("ctrl", "key"), {"name": name, "namespace": namespace}))
        except Refused as error:
            if error.code == "NotFound":
                return None, None
            raise
        return answer.read(holder_of_key), answer.cluster

    def _holders(self, name: str, namespace: str, contact: Contact) -> Generator[Holder | None, None, None]:
        """Yields the holder through any outage. A value may repeat."""
        listing = Call("GET", ("ctrl", "keys"), {"namespace": namespace, "prefix": name, "limit": "1"})
        run = partial(self._run_through_outages, OutageWarning("the watch of a key's holder is interrupted"))
        while True:
            page = run(listing)
            holder = page.read(partial(holder_in_page, name))
            contact.ttl_s = page.read(partial(ttl_in_page, holder)) or contact.ttl_s
            yield holder
            index = page.read(lambda it: it.get("index"))
            events = self._key_events(namespace, name, index, page.cluster, run, contact.heard)
            with closing(events), suppress(HistoryGone):
                for event in events:
                    if event.name == name:
                        holder = holder_after(event, holder)
                        if event.kind == "acquired":
                            # An event does not state the ttl.
                            contact.ttl_s = run(listing).read(partial(ttl_in_page, holder)) or contact.ttl_s
                        yield holder
            self._cancel.sleep(backoff_s(1, random.random()))

    def _run_through_outages(self, warning: OutageWarning, call: Call) -> Answer:
        call = replace(call, on_unreached=warning.log)
        rounds = 0
        while True:
            try:
                return self._run(call)
            except HoldfastError as error:
                if not is_outage(error):
                    raise
                warning.log(error)
            rounds += 1
            self._cancel.sleep(backoff_s(rounds, random.random()))

    def hold(
        self,
        name: str,
        *,
        namespace: str = "",
        tag: str = "",
        holder: str | None = None,
        ttl_s: float | None = None,
        wait_s: float | None = 0.0,
        end_process: bool = True,
    ) -> Lease:
        """Acquires a key for this program itself, without a backend, and renews it in the background.

        `wait_s` is how long to wait while another holds it, also through outages; then `Refused` with the code `KeyHeld` is
        raised. `math.inf` or None is forever. If the call fails or is interrupted, a key that was acquired meanwhile is freed.
        `holder` is shown to people and by `Client.holder`. `ttl_s` is after how long without a renewal others
        get the key, by default the expiry of the cluster and at most its ceiling.

        If the key is lost and a `with` block on the lease is still open at the hard deadline, the client ends the
        process with status 1, without exit handlers. Pass `end_process=False` if the work's storage checks tokens.
        """
        key = {"name": name, "namespace": namespace, "tag": tag}
        body: dict[str, Any] = {**key, "holder": holder or f"{socket.gethostname()} {os.getpid()}"}
        body |= {} if ttl_s is None else {"ttl_ms": round(ttl_s * 1000)}
        wait = Wait(wait_s)
        body["wait_ms"] = wait.whole_ms
        lease = acquire(self._transport, self._keeper, self._cancel, self._deadline_s, body, wait)
        lease._ends_process = end_process
        return lease

    def exec(
        self, name: str, command: Sequence[str], *, input: bytes | str | None = None, namespace: str = "",
        template: str | None = None, tag: str = "",
        cwd: str | os.PathLike[str] | None = None, env: Mapping[str, str] | None = None, timeout_s: float | None = None,
    ) -> ExecOutput:
        """Runs a command in a key's backend, and returns its exit code and all its output once the key's files are saved.

        With `template`, a sleeping key is first started with `tag`. An exit code other than 0 raises nothing; check `problem` too.
        `start_exec` describes the other options. After `OutcomeUnknown`, the command may have run in part or in full.
        """
        if template is not None:
            self.connect_ready(name, template=template, namespace=namespace, tag=tag)
        with self.start_exec(
            name, command, namespace=namespace, stdin=input is not None, cwd=cwd, env=env, timeout_s=timeout_s
        ) as execution:
            return communicate(execution, input)

    def start_exec(
        self, name: str, command: Sequence[str], *, namespace: str = "", stdin: bool = False, terminal: tuple[int, int] | None = None,
        cwd: str | os.PathLike[str] | None = None, env: Mapping[str, str] | None = None, timeout_s: float | None = None,
    ) -> Execution:
        """Starts a command once the key's backend is ready, with its user, variables, files and limits. It is never started twice.

        Without `stdin` its input is empty. `terminal` gives it one of that many columns and rows; all output is then `stdout`.
        A relative `cwd` starts at the backend's directory, and `env` adds to its variables. After `timeout_s` the
        drone ends the command with its children.
        """
        body: dict[str, Any] = {"name": name, "namespace": namespace, "command": command, "stdin": stdin}
        body |= {} if terminal is None else {"terminal": {"columns": terminal[0], "rows": terminal[1]}}
        body |= {} if cwd is None else {"cwd": os.fspath(cwd)}
        body |= {"env": dict(env)} if env else {}
        body |= {} if timeout_s is None else {"timeout_ms": round(timeout_s * 1000)}
        return Execution(self._transport, self._cancel, self._deadline_s, body)

    def cancelled_by(self, cancel: Cancellation) -> Self:
        """Returns a client whose requests and streams end when `cancel` says so."""
        clone = copy.copy(self)
        clone._cancel = self._closing.adopt(cancel)
        return clone

    def _run(self, call: Call) -> Answer:
        return self._transport.run(call, self._cancel, self._deadline_s)

    def _events(self, resume: Callable[[str | None], Answer], last_id: str | None) -> Iterator[_sse.Event]:
        """Yields the events of a stream, and continues after the last one when the connection breaks."""
        quiet_rounds = 0
        while True:
            if quiet_rounds:
                self._cancel.sleep(backoff_s(quiet_rounds, random.random()))
            quiet_rounds += 1
            answer = resume(last_id)
            try:
                if answer.status == 204:
                    return
                parser = _sse.Parser()
                for chunk in answer.chunks():
                    for event in _parsed(parser, chunk):
                        quiet_rounds = 0
                        last_id = event.id or last_id
                        yield event
            finally:
                answer.close()


def _parsed(parser: _sse.Parser, chunk: bytes) -> list[_sse.Event]:
    try:
        return parser.push(chunk)
    except ValueError as error:
        raise BadAnswer(f"a stream cannot be read: {error}") from None
