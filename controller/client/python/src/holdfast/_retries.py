"""Decides whether to send a request again, to which controller, and when. No IO, clock or randomness in here."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum, auto

from ._controllers import Controllers

#: Pause after all controllers were asked once without success, in seconds. It doubles with each round.
BACKOFF_S_MIN = 0.02
#: Longest pause between rounds, in seconds.
BACKOFF_S_MAX = 0.5
#: Longest `Retry-After` that is honoured, in seconds.
RETRY_AFTER_S_MAX = 10.0


class Outcome(Enum):
    """How one attempt ended."""

    #: With an answer that is final, be it a refusal.
    FINAL = auto()
    #: With an answer that is not a controller's.
    GARBLED = auto()
    #: The controller knows no leader, and nothing was done.
    NO_LEADER = auto()
    #: Nothing was sent.
    NOT_CONNECTED = auto()
    #: The request may have taken effect: the connection broke, or the controller itself does not know.
    UNKNOWN = auto()


class Verdict(Enum):
    """What follows from an attempt, unless it is another attempt."""

    #: Return the answer, which may be a refusal.
    DONE = auto()
    OUTCOME_UNKNOWN = auto()
    UNREACHABLE = auto()


@dataclass(frozen=True)
class Again:
    """Send the request again."""

    url: str
    delay_s: float


def backoff_s(rounds: int, jitter: float) -> float:
    """Pause after that many rounds: between a half and the whole of a value that doubles. `jitter` is in `0..1`."""
    full_s = min(BACKOFF_S_MIN * 2.0 ** min(rounds, 16), BACKOFF_S_MAX)
    return full_s * (1 + jitter) / 2


def renewal_overdue_s(left_s: float) -> float:
    """How long a renewal may have no response before the next controller is asked too, `left_s` before the soft deadline."""
    return min(max(left_s / 4, 0.05), 2.0)


def renewal_pause_s(left_s: float) -> float:
    """Pause after a failed renewal. It replaces `Retry-After`, whose one second is a third of what a ttl of 6 s allows."""
    return min(max(left_s / 40, 0.01), 0.25)


@dataclass
class Retries:
    """The state of one request over all its attempts. No attempt begins after `give_up_at_s`."""

    give_up_at_s: float
    #: Whether the request changes anything. If not, no outcome is unknown.
    changes_state: bool
    maybe_applied: bool = False
    _rounds: int = 0
    _tried: set[str] = field(default_factory=set)
    _not_before_s: dict[str, float] = field(default_factory=dict)

    def decide(
        self,
        url: str,
        outcome: Outcome,
        controllers: Controllers,
        now_s: float,
        jitter: float,
        retry_after_s: float = 0.0,
    ) -> Again | Verdict:
        """Decides what follows an attempt at `url`, which `controllers` has recorded."""
        if outcome is Outcome.FINAL:
            return Verdict.DONE
        if outcome is Outcome.GARBLED:
            return Verdict.OUTCOME_UNKNOWN if self.maybe_applied else Verdict.DONE
        self.maybe_applied |= outcome is Outcome.UNKNOWN and self.changes_state
        self._tried.add(url)
        if retry_after_s > 0:
            self._not_before_s[url] = now_s + min(retry_after_s, RETRY_AFTER_S_MAX)

        def at_s(other: str) -> float:
            pause_s = backoff_s(self._rounds, jitter) if other in self._tried else 0.0
            return max(now_s + pause_s, self._not_before_s.get(other, 0.0))

        next_url = min(controllers.order(now_s), key=at_s)
        next_at_s = at_s(next_url)
        if next_at_s > self.give_up_at_s:
            if self.maybe_applied:
                return Verdict.OUTCOME_UNKNOWN
            return Verdict.DONE if outcome is Outcome.NO_LEADER else Verdict.UNREACHABLE
        if next_url in self._tried:
            self._rounds += 1
            self._tried.clear()
        return Again(next_url, next_at_s - now_s)
