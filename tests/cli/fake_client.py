"""What the commands are tried on: a client that is a dict, and trees of files.

`FakeClient` does what the CLI asks of a client and no more; the real one is used in tests/cluster.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from blake3 import blake3
from click.testing import Result

from dws import errors
from dws.client.results import PutResult, UploadResult
from dws.protocol.messages import (
    Because,
    Choice,
    ClusterStatus,
    Holder,
    List,
    Listing,
    Maintained,
    PageStat,
    RebalanceStatus,
    Record,
    ServerStatus,
)
from dws.protocol.names import Kinds, make_version
from dws.sdk.client import BlockingInternals, Progress
from dws.sdk.inputs.arguments import checked_kinds
from dws.sdk.paging import OnSkip, Pager
from dws.tenancy.config import ClusterConfig
from dws.tenancy.history import NO_HISTORY, HistoryPolicy


@dataclass
class Removed:
    removed: int


class FakeCalls:
    """The coroutines that `calls_of` returns for a FakeClient."""

    def __init__(self, client: "FakeClient") -> None:
        self._client = client
        self.internal = self.runner = self

    def on_protection(self) -> None:
        pass

    def sibling(self, group: type) -> "FakeCalls":
        return self

    async def offload(self, function: Callable[..., Any], *arguments: Any) -> Any:
        return function(*arguments)

    async def listing(self, prefix: str, *, kinds: Kinds) -> Listing:
        return Listing(list(self._client.list(prefix, kinds=kinds)), False)

    async def upload_files(self, files: Sequence[tuple[str, Path, int]], **options: Any) -> UploadResult:
        return self._client.upload_files(files, **options)

    async def stat(self, names: Sequence[str]) -> Any:
        return self._client.stat(names)

    async def get(self, name: str, *, end: int, version: int = 0) -> bytes:
        return self._client.get(name, end=end)

    async def get_many(self, names: Sequence[str]) -> dict[str, bytes]:
        return self._client.get_many(names)

    async def app_paths(self, site: str) -> list[str]:
        return []

    async def config(self) -> ClusterConfig:
        return ClusterConfig()

    async def remove(self, names: Sequence[str], **options: Any) -> "Removed":
        return self._client.remove(names, **options)

    async def records(self, prefix: str) -> list[Record]:
        return list(self._client.list(prefix))

    def pager(self, request: List, kinds: Kinds) -> Pager:
        async def ask(_: List) -> Listing:
            return Listing(list(self._client.list(request.prefix, kinds=kinds)), False)

        return Pager(ask, request, kinds)


class FakeClient:
    """The puts it got are in `puts`; `fails_after` is how many pages an upload stores before it raises."""

    relay = ""

    def __init__(self) -> None:
        self.pages: dict[str, tuple[Record, bytes]] = {}
        self.puts: list[dict[str, Any]] = []
        self.fails_after: int | None = None
        self.raises: Exception | None = None
        self.rebalances: list[bool] = []
        """Each time it was asked for: whether to stop."""
        self.connected: list[tuple[str, dict[str, Any]]] = []
        self._calls = FakeCalls(self)
        self.internal = SimpleNamespace(run=BlockingInternals(self).run, config=ClusterConfig)

    def _reconnect_if_forked(self) -> None:
        pass

    def connect(self, balancer: str, **options: Any) -> "FakeClient":
        self.connected.append((balancer, options))
        return self

    def __enter__(self) -> "FakeClient":
        return self

    def __exit__(self, *_: object) -> None:
        pass

    def close(self) -> None:
        pass

    def domains(self) -> tuple[()]:
        return ()

    def bulk_changes(self) -> tuple[()]:
        return ()

    def history_policy(self, name: str) -> HistoryPolicy:
        return NO_HISTORY

    def add(self, name: str, data: bytes = b"x") -> None:
        version = make_version(3, len(self.pages) + 1)
        record = Record(name, version, bytes(16), len(data), blake3(data).digest(), b"", "text/plain", 0.0, 1)
        self.pages[name] = (record, data)

    def put(self, pages: Mapping[str, Any], **options: Any) -> PutResult:
        self.puts.append({"pages": dict(pages)} | options)
        size, new = 0, [name for name in pages if name not in self.pages]
        for name, source in pages.items():
            data = (
                source.read_bytes()
                if isinstance(source, Path)
                else b"".join(iter(partial(source.read, 4096), b""))
            )
            self.add(name, data)
            size += len(data)
        return PutResult(make_version(3, len(self.puts)), len(pages), size, [], options.get("copies", 2), new)

    def upload_files(
        self, files: Sequence[tuple[str, Path, int]], *, on_progress: Any, **options: Any
    ) -> UploadResult:
        told = Progress(0, len(files), 0, None, 0, 2, "")
        new = [name for name, _, _ in files if name not in self.pages]
        replaced = [name for name, _, _ in files if name in self.pages]
        for name, path, size in files:
            if told.pages_done == self.fails_after:
                raise errors.Conflict(f"{name}: is another version")
            assert self.put({name: path}, **options).bytes == size
            told.pages_done += 1
            on_progress(told)
        size_bytes = sum(size for _, _, size in files)
        return UploadResult(len(files), size_bytes, 0, 1, options.get("copies", 2), new, replaced)

    def _page(self, name: str) -> tuple[Record, bytes]:
        if self.raises:
            raise self.raises
        if name not in self.pages:
            raise errors.NotFound(f"{name}: there is no such file")
        return self.pages[name]

    def get(self, name: str, *, end: int) -> bytes:
        return self._page(name)[1][:end]

    def get_many(self, names: Sequence[str], on_progress: Any = None) -> dict[str, bytes]:
        return {name: self._page(name)[1] for name in names}

    def download(self, name: str, target: Any, on_progress: Any = None, version: int = 0) -> Record:
        record, data = self._page(name)
        target.write(data)
        return record

    def list(
        self, prefix: str = "/", at: None = None, kinds: Kinds | None = None, on_skip: OnSkip = None
    ) -> Iterator[Record]:
        async def ask(request: List) -> Listing:
            return Listing([self.pages[it][0] for it in sorted(self.pages) if it.startswith(prefix)], False)

        [listing] = Pager(ask, List(prefix, "", 1), checked_kinds(prefix, kinds), on_skip)
        return iter(listing.records)

    def listing(self, prefix: str, *, limit: int) -> Listing:
        return Listing([*self.list(prefix)][:limit], False)

    def stat(self, names: Sequence[str]) -> Any:
        holders = [Holder("web-1", "alive"), Holder("web-2", "alive"), Holder("web-3", "dead")]
        return [PageStat(self.pages[name][0], holders) if name in self.pages else None for name in names]

    def remove(self, names: Sequence[str], **_: Any) -> Removed:
        return Removed(sum(self.pages.pop(name, None) is not None for name in names))

    def status(self) -> ClusterStatus:
        if self.raises:
            raise self.raises
        server = ServerStatus(
            1, "web-1", "alive", "tcp://127.0.0.1:6000", 7, 10, 2048, 1 << 40, 5, 6, 7, 8, 9,
            0.0004, 0.001, 0.0014, 2.5, 0.25, 100, 0.1, "",
        )  # fmt: skip
        return ClusterStatus(
            bytes(16), 3, 12, "least-load", 2, 10, 4096, [0, 0, 10, 0], 0, 0, 5.0, 99, [server], {}
        )

    def drain(self, server: str, number: int = 0, *, fewer_copies: bool = False) -> Maintained:
        return self._maintained(server, number, True)

    def pause(self, server: str, number: int = 0, *, for_s: float = 600.0) -> Maintained:
        told = self._maintained(server, number, False)
        told.paused_s = for_s
        return told

    def resume(self, server: str, number: int = 0) -> Maintained:
        return self._maintained(server, number, False)

    def forget(self, server: str, number: int = 0, *, force: bool = False) -> Maintained:
        self.forced = force
        return self._maintained(server, number, False)

    def rebalance(self, *, stop: bool = False) -> RebalanceStatus:
        if self.raises:
            raise self.raises
        self.rebalances.append(stop)
        return RebalanceStatus(running=not stop)

    def _maintained(self, server: str, number: int, draining: bool) -> Maintained:
        if self.raises:
            raise self.raises
        if server.startswith("shop"):
            return Maintained(0, server, "draining" if draining else "alive", draining, 3, 0)
        return Maintained(number or 1, server, "draining" if draining else "alive", draining, 3, 300)

    def why(self, name: str) -> Because:
        version = self._page(name)[0].version
        choice = Choice("web-1", "alive", True, 0.001, None, 0.001, 0, 2, 0.0004, 1, "suspect")
        return Because("least-load", version, "web-1", [choice])


Run = Callable[..., Result]


def tree(root: Path, *names: str) -> None:
    for name in names:
        path = root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"this is {name}")


def on_a_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dws.cli.prompts.has_terminal", lambda: True)
