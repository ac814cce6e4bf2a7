"""The error table, and the reasons that errors carry over the wire."""

from copy import copy

import pytest

from dws import errors
from dws.errors import ErrorReason
from dws.protocol.error_table import deploy_status_of, report_of
from dws.protocol.messages import Error, decode_reply, encode
from dws.web.s3.wire.errors import STATUS


@pytest.mark.parametrize(
    ("error", "report"),
    [
        (errors.Refused(), (409, "ServiceUnavailable", 1)),
        (errors.NotAllowed(), (503, "ServiceUnavailable", 6)),
        (errors.GatewayUnreachable(), (503, "ServiceUnavailable", 4)),
        (errors.Full(reason="quota"), (507, "QuotaExceeded", 1)),
        (errors.Full(reason="of-a-later-version"), (507, "InsufficientStorage", 1)),
    ],
)
def test_error_is_reported_by_its_reason_or_nearest_class(error: errors.DwsError, report: object) -> None:
    assert report_of(error) == report


def test_every_error_has_a_known_s3_code() -> None:
    assert {report_of(kind()).s3_code for kind in errors.BY_CODE.values()} <= set(STATUS)


def test_deploys_differ_only_for_a_wrong_checksum() -> None:
    kinds = [it for it in errors.BY_CODE.values() if deploy_status_of(it()) != report_of(it()).http_status]
    assert kinds == [errors.IntegrityError]


def test_reason_survives_the_wire_and_a_copy() -> None:
    sent = Error.of(errors.Full("any text", reason=ErrorReason.QUOTA))
    error = copy(decode_reply(encode(sent)).exception())
    assert (type(error), str(error), error.reason) == (errors.Full, "any text", "quota")
