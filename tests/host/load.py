"""HTTP clients that keep writing and reading while hosts come and go."""

import itertools
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection, HTTPException

from tests.support.launcher.hosts import HTTP_PORT, Host
from tests.support.waiting import until


class Load:
    """One thread writes pages through a host's gateway, and another reads them. A request gets one retry.

    The first page is written at once, and `close` raises the error of any request that failed.
    """

    def __init__(self, host: Host) -> None:
        self.written: list[str] = []
        self.longest_s = 0.0
        self._address = host.address
        self._token = host.command("token", "--write", "/load/", "--for", "1h").stdout.strip()
        self._numbers = itertools.count()
        self._stopping = threading.Event()
        self._write()
        self._pool = ThreadPoolExecutor()
        self._threads = [self._pool.submit(self._repeat, each) for each in (self._write, self._read)]

    def close(self) -> None:
        self._stopping.set()
        self._pool.shutdown()
        for thread in self._threads:
            thread.result()

    def wait_for_a_write(self) -> None:
        # The write that is in progress may have been stored before this call.
        wanted = len(self.written) + 2
        until(lambda: len(self.written) >= wanted or self._threads[0].done(), "another page is written")

    def _repeat(self, operation) -> None:
        while not self._stopping.wait(0.1):
            operation()

    def _write(self) -> None:
        name = f"/load/{self._address}/{next(self._numbers)}"
        self._request("PUT", name, name.encode())
        self.written.append(name)

    def _read(self) -> None:
        name = self.written[-1]
        assert self._request("GET", name, None) == name.encode()

    def _request(self, method: str, name: str, body: bytes | None) -> bytes:
        began, failures = time.monotonic(), []
        for _ in range(2):
            try:
                with closing(HTTPConnection(self._address, HTTP_PORT, timeout=120)) as connection:
                    connection.request(method, name, body, {"Authorization": f"Bearer {self._token}"})
                    response = connection.getresponse()
                    content = response.read()
            except (OSError, HTTPException) as error:
                failures.append(error)
                continue
            if response.status < 300:
                self.longest_s = max(self.longest_s, time.monotonic() - began)
                return content
            failures.append((response.status, content))
        raise AssertionError(f"{method} {name} failed twice: {failures}")
