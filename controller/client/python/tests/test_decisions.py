"""What the client decides, without IO."""

from __future__ import annotations

import unittest

from holdfast._controllers import AVOID_S, Controllers, split_url
from holdfast._deadlines import Deadlines, Holding, Lost
from holdfast._retries import BACKOFF_S_MIN, Again, Outcome, Retries, Verdict
from holdfast._sse import EVENT_BYTES_MAX, Event, Parser

A, B = "http://a:1", "http://b:2"


class ControllersTest(unittest.TestCase):
    def test_urls_have_one_form_and_bring_their_tokens(self) -> None:
        self.assertEqual(split_url(" https://secret@[::1]:7/x/ "), ("https://[::1]:7/x", "secret"))
        self.assertEqual(split_url("a:1"), (A, None))
        for bad in ("", "ftp://a:1", "http://", "http://a:x", "http://a?x"):
            with self.assertRaises(ValueError):
                split_url(bad)

    def test_a_token_is_trimmed_and_anything_else_around_it_is_refused(self) -> None:
        self.assertEqual(Controllers([A], " hf-a\u00a0\r\n").token(A), "hf-a")
        self.assertEqual(Controllers([A], "hf-a'").token(A), "hf-a'")
        for bad in ("'secret'", '"secret"', "\u201csecret\u201d", "Bearer secret", "secret\nsecret", "s\0ecret\0"):
            with self.assertRaisesRegex(ValueError, "^the access token must be one word .* or `Bearer`$"):
                Controllers([A], bad)

    def test_the_leader_is_asked_first_and_one_that_failed_last(self) -> None:
        controllers = Controllers([A, B])
        controllers.answered(A, B)
        self.assertEqual(controllers.order(0), [B, A])
        controllers.failed(B, 10)
        controllers.answered(A, B)
        self.assertEqual(controllers.order(10 + AVOID_S / 2), [A, B])
        self.assertEqual(controllers.order(10 + AVOID_S), [B, A])

    def test_a_token_goes_only_where_its_holder_sends_it(self) -> None:
        controllers = Controllers(["https://one@a", "https://b"])
        controllers.answered("https://b", "https://evil")
        controllers.answered("https://a", "http://a")
        self.assertEqual(controllers.order(0), ["https://a", "https://b"])
        controllers.answered("https://a", "https://c")
        self.assertEqual((controllers.order(0)[0], controllers.token("https://c")), ("https://c", "one"))
        self.assertIsNone(controllers.token("https://evil"))


class RetriesTest(unittest.TestCase):
    def decide(self, retries: Retries, url: str, outcome: Outcome, now_s: float, after_s: float = 0) -> Again | Verdict:
        return retries.decide(url, outcome, Controllers([A, B]), now_s, 0.0, after_s)

    def test_the_next_controller_is_asked_at_once_and_rounds_are_paused(self) -> None:
        retries = Retries(1.0, changes_state=True)
        self.assertEqual(self.decide(retries, A, Outcome.NOT_CONNECTED, 0), Again(B, 0))
        self.assertEqual(self.decide(retries, B, Outcome.NO_LEADER, 0), Again(A, BACKOFF_S_MIN / 2))

    def test_retry_after_delays_only_that_controller(self) -> None:
        retries = Retries(1.0, changes_state=True)
        self.assertEqual(self.decide(retries, A, Outcome.NO_LEADER, 0, 0.5), Again(B, 0))
        self.assertEqual(self.decide(retries, B, Outcome.NO_LEADER, 0), Again(B, BACKOFF_S_MIN / 2))

    def test_an_unknown_outcome_stays_unknown_until_a_definite_answer(self) -> None:
        for last in (Outcome.NO_LEADER, Outcome.NOT_CONNECTED, Outcome.GARBLED):
            retries = Retries(1.0, changes_state=True)
            self.decide(retries, A, Outcome.UNKNOWN, 0)
            self.assertEqual(self.decide(retries, B, last, 2), Verdict.OUTCOME_UNKNOWN)
        retries = Retries(1.0, changes_state=True)
        self.decide(retries, A, Outcome.UNKNOWN, 0)
        self.assertEqual(self.decide(retries, B, Outcome.FINAL, 2), Verdict.DONE)

    def test_a_lost_read_is_not_an_unknown_outcome(self) -> None:
        retries = Retries(1.0, changes_state=False)
        self.assertEqual(self.decide(retries, A, Outcome.UNKNOWN, 2), Verdict.UNREACHABLE)


