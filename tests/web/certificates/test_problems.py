"""What each error response of a certificate authority means for an order."""

import json

import pytest

from dws.web.certificates.issuance import Step, failure_of


def problem(kind, detail="text", **more):
    return json.dumps({"type": f"urn:ietf:params:acme:error:{kind}", "detail": detail, **more}).encode()


@pytest.mark.parametrize(
    ("step", "status", "body", "kind", "meaning"),
    [
        (Step.FETCH, 404, problem("malformed"), "malformed", "stale"),
        (Step.VALIDATE, 400, problem("malformed"), "malformed", "stale"),
        (Step.FINALIZE, 403, problem("orderNotReady"), "orderNotReady", "stale"),
        (Step.PLACE, 400, problem("accountDoesNotExist"), "accountDoesNotExist", "stale"),
        (Step.FETCH, 403, b"<h1>\xff", "badResponse", "stale"),
        (Step.PLACE, 429, problem("rateLimited"), "rateLimited", "temporary"),
        (Step.FETCH, 502, b"", "badResponse", "temporary"),
        (None, 404, problem("malformed"), "malformed", "final"),
        (None, 404, b"[]", "badResponse", "final"),
        (Step.FINALIZE, 403, problem("caa"), "caa", "final"),
        (None, 403, problem("unauthorized", "Account is deactivated"), "accountDeactivated", "final"),
        (Step.PLACE, 403, problem("unauthorized", "Account is revoked"), "accountRejected", "final"),
    ],
)
def test_acme_error_is_classified_as_stale_temporary_or_final(step, status, body, kind, meaning):
    failure = failure_of(step, "https://ca", status, body, 7.0)
    assert (failure.kind, failure.retry_after_s) == (kind, 7.0)
    assert (failure.may_be_stale, failure.is_temporary) == (meaning == "stale", meaning == "temporary")


def test_a_rejected_nonce_is_retried_within_the_attempt_and_keeps_the_order():
    failure = failure_of(Step.FINALIZE, "", 400, problem("badNonce"), 0)
    assert failure.may_be_stale and failure.is_temporary


def test_the_reason_includes_subproblems_and_the_link():
    body = problem("compound", subproblems=[{"type": "dns", "detail": "no record"}], instance="https://ca/a")
    reason = str(failure_of(Step.PLACE, "", 409, body, 0))
    assert reason == "the authority reports: text; no record; see https://ca/a"
