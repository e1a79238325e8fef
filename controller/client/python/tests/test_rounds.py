"""Many locks of one client: their renewal in rounds, their loss, and how they are given back."""

from __future__ import annotations

import itertools
import json
import logging
import multiprocessing
import socket
import subprocess
import sys
import threading
import time
import unittest
from collections.abc import Callable
from typing import Any
from unittest import mock

from fake import FakeController, Reply, Request, refused, until

import holdfast
from holdfast._clusters import Cluster
from holdfast._deadlines import Deadlines, Holding, Lost
from holdfast._rounds import HeldLock, Renewed, Rounds

#: So long that only a test's moves of the clock matter.
LEASE = {"renew_in_ms": 1_000_000, "soft_in_ms": 4_000_000, "hard_in_ms": 5_000_000}


class DecisionsTest(unittest.TestCase):
    def setUp(self) -> None:
        self.rounds = Rounds()

    def add(self, name: str = "k", namespace: str = "", at_s: float = 0, renew_s: float = 10) -> HeldLock:
        holding = Holding(Deadlines(at_s + renew_s, at_s + 4 * renew_s, at_s + 5 * renew_s))
        lock = HeldLock(name, namespace, len(self.rounds), holding, list)
        self.rounds.add(lock)
        return lock

    def due(self, now_s: float) -> list[list[HeldLock]]:
        return [renewal.locks() for renewal in reversed(self.rounds.scan(now_s)[0])]

    def test_a_round_has_one_namespace_and_one_ttl_and_the_most_urgent_comes_first(self) -> None:
        together = [self.add(), self.add(at_s=9.1234)]
        other = self.add(namespace="other", at_s=1)
        short = self.add(renew_s=5)
        self.assertEqual(self.rounds.scan(0), ([], 5))
        self.assertEqual(self.due(11), [[short], together, [other]])

    def test_locks_of_two_clusters_share_no_round(self) -> None:
        for cluster in (Cluster("a"), Cluster("b")):
            self.rounds.add(HeldLock("k", "", 1, Holding(Deadlines(10, 40, 50)), list, cluster))
        self.assertEqual(list(map(len, self.due(10))), [1, 1])

    def test_a_stopped_lock_is_lost_and_one_that_is_only_prevented_is_not(self) -> None:
        prevented, stopped = locks = [self.add(), self.add()]
        Renewed.of_round(10, {"prevented": [0, 1], "stopped": [1]}).apply(locks, 11)
        self.assertEqual((self.rounds.take_lost(11), stopped.holding.lost(11)), ([stopped], Lost.STOPPED))
        self.assertIn("prevented", prevented.holding.describe(Lost.DEADLINE))

    def test_a_round_is_bounded_in_locks_and_a_free_place_is_used_again(self) -> None:
        locks = [self.add() for _ in range(3001)]
        self.rounds.remove(locks[0])
        self.add()
        self.assertEqual(sorted(map(len, self.due(10))), [1, 3000])

    def test_a_round_is_bounded_in_bytes_of_json(self) -> None:
        for _ in range(400):
            self.add("é" * 500)
        sizes = [len(json.dumps([lock.named() for lock in locks])) for locks in self.due(10)]
        self.assertEqual((len(sizes), max(sizes) < 2**20 - 10_000), (2, True))

    def test_a_prevented_lock_stays_named_but_does_not_hurry_its_round(self) -> None:
        locks = [self.add(), self.add()]
        Renewed({0: Deadlines(20, 50, 60)}).apply(locks, 10)
        self.assertEqual((self.due(19), self.due(20)), ([], [locks]))
        self.assertEqual(self.rounds.take_lost(40), locks[1:])

    def test_a_late_response_shortens_nothing_and_only_named_locks_are_extended(self) -> None:
        locks = [self.add(), self.add()]
        for sent_s in (20, 10):
            Renewed.of_round(sent_s, {"renewed": [{**LEASE, "tokens": [0, 1]}]}).apply(locks[:1], 21)
        self.assertEqual([lock.holding.deadlines.hard_at_s for lock in locks], [5020, 50])


