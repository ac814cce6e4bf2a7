"""A page far larger than any process's memory, up and down, and down past two failing holders."""

import subprocess
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, BinaryIO

import pytest
from blake3 import blake3

from dws.protocol.limits import MIB
from tests.support.launcher.launch import NodeCluster
from tests.support.launcher.resources import peak_bytes

Make = Callable[..., NodeCluster]

SIZE = 150 * MIB + 12_345
#: Each process has about 50.
RESIDENT_MAX_BYTES = 100 * MIB


def chunks(seed: int) -> Iterator[bytes]:
    stream = blake3(bytes([seed]))
    for start in range(0, SIZE, MIB):
        yield stream.digest(min(MIB, SIZE - start), seek=start)


def digest_of(parts: Iterator[bytes]) -> bytes:
    whole = blake3()
    for part in parts:
        whole.update(part)
    return whole.digest()


def file_of(path: Path, seed: int) -> Path:
    with path.open("wb") as file:
        file.writelines(chunks(seed))
    return path


def read_some(reader: BinaryIO, whole: Any) -> None:
    """Well past what was on the way before."""
    for _ in range(20):
        whole.update(reader.read(MIB))


def peak_of(running: NodeCluster, *arguments: str, stdin: Iterable[bytes] = ()) -> int:
    """Run a command as a process, and return its peak resident memory in bytes."""
    process = running.spawn(*arguments, stdin=subprocess.PIPE, text=False)
    peak = 0
    with suppress(BrokenPipeError), process.stdin:  # if it fails, it says why below
        for part in stdin:
            process.stdin.write(part)
            peak = max(peak, peak_bytes(process.pid))
    while process.poll() is None:
        peak = max(peak, peak_bytes(process.pid))
        time.sleep(0.01)
    with process.stdout, process.stderr:
        assert process.returncode == 0, (process.stdout.read(), process.stderr.read())
    return peak


@pytest.mark.slow
def test_large_page_is_uploaded_and_downloaded_with_bounded_memory(cluster: Make, tmp_path: Path) -> None:
    """Up from a pipe, whose length nobody knows, down to a file, and up from that file."""
    running = cluster(webservers=2)
    file = tmp_path / "large.bin"
    up = peak_of(running, "put", "-", "--to", "/piped", stdin=chunks(1))
    down = peak_of(running, "get", "/piped", "-o", str(file))
    up_again = peak_of(running, "put", str(file), "--to", "/up")
    wanted = digest_of(chunks(1))
    with file.open("rb") as data:
        assert digest_of(iter(lambda: data.read(MIB), b"")) == wanted
    with running.client() as client:
        for stat in client.stat(["/piped", "/up/large.bin"]):
            assert stat is not None
            assert (stat.record.size, stat.record.digest, len(stat.holders)) == (SIZE, wanted, 2)
    peaks = running.peaks() | {"dws put -": up, "dws get": down, "dws put": up_again}
    print({name: f"{peak / MIB:.0f} MiB" for name, peak in peaks.items()})
    assert {name: peak for name, peak in peaks.items() if peak >= RESIDENT_MAX_BYTES} == {}


@pytest.mark.slow
def test_a_download_outlives_a_killed_and_a_paused_holder(cluster: Make, tmp_path: Path) -> None:
    running = cluster(webservers=2)
    with running.client() as client:
        client.put({"/large": file_of(tmp_path / "large.bin", 2)})
        reader = client.open("/large")
        names = {server.number: server.name for server in client.status().servers}
        whole = blake3()
        read_some(reader, whole)

        # The first of them is the one that is read from.
        killed = names[reader.page.holders[0]]
        running.kill(killed)
        read_some(reader, whole)
        paused = names[reader.page.holders[0]]
        assert paused != killed

        running.start(killed)
        running.wait_alive(killed)
        running.pause(paused)
        while data := reader.read(MIB):
            whole.update(data)
        assert names[reader.page.holders[0]] == killed
        running.resume(paused)
        reader.close()
    assert whole.digest() == digest_of(chunks(2))
