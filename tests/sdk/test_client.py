"""What a client of no cluster refuses by itself: arguments of a wrong type, named, with nothing sent."""

import asyncio
import io
import socket
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

import dws

WRONG: list[tuple[Callable[[Any], Any], str]] = [
    (lambda client: client.get(5), "name: expected str, not int"),
    (lambda client: client.get(b"/a"), "name: .* not bytes"),
    (lambda client: client.get("/a", version="1.2"), "version: .* not str; .* dws.parse_version"),
    (lambda client: client.get_many("/a"), "names: expected list, not str"),
    (lambda client: client.get_many(["/a", None]), "names.1.: expected str, not None"),
    (lambda client: client.get_many(5), "names: .* not int"),
    (lambda client: client.open(5), "name: .* not int"),
    (lambda client: client.download("/a", 5), "target: expected a path .* not int"),
    (lambda client: client.get("/a", start=1.5), "start: expected int or None, not float"),
    (lambda client: client.download(5, Path("file")), "name: .* not int"),
    (lambda client: client.put({"/a": "text"}), "pages.'/a'.: expected bytes, .* not str; use text.encode"),
    (lambda client: client.put({"/a": io.StringIO("text")}), "binary stream, not StringIO"),
    (lambda client: client.put({"/a": AsyncMock()}), "is asynchronous; use dws.connect_async"),
    (lambda client: client.download("/a", AsyncMock()), "target: .* is asynchronous"),
    (lambda client: client.put({5: b""}), "a key of pages: .* not int"),
    (lambda client: client.put(["/a"]), "pages: expected dict, not list"),
    (lambda client: client.upload(5), "directory: expected str or path, not int"),
    (lambda client: client.upload(Path(), exclude="*.bak"), "exclude: expected list, not str"),
    (lambda client: client.remove("/a"), "names: .* not str"),
    (lambda client: client.remove(["/a"], conditions=5), "conditions: expected dict, not int"),
    (lambda client: client.stat("/a"), "names: .* not str"),
    (lambda client: client.why(5), "name: .* not int"),
]


@pytest.mark.parametrize(("call", "says"), WRONG, ids=[says for _, says in WRONG])
def test_an_argument_of_a_wrong_type_is_a_type_error(call: Callable[[Any], Any], says: str) -> None:
    # Nobody listens there: what was sent would end in Unreachable.
    with dws.connect("tcp://127.0.0.1:9", timeout_s=0.05) as client, pytest.raises(TypeError, match=says):
        call(client)


@pytest.fixture
def silent() -> Iterator[str]:
    """Return an endpoint at which nothing listens."""
    with socket.socket() as held:
        held.bind(("127.0.0.1", 0))
        yield f"tcp://127.0.0.1:{held.getsockname()[1]}"


@pytest.mark.parametrize(
    ("method", "argument", "value"),
    [
        ("put", "conditions", 7),
        ("put", "expires", 2_000_000_000),
        ("put", "extras", {"author": "Ada"}),
        ("remove", "conditions", 7),
    ],
)
def test_an_entry_for_a_page_outside_the_call_is_refused(
    silent: str, method: str, argument: str, value: object
) -> None:
    def call(client: dws.Client | dws.AsyncClient) -> Any:
        pages = {"/data": b"new"} if method == "put" else ["/data"]
        return getattr(client, method)(pages, timeout_s=0.05, **{argument: {"/data": value, "/lock": value}})

    async def call_async() -> None:
        async with dws.connect_async(silent) as client:
            await call(client)

    message = f"{argument}: '/lock' is not a file of this call"
    with dws.connect(silent) as client, pytest.raises(dws.ConfigError, match=message):
        call(client)
    with pytest.raises(dws.ConfigError, match=message):
        asyncio.run(call_async())


def test_both_clients_have_the_same_calls() -> None:
    def calls(kind: type) -> set[str]:
        return {name for name in dir(kind) if callable(getattr(kind, name)) and not name.startswith("_")}

    assert calls(dws.Client) == calls(dws.AsyncClient)


def test_async_client_works_only_in_its_own_event_loop() -> None:
    async def connect() -> dws.AsyncClient:
        return dws.connect_async("tcp://127.0.0.1:9")

    with pytest.raises(RuntimeError, match="no event loop is running"):
        dws.connect_async("tcp://127.0.0.1:9")
    client = asyncio.run(connect())
    with pytest.raises(dws.WrongThread, match="another event loop"):
        asyncio.run(client.get("/a"))
    asyncio.run(client.close())


@pytest.mark.usefixtures("silence")
def test_on_silence_is_called_once_with_the_time_limit() -> None:
    told: list[float] = []
    with (
        dws.connect("tcp://127.0.0.1:9", timeout_s=2.6, on_silence=told.append) as client,
        pytest.raises(dws.Unreachable),
    ):
        client.ping()
    assert [round(limit_s, 1) for limit_s in told] == [2.6]