class KeeperTest(unittest.TestCase):
    def setUp(self) -> None:
        self.skipped_s = 0.0
        real = time.clock_gettime
        self.enterContext(mock.patch("time.clock_gettime", lambda clock: real(clock) + self.skipped_s))
        self.enterContext(mock.patch("holdfast._keeper.SLEEP_S_MAX", 0.02))
        self.enterContext(mock.patch.multiple("holdfast._releases", SLEEP_S_MAX=0.02, PAUSE_S=0.02))
        self.enterContext(mock.patch.object(logging.getLogger("holdfast"), "disabled", True))
        self.tokens = itertools.count(1)
        #: Responses by the last segment of the path, in place of those of a healthy controller.
        self.routes: dict[str, Callable[[Request], Reply]] = {}
        self.fake = self.enterContext(FakeController(self.answer))
        self.client = holdfast.Client(self.fake.url)
        self.over = threading.Event()
        self.earlier_threads = set(threading.enumerate())

    def tearDown(self) -> None:
        self.routes.clear()
        self.over.set()

    def answer(self, request: Request) -> Reply:
        return self.routes.get(request.path.rsplit("/", 1)[1], self.healthy)(request)

    def healthy(self, request: Request) -> Reply:
        if request.path.endswith("renew-round"):
            return 200, {"renewed": [{**LEASE, "tokens": [key["token"] for key in request.body["keys"]]}]}
        return 200, {**LEASE, "token": request.body.get("token") or next(self.tokens), "updated": True}

    def silent(self, _: Request) -> Reply:
        self.over.wait()
        return b""

    def hold(self, count: int, namespace: str = "") -> list[holdfast.Lease]:
        leases = [self.client.hold(f"k{number}", namespace=namespace) for number in range(count)]
        for lease in leases:
            self.addCleanup(lease.release)
        return leases

    def sent(self, verb: str) -> list[Any]:
        return [request.body for request in self.fake.requests if request.path.endswith(verb)]

    def threads(self) -> list[threading.Thread]:
        return [each for each in set(threading.enumerate()) - self.earlier_threads if "holdfast" in each.name]

    def renew(self, leases: list[holdfast.Lease]) -> None:
        self.skipped_s += 1000
        until(lambda: all(lease.left_s > 4000 for lease in leases))

    def test_one_request_and_one_thread_renew_all_locks_that_are_not_released(self) -> None:
        leases = self.hold(20, "shop")
        until(lambda: len(self.threads()) == 1)
        self.renew(leases)
        leases.pop().release()
        self.renew(leases)
        rounds = self.sent("renew-round")
        self.assertEqual({len(body["keys"]) for body in rounds}, {20, 19})
        ids = {(body["round"], body["namespace"]) for body in rounds}
        self.assertEqual((ids, self.sent("renew")), ({(rounds[0]["round"], "shop")}, []))

    def test_only_confirmed_locks_are_extended(self) -> None:
        renewed, prevented, lost, omitted = self.hold(4)
        response = {"renewed": [{**LEASE, "tokens": [1]}], "prevented": [2], "lost": [3]}
        self.routes["renew-round"] = lambda _: (200, response)
        self.renew([renewed])
        until(lost.lost.is_set)
        self.assertIs(lost.why_lost, holdfast.Lost.NOT_HOLDER)
        self.assertTrue(all(lease.held and lease.left_s < 4000 for lease in (prevented, omitted)))
        self.routes.clear()
        self.renew([renewed, prevented, omitted])

    def test_a_refused_round_is_renewed_singly_and_tried_again_later(self) -> None:
        leases = self.hold(3)
        for refusal in (refused(409, "InvalidRequest"), (404, "a gateway's page")):
            self.fake.requests.clear()
            self.routes["renew-round"] = mock.Mock(return_value=refusal)
            self.renew(leases)
            self.assertTrue(self.sent("renew-round"))
            self.assertEqual({body["token"] for body in self.sent("renew")}, {1, 2, 3})

    def test_overload_causes_no_single_renewals(self) -> None:
        replies: list[Reply] = [(429, "a gateway's page"), refused(503, "Overloaded")]
        self.routes["renew-round"] = lambda request: replies.pop() if replies else self.healthy(request)
        self.renew(self.hold(2))
        self.assertEqual(self.sent("renew"), [])

    def test_rounds_that_hang_in_every_slot_do_not_block_a_more_urgent_lock(self) -> None:
        # No slot becomes free by a timeout.
        self.enterContext(mock.patch("holdfast._transport.Call.attempt_s", 1000))
        self.routes["renew-round"] = self.silent
        for number in range(6):
            self.hold(2, f"slow{number}")
        self.skipped_s += 1000
        until(lambda: len(self.sent("renew-round")) >= 5)
        short = {"token": 99, "renew_in_ms": 100_000, "soft_in_ms": 400_000, "hard_in_ms": 500_000}
        self.routes["acquire"] = lambda _: (200, short)
        (urgent,) = self.hold(1)
        self.skipped_s += 100
        until(lambda: urgent.left_s > 500)

    def test_members_that_never_respond_do_not_keep_renewals_from_a_load_balancer(self) -> None:
        self.enterContext(mock.patch("holdfast._transport.Call.attempt_s", 1000))
        self.enterContext(mock.patch("holdfast._transport.MEMBERS_TIMEOUT_S", 60))
        self.enterContext(mock.patch("holdfast._keeper.renewal_overdue_s", lambda _: 1000))
        holes = [self.enterContext(socket.create_server(("127.0.0.1", 0))) for _ in range(6)]
        members = [{"url": f"http://127.0.0.1:{hole.getsockname()[1]}"} for hole in holes]
        self.fake.headers["x-holdfast-members"] = "1"
        self.routes["cluster"] = lambda _: (200, {"members": members})
        replies: list[Reply] = [(502, "a gateway's page")] * 2
        self.routes["renew"] = lambda request: replies.pop() if replies else self.healthy(request)
        self.renew(self.hold(1))
        self.assertTrue(self.sent("cluster"))

    def test_a_callback_that_blocks_delays_no_renewal_and_no_other_callback(self) -> None:
        *lost, kept = self.hold(3)
        called = []

        def block() -> None:
            called.append(True)
            self.over.wait()

        for lease in lost:
            lease.call_when_lost(block)
        self.routes["renew-round"] = lambda _: (200, {"renewed": [{**LEASE, "tokens": [3]}], "lost": [1, 2]})
        self.renew([kept])
        until(lambda: len(called) == 2)
        self.renew([kept])

    def test_a_forked_child_has_its_own_round_and_connections(self) -> None:
        leases = self.hold(2)
        self.renew(leases)
        parents = {request.connection for request in self.fake.requests}
        child = multiprocessing.get_context("fork").Process(target=lambda: self.renew(self.hold(2)))
        child.start()
        child.join()
        self.assertEqual(child.exitcode, 0)
        acquisitions = [request for request in self.fake.requests if request.path.endswith("acquire")]
        self.assertNotIn(acquisitions[2].connection, parents)
        rounds = {body["round"]: [key["token"] for key in body["keys"]] for body in self.sent("renew-round")}
        self.assertEqual(sorted(rounds.values()), [[1, 2], [3, 4]])
        self.renew(leases)

    def test_a_lost_lock_is_given_back_only_after_its_block_and_its_hard_deadline(self) -> None:
        working, ended = self.hold(2)
        self.skipped_s += 4000
        until(working.lost.is_set)
        self.assertRaises(holdfast.LeaseLost, ended.__exit__, None, None, None)
        time.sleep(0.1)
        self.assertEqual(self.sent("release"), [])
        replies = [refused(503, "Overloaded"), refused(503, "NoLeader")]
        self.routes["release"] = lambda request: replies.pop() if replies else self.healthy(request)
        self.skipped_s += 1000
        until(lambda: len(self.sent("release")) >= 3 and not self.threads())
        self.assertEqual({body["token"] for body in self.sent("release")}, {ended.token})

    def test_a_failed_release_is_retried_for_a_bounded_time(self) -> None:
        released, closed = self.hold(2)
        self.routes["release"] = lambda _: refused(503, "Overloaded")
        self.assertRaises(holdfast.Refused, released.release)
        closed.close()
        self.fake.requests.clear()
        until(lambda: {body["token"] for body in self.sent("release")} == {1, 2})
        self.skipped_s += 601
        until(lambda: not self.threads())

    def test_a_pending_release_does_not_keep_the_process_from_exiting(self) -> None:
        self.routes["release"] = lambda _: refused(503, "Overloaded")
        program = f"import holdfast; holdfast.Client({self.fake.url!r}).hold('k').close()"
        subprocess.run([sys.executable, "-B", "-c", program], capture_output=True, timeout=120, check=True)
        self.assertTrue(self.sent("release"))
