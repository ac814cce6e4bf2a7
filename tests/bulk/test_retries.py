"""The refusals after which the executor commits a batch again."""

from contextlib import nullcontext
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest

from dws.bulk.executor import _commit
from dws.errors import Full
from dws.protocol.messages import decode_reply
from dws.sdk.transport.thread_runner import complete

ADVICE = "quota exceeded: Retry when those uploads have ended"


@pytest.mark.parametrize(
    ("text", "last_fields", "is_retried"),
    [
        ("any text", ["quota", True], True),
        (ADVICE, ["quota", False], False),
        ("no server has space", [""], False),
    ],
)
def test_batch_is_retried_only_after_a_temporary_quota_error(text, last_fields, is_retried):
    reply = decode_reply(msgspec.msgpack.encode(["error", "full", text, 0.0, [], None, *last_fields]))
    plan = Mock(commit=AsyncMock(side_effect=[reply.exception(), None]))
    with nullcontext() if is_retried else pytest.raises(Full):
        complete(_commit(AsyncMock(), plan, []))
    assert plan.commit.await_count == 1 + is_retried