class HoldingTest(unittest.TestCase):
    ANSWER = {"renew_in_ms": 30_000, "soft_in_ms": 40_000, "hard_in_ms": 50_000}

    def test_deadlines_count_from_when_the_request_was_sent(self) -> None:
        self.assertEqual(Deadlines.of(100, self.ANSWER), Deadlines(130, 140, 150))

    def test_a_key_is_lost_at_its_soft_deadline_and_stays_lost(self) -> None:
        holding = Holding(Deadlines.of(0, self.ANSWER))
        self.assertIsNone(holding.lost(39.9))
        self.assertEqual((holding.lost(40), holding.left_s(40)), (Lost.DEADLINE, 10))
        holding.renewed(Deadlines.of(39, self.ANSWER), 41)
        self.assertEqual((holding.lost(41), holding.left_s(41)), (Lost.DEADLINE, 9))

    def test_a_renewal_in_time_moves_the_deadlines(self) -> None:
        holding = Holding(Deadlines.of(0, self.ANSWER))
        holding.renewed(Deadlines.of(30, self.ANSWER), 39)
        self.assertEqual((holding.lost(69), holding.left_s(69)), (None, 11))

    def test_no_time_is_left_once_another_may_hold_the_key(self) -> None:
        holding = Holding(Deadlines.of(0, self.ANSWER))
        holding.refused(1)
        self.assertEqual((holding.lost(1), holding.left_s(1)), (Lost.NOT_HOLDER, 0))

    def test_a_stop_leaves_as_long_as_a_deadline_does(self) -> None:
        holding = Holding(Deadlines.of(0, self.ANSWER))
        holding.stop(Lost.STOPPED, 5)
        holding.renewed(Deadlines.of(5, self.ANSWER), 6)
        self.assertEqual((holding.lost(6), holding.left_s(6)), (Lost.STOPPED, 9))

    def test_the_first_cause_is_kept(self) -> None:
        holding = Holding(Deadlines.of(0, self.ANSWER))
        holding.not_renewed("first", 39)
        holding.not_renewed("second", 41)
        holding.stop(Lost.STOPPED, 41)
        holding.refused(42)
        self.assertEqual((holding.lost(42), holding.left_s(42), holding.failure), (Lost.DEADLINE, 0, "first"))


class ParserTest(unittest.TestCase):
    TEXT = b': hi\r\n\r\nid: 1.0\r\ndata: {"a":\r\ndata: 1}\r\n\r\nid: 7\n\ndata:\xc3\xa9\n\n'
    EVENTS = [Event("1.0", '{"a":\n1}'), Event("7", None), Event("7", "é")]

    def test_events_are_complete_however_the_bytes_are_split(self) -> None:
        for size in (1, 2, 7, len(self.TEXT)):
            parser = Parser()
            chunks = [self.TEXT[at : at + size] for at in range(0, len(self.TEXT), size)]
            self.assertEqual([event for chunk in chunks for event in parser.push(chunk)], self.EVENTS, size)

    def test_too_long_events_are_refused(self) -> None:
        for chunk in (b"x" * (EVENT_BYTES_MAX + 1), b"data: " + b"x" * EVENT_BYTES_MAX + b"\n"):
            with self.assertRaises(ValueError):
                Parser().push(chunk)


if __name__ == "__main__":
    unittest.main()
