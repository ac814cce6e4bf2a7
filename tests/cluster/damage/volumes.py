"""A host's volume, and the faults that pass. No fault changes a byte that was synced."""

import errno
import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import psutil

from tests.cluster.damage.faults import BLOCK_BYTES, blocks_in_use, files_in
from tests.support.launcher.hosts import Host
from tests.support.waiting import until

#: The file system for each fault. ext4 aborts its journal if the device fails a write, which does not pass.
#: XFS keeps its log on a second device here. It retries its metadata, and drops the data of a failed fsync.
FILE_SYSTEMS = {
    "reads": "ext4", "writes": "ext4", "syncs": "xfs", "frozen": "ext4", "full": "ext4", "reader": "ext4",
}  # fmt: skip
_PROGRAMS = ("nbdkit", "nbdfuse", "losetup", "fsfreeze", "mkfs.ext4", "mkfs.xfs", "cc", "etcd", "etcdctl")
#: The LMDB files, by the directory of the node that writes them.
_LMDB_FILES = {"balancer": "catalog.mdb", "webserver": "store.mdb"}
_TAIL_BYTES = 1 << 20
_READER = """
import lmdb, os, sys
environment = lmdb.open(sys.argv[1], subdir=False, readonly=True, max_dbs=8)
print(environment.readers(), flush=True)
transaction = environment.begin() if sys.argv[2] == "dies" else environment.close()
os.kill(os.getpid(), 9)
"""


def missing_requirements() -> list[str]:
    missing = [it for it in _PROGRAMS if not shutil.which(it)]
    return missing + [it for it in ("/dev/fuse", "/dev/loop-control") if not os.access(it, os.W_OK)]


def _run(*command: object) -> str:
    done = subprocess.run(list(map(str, command)), capture_output=True, text=True, check=False)
    assert not done.returncode, f"{command}: {done.stderr}"
    return done.stdout.strip()


def _unmount(path: Path) -> None:
    def is_unmounted() -> bool:
        subprocess.run(["umount", path], capture_output=True, check=False)
        return not path.is_mount()

    until(is_unmounted, f"{path} is unmounted")
    # A mount namespace that another test has made meanwhile has a copy of the mount, which keeps the device
    # busy and its cache filled. Removing the mount point detaches all copies.
    path.rmdir()
    path.mkdir()


def _readers_of(file: Path, then: str) -> set[int]:
    """Return the processes in a file's table of readers. The process that asks then "dies" or "closes"."""
    done = subprocess.run([sys.executable, "-c", _READER, file, then], capture_output=True, check=False)
    assert done.returncode == -signal.SIGKILL, done.stderr
    return set(map(int, re.findall(rb"^ *(\d+) ", done.stdout, re.MULTILINE)))


