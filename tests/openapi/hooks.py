"""What schemathesis must not send, and which of its findings are accepted."""

import atexit
import os
import re
from collections import defaultdict

import schemathesis
from schemathesis.core.failures import AcceptedNegativeData, ServerError
from schemathesis.openapi.checks import RejectedPositiveData

WAIT_MS_MAX = 20

#: Rules that a schema can't express. A request that fits its schema may be refused with these messages.
BEYOND_SCHEMAS = [
    # Schemas count characters.
    r"is \d+ bytes, at most \d+ are allowed",
    # Only the cursors of earlier answers are valid.
    r"^cursor ",
]

statuses = defaultdict(set)


@schemathesis.hook
def before_call(context, case, kwargs):
    """Keeps the run short, and leaves it its members, its access token and one drone."""
    operation, body = case.operation.definition.raw["operationId"], case.body if isinstance(case.body, dict) else {}
    if type(body.get("wait_ms")) is int and WAIT_MS_MAX < body["wait_ms"] < 2**64:
        body["wait_ms"] = WAIT_MS_MAX
    if operation == "connect" and body.get("wait_ms") is None:
        body["wait_ms"] = WAIT_MS_MAX
    if operation == "renewKey" and body.get("name") == "known" and type(body.get("token")) is int and 0 <= body["token"] < 2**63:
        body["token"] = int(os.environ["KNOWN_TOKEN"])
    if operation == "removeMember" and re.fullmatch("(%2B)?0*[123]", str(case.path_parameters["id"])):
        case.path_parameters["id"] = 4
    if operation == "revokeAccessToken" and case.query.get("name") == "bootstrap":
        case.query["name"] = "another"
    if case.path_parameters.get("drone") == "dr-kept":
        case.path_parameters["drone"] = "dr-known"


@schemathesis.hook
def after_call(context, case, response):
    statuses[case.operation.label].add(response.status_code)


@atexit.register
def show_coverage():
    print("Operations that were only refused:", ", ".join(label for label, seen in statuses.items() if 200 not in seen))


@schemathesis.hook
def filter_failure(context, failure, case, response):
    return not is_accepted(failure, case, response)


def is_accepted(failure, case, response):
    if isinstance(failure, ServerError):
        # A random pool has no drones, and the requests hand the leadership over. No 500 is accepted.
        return response.status_code == 503
    if isinstance(failure, (RejectedPositiveData, AcceptedNegativeData)) and response.status_code == 426:
        # schemathesis opens no WebSockets.
        return True
    if isinstance(failure, RejectedPositiveData):
        return any(re.search(rule, response.json()["message"]) for rule in BEYOND_SCHEMAS)
    return False
