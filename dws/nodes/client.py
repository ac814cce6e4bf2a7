"""The blocking client: connect, put, get and the rest, from any thread.

What lives here: connecting and closing, and the blocking form of each call. What must not: what the calls do
(client_calls.py), and how threads share sockets (runner.py).
"""

import io
import random
import sys
import warnings
from collections.abc import Callable, Coroutine, Iterator
from functools import wraps
from typing import Any, Concatenate, ParamSpec

import zmq

from dws import messages
from dws.client.download import Page
from dws.nodes.arguments import (
    checked_key,
    checked_place,
)
from dws.nodes.client_calls import ClientCalls, ClientState
from dws.nodes.dispatcher import Key, OnSilence, Result
from dws.nodes.keys import ClientKey
from dws.nodes.observed import Observer
from dws.nodes.results import Progress, PutResult, RemoveResult, UploadResult
from dws.nodes.runner import Runner, complete
from dws.nodes.transfers import PageReader

__all__ = ["Client", "OpenPage", "Progress", "PutResult", "RemoveResult", "UploadResult", "connect"]

_Arguments = ParamSpec("_Arguments")


def connect(
    balancer: str = "tcp://127.0.0.1:5600",
    *,
    timeout_s: float = 10.0,
    context: "zmq.Context[zmq.Socket[bytes]] | None" = None,
    seed: int | None = None,
    observer: Observer | None = None,
    on_silence: OnSilence = None,
    key: str | ClientKey | None = None,
    max_stale_s: float = 0.0,
    place: str = "",
) -> "Client":
    """A client of the cluster behind this balancer. Connecting happens on first use.

    balancer: of several, all that are known, with commas: "tcp://a:5600,tcp://b:5600".
    timeout_s: how long a call may take without progress before it raises.
    seed: makes request ids and batch ids repeatable, for tests.
    observer: told of every message as it is sent or received; `dws trace` is one.
    on_silence: called once, with the seconds a call may take, if nothing has answered for the first two.
    key: what `dws keys show ROLE` prints, if the cluster has keys. Without the right one calls raise
        NotAllowed.
    max_stale_s: reads may give pages as they were up to so long before the call. Then a page that was read a
        moment ago is read again without asking the balancer where it is. What this client has seen or written
        itself it never sees older.
    place: where this program runs, such as "north/room-2": it reads the nearest copy.
    Raises ConfigError if `balancer` is no endpoint of the form tcp://HOST:PORT, `key` is no key,
    `max_stale_s` no time, or `place` no place.
    """
    return Client(
        balancer,
        timeout_s=timeout_s,
        context=context,
        seed=seed,
        observer=observer,
        on_silence=on_silence,
        key=checked_key(key),
        max_stale_s=max_stale_s,
        place=place,
    )


def _blocking(
    call: Callable[Concatenate[ClientCalls, _Arguments], Coroutine[Any, Any, Result]],
) -> Callable[Concatenate["Client", _Arguments], Result]:
    @wraps(call)
    def method(client: "Client", /, *arguments: _Arguments.args, **options: _Arguments.kwargs) -> Result:
        return complete(call(client._calls, *arguments, **options))

    return method


class Client(ClientState):
    """Calls block until they are done or raise a dws.errors.DwsError.

    All threads of a process may share one; a process that is forked makes its own.
    """

    def __init__(
        self,
        balancer: str,
        *,
        timeout_s: float = 10.0,
        context: "zmq.Context[zmq.Socket[bytes]] | None" = None,
        seed: int | None = None,
        observer: Observer | None = None,
        on_silence: OnSilence = None,
        key: Key = None,
        max_stale_s: float = 0.0,
        place: str = "",
    ) -> None:
        rng, place = random.Random(seed), checked_place(place)
        runner = Runner(balancer, context, rng, observer, on_silence, key, max_stale_s, place)
        self._calls = ClientCalls(runner)
        super().__init__(runner, timeout_s=timeout_s)

    def __enter__(self) -> "Client":
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()

    def close(self) -> None:
        """Calls of other threads that are under way raise DwsError."""
        self._runner.close()

    @property
    def timeout_s(self) -> float:
        return self._calls.timeout_s

    @timeout_s.setter
    def timeout_s(self, timeout_s: float) -> None:
        self._calls.timeout_s = timeout_s

    get = _blocking(ClientCalls.get)
    get_many = _blocking(ClientCalls.get_many)
    download = _blocking(ClientCalls.download)
    put = _blocking(ClientCalls.put)
    upload = _blocking(ClientCalls.upload)
    upload_files = _blocking(ClientCalls.upload_files)
    remove = _blocking(ClientCalls.remove)
    listing = _blocking(ClientCalls.listing)
    stat = _blocking(ClientCalls.stat)
    status = _blocking(ClientCalls.status)
    drain = _blocking(ClientCalls.drain)
    pause = _blocking(ClientCalls.pause)
    resume = _blocking(ClientCalls.resume)
    forget = _blocking(ClientCalls.forget)
    rebalance = _blocking(ClientCalls.rebalance)
    why = _blocking(ClientCalls.why)
    node_stats = _blocking(ClientCalls.node_stats)
    ping = _blocking(ClientCalls.ping)

    def open(self, name: str) -> "OpenPage":
        """A readable stream of a page of any size, in constant memory, digests checked."""
        return OpenPage(complete(self._calls._open(name)))

    def list(self, prefix: str = "/") -> Iterator[messages.Record]:
        """Records of all pages whose name starts with `prefix`, in order."""
        listing = None
        while listing := complete(self._calls._list_on(prefix, listing)):
            yield from listing.records


def calls_of(client: Client) -> ClientCalls:
    """For code of dws that is written once for both kinds of client; `complete` runs it."""
    return client._calls


class OpenPage(io.RawIOBase):
    """A page as a readable stream, for one thread at a time."""

    def __init__(self, reader: PageReader) -> None:
        self._reader = reader
        self._rest: memoryview = memoryview(b"")

    @property
    def page(self) -> Page:
        return self._reader.page

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        """Fill `buffer` and return the number of bytes read, which is smaller only at the page's end."""
        target = memoryview(buffer).cast("B")
        filled = 0
        while filled < len(target) and (rest := self._unread()):
            count = min(len(target) - filled, len(rest))
            target[filled : filled + count] = rest[:count]
            self._rest = rest[count:]
            filled += count
        return filled

    def peek(self, size: int = 0, /) -> bytes:
        """Return some of the next bytes without consuming them. `readline` uses this to find a line's end."""
        return bytes(self._unread()[: max(size, io.DEFAULT_BUFFER_SIZE)])

    def _unread(self) -> memoryview:
        """Return the rest of the current chunk, or else the next chunk. It is empty at the page's end."""
        if not self._rest:
            self._rest = memoryview(complete(self._reader.next()))
        return self._rest

    def __del__(self, is_ending: Callable[[], bool] = sys.is_finalizing) -> None:
        if not self.closed and not is_ending():
            try:
                # Without `source`: whoever records warnings would keep the client, too, open by it.
                warnings.warn(f"unclosed page {self.page.name}", ResourceWarning, stacklevel=2)
            finally:
                self.close()

    def close(self) -> None:
        self._reader.close()
        super().close()
