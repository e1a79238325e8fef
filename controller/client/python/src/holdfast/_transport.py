"""Sends requests and reads answers. `_retries` decides about repetitions."""

from __future__ import annotations

import copy
import http.client
import json
import random
import socket
import ssl
import threading
import time
import weakref
from collections.abc import Callable, Collection, Iterator, Mapping
from concurrent import futures
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, TypeVar
from urllib.parse import quote, urlencode, urlsplit

from ._clusters import Cluster
from ._controllers import CONNECT_S_MIN, Controllers
from ._deadlines import Wait, boot_s
from ._names import NAMES
from ._pool import Pool
from ._process import check_fork, disown, reset_after_fork, start_optional, start_or_run
from ._retries import Again, Outcome, Retries, Verdict
from ._sockets import BusyProofResponse, is_readable, receive, shut_down
from ._token_file import reread_token
from .errors import BadAnswer, Cancelled, HoldfastError, OutcomeUnknown, Refused, Unreachable

#: How long a stream may be silent, in seconds. The service sends something every 15 s.
SILENCE_S = 30.0
#: Longest time that a controller lets one attempt wait for a key, in seconds.
WAIT_S_MAX = 120.0
#: What a controller may need for an answer beyond the wait, in seconds.
ANSWER_S = 12.0
#: How long a request or stream may be silent before its controller is probed, how long that may take to name a leader, and how
#: long it counts as healthy then, in seconds.
PROBE_S = 0.5
#: The timeouts of probes double while none gets a response, up to this factor.
PROBE_SCALE_MAX = 8
#: Pause between later probes, in seconds.
PROBE_EVERY_S = 1.0
#: Pause within a probe while the controller names no leader, in seconds.
PROBE_POLL_S = 0.1
#: After how long a call that has reached no controller reports that, in seconds.
UNREACHED_S = 2.0
LEADER_HEADER = "x-holdfast-leader"
MEMBERS_HEADER = "x-holdfast-members"
CLUSTER_HEADER = "x-holdfast-cluster"
RESTORED_FROM_HEADER = "x-holdfast-restored-from"
REQUEST_ID_HEADER = "x-request-id"
#: Begins the id of a request for a key, which controllers echo. A gateway may replace the id by one of its own.
GRANT_ID_PREFIX = "holdfast-claim-"
#: The statuses with which a gateway says that it has no controller for a request.
GATEWAY_STATUSES = (429, 502, 503, 504)
#: Timeout of a request for the list of members, in seconds.
MEMBERS_TIMEOUT_S = 1.0
#: Longest answer that is read, in bytes: a full page of the longest keys is about 5 MiB.
ANSWER_BYTES_MAX = 16 * 1024 * 1024
#: How much of an unexpected answer an error shows, in bytes.
EXCERPT_BYTES_MAX = 200
#: A connection is probed after 2 s of silence and closed after 3 lost probes, so that the loss of a machine is noticed.
KEEPALIVE = (("TCP_KEEPIDLE", 2), ("TCP_KEEPINTVL", 1), ("TCP_KEEPCNT", 3))
#: Those probes pause while sent bytes are unacknowledged, which may last for 5 s. A slow link gets a multiple of each.
USER_TIMEOUT = ("TCP_USER_TIMEOUT", 5_000)

T = TypeVar("T")


class Cancellation:
    """Ends a request from another thread."""

    def __init__(self) -> None:
        self._cancelled = threading.Event()
        self._lock = threading.Lock()
        self._sockets: weakref.WeakSet[socket.socket] = weakref.WeakSet()
        self._children: weakref.WeakSet[Cancellation] = weakref.WeakSet()
        self._why = ""
        reset_after_fork(self)

    def __reduce__(self) -> tuple[object, ...]:
        return Cancellation, ()

    def _after_fork(self) -> None:
        for connection in self._sockets:
            disown(connection)
        was_cancelled = self._cancelled.is_set()
        self._cancelled, self._lock, self._sockets = threading.Event(), threading.Lock(), weakref.WeakSet()
        if was_cancelled:
            self._cancelled.set()

    def cancel(self, why: str = "the request was cancelled") -> None:
        """Ends what is in flight, and refuses what follows."""
        check_fork()
        with self._lock:
            self._why = self._why or why
            self._cancelled.set()
            for connection in self._sockets:
                shut_down(connection)
            children = list(self._children)
        for child in children:
            child.cancel(why)

    def adopt(self, child: Cancellation) -> Cancellation:
        """Returns `child`, which is from now on cancelled with this one."""
        with self._lock:
            if not self._cancelled.is_set():
                self._children.add(child)
                return child
        child.cancel(self._why)
        return child

    def check(self) -> None:
        """Raises `Cancelled` after `cancel`."""
        if self._cancelled.is_set():
            raise Cancelled(self._why)

    def sleep(self, seconds: float) -> None:
        """Sleeps, and raises `Cancelled` if that happens."""
        self._cancelled.wait(seconds)
        self.check()

    def use(self, connection: socket.socket) -> None:
        """Lets `cancel` end what waits for this connection."""
        with self._lock:
            self._sockets.add(connection)
        self.check()

    def forget(self, connection: socket.socket) -> None:
        """Undoes `use`, before another request gets the connection."""
        with self._lock:
            self._sockets.discard(connection)


