"""Measures the console in Chromium, with 7 GB of disk: `python -m pytest -s tests/web/console/measure.py`."""

import os
import statistics
import time
from contextlib import closing

import psutil

from dws.protocol.limits import BATCH_MAX_PAGES, GIB, KIB, MIB
from tests.support.chromium import start
from tests.support.launcher.launch import launch
from tests.web.console.api_client import Api
from tests.web.console.browser import Console
from tests.web.sites.protocols import connect

ROUNDS = 21
#: Returns the milliseconds from following a link until the folder's first 100 rows have been laid out.
OPEN_FOLDER = """
const [hash, done] = arguments, began = performance.now(), view = document.getElementById("view");
new MutationObserver((_, observer) => {
  if (view.querySelectorAll("tbody tr").length < 100 || !view.offsetHeight) return;
  observer.disconnect();
  done(performance.now() - began);
}).observe(view, {childList: true, subtree: true});
location.hash = hash;
"""


def measure_folders(console, client):
    times_ms = {100: [], 100_000: []}
    for size in times_ms:
        for first in range(0, size, BATCH_MAX_PAGES):
            numbers = range(first, min(size, first + BATCH_MAX_PAGES))
            client.put({f"/files/{size}/{number:06}.txt": b"x" for number in numbers})
    for _ in range(ROUNDS):
        for size, times in times_ms.items():
            times.append(console.driver.execute_async_script(OPEN_FOLDER, f"#/files?path=/files/{size}/"))
    for size, times in times_ms.items():
        print(f"opening a folder of {size:,} files: {statistics.median(times):.0f} ms")


def measure_upload(console, process, directory, count, size_bytes):
    directory.mkdir()
    for number in range(count):
        with (directory / str(number)).open("wb") as file:
            for offset in range(0, size_bytes, MIB):
                file.write(os.urandom(min(MIB, size_bytes - offset)))
    console.go("files", path="/files/")
    began, peak_bytes = time.monotonic(), process.memory_info().rss
    console.drop(directory)
    while not (summary := console.all("#uploads h2")[0].text).startswith("Uploaded"):
        peak_bytes = max(peak_bytes, process.memory_info().rss)
        time.sleep(0.1)
    assert summary.startswith(f"Uploaded {count:,} of"), console.text
    print(
        f"{count:,} x {size_bytes:,} bytes: {time.monotonic() - began:.1f} s, peak {peak_bytes / 1e6:.0f} MB"
    )
    console.click("Dismiss")


def measure_zip(api, process, path):
    before_bytes = peak_bytes = process.memory_info().rss
    began, size_bytes = time.monotonic(), 0
    with closing(connect(api.url)) as connection:
        connection.request("GET", api.ok("POST", "links", name=path, valid_s=600)["url"])
        response = connection.getresponse()
        while part := response.read(MIB):
            size_bytes, peak_bytes = size_bytes + len(part), max(peak_bytes, process.memory_info().rss)
    memory = f"from {before_bytes / 1e6:.0f} to {peak_bytes / 1e6:.0f} MB"
    print(f"zip of {path}, {size_bytes:,} bytes: {time.monotonic() - began:.1f} s, {memory}")


def test_measure(tmp_path):
    with launch(tmp_path / "data") as cluster, cluster.client() as client:
        # In a process of its own, the console's memory can be told from that of the gateway.
        url = cluster.serve("console", "console")
        client.create_bucket("files")
        driver = start(tmp_path / "profile", {"browser": "ALL"})
        try:
            console, process = (
                Console(driver, url, tmp_path),
                psutil.Process(cluster.node("console")["pid"]),
            )
            console.sign_in(user := client.create_access_key("user", write=["/files/"]))
            measure_folders(console, client)
            print(f"memory before the uploads: {process.memory_info().rss / 1e6:.0f} MB")
            for count, size_bytes in ((200, 16 * KIB), (2_000, 16 * KIB), (1, 256 * MIB), (1, 2 * GIB)):
                measure_upload(console, process, tmp_path / f"{count}-{size_bytes}", count, size_bytes)
            for folder in (f"1-{256 * MIB}", f"1-{2 * GIB}", "100000"):
                measure_zip(Api(url, user.token), process, f"/files/{folder}/")
        finally:
            driver.quit()