class Volume:
    """A file system on a loop device, behind which nbdkit fails reads or writes while a flag file exists."""

    def __init__(self, host: Host, file_system: str, resources: ExitStack) -> None:
        self._host, self._resources = host, resources
        self._home = home = host.directory.path.with_suffix(".volume")
        self._root = home / "mount"
        self._root.mkdir(parents=True)
        device = self._attach(self._serve_image())
        if file_system == "xfs":
            log = self._attach(self._new_image("log", "64M"))
            _run("mkfs.xfs", "-K", "-l", f"logdev={log}", device)
            self._mount = ["mount", "-o", f"noatime,logdev={log}", device, self._root]
        else:
            _run("mkfs.ext4", "-m0", "-b4096", "-Elazy_itable_init=0,lazy_journal_init=0", device)
            self._mount = ["mount", "-o", "noatime", device, self._root]
        _run(*self._mount)
        resources.callback(_unmount, self._root)
        (data := self._root / "data").mkdir(mode=0o700)
        host.directory.path.symlink_to(data)
        _run("cc", "-shared", "-fPIC", "-o", home / "writes.so", Path(__file__).with_name("failing_writes.c"))
        host.variables |= {
            "LD_PRELOAD": str(home / "writes.so"),
            "FAILING_WRITES_VOLUME": str(self._root),
            "FAILING_WRITES_FLAG": str(home / "writes"),
        }

    def _new_image(self, name: str, size: str) -> Path:
        _run("truncate", "-s", size, self._home / name)
        return self._home / name

    def _serve_image(self) -> Path:
        home, resources = self._home, self._resources
        (home / "fuse").mkdir()
        server = [
            "nbdkit", "--single", "--log=null", "--filter=error", "--filter=fua", "file",
            self._new_image("image", "1G"), "fuamode=discard",
            "error-pread-rate=100%", f"error-pread-file={home}/reads",
            "error-pwrite-rate=100%", f"error-pwrite-file={home}/syncs",
        ]  # fmt: skip
        command = ["nbdfuse", home / "fuse", "--command", *server]
        # Ctrl-C must not take the device away from under the file system.
        process = subprocess.Popen(command, stderr=subprocess.DEVNULL, start_new_session=True)
        resources.callback(resources.enter_context(process).kill)
        resources.callback(_unmount, home / "fuse")
        until((home / "fuse/nbd").exists, "nbdfuse has started")
        return home / "fuse/nbd"

    def _attach(self, image: Path) -> str:
        device = _run("losetup", "--find", "--show", "--direct-io=on", image)
        self._resources.callback(_run, "losetup", "--detach", device)
        return device

    def remount(self) -> None:
        """Empty the page cache, which still holds the data that a failed fsync has dropped."""
        _unmount(self._root)
        _run(*self._mount)

    def cool_content(self, *, keeps_tail: bool) -> None:
        """Evict the content from memory. The index and the catalog stay, because processes map them.

        With `keeps_tail`, the web server can append to a segment without reading its last block first.
        """
        for folder in ("segments", "pages"):
            for file in files_in(self._host.directory.webserver / folder):
                with suppress(FileNotFoundError), file.open("rb") as opened:
                    tail = max(dict(blocks_in_use(file)), default=0)
                    os.posix_fadvise(opened.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
                    if keeps_tail and folder == "segments":
                        os.posix_fadvise(opened.fileno(), 0, 0, os.POSIX_FADV_RANDOM)
                        os.pread(opened.fileno(), _TAIL_BYTES, tail)

    def dead_readers(self) -> list[int]:
        found = [pid for _, file in self._lmdb_files() for pid in _readers_of(file, "closes")]
        return [pid for pid in found if not psutil.pid_exists(pid)]

    @contextmanager
    def fault(self, name: str) -> Iterator[None]:
        with ExitStack() as ending:
            if name == "frozen":
                ending.callback(subprocess.run, ["fsfreeze", "--unfreeze", self._root], check=False)
                _run("fsfreeze", "--freeze", self._root)
            elif name == "full":
                ending.callback((self._root / "filler").unlink)
                self._fill()
            elif name == "reader":
                self._kill_readers()
            else:
                ending.callback((self._home / name).unlink)
                (self._home / name).touch()
            yield

    def _fill(self) -> None:
        with (self._root / "filler").open("wb") as file:
            step_bytes = 1 << 29
            while step_bytes >= BLOCK_BYTES:
                try:
                    os.posix_fallocate(file.fileno(), os.fstat(file.fileno()).st_size, step_bytes)
                except OSError as error:
                    assert error.errno == errno.ENOSPC
                    step_bytes //= 2

    def _kill_readers(self) -> None:
        """Kill a reader within its transaction, and each process of the host that reads another's file."""
        nodes, processes = self._host.nodes(), psutil.Process(self._host.process.pid).children(recursive=True)
        for node, file in self._lmdb_files():
            readers = _readers_of(file, "dies")
            for process in processes:
                if process.pid in readers and process != nodes.get(node):
                    with suppress(psutil.NoSuchProcess):
                        process.kill()

    def _lmdb_files(self) -> list[tuple[str, Path]]:
        files = [(node, self._host.directory.path / node / name) for node, name in _LMDB_FILES.items()]
        return [(node, file) for node, file in files if file.exists()]