class _Line(Cancellation):
    """The connection of one attempt. It is cancelled when the attempt is over, or its controller is replaced."""

    def __init__(self) -> None:
        super().__init__()
        self.heard_at_s = time.monotonic()
        self.is_connected = False
        self.is_replaced = False


@dataclass(frozen=True)
class Call:
    """A request, without the controller that it goes to."""

    method: str
    #: Segments, not escaped.
    path: tuple[str, ...]
    query: Mapping[str, str] = field(default_factory=dict)
    #: Bytes are sent as they are, and need a content type in `headers`.
    body: Mapping[str, Any] | bytes | None = None
    headers: Mapping[str, str] = field(default_factory=dict)
    #: How long one attempt may be silent, in seconds. A controller answers within 5 s, if only that it knows no leader.
    attempt_s: float = 6.0
    #: Whether the body is read while it arrives.
    stream: bool = False
    #: The wait for a key that all attempts share. It replaces `attempt_s`.
    wait: Wait | None = None
    #: Whether it may be sent again after an attempt that may have taken effect.
    is_repeatable: bool = True
    #: The only cluster that it is meant for. By default it follows the client when that moves.
    cluster: Cluster | None = None
    #: Called before each retry once it has reached no controller for `UNREACHED_S`.
    on_unreached: Callable[[Unreachable], None] | None = None

    def target(self, prefix: str) -> str:
        """Path and query below the path of a controller's URL."""
        path = prefix + "".join("/" + quote(segment, safe="") for segment in self.path)
        return f"{path}?{urlencode(self.query)}" if self.query else path


@dataclass
class Attempts:
    """What the attempts of a call have shown besides its result."""

    #: When the last one was sent, in seconds of `boot_s`.
    last_sent_s: float = 0.0
    #: Whether one may have taken effect without an answer that says so.
    any_unknown: bool = False


def converted(text: str | bytes, convert: Callable[[Any], T], source: str) -> T:
    """What `convert` makes of a text of JSON."""
    try:
        return convert(json.loads(text))
    except (AttributeError, LookupError, RecursionError, TypeError, ValueError) as error:
        detail = f"{type(error).__name__}: {str(error)[:EXCERPT_BYTES_MAX]} in {text[:EXCERPT_BYTES_MAX]!r}"
        raise BadAnswer(f"{source} does not respond like a Holdfast controller: {detail}") from None


class Answer:
    """A successful answer."""

    def __init__(
        self, url: str, cluster: Cluster, response: http.client.HTTPResponse, line: _Line, body: bytes
    ) -> None:
        self.status = response.status
        #: The cluster that has responded.
        self.cluster = cluster
        #: Why `chunks` ended before the body did.
        self.broken_by: str | None = None
        self._url = url
        self._response = response
        self._line = line
        self.body = body

    def read(self, convert: Callable[[Any], T]) -> T:
        """What `convert` makes of the JSON in the body, which is not a stream."""
        return converted(self.body or b"null", convert, self._url)

    def chunks(self) -> Iterator[bytes]:
        """The body of a stream as it arrives, until the connection breaks or is silent for too long."""
        try:
            while chunk := self._response.read1(64 * 1024):
                self._line.heard_at_s = time.monotonic()
                yield chunk
                check_fork()
            if self._response.length:
                raise http.client.IncompleteRead(b"", self._response.length)
        except (OSError, http.client.HTTPException) as error:
            self.broken_by = f"{type(error).__name__}: {error}"

    def close(self) -> None:
        """Ends the connection."""
        self._line.cancel()
        self._response.close()


