"""Why a request did not succeed, by what the caller can do about it."""

from __future__ import annotations

from typing import Literal

#: Why a lease has ended. `released`: the program has released it or closed its client. `forked`: it belongs
#: to the parent process.
LossReason = Literal["deadline", "not_holder", "stopped", "released", "forked"]


class HoldfastError(Exception):
    """The base of all errors of this package."""


class Refused(HoldfastError):
    """The service refused the request. Repeating it helps only after something has changed."""

    def __init__(self, status: int, code: str, message: str) -> None:
        super().__init__(message)
        #: HTTP status.
        self.status = status
        #: Reason for programs, such as `KeyHeld`.
        self.code = code

    def __reduce__(self) -> tuple[object, ...]:
        return type(self), (self.status, self.code, str(self)), self.__dict__


class OutcomeUnknown(HoldfastError):
    """The request may or may not have taken effect. Look at the state before repeating it."""


class Unreachable(HoldfastError):
    """No controller could be reached, and nothing was done."""


class BadAnswer(HoldfastError):
    """The answer came from something other than a Holdfast controller, or from an unknown version."""

    #: The status, if it was an error page.
    _page_status = 0


class BackendEnded(HoldfastError):
    """The backend ended before it was ready. The message says why, as far as it is known."""


class HistoryGone(HoldfastError):
    """The events after that position are no longer kept. List the keys, and watch from the index of the list."""


class ClusterGone(Refused, HistoryGone):
    """Another cluster has replaced the watch's own, and the position of the watch means nothing there."""


class LeaseLost(HoldfastError):
    """The key is no longer held, or will not be for much longer. All work that relies on it must end."""

    def __init__(self, *args: object, reason: LossReason = "deadline") -> None:
        super().__init__(*args)
        #: The first cause, for programs.
        self.reason = reason


class Cancelled(HoldfastError):
    """The caller has cancelled the request, or closed the client."""
