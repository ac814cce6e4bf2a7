"""The decoders of requests refuse what breaks a field's type or bound.

That a node answers `bad-request` to what its decoder refuses is shown in tests/cluster/bad_input.
"""

import math
from typing import Any

import msgpack
import msgspec
import pytest

from dws.protocol import messages

BATCH = b"no such batch id"
U64_MAX = (1 << 64) - 1


@pytest.mark.parametrize(
    "request_",
    [
        ["locate", ["/a"] * 1001],
        ["locate", [""]],
        ["locate", "/a"],
        ["locate", ["/a"], -1],
        ["locate", ["/a"], 0, [1] * 65],
        ["locate", ["/a"], 0, [65_536]],
        ["locate", {"/a": 1}],
        ["locate"],
        ["stat", ["/a"] * 1001],
        ["list", "/", "", 0],
        ["list", "/", "", 1001],
        ["list", "/" * 1025, "", 1],
        ["why", ["/a"]],
        ["await", BATCH, -1, 1.0],
        ["await", BATCH, U64_MAX, math.nan],
        ["await", BATCH, 0, 86_401.0],
        ["await", BATCH[:15], 0, 1.0],
        ["await", BATCH.decode(), 0, 1.0],
        ["await", BATCH, 0.5, 1.0],
        ["abort", b""],
        ["remove", BATCH, 1, [], 1.0],
        ["remove", BATCH, 1, [["/a", -2]], 1.0],
        ["remove", BATCH, 1, [["/a"]] * 1001, 1.0],
        ["remove", BATCH, -1, [["/a"]], 1.0],
    ],
    ids=lambda fields: str(fields)[:40],
)
def test_decoder_refuses_an_invalid_client_request(request_: list[Any]) -> None:
    with pytest.raises(msgspec.ValidationError):
        messages.decode_client_request(msgpack.packb(request_))


@pytest.mark.parametrize(
    "request_",
    [
        ["fetch", [["/a", 1]] * 1001],
        ["fetch", [["/a"]]],
        ["fetch", [["/a", 1, 1]]],
        ["fetch", [["/a", -1]]],
        ["fetch", ["/a"]],
        ["read", "/a", 1, -1, 1],
        ["read", "/a", 1, (64 << 30) + 1, 1],
        ["read", "/a", 1, 0, -1],
        ["stage", BATCH, 1, 1, [[0, 0, 1]] * 1001],
        ["stage", BATCH, 1, 1, [[1000, 0, 1]]],
        ["stage", BATCH, 1, 1, [[-1, 0, 1]]],
        ["stage", BATCH, 1, 1, [[0, -1, 1]]],
        ["stage", BATCH, 1, 1, [[0, 0, -1]]],
        ["commit", BATCH, 1, 1, []],
        ["commit", BATCH, 1, 1, [[0, "/a", 1, b"short", "", 0.0]]],
        ["commit", BATCH, 1, 1, [[0, "/a", 1, bytes(32), "", math.nan]]],
        ["commit", BATCH, 1, 1, [[0, "/a", 1, bytes(32), "", 1e300]]],
        ["commit", BATCH, 1, 1, [[0, "/a", -1, bytes(32), "", 0.0]]],
        ["manifest", 1, 256, b"", 1],
        ["manifest", 1, -1, b"", 1],
        ["manifest", 1, 0, bytes(25), 1],
        ["manifest", 1, 0, b"", 0],
        ["manifest", 1, 0, b"", 2001],
        ["node-stats", 1001],
        ["unstage", b""],
    ],
    ids=lambda fields: str(fields)[:40],
)
def test_decoder_refuses_an_invalid_request_to_a_web_server(request_: list[Any]) -> None:
    with pytest.raises(msgspec.ValidationError):
        messages.decode_page_request(msgpack.packb(request_))


@pytest.mark.parametrize(
    "request_",
    [
        ["stored", -1, []],
        ["stored", 1, [[1, [], []]] * 257],
        ["stored", 1, [[1, [["/a", 1]], []]]],
        ["stored", 1, [[-1, [], []]]],
        ["stored", 1.5, []],
        ["copy-failed", 1, BATCH, 1, "x" * 1025],
        ["copy-failed", 1, b"", 1, ""],
        ["hello"],
        ["welcome", BATCH, 1, 1, 1, 1, 1.0, 1.0],
    ],
    ids=lambda fields: str(fields)[:40],
)
def test_decoder_refuses_an_invalid_report_from_a_web_server(request_: list[Any]) -> None:
    with pytest.raises(msgspec.ValidationError):
        messages.decode_server_request(msgpack.packb(request_))
