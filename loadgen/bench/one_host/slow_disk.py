"""A file system on an emulated network disk, on which each access takes a fixed time."""

import os
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final

from dws.protocol.limits import GIB, KIB
from loadgen.bench.peers import Child, Missing, find, output_of
from patterns.zeromq import interrupts

_IMAGE_BYTES: Final = 12 * GIB
_SECTOR_BYTES: Final = 512
#: This is Linux's default for real disks. Loop devices may have a larger one.
_READ_AHEAD_BYTES: Final = 128 * KIB
_CONNECTIONS: Final = 16
_SYSTEM_PROGRAMS: Final = Path("/usr/sbin")


class SlowDisk:
    """A mounted file system whose root is `path`."""

    def __init__(self, path: Path, device: Path) -> None:
        self.path = path
        self._statistics = Path("/sys/block", device.name, "stat")

    def read_mb(self) -> float:
        """Return how many megabytes have been read from the device so far."""
        return int(self._statistics.read_text("ascii").split()[2]) * _SECTOR_BYTES / 1e6

    def evict(self) -> None:
        """Remove the disk's files from the page cache, except for the parts that a process has mapped."""
        output_of(["sync", "--file-system", str(self.path)])
        for folder, _, names in os.walk(self.path):
            for path in filter(Path.is_file, (Path(folder, name) for name in names)):
                # The servers keep running, and may remove a temporary file at any time.
                with suppress(FileNotFoundError), path.open("rb", buffering=0) as file:
                    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


class _DelayedImage(Child):
    """nbdkit, which delays the accesses to an image, and nbdfuse, which shows the result as `file`."""

    def __init__(self, image: Path, delay_ms: int) -> None:
        super().__init__()
        self._nbdkit = find("nbdkit", "Debian package nbdkit")
        self._nbdfuse = find("nbdfuse", "Debian package libnbd-bin")
        find("fusermount3", "Debian package fuse3")
        self._image = image
        self._delay_ms = delay_ms
        self.file = image.with_name("fuse") / "nbd"

    def _start(self) -> None:
        directory = self._image.parent
        log = directory / "nbdkit.log"
        # Flushes are discarded, so that the speed of this machine's own disk does not count. The socket's
        # path is relative because its length is limited.
        server = [self._nbdkit, "--foreground", "--unix", "socket", "--filter=delay", "--filter=fua", "file"]
        delays = [f"{access}delay={self._delay_ms}ms" for access in "rw"]
        self._run([*server, self._image.name, *delays, "fuamode=discard"], log, directory)
        self._await((directory / "socket").exists, log)
        self.file.parent.mkdir()
        client = [self._nbdfuse, "--connections", str(_CONNECTIONS), self.file.parent.name]
        self._run([*client, "--unix", "socket"], log, directory)
        self._await(self.file.exists, log)


@contextmanager
def slow_disk(directory: Path, delay_ms: int) -> Iterator[SlowDisk]:
    """Mount an empty ext4 file system below `directory`. Concurrent accesses do not wait for each other.

    Raises Missing without root or without one of the programs.
    """
    image, root = directory / "image", directory / "disk"
    delayed = _DelayedImage(image, delay_ms)
    mkfs = find("mkfs.ext4", "Debian package e2fsprogs", _SYSTEM_PROGRAMS)
    losetup = find("losetup", "Debian package mount", _SYSTEM_PROGRAMS)
    blockdev = find("blockdev", "Debian package util-linux", _SYSTEM_PROGRAMS)
    if os.geteuid():
        raise Missing("root, to mount the emulated disk")
    with image.open("wb") as file:
        file.truncate(_IMAGE_BYTES)
    # Otherwise, the kernel would write these tables during the measurements.
    output_of([mkfs, "-q", "-E", "lazy_itable_init=0,lazy_journal_init=0", str(image)])
    root.mkdir()
    with ExitStack() as stack:
        stack.enter_context(delayed)
        stack.enter_context(_undone_by("umount", "--lazy", str(delayed.file.parent)))
        device = output_of([losetup, "--find", "--show", "--direct-io=on", str(delayed.file)]).strip()
        stack.enter_context(_undone_by(losetup, "--detach", device))
        output_of([blockdev, "--setra", str(_READ_AHEAD_BYTES // _SECTOR_BYTES), device])
        stack.enter_context(_undone_by("umount", "--lazy", str(root)))
        output_of(["mount", "-o", "noatime", device, str(root)])
        yield SlowDisk(root, Path(device))


@contextmanager
def _undone_by(*command: str) -> Iterator[None]:
    """Run a command at the end, also at a forced exit. Its failure counts only if nothing else has failed."""
    undo = partial(subprocess.run, command, capture_output=True, text=True, start_new_session=True)
    interrupts.leftovers.append(undo)
    try:
        yield
    finally:
        done = undo()
        interrupts.leftovers.remove(undo)
    if done.returncode:
        raise Missing(f"`{' '.join(command)}` failed: {done.stderr.strip()}")
