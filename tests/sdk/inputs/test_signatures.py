"""Every public call rejects a wrong argument by its name, and converts one that means the right thing."""

import asyncio
import inspect
import re
from collections.abc import Mapping, Sequence
from math import inf, nan
from pathlib import Path, PurePath
from types import MappingProxyType

import numpy as np
import pytest

import dws
from dws.protocol.messages import View
from dws.sdk.inputs.signatures import checked, checked_methods
from tests.support.ports import free_port

CLASSES = (dws.Client, dws.AsyncClient, dws.Site)
CALLS = {
    f"{owner.__name__}.{name}": method
    for owner in CLASSES
    for name, method in inspect.getmembers(owner, inspect.isroutine)
    if not name.startswith("_")
} | {it.__name__: it for it in (dws.connect, dws.connect_async, dws.Client, dws.OpenPage, dws.PageWriter)}


def finish(result: object) -> None:
    if inspect.iscoroutine(result):
        asyncio.run(result)


@pytest.mark.parametrize("call", CALLS)
def test_public_call_names_each_wrong_argument(call: str) -> None:
    # `download` checks its own target, and `open` passes its options to OpenPage or PageWriter.
    exempt = {"self", "options", "target" if call.endswith(".download") else ""}
    for name in inspect.signature(CALLS[call]).parameters.keys() - exempt:
        for wrong in (object(), nan):
            # The check precedes the call, so it needs neither an instance nor the other arguments.
            with pytest.raises(dws.BadArgument, match=f"^{name}: expected "):
                finish(CALLS[call](**{name: wrong}))


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda it: it.purge("/a", dry_run="false"), "dry_run: expected bool, not str"),
        (lambda it: it.purge("/a", dry_run=None), "dry_run: expected bool, not None"),
        (lambda it: it.purge("/a", version=None), "version: expected int, not None"),
        (lambda it: it.add_proxy("/a/", [], verify_tls=None), "verify_tls: expected bool, not None"),
        (lambda it: it.remove(["/a"], conditions=0), "conditions: expected dict, not int"),
        (lambda it: it.remove(["/a"], conditions={"/a": "1"}), "conditions['/a']: expected int, not str"),
        (lambda it: it.remove(["/a"], timeout_s=inf), "timeout_s: expected float <= 86400.0"),
        (lambda it: it.remove("/a"), "names: expected list, not str"),
        (lambda it: it.get("/a", version=2.0**60), "version: expected int, not float"),
        (lambda it: it.put({"/a": b""}, copies=-1), "copies: expected int >= 0"),
        (lambda it: it.put({"/a": b""}, copies=True), "copies: expected int, not bool"),
        (lambda it: it.put({"/a": b""}, modified={"/a": "1"}), "modified['/a']: expected float, not str"),
        (lambda it: it.put({"/a": b""}, expires={"/a": nan}), "expires['/a']: expected float, not NaN"),
        (lambda it: it.put({"/": b""}, content_types="a/b"), "content_types: expected dict, not str"),
        (lambda it: it.open("/a", "wb", content_type=b"a/b"), "content_type: expected str, not bytes"),
        (lambda it: it.open("/a", "wb", if_version=2**64), f"if_version: expected at most {2**64 - 1:,}"),
        (lambda it: it.upload(None), "directory: expected str or path, not None"),
        (lambda it: it.upload_files([("/a", "a")]), "files[0]: expected 3 items, got 2"),
        (lambda it: it.drain(""), "server: expected str of length >= 1"),
        (lambda it: it.drain("\udc80"), "server: the text is not valid UTF-8"),
        (lambda it: it.set_password("/a/", "ada", 12345678), "password: expected str, not int"),
    ],
)
def test_client_says_what_is_wrong_with_an_argument(call, message: str) -> None:
    with (
        dws.connect(f"tcp://127.0.0.1:{free_port()}") as client,
        pytest.raises(dws.BadArgument, match=f"^{re.escape(message)}$"),
    ):
        call(client)


@pytest.mark.parametrize("method", ["open", "why"])
def test_empty_page_name_is_not_sent(method: str) -> None:
    with dws.connect(f"tcp://127.0.0.1:{free_port()}") as client, pytest.raises(dws.BadName):
        getattr(client, method)("")


def test_bad_argument_is_a_type_error() -> None:
    assert issubclass(dws.BadArgument, TypeError)


@pytest.mark.parametrize(
    ("annotation", "default", "given", "received"),
    [
        (Sequence[str], (), {"/a"}, ["/a"]),
        (Sequence[str], (), (it for it in ["/a"]), ["/a"]),
        (Sequence[str], (), np.array(["/a", "/b"]), ["/a", "/b"]),
        (tuple[str, int], None, ["/a", np.int64(1)], ("/a", 1)),
        (Mapping[str, int], None, MappingProxyType({"/a": np.uint64(2**63 + 1)}), {"/a": 2**63 + 1}),
        (bool, False, 1, True),
        (bool, False, np.True_, True),
        (bool | None, None, 0, False),
        (int, 0, 1e9, 10**9),
        (float, 0.0, 5, 5.0),
        (float, 0.0, np.float64(inf), inf),
        (str, "", View.AT, "at"),
        (str | Path, None, PurePath("a"), PurePath("a")),
        (bytes, b"", bytearray(b"a"), b"a"),
        (View, View.ALL, "at", View.AT),
    ],
)
def test_equivalent_value_is_converted(annotation, default, given, received) -> None:
    @checked
    def echo(value: annotation = default):
        return value

    assert repr(echo(given)) == repr(received)


def test_class_method_is_checked() -> None:
    @checked_methods
    class Example:
        @classmethod
        def create(cls, size: int):
            return cls, size

    assert Example.create(1) == (Example, 1)
    with pytest.raises(dws.BadArgument, match="size"):
        Example.create("1")
