"""Finds the page stores and the catalogs that belong to a data directory."""

import fcntl
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from dws.errors import ConfigError, Refused
from dws.host.directory import HostDirectory
from dws.host.disks import listed_paths
from dws.runtime.files.owners import check_trees
from dws.runtime.files.store_directory import ASIDE_NAME, CATALOG_NAME, LOCK_NAME, SEGMENTS_NAME, STORE_NAME
from dws.supervisor.node_group import LOCK_FILE


class Sources:
    """The directories to read. `data` is that of a host, of a local cluster, or of one web server."""

    def __init__(self, data: Path, disks: Sequence[Path], warn: Callable[[str], None]) -> None:
        if (around := HostDirectory(data.resolve().parent)).has_roster():
            raise ConfigError(f"{data} is only a part of a host's data directory; salvage {around.path}")
        host = HostDirectory(data)
        inner = [it for it in sorted(data.iterdir()) if it.is_dir() and it.name != "lost+found"]
        nodes = [data, *inner, *disks, *_listed_disks(host, warn)]
        check_trees(nodes)
        aside = [it for node in nodes for it in sorted(node.glob(f"{ASIDE_NAME}/*"))]
        self.directories = list(dict.fromkeys(map(Path.resolve, [*nodes, *aside])))
        self.stores = [it for it in self.directories if _has(it, STORE_NAME, SEGMENTS_NAME, "pages/00")]
        # A balancer that has lost its catalog file may still have the archive.
        self.catalogs = [
            it for it in self.directories if _has(it, CATALOG_NAME) or it == host.balancer.resolve()
        ]
        for disk in disks:
            if not any(it.is_relative_to(disk.resolve()) for it in self.stores):
                raise ConfigError(f"--disk {disk} has no stored files; pass the directory with {STORE_NAME}")
        if not self.stores:
            raise ConfigError(f"{data} has no stored files; pass a data directory, such as /var/lib/dws")

    def refuse_overlap(self, folder: Path) -> None:
        for each in self.directories:
            if folder.resolve().is_relative_to(each) or each.is_relative_to(folder.resolve()):
                raise ConfigError(f"the output {folder} overlaps the source {each}; choose another folder")

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Keep dws from starting here, through the lock files that exist. Raise Refused if it is running."""
        locks = (each / name for each in self.directories for name in (LOCK_FILE, LOCK_NAME))
        with ExitStack() as held:
            for lock in filter(Path.is_file, locks):
                try:
                    fcntl.flock(held.enter_context(lock.open("rb")), fcntl.LOCK_SH | fcntl.LOCK_NB)
                except BlockingIOError:
                    raise Refused(f"dws is running in {lock.parent}; stop it, or use `dws get -r`") from None
            yield


def _has(directory: Path, *names: str) -> bool:
    return any((directory / name).exists() for name in names)


def _listed_disks(host: HostDirectory, warn: Callable[[str], None]) -> Iterator[Path]:
    try:
        disks = listed_paths(host)
    except Refused:
        warn(f"cannot read {host.disks_file}; if the host has further disks, pass each with --disk")
        return
    for path, is_there in disks.items():
        # On another machine, the same path may belong to another host.
        if is_there or path.is_relative_to(host.path):
            yield path
        else:
            warn(f"the host's disk is not at {path}; it is read only if --disk gives its location")