class _Attempt(Exception):
    """An attempt without an answer that could be returned."""

    def __init__(self, outcome: Outcome, error: HoldfastError, retry_after_s: float = 0.0) -> None:
        super().__init__(str(error))
        self.outcome, self.error, self.retry_after_s = outcome, error, retry_after_s
        #: The status of an error response that is not another cluster's.
        self.status: int | None = None


class _Stale(_Attempt):
    """An attempt on a kept connection that the other side has closed, perhaps for being idle."""


class _Moved(_Attempt):
    """An attempt that has named a cluster which the client has left since."""


class Transport:
    """Sends requests to whichever controller can answer. Threads may share it."""

    def __init__(
        self,
        controllers: Controllers,
        ca_file: str | None,
        is_ca_lazy: bool = False,
        token_file: str | None = None,
    ) -> None:
        self._token_file = token_file
        self._controllers = controllers
        self._lock = threading.Lock()
        self._ca_file = ca_file
        # Loading the system's CAs costs more than a hundred requests, so a client without TLS puts it off.
        has_https = any(url.startswith("https:") for url in controllers.order(0))
        needs_tls = has_https or (ca_file and not is_ca_lazy)
        try:
            self._tls = ssl.create_default_context(cafile=ca_file) if needs_tls else None
        except OSError as error:
            error.add_note(f"ca_file or HOLDFAST_CA must name a PEM file with certificates, got {ca_file}")
            raise
        self._pool = Pool()
        self._ahead: set[futures.Future[Answer]] = set()
        self._healthy_until_s: dict[str, float] = {}
        reset_after_fork(self)

    def __reduce__(self) -> tuple[object, ...]:
        with self._lock:
            controllers = copy.deepcopy(self._controllers)
        return Transport, (controllers, self._ca_file, self._tls is None, self._token_file)

    def _after_fork(self) -> None:
        self._lock = threading.Lock()
        for future in self._ahead:
            # In place: a watch has a reference to it.
            futures.Future.__init__(future)
            future.set_exception(Cancelled("the request belongs to the parent process"))
        self._ahead = set()

    @property
    def cluster(self) -> Cluster:
        """The cluster that the client belongs to now."""
        return self._controllers.cluster

    def close(self) -> None:
        """Closes the idle connections. Later requests, such as releases, keep none."""
        check_fork()
        self._pool.close()

    def run_ahead(self, call: Call, cancel: Cancellation, deadline_s: float) -> futures.Future[Answer]:
        """As `run`, but in the background. Later calls of `run` wait for it, so that none overtakes it."""
        check_fork()
        future: futures.Future[Answer] = futures.Future()

        def work() -> None:
            try:
                future.set_result(self._run(call, cancel, time.monotonic() + deadline_s, Attempts()))
            except Exception as error:
                future.set_exception(error)
            with self._lock:
                self._ahead.discard(future)

        start_or_run(work, "holdfast request")
        with self._lock:
            if not future.done():
                self._ahead.add(future)
        return future

    def run_within(self, call: Call, limit_s: float) -> Answer:
        """As `run`, but also ends an attempt that is in flight after `limit_s`."""
        cancel = Cancellation()
        timer = threading.Timer(limit_s, cancel.cancel)
        start_optional(timer)
        try:
            return self.run(call, cancel, limit_s)
        except Cancelled:
            raise OutcomeUnknown(f"no controller responded within {limit_s:g} s") from None
        finally:
            timer.cancel()

    def run(self, call: Call, cancel: Cancellation, deadline_s: float, attempts: Attempts | None = None) -> Answer:
        """Sends a request until its outcome is definite, but begins no attempt later than `deadline_s` from now."""
        check_fork()
        give_up_at_s = time.monotonic() + deadline_s
        with self._lock:
            ahead = list(self._ahead)
        while ahead and futures.wait(ahead, PROBE_POLL_S).not_done:
            cancel.check()
        return self._run(call, cancel, give_up_at_s, attempts or Attempts())

    def _run(self, call: Call, cancel: Cancellation, give_up_at_s: float, attempts: Attempts) -> Answer:
        retries = Retries(give_up_at_s, changes_state=call.method != "GET")
        with self._lock:
            url = self._controllers.order(time.monotonic())[0]
        # A kept connection can be closed just as it is used, and the outcome is then unknown.
        may_reuse = call.is_repeatable and not call.stream
        causes: dict[str, str] = {}
        has_moved = has_reached = False
        began_s = boot_s()
        while True:
            cancel.check()
            attempts.last_sent_s = boot_s()
            try:
                answer = self._attempt(call, url, cancel, may_reuse=may_reuse, is_supervised=True)
                try:
                    self.learn_members(url, cancel)
                except BaseException:
                    answer.close()
                    raise
                return answer
            except _Attempt as attempt:
                cancel.check()
                if isinstance(attempt, _Stale):
                    # This says nothing about the controller, but the request may have arrived.
                    retries.maybe_applied |= retries.changes_state
                    attempts.any_unknown |= retries.maybe_applied
                    may_reuse = False
                    continue
                if isinstance(attempt, _Moved) and not has_moved:
                    has_moved = True
                    continue
                decision = self._decide(retries, url, attempt)
                attempts.any_unknown |= retries.maybe_applied
                if retries.maybe_applied and not call.is_repeatable:
                    decision = Verdict.OUTCOME_UNKNOWN
                if decision is Verdict.DONE:
                    self.learn_members(url, cancel)
                    raise attempt.error from None
                causes[url] = f"{url}: {attempt}"
                unreachable = Unreachable(f"no controller could be reached: {'; '.join(causes.values())}")
                if decision is Verdict.UNREACHABLE:
                    raise unreachable from None
                if decision is Verdict.OUTCOME_UNKNOWN:
                    raise OutcomeUnknown(f"the request may or may not have taken effect: {url}: {attempt}") from None
                # A controller is silent while it lets a request wait.
                may_have_waited = call.wait is not None and attempt.outcome is Outcome.UNKNOWN
                has_waited = may_have_waited and boot_s() - attempts.last_sent_s >= UNREACHED_S / 2
                has_reached |= has_waited or isinstance(attempt.error, Refused)
                if call.on_unreached and not has_reached and boot_s() - began_s >= UNREACHED_S:
                    call.on_unreached(unreachable)
            assert isinstance(decision, Again)
            cancel.sleep(decision.delay_s)
            url = decision.url

    def once(self, call: Call, url: str, cancel: Cancellation) -> Answer:
        """Sends a request once, to `url`. An error does not say whether the request has taken effect.

        A gateway's error status is raised as `Refused` too, with an empty code.
        """
        try:
            return self._attempt(call, url, cancel, may_reuse=True, is_supervised=False)
        except _Attempt as attempt:
            cancel.check()
            if not isinstance(attempt, _Stale):
                self._record(url, attempt.outcome)
            if attempt.status is not None and isinstance(attempt.error, BadAnswer):
                raise Refused(attempt.status, "", str(attempt)) from None
            raise attempt.error from None

    def learn_members(self, url: str, cancel: Cancellation) -> None:
        """Requests the members from `url` if it has named a newer version. A later call retries a failure."""
        with self._lock:
            version = self._controllers.wanted_version(url, time.monotonic())
        if version is None:
            return
        call = Call("GET", ("ctrl", "cluster"), {"consistency": "local"}, attempt_s=MEMBERS_TIMEOUT_S)
        with suppress(_Attempt, HoldfastError):
            answer = self._attempt(call, url, cancel, may_reuse=True, is_supervised=False)
            members = answer.read(lambda info: [str(member.get("url") or "") for member in info["members"]])
            with self._lock:
                if answer.cluster is self.cluster:
                    self._controllers.set_members(url, version, members, time.monotonic())
            self._look_ahead()

    def unproven(self) -> set[str]:
        """See `Controllers.unproven`."""
        with self._lock:
            return self._controllers.unproven()

    def next_in_turn(self, asked: set[str], skipped: Collection[str]) -> str:
        """See `Controllers.next_in_turn`."""
        with self._lock:
            return self._controllers.next_in_turn(asked, time.monotonic(), skipped)

    def avoid(self, url: str) -> None:
        """Has the controller at `url` asked last for a while, or until it responds."""
        self._record(url, Outcome.UNKNOWN)

    def _record(self, url: str, outcome: Outcome) -> None:
        if outcome is not Outcome.FINAL and not self._controllers.is_member(url):
            # A load balancer may lead a new connection to a better controller. An overloaded member would
            # only get more handshakes.
            self._pool.discard(url)
        with self._lock:
            if outcome is Outcome.NO_LEADER:
                self._controllers.leaderless(url)
            elif outcome in (Outcome.NOT_CONNECTED, Outcome.UNKNOWN):
                self._controllers.failed(url, time.monotonic())

    def _decide(self, retries: Retries, url: str, attempt: _Attempt) -> Again | Verdict:
        self._record(url, attempt.outcome)
        with self._lock:
            jitter, after_s = random.random(), attempt.retry_after_s
            return retries.decide(url, attempt.outcome, self._controllers, time.monotonic(), jitter, after_s)

    def _attempt(
        self, call: Call, url: str, cancel: Cancellation, *, may_reuse: bool, is_supervised: bool
    ) -> Answer:
        """Sends a request to `url`, and again if its token is refused and the token file has another."""
        while True:
            with self._lock:
                cluster, token = call.cluster or self.cluster, self._controllers.token(url)
            try:
                return self._exchange(
                    call, url, cluster, token, cancel, may_reuse=may_reuse, is_supervised=is_supervised
                )
            except _Attempt as attempt:
                # An attempt that was cancelled says nothing about its controller.
                cancel.check()
                with self._lock:
                    if attempt.status is not None and isinstance(attempt.error, Refused):
                        self._controllers.own_response(cluster)
                    elif attempt.outcome is not Outcome.GARBLED and not isinstance(attempt, _Stale):
                        self._controllers.no_response(url, cluster)
                if attempt.status not in (401, 403) or self._reread_token(url, attempt.error) == token:
                    raise

    def _reread_token(self, url: str, refusal: HoldfastError) -> str | None:
        """Returns the token for `url`. If the file is unusable, the old one stays and `refusal` says why."""
        token = None
        try:
            token = reread_token(self._token_file) if self._token_file else None
        except (OSError, ValueError) as problem:
            refusal.args = (f"{refusal}; no new token could be read: {problem}",)
        with self._lock:
            if token:
                self._controllers.shared_token = token
            return self._controllers.token(url)

    def _exchange(
        self,
        call: Call,
        url: str,
        cluster: Cluster,
        token: str | None,
        cancel: Cancellation,
        *,
        may_reuse: bool,
        is_supervised: bool,
    ) -> Answer:
        line, response, is_streaming = _Line(), None, False
        limit_s = call.attempt_s if call.wait is None else min(call.wait.left_s(), WAIT_S_MAX) + ANSWER_S
        outcome = Outcome.NOT_CONNECTED
        self._look_ahead()

        def supervise() -> None:
            start_optional(threading.Thread(target=self._supervise, args=(url, line), name="holdfast probe"))

        kept = self._pool.take(url) if may_reuse else None
        try:
            if is_supervised and not kept:
                supervise()
            connection = kept or self._connect_patiently(url, call, is_supervised, line, cancel)
            raw: socket.socket = connection.sock
            is_reusable = False
            try:
                line.use(raw)
                cancel.use(raw)
                line.is_connected = True
                raw.settimeout(limit_s + self._controllers.connect_s(url) - CONNECT_S_MIN)
                outcome = Outcome.UNKNOWN
                # A gateway may refuse a large body and close without reading it. Its response still counts.
                with suppress(ConnectionError, ssl.SSLEOFError):
                    target = call.target(urlsplit(url).path)
                    connection.request(call.method, target, *_body_and_headers(call, cluster, token))
                if is_supervised and kept and not is_readable(raw, PROBE_S):
                    supervise()
                response = connection.getresponse()
                if not self._is_own(url, cluster, response):
                    raise self._foreign(call, url, cluster, response)
                if _is_for_another_request(call, response):
                    raise _Attempt(outcome, Unreachable("the response belongs to another request"))
                is_unnamed = CLUSTER_HEADER not in response.headers
                with self._lock:
                    is_stranger = is_unnamed and self._controllers.has_served(url)
                    if cluster is self.cluster and not is_stranger:
                        self._note_version(url, response)
                        self._controllers.answered(url, response.headers.get(LEADER_HEADER))
                is_success = 200 <= response.status < 300
                if is_success and is_stranger:
                    raise _Attempt(outcome, Unreachable(f"status {response.status}, but not from a controller"))
                if is_success and call.stream:
                    if not response.isclosed():
                        raw.settimeout(SILENCE_S)
                    is_streaming = True
                    return Answer(url, cluster, response, line, b"")
                body = _read_all(response)
                is_reusable = not (response.will_close or call.stream or response.status == 408)
            finally:
                if is_reusable:
                    # If either was cancelled just now, the pool finds the connection closed.
                    line.forget(raw)
                    cancel.forget(raw)
                    self._pool.put(url, connection)
                elif not is_streaming:
                    line.cancel()
                    connection.close()
        except (OSError, http.client.HTTPException, Cancelled) as error:
            detail = "it is not responding, or has no leader" if line.is_replaced else f"{type(error).__name__}: {error}"
            is_closed = isinstance(error, ConnectionError | ssl.SSLError) and not line.is_replaced
            is_stale = kept is not None and response is None and is_closed
            raise (_Stale if is_stale else _Attempt)(outcome, Unreachable(detail)) from None
        finally:
            if not is_streaming:
                line.cancel()
                if response is not None:
                    response.close()
        if is_success:
            return Answer(url, cluster, response, line, body)
        if kept and response.status == 408:
            raise _Stale(outcome, Unreachable("the idle connection has timed out"))
        refusal = _refusal(response, body, url)
        # A controller that belongs to no cluster yet names none, and says `NoLeader`.
        if is_stranger and refusal.outcome is not Outcome.NO_LEADER:
            refusal = _page(response, body, url)
        if refusal.outcome is Outcome.GARBLED and is_unnamed and cluster.id is not None:
            # The client has reached its cluster before, so this is a gateway that has lost it.
            refusal.outcome = Outcome.UNKNOWN
        refusal.status = response.status
        raise refusal

    def _is_own(self, url: str, cluster: Cluster, response: http.client.HTTPResponse) -> bool:
        """Whether the response is from `cluster`, which was asked. If it is from a restore of that, the client moves."""
        named = response.headers.get(CLUSTER_HEADER, "").strip() or None
        with self._lock:
            if cluster.accepts(response.status, named):
                if named:
                    self._controllers.served(url)
                # Otherwise only the body tells a controller from a gateway.
                if named or not (response.status in GATEWAY_STATUSES or cluster.id):
                    self._controllers.own_response(cluster)
                return True
            if named and cluster is self.cluster:
                restored_from = response.headers.get(RESTORED_FROM_HEADER, "").replace(",", " ").split()
                self._controllers.foreign_response(url, cluster, named, restored_from, time.monotonic())
                self._healthy_until_s = {}
            return False

    def _foreign(self, call: Call, url: str, cluster: Cluster, response: http.client.HTTPResponse) -> _Attempt:
        """What the response of a cluster other than `cluster` means for `call`."""
        named = response.headers.get(CLUSTER_HEADER, "").strip()[:EXCERPT_BYTES_MAX]
        detail = f"belongs to another cluster ({named}) than this client ({cluster.id})"
        unreachable = Unreachable(f"it {detail}")
        if cluster is self.cluster:
            with self._lock:
                if not self._controllers.is_replaced(time.monotonic()):
                    return _Attempt(Outcome.NOT_CONNECTED, unreachable)
            message = (
                f"{url} {detail}, whose controllers do not respond; "
                "restart this program once all holders of the old cluster have stopped"
            )
            return _Attempt(Outcome.FINAL, Refused(421, "OtherCluster", message))
        if call.cluster is None:
            return _Moved(Outcome.NOT_CONNECTED, unreachable)
        message = f"{url} belongs to another cluster, and the client has left the cluster {cluster.id}"
        return _Attempt(Outcome.FINAL, Refused(421, "OtherCluster", message))

    def _note_version(self, url: str, response: http.client.HTTPResponse) -> None:
        """The caller holds the lock."""
        with suppress(ValueError):
            self._controllers.named_version(url, int(response.headers.get(MEMBERS_HEADER, "")))

    def _look_ahead(self) -> None:
        with self._lock:
            urls = self._controllers.order(time.monotonic())
        for url in urls:
            NAMES.look_ahead(urlsplit(url).hostname or "")

    def _connect_patiently(
        self, url: str, call: Call, is_supervised: bool, *cancels: Cancellation
    ) -> http.client.HTTPConnection:
        """As `_connect`, with timeouts that grow until they suit the link."""
        timeout_s = self._controllers.connect_s(url)
        # A renewal asks other controllers meanwhile, so it can wait for an overloaded one.
        handshake_s = max(2 * timeout_s, 0.0 if is_supervised else call.attempt_s)
        began_s = time.monotonic()
        try:
            connection = self._connect(url, timeout_s, call.attempt_s, handshake_s, *cancels)
        except TimeoutError:
            with self._lock:
                self._controllers.connected(url, None)
            raise
        with self._lock:
            self._controllers.connected(url, time.monotonic() - began_s)
        return connection

    def _connect(
        self, url: str, timeout_s: float, lookup_s: float, handshake_s: float, *cancels: Cancellation
    ) -> http.client.HTTPConnection:
        """Returns a connection that each of `cancels` can end, already during the handshake: a frozen process accepts TCP.

        `lookup_s` limits the wait for the first addresses of a name.
        """

        def check() -> None:
            for cancel in cancels:
                cancel.check()

        def use(raw: socket.socket) -> None:
            for cancel in cancels:
                cancel.use(raw)

        parts = urlsplit(url)
        host, is_tls = parts.hostname or "", parts.scheme == "https"
        connection = http.client.HTTPConnection(host, parts.port or (443 if is_tls else 80), timeout=timeout_s)
        connection.response_class = BusyProofResponse
        connection.default_port = 443 if is_tls else 80
        try:
            began_s = time.monotonic()
            connection.sock = NAMES.connect(host, connection.port, timeout_s, lookup_s, check, use)
            connection.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            connection.sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            slowness = 1 + int(min(time.monotonic() - began_s, timeout_s))
            for name, value in (*KEEPALIVE, USER_TIMEOUT):
                if hasattr(socket, name):
                    connection.sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value * slowness)
            if is_tls:
                self._tls = self._tls or ssl.create_default_context(cafile=self._ca_file)
                connection.sock = self._tls.wrap_socket(connection.sock, server_hostname=host, do_handshake_on_connect=False)
                use(connection.sock)
                connection.sock.settimeout(handshake_s)
                receive(connection.sock, connection.sock.do_handshake)
        except BaseException:
            connection.close()
            raise
        return connection

    def _supervise(self, url: str, line: _Line) -> None:
        """Ends `line` when its controller is frozen or cut off and another is not, which is then asked first.

        Without a better one a request stays where it is: the whole cluster may be slow, or have no majority.
        It also follows the members, because a stream or a wait may be the client's only request.
        """
        with suppress(Cancelled):
            line.sleep(max(0.0, line.heard_at_s + PROBE_S - time.monotonic()))
            scale = 1
            while True:
                with self._lock:
                    others = [other for other in self._controllers.order(time.monotonic()) if other != url]
                results: list[bool | None] = []
                if not others or time.monotonic() < line.heard_at_s + PROBE_S:
                    if line.is_connected:
                        results.append(self._names_leader(url, scale))
                else:
                    results.append(self._probe(url, line, scale))
                    while others and not results[-1]:
                        better = others.pop(0)
                        results.append(self._names_leader(better, scale))
                        if results[-1]:
                            self._replace(url, line, better)
                if results and results[0]:
                    self.learn_members(url, Cancellation())
                if set(results) == {None}:
                    scale = min(2 * scale, PROBE_SCALE_MAX)
                line.sleep(PROBE_EVERY_S)

    def _replace(self, url: str, line: _Line, better: str) -> None:
        line.check()
        with self._lock:
            self._controllers.failed(url, time.monotonic())
            self._controllers.prefer(better)
        line.is_replaced = True
        line.cancel()

    def _probe(self, url: str, line: _Line, scale: int) -> bool | None:
        """Whether the controller names a leader in time. It needs no quorum for that, so a slow cluster passes."""
        probe = Wait(PROBE_S)
        while not (result := self._names_leader(url, scale)) and probe.left_s() >= PROBE_POLL_S:
            line.sleep(PROBE_POLL_S)
        return result

    def _names_leader(self, url: str, scale: int) -> bool | None:
        """Returns None if there was no response. `scale` multiplies the timeouts."""
        limit_s = scale * PROBE_S
        if time.monotonic() < self._healthy_until_s.get(url, 0.0):
            return True
        line = _Line()
        cluster = self.cluster
        connection = self._pool.take(url)
        try:
            connection = connection or self._connect(url, limit_s, limit_s, 2 * limit_s, line)
            line.use(connection.sock)
            connection.sock.settimeout(2 * limit_s if url.startswith("https:") else limit_s)
            connection.request("GET", f"{urlsplit(url).path}/pub/health", headers=_naming(cluster))
            with connection.getresponse() as response:
                if not self._is_own(url, cluster, response) or LEADER_HEADER not in response.headers:
                    return False
                with self._lock:
                    if cluster is not self.cluster:
                        return False
                    self._note_version(url, response)
                if not response.will_close:
                    _read_all(response)
                    line.forget(connection.sock)
                    self._pool.put(url, connection)
                    connection = None
        except (OSError, http.client.HTTPException, BadAnswer):
            return None
        finally:
            if connection is not None:
                connection.close()
        with self._lock:
            now_s = time.monotonic()
            self._healthy_until_s = {u: s for u, s in self._healthy_until_s.items() if now_s < s} | {url: now_s + PROBE_S}
        return True


