"""Runs the checks inside a server: repeatedly for alerts and uptime checkers, or once for a person."""

import asyncio
import threading
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Final, Generic
from weakref import WeakSet

from dws.auth.keys import ClientKey, admin_key
from dws.doctor.diagnosis import QUICK, Checks, TimeLimits
from dws.doctor.reports import DoctorReport, Report
from dws.doctor.rules.findings import Diagnosis
from dws.doctor.surveys import observe_hosts
from dws.errors import TimedOut, TryAgain
from dws.host.directory import HostDirectory, directory_of_keys
from dws.host.overview.listing import HostListing, listing_of
from dws.protocol.messages import ClusterStatus
from dws.sdk.client import Client, connect
from dws.sdk.transport.dispatcher import ConfigCache

_TIMEOUT_S: Final = 180.0
_REQUEST_TIMEOUT_S: Final = 5.0
_REPEATED: Final = TimeLimits(probes_s=8.0, scans_s=2.0, total_s=14.0, releases_s=900.0)
_STOPPED: Final = "the check was stopped, because this server is shutting down"


class _Connection:
    """The clients of the checks. A thread cannot be killed, but closing its clients makes it fail soon."""

    def __init__(self, balancer: str, keys: Path | None) -> None:
        self.balancer, self.keys = balancer, keys
        self.key: ClientKey | None = None
        self.host_of_keys: HostDirectory | None = None
        self._clients = WeakSet[Client]()
        self._config_cache = ConfigCache()
        self._lock = threading.Lock()
        self._is_closed = False

    def load_keys(self) -> None:
        if self.keys:
            self.key, self.host_of_keys = admin_key(self.keys), directory_of_keys(self.keys)

    def client(self, *, timeout_s: float = _REQUEST_TIMEOUT_S, on_silence: None = None) -> Client:
        client = connect(self.balancer, key=self.key, timeout_s=timeout_s, on_silence=on_silence)
        client.internal.runner.directory.is_visitor = False
        client.internal.runner.config_cache = self._config_cache
        with self._lock:
            if self._is_closed:
                client.close()
                raise TryAgain(_STOPPED)
            self._clients.add(client)
        return client

    def close(self) -> None:
        with self._lock:
            self._is_closed = True
            for client in self._clients:
                client.close()


class Examiner:
    """Runs the checks again and again at a small cost. Only `close` may be called from another thread."""

    def __init__(self, balancer: str, keys: Path | None, limits: TimeLimits = _REPEATED) -> None:
        self._connection = _Connection(balancer, keys)
        self._checks = Checks(self._connection, {}, limits, reads_log=False)

    @property
    def is_conclusive(self) -> bool:
        """True if the last run completed every check other than the scans of buckets and sites."""
        return self._checks.is_conclusive

    def use_balancer(self, balancer: str) -> None:
        self._connection.balancer = balancer

    def diagnose(self) -> tuple[Diagnosis, ClusterStatus]:
        """Return the findings and the status, by default within 15 s. Raises DwsError.

        Findings about buckets and sites may be those of an earlier run; see `Scans`.
        """
        self._connection.load_keys()  # they may have been rotated
        return self._checks.run()

    def close(self) -> None:
        self._connection.close()


class Doctor:
    """Runs all checks afresh on a thread, for a person who may just have solved a problem.

    Concurrent callers share one run. `sites` is the gateway's setting. The coroutines raise DwsError.
    """

    def __init__(self, balancer: str, keys: Path | None, sites: Mapping[str, str] | None = None) -> None:
        connection = partial(_Connection, balancer, keys)
        self._checks = _SharedRun(
            "doctor", connection, lambda it: Checks(it, sites or {}, TimeLimits()).report()
        )
        self._quick = _SharedRun("status", connection, lambda it: Checks(it, sites or {}, QUICK).report())
        self._hosts = _SharedRun("host ls", connection, _list_hosts)

    async def diagnose(self) -> Diagnosis:
        return (await self.report()).diagnosis

    async def report(self, is_quick: bool = False) -> DoctorReport:
        return await (self._quick if is_quick else self._checks).result()

    async def list_hosts(self) -> HostListing:
        return await self._hosts.result()

    def stop(self) -> None:
        self._checks.stop()
        self._quick.stop()
        self._hosts.stop()


def _list_hosts(connection: _Connection) -> HostListing:
    assert connection.keys is not None
    with connection.client() as client:
        return listing_of(observe_hosts(client, connection.keys, connection.host_of_keys))


class _SharedRun(Generic[Report]):
    """The blocking work of one command, which runs on at most one thread at a time."""

    def __init__(
        self, command: str, new_connection: Callable[[], _Connection], work: Callable[[_Connection], Report]
    ) -> None:
        self._command, self._new_connection, self._work = command, new_connection, work
        self._task: asyncio.Task[Report] | None = None

    async def result(self) -> Report:
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._run())
        return await asyncio.shield(self._task)

    def stop(self) -> None:
        if self._task is not None:
            self._task.cancel()

    async def _run(self) -> Report:
        connection = self._new_connection()

        def work() -> Report:
            connection.load_keys()
            return self._work(connection)

        try:
            return await asyncio.wait_for(asyncio.to_thread(work), _TIMEOUT_S)
        except TimeoutError:
            raise TimedOut(f"dws {self._command} did not finish within {_TIMEOUT_S:.0f} s") from None
        except asyncio.CancelledError:
            raise TryAgain(_STOPPED) from None
        finally:
            connection.close()
