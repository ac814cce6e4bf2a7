"""Runs the checks on a thread, so that their blocking probes do not stop a server's event loop."""

import asyncio
from pathlib import Path
from typing import Final

from dws.auth.keys import admin_key
from dws.doctor.diagnosis import diagnose
from dws.doctor.rules.findings import Diagnosis
from dws.errors import TimedOut, TryAgain
from dws.host.directory import directory_of_keys
from dws.sdk.client import Client, connect

_TIMEOUT_S: Final = 180.0


class _Connection:
    """The clients of one run. A thread cannot be killed, but closing its clients makes it fail soon."""

    def __init__(self, balancer: str, keys: Path | None) -> None:
        self.balancer, self.keys = balancer, keys
        self.key = admin_key(keys) if keys else None
        self.host_of_keys = directory_of_keys(keys) if keys else None
        self._clients: list[Client] = []
        self._is_closed = False

    def client(self, *, timeout_s: float = 10.0, on_silence: None = None) -> Client:
        client = connect(self.balancer, key=self.key, timeout_s=timeout_s, on_silence=on_silence)
        self._clients.append(client)
        if self._is_closed:
            client.close()
        return client

    def close(self) -> None:
        self._is_closed = True
        for client in self._clients:
            client.close()


class Doctor:
    def __init__(self, balancer: str, keys: Path | None) -> None:
        self._balancer, self._keys = balancer, keys
        self._run: asyncio.Task[Diagnosis] | None = None

    async def diagnose(self) -> Diagnosis:
        """Return the findings. Concurrent callers share one run. Raises DwsError."""
        if self._run is None or self._run.done():
            self._run = asyncio.create_task(self._examine())
        return await asyncio.shield(self._run)

    def stop(self) -> None:
        if self._run is not None:
            self._run.cancel()

    async def _examine(self) -> Diagnosis:
        connection = await asyncio.to_thread(_Connection, self._balancer, self._keys)
        try:
            found, _ = await asyncio.wait_for(asyncio.to_thread(diagnose, connection, {}), _TIMEOUT_S)
        except TimeoutError:
            raise TimedOut(f"dws doctor did not finish within {_TIMEOUT_S:.0f} s") from None
        except asyncio.CancelledError:
            raise TryAgain("the check was stopped, because this server is shutting down") from None
        finally:
            connection.close()
        return found