def _naming(cluster: Cluster) -> dict[str, str]:
    return {CLUSTER_HEADER: cluster.id} if cluster.id else {}


def _is_for_another_request(call: Call, response: http.client.HTTPResponse) -> bool:
    echoed = response.headers.get(REQUEST_ID_HEADER, "")
    return echoed.startswith(GRANT_ID_PREFIX) and echoed != call.headers.get(REQUEST_ID_HEADER)


def _body_and_headers(call: Call, cluster: Cluster, token: str | None) -> tuple[bytes | None, dict[str, str]]:
    headers = {**call.headers, **_naming(cluster)}
    if call.stream:
        headers["connection"] = "close"
    if call.wait is not None:
        headers["x-holdfast-waited-ms"] = str(int(call.wait.waited_s() * 1000))
    if token:
        headers["authorization"] = f"Bearer {token}"
    if call.body is None or isinstance(call.body, bytes):
        return call.body, headers
    return json.dumps(call.body).encode(), {**headers, "content-type": "application/json"}


def _read_all(response: http.client.HTTPResponse) -> bytes:
    has_length = response.length is not None or response.chunked
    body = response.read(ANSWER_BYTES_MAX + 1)
    response.close()
    if len(body) > ANSWER_BYTES_MAX:
        raise BadAnswer(f"the answer is longer than {ANSWER_BYTES_MAX} bytes")
    if response.length or (not has_length and _is_cut_json(body)):
        raise http.client.IncompleteRead(body, response.length)
    return body


