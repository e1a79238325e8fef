"""What schemathesis must not send, and which of its findings are accepted."""

import atexit
import os
import re
from collections import defaultdict

import schemathesis
from schemathesis.core.failures import AcceptedNegativeData, ServerError
from schemathesis.openapi.checks import EnsureResourceAvailability, RejectedPositiveData

WAIT_MS_MAX = 20

#: Rules that a schema can't express. A request that fits its schema may be refused with these messages.
BEYOND_SCHEMAS = [
    # Schemas count characters.
    r"is \d+ bytes, at most \d+ are allowed",
    # Only the cursors of earlier answers are valid.
    r"^cursor ",
    # For JSON Schema 1.0 is an integer. For serde, and so for Plane too, it is not.
    r"invalid type: floating point",
    # These depend on the state of the cluster.
    r"^Idempotency-Key was used for another request",
    r"^name is already used by another access token",
    r"^ttl_ms (must be at most|is too short)",
    r"does not lead|which is not a voter|^peer_addr is (that of member|not usable)",
    r"^the events after \S+ are not known",
    r"^the template cannot be tried",
    # A PUT only warns of the fields that a check and a trial reject, and all three share one schema.
    r"is unknown; the nearest valid field is",
    # These relate two fields.
    r"^(controllers|drone|namespace|templates) (can only be given with the role|is missing: each drone)",
    r"^deadline_ms can't be given together with undo",
    r"^template cannot be given together with spawn_config|^key_url_ttl_ms needs a template",
    # The patterns leave out the grammar of hosts and the range of the numbers in a text.
    r"(cluster|peer_addr) must be HOST",
    r"^key_domain must be a DNS name",
    r"^from must be INDEX or INDEX.SUB, got .*\d{10}",
    # The program and its user share their schemas with arguments and with the users of tokens, which may be empty.
    r"executable.(command must begin with the name|user must not be empty)",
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
    if operation == "renewKey" and case.meta.generation.mode.is_positive and body.get("token") == 0:
        body.update(name="known", namespace="", token=int(os.environ["KNOWN_TOKEN"]))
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
        # A random pool has no drones, and a drone that was declared lost has no output. A missing leader is a finding.
        error = response.json()
        return error["code"] in ("NoDroneAvailable", "BackendFailing") or error["message"].startswith("the output is on dr-known")
    if isinstance(failure, (RejectedPositiveData, AcceptedNegativeData)) and response.status_code == 426:
        # schemathesis opens no WebSockets.
        return True
    if case.path.startswith("/machine/") and response.status_code == 401:
        # These routes refuse the run's access token before they look at the method or the body.
        return True
    if isinstance(failure, RejectedPositiveData):
        return any(re.search(rule, response.json()["message"]) for rule in BEYOND_SCHEMAS)
    if isinstance(failure, EnsureResourceAvailability):
        # `before_call` has replaced the id.
        return case.operation.label == "DELETE /ctrl/cluster/members/{id}"
    if isinstance(failure, AcceptedNegativeData):
        return is_tolerated(case)
    return False


def template_fields(case: schemathesis.Case) -> set[str]:
    return set(case.operation.schema.raw_schema["components"]["schemas"]["TemplateConfig"]["properties"])


def is_tolerated(case):
    """Whether a request breaks its schema in a way that the controller allows on purpose."""
    if not isinstance(case.body, dict):
        # Plane ignores the body of a drain. A flag without a value is true, and an empty Last-Event-ID is none.
        may_be_empty = [case.query.get("follow"), case.query.get("renewals"), case.headers.get("Last-Event-ID")]
        return case.path.endswith("/drain") or "" in may_be_empty
    # OpenAPI has no format for unsigned integers, so the document says int64.
    if any(type(value) is int and 2**63 <= value < 2**64 for value in case.body.values()):
        return True
    # A template may have fields that are not set, whatever their names.
    is_template = case.method.upper() == "PUT" or case.path.endswith("/check")
    if is_template and any(case.body[name] is None or case.body[name] is False for name in case.body.keys() - template_fields(case)):
        return True
    # As in Plane, the drone checks these fields of a container. The controller passes them on.
    executable = (case.body if is_template else case.body.get("spawn_config") or {}).get("executable", {})
    return "image" in executable and bool(executable.keys() & {"pull_policy", "credentials", "resource_limits", "mount"})
