"""A program that stores and reads pages through a gateway: `load.py URL STOP_FILE`.

Each request gets one retry. When the stop file exists, the program reads all pages again and reports.
"""

import os
import sys
import time
from http.client import HTTPException
from pathlib import Path
from urllib.request import Request, urlopen

_PAUSE_S = 0.1
_TIMEOUT_S = 60


class Load:
    def __init__(self, url: str) -> None:
        self._url = url
        self.retries = 0
        self.longest_s = 0.0

    def request(self, number: int, body: bytes | None = None) -> bytes:
        headers = {"Authorization": f"Bearer {os.environ['DWS_TOKEN']}"}
        request = Request(f"{self._url}/load/{number}", body, headers, method="PUT" if body else "GET")
        started = time.monotonic()
        try:
            answer = _send(request)
        except (OSError, HTTPException) as error:
            print(f"retrying {request.method} {number}: {error}", flush=True)
            self.retries += 1
            answer = _send(request)
        self.longest_s = max(self.longest_s, time.monotonic() - started)
        return answer

    def check(self, number: int) -> None:
        assert self.request(number) == b"%d" % number, f"page {number} has changed"


def _send(request: Request) -> bytes:
    with urlopen(request, timeout=_TIMEOUT_S) as response:
        return response.read()


def main(url: str, stop_file: str) -> None:
    load, stored = Load(url), 0
    while not Path(stop_file).exists():
        load.request(stored, b"%d" % stored)
        load.check(stored // 2)
        stored += 1
        time.sleep(_PAUSE_S)
    for number in range(stored):
        load.check(number)
    print(f"{stored} pages, nothing lost, {load.retries} retries, longest wait {load.longest_s:.1f} s")


if __name__ == "__main__":
    main(*sys.argv[1:])