def _is_cut_json(body: bytes) -> bool:
    """Without a length, as from an HTTP/1.0 proxy, only the JSON shows that a body was cut short."""
    try:
        json.loads(body)
    except ValueError:
        # Bulk output has a zero byte after its JSON, and states its own length.
        return body[:1] in (b"", b"{", b"[") and b"\0" not in body
    except RecursionError:
        # The caller reports it as a bad answer.
        pass
    return False


def _page(response: http.client.HTTPResponse, body: bytes, url: str) -> _Attempt:
    """What an error page that is not a controller's means."""
    detail = f"status {response.status}: {body[:EXCERPT_BYTES_MAX]!r}"
    # A proxy in between has lost the controller.
    outcome = Outcome.UNKNOWN if response.status in GATEWAY_STATUSES else Outcome.GARBLED
    page = BadAnswer(f"{url} does not respond like a Holdfast controller: {detail}")
    page._page_status = response.status
    return _Attempt(outcome, page)


def _refusal(response: http.client.HTTPResponse, body: bytes, url: str) -> _Attempt:
    """What an answer other than a success means."""
    try:
        error = json.loads(body)
        refused = Refused(response.status, str(error.get("code") or error["kind"]), str(error["message"]))
    except (ValueError, KeyError, AttributeError, RecursionError, TypeError):
        return _page(response, body, url)
    after = response.headers.get("retry-after", "")
    after_s = float(after) if after.isdecimal() else 0.0
    outcomes = {"NoLeader": Outcome.NO_LEADER, "OutcomeUnknown": Outcome.UNKNOWN}
    return _Attempt(outcomes.get(refused.code, Outcome.FINAL), refused, after_s)
