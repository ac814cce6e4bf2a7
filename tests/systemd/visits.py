"""A program that visits a site without retries: `visits.py HOST PAGES STOP_FILE`.

It opens new connections, reuses one, and downloads a large file slowly. It reads the pages in turn, so that
many are not cached. When the stop file exists, it prints its results as JSON.
"""

import json
import socket
import ssl
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPException, HTTPSConnection
from itertools import count
from pathlib import Path

LARGE_BYTES = 24 << 20
_PAUSE_S = 0.05
_TIMEOUT_S = 60


class Visits:
    def __init__(self, host: str, pages: int, stop_file: Path) -> None:
        self._host, self._pages, self._stop_file = host, pages, stop_file
        self._context = ssl.create_default_context()
        self._numbers: Iterator[int] = count()
        self.waits_s: list[float] = []
        self.downloads = 0
        self.failures: list[str] = []

    def repeat(self, visit, keeps_connection: bool) -> None:
        with closing(HTTPSConnection(self._host, timeout=_TIMEOUT_S, context=self._context)) as connection:
            while not self._stop_file.exists():
                try:
                    visit(connection)
                except (OSError, HTTPException, AssertionError) as error:
                    self.failures.append(f"{time.strftime('%T')} {visit.__name__}: {error!r}")
                    connection.close()
                if not keeps_connection:
                    connection.close()
                time.sleep(_PAUSE_S)

    def read_page(self, connection: HTTPSConnection) -> None:
        number, started = next(self._numbers) % self._pages, time.monotonic()
        connection.request("GET", f"/{number}.txt")
        response = connection.getresponse()
        assert (response.status, body := response.read()) == (200, b"%d" % number), (response.status, body)
        self.waits_s.append(time.monotonic() - started)

    def download(self, connection: HTTPSConnection) -> None:
        connection.request("GET", "/large.bin")
        connection.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 << 10)
        response, size_bytes = connection.getresponse(), 0
        while part := response.read(64 << 10):
            size_bytes += len(part)
            time.sleep(0 if self._stop_file.exists() else _PAUSE_S)
        assert (response.status, size_bytes) == (200, LARGE_BYTES), (response.status, size_bytes)
        self.downloads += 1


def main(host: str, pages: str, stop_file: str) -> None:
    visits = Visits(host, int(pages), Path(stop_file))
    kinds = [(visits.read_page, False), (visits.read_page, True), (visits.download, False)]
    threads = [threading.Thread(target=visits.repeat, args=kind) for kind in kinds]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    results = {"pages": len(visits.waits_s), "downloads": visits.downloads, "failures": visits.failures}
    print(json.dumps(results | {"longest_wait_s": round(max(visits.waits_s), 1)}))


if __name__ == "__main__":
    main(*sys.argv[1:])
