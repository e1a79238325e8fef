"""When a client moves to another cluster, and which access token it sends."""

from __future__ import annotations

import os
import pickle
import tempfile
import unittest
from pathlib import Path
from unittest import mock

from fake import FakeController, refused

import holdfast
from holdfast._clusters import Cluster
from holdfast._controllers import Controllers
from holdfast._token_file import choose_token, reread_token

A, B, MEMBER = "http://a", "http://b", "http://member"


class MoveTest(unittest.TestCase):
    def setUp(self) -> None:
        self.controllers = Controllers([A, B])
        self.home = self.controllers.cluster
        self.home.accepts(200, "home")
        self.controllers.set_members(A, 1, [MEMBER], 0)

    def foreign(self, now_s: float, *urls: str, named: str = "other") -> str | None:
        for url in urls:
            self.controllers.foreign_response(url, self.home, named, (), now_s)
        return self.controllers.cluster.id

    def test_the_first_id_counts_and_a_missing_one_is_accepted(self) -> None:
        cluster = Cluster()
        responses = [(421, "a"), (200, None), (503, "b"), (200, "a"), (200, None), (200, "b")]
        self.assertEqual([cluster.accepts(*it) for it in responses], [False, True, True, False, True, True])

    def test_a_restore_is_followed_at_once_and_the_members_are_forgotten(self) -> None:
        self.controllers.foreign_response(A, self.home, "restored", ["older", "home"], 0)
        self.assertEqual((self.controllers.cluster.id, self.home.id), ("restored", "home"))
        self.assertEqual(self.controllers.order(0), [A, B])

    def test_a_move_takes_two_seconds_since_the_last_own_response(self) -> None:
        self.foreign(0, A, B, MEMBER)
        self.controllers.own_response(self.home)
        clusters = [self.foreign(at_s, A, B, MEMBER) for at_s in (5, 6.9, 7)]
        self.assertEqual(clusters, ["home", "home", "other"])

    def test_every_member_must_have_been_tried(self) -> None:
        self.assertEqual([self.foreign(at_s, A, B) for at_s in (0, 9)], ["home", "home"])
        self.controllers.no_response(MEMBER, self.home)
        self.assertEqual(self.foreign(9, A), "other")

    def test_all_configured_urls_must_respond_for_the_same_cluster(self) -> None:
        self.controllers.no_response(B, self.home)
        self.assertEqual([self.foreign(at_s, A, MEMBER) for at_s in (0, 9)], ["home", "home"])
        self.assertEqual([self.foreign(9, B, named="third"), self.foreign(9, B)], ["home", "other"])

    def test_responses_to_requests_for_an_earlier_cluster_are_no_evidence(self) -> None:
        self.controllers.foreign_response(A, self.home, "restored", ["home"], 0)
        self.assertEqual([self.foreign(at_s, A, B) for at_s in (0, 9)], ["restored", "restored"])


class TokenFileTest(unittest.TestCase):
    def setUp(self) -> None:
        self.path = Path(self.enterContext(tempfile.TemporaryDirectory()), "token")
        self.path.write_text("\ufefffiled\r\n", encoding="utf-8")

    def test_an_argument_wins_over_the_file_of_the_environment_and_that_over_its_token(self) -> None:
        relative = os.path.relpath(self.path)
        with mock.patch.dict(os.environ, HOLDFAST_TOKEN="env", HOLDFAST_TOKEN_FILE=relative):
            self.assertEqual(choose_token(None, None), ("filed", str(self.path)))
            chosen = [choose_token(*given) for given in (("given", None), ("", None), (None, ""))]
        self.assertEqual(chosen, [("given", None), ("", None), ("env", None)])
        self.assertRaisesRegex(ValueError, "both", choose_token, "given", self.path)

    def test_a_bad_file_is_an_error_that_does_not_quote_it(self) -> None:
        for content in (b"", b"secret\nsecret", b"Bearer secret", b'"secret"', b"secret\xff", b"secret" * 20_000):
            self.path.write_bytes(content)
            with self.assertRaises(ValueError) as raised:
                choose_token(None, self.path)
            self.assertNotIn("secret", repr(raised.exception))
        self.path.unlink()
        self.assertRaises(FileNotFoundError, choose_token, None, self.path)
        os.mkfifo(self.path)
        self.assertIsNone(reread_token(str(self.path)))

    def test_a_file_in_utf_16_is_refused(self) -> None:
        for encoding in ("utf-16-le", "utf-16-be"):
            for text in ("\ufefffiled\r\n", "filed"):
                self.path.write_bytes(text.encode(encoding))
                self.assertRaisesRegex(ValueError, "in UTF-8", choose_token, None, self.path)

    def test_a_file_that_has_become_unusable_keeps_the_token_and_is_named_in_refusals(self) -> None:
        granted = 200, {"token": 9, "renew_in_ms": 300, "soft_in_ms": 1_000, "hard_in_ms": 60_000}
        problem = f"Unauthorized; no new token could be read: .*{self.path}"
        denied = refused(401, "Unauthorized")
        with FakeController(lambda request: granted if "acquire" in request.path else denied) as fake:
            client = holdfast.Client(fake.url, token_file=self.path)
            self.path.write_text("secret\n# rotated\n")
            lease = client.hold("k")
            self.assertTrue(lease.lost.wait(60))
            self.assertRegex(str(lease.loss()), problem)
            self.assertNotIn("secret", str(lease.loss()))
            self.path.unlink()
            self.assertRaisesRegex(holdfast.Refused, problem, client.keys)
        self.assertEqual({request.headers["authorization"] for request in fake.requests}, {"Bearer filed"})

    def test_a_new_token_reaches_learned_members_but_no_url_with_its_own(self) -> None:
        controllers = Controllers([A, "http://own@b"], "old")
        controllers.set_members(A, 1, [MEMBER], 0)
        controllers.shared_token = "new"
        self.assertEqual(list(map(controllers.token, (A, B, MEMBER))), ["new", "own", "new"])

    def test_a_pickled_client_reads_the_file_again(self) -> None:
        with FakeController(lambda _: refused(401, "Unauthorized")) as fake:
            client = pickle.loads(pickle.dumps(holdfast.Client(fake.url, token_file=self.path)))
            self.path.write_text("new")
            self.assertRaises(holdfast.Refused, client.keys)
        sent = [request.headers["authorization"] for request in fake.requests]
        self.assertEqual(sent, ["Bearer filed", "Bearer new"])
