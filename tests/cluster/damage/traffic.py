"""The writers, readers and visitors that keep a cluster busy during a fault."""

import threading
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from random import Random

import dws
from dws.errors import DwsError, NotFound
from tests.cluster.damage.checks import Checks, NotYetError
from tests.cluster.damage.contents import BUSY_BUCKET, Contents, Version
from tests.support.launcher.hosts import HostCluster
from tests.support.waiting import WITHIN_S

_FILES_PER_WRITER = 12
_PAUSE_S = 0.4
_TIMEOUT_S = 3.0
#: Some writes give up during a fault, and others outlast it.
_WRITE_TIMEOUTS_S = (1.0, 3.0, 3.0, 20.0)


class Traffic:
    """Requests that may fail, but must not return wrong bytes. `counts` has the outcomes of the writes."""

    def __init__(self, cluster: HostCluster, contents: Contents, checks: Checks, rng: Random) -> None:
        self._cluster, self._contents, self._checks, self._rng = cluster, contents, checks, rng
        self._stopped = threading.Event()
        self.counts: Counter[str] = Counter()

    @contextmanager
    def running(self, writers: int) -> Iterator[None]:
        steady = [it for it in self._contents.parts if it.name not in self._contents.outcomes]
        tasks = [partial(self._read, steady), self._visit]
        for _ in range(writers):
            names = [self._contents.new_name(BUSY_BUCKET) for _ in range(_FILES_PER_WRITER // 2)]
            for name in names:
                self._contents.write_at_risk(self._cluster.admin, name, False, WITHIN_S)
            tasks.append(partial(self._write, names))
        with ThreadPoolExecutor(len(tasks)) as pool:
            futures = [pool.submit(self._repeat, task) for task in tasks]
            try:
                yield
            finally:
                self._stopped.set()
        for future in futures:
            future.result()

    def _repeat(self, task: Callable[[dws.Client], None]) -> None:
        with self._cluster.client(timeout_s=_TIMEOUT_S) as client:
            while not self._stopped.wait(self._rng.uniform(0, 2 * _PAUSE_S)):
                with suppress(DwsError, NotYetError):
                    task(client)

    def _read(self, versions: list[Version], client: dws.Client) -> None:
        version = self._rng.choice(versions)
        try:
            content = client.get(version.name, version=version.number)
        except NotFound:
            raise AssertionError(f"{version} was reported as missing") from None
        assert content == self._contents.content(version), f"wrong bytes for {version}"

    def _visit(self, _client: dws.Client) -> None:
        host, contents = self._rng.choice(self._cluster.hosts), self._contents
        self._checks.visit_protected(host, self._rng.choice([*contents.behind_passwords, *contents.private]))
        self._checks.visit(host, *self._rng.choice(list(contents.public.items())))

    def _write(self, names: list[str], client: dws.Client) -> None:
        """Add, replace or remove a file. A name whose write has failed is not used again."""
        is_new = self._rng.randrange(_FILES_PER_WRITER) >= len(names)
        name = self._contents.new_name(BUSY_BUCKET) if is_new else names.pop(self._rng.randrange(len(names)))
        removes = not is_new and self._rng.random() < 0.5
        self.counts["tried"] += 1
        self._contents.write_at_risk(client, name, removes, self._rng.choice(_WRITE_TIMEOUTS_S))
        self.counts["acknowledged"] += 1
        if not removes:
            names.append(name)
        elif self._rng.random() < 0.3:
            client.erase(name)  # which compacts the segments
