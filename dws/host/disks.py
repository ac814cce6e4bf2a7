"""A host's disks, each of which has one web server.

The host lists its disks in disks.json, and labels each with a disk.json. A listed disk keeps its name and its
ports, and its web server runs only on the labelled store. The host gives a disk up only when the cluster has
forgotten its web server, so neither an unmounted disk nor a dropped --disk option loses pages.
"""

import logging
import os
import shlex
from collections.abc import Iterator, Sequence
from contextlib import nullcontext
from itertools import combinations
from pathlib import Path
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from dws.errors import ConfigError, DwsError, Refused
from dws.host.directory import HostDirectory, load_document, save_document
from dws.host.roster import DISKS_OFFSET
from dws.protocol.addresses import PORT_MAX
from dws.protocol.capacity import is_emptied
from dws.protocol.messages import ServerStatus
from dws.runtime.files.checked_files import SourceFile, exists
from dws.runtime.files.store_directory import (
    ASIDE_NAME,
    SEGMENTS_NAME,
    STORE_NAME,
    if_space,
    make_directory,
    refuse_unmounted,
    wrong_format,
)
from dws.stores.repairs import REPAIRS_NAME

_log = logging.getLogger("dws.host")

#: The format of a host's directory, and the first version that reads it. The list of disks records both.
FORMAT: Final = 2
FORMAT_SINCE: Final = "0.7.0"

_LABEL_NAME: Final = "disk.json"
#: A disk still counts as empty if the names of all its files start with one of these prefixes.
_HARMLESS: Final = ("lost+found", f"{_LABEL_NAME}.", REPAIRS_NAME)


class Disk(Struct, frozen=True):
    """A data directory, with the name and the ports of its web server."""

    name: str
    path: Path
    port: int
    jobs_port: int


class DiskState(Struct, frozen=True):
    """A disk's web server must run unless there is a `problem`. A `notice` is advice for the operator."""

    disk: Disk
    problem: str = ""
    notice: str = ""


class _Label(Struct, frozen=True):
    id: str
    name: str


class _Entry(Struct):
    """A listed disk.

    Attributes:
        path: Relative if the disk is inside the host's directory, so that the directory can be moved.
        is_main: True for the disk that needs no --disk option.
        has_store: True once a web server has created its store there.
        is_adopted: True while the store is one from `dws serve`, which has no label yet.
        is_mounted: True if that store was on another file system than the host's directory.
    """

    label: _Label
    path: str
    port: int
    jobs_port: int
    is_main: bool = False
    has_store: bool = False
    is_adopted: bool = False
    is_mounted: bool = False


class _DiskList(Struct):
    disks: list[_Entry]
    base_port: int = 0  # the host's, once it has run
    format: int = 1
    format_since: str = ""


#: The label of a false disk that 0.7.0 adds to the list, so that earlier agents refuse to start.
_OLD_AGENT_GUARD: Final = _Label("old-agent-guard", "")


def _load_list(directory: HostDirectory) -> _DiskList | None:
    """Return the host's real disks. Raise Refused if the directory has the format of a newer version."""
    if (listed := load_document(directory.disks_file, _DiskList)) is None:
        return None
    if listed.format > FORMAT:
        since = listed.format_since.encode()
        raise wrong_format(directory.path, "host directory", str(listed.format), str(FORMAT), since)
    return replace(listed, disks=[it for it in listed.disks if it.label != _OLD_AGENT_GUARD])


def adopt_disks(directory: HostDirectory, disks: Sequence[Disk]) -> None:
    """List existing stores under their old names and ports. All but the first need a --disk option."""
    file = directory.disks_file
    if not file.exists():
        entries = [_new_entry(directory, each, each is disks[0]) for each in disks]
        save_document(file, _DiskList([replace(it, has_store=True, is_adopted=True) for it in entries]))


def listed_ports(directory: HostDirectory) -> dict[str, int]:
    """Return the ports of this host's web servers, by name."""
    listed = _load_list(directory)
    return {entry.label.name: entry.port for entry in listed.disks} if listed else {}


def listed_paths(directory: HostDirectory) -> dict[Path, bool]:
    """Map the path of each of this host's disks to whether the disk is mounted. This writes nothing."""
    entries = listed.disks if (listed := _load_list(directory)) else []
    # No host lists a path with `..`, which would only seem to be inside its directory.
    entries = [it for it in entries if ".." not in Path(it.path).parts]
    return {directory.path / it.path: _has_label(directory.path / it.path, it.label) for it in entries}


def default_ports(host_name: str, base_port: int) -> Iterator[tuple[str, int]]:
    """Yield the names and ports that a host gives to the web servers of new disks, in order."""
    for number, port in enumerate(range(base_port + DISKS_OFFSET, PORT_MAX, 2), 1):
        yield host_name if number == 1 else f"{host_name}-disk{number}", port


def _new_entry(directory: HostDirectory, disk: Disk, is_main: bool) -> _Entry:
    path = disk.path.relative_to(directory.path) if disk.path.is_relative_to(directory.path) else disk.path
    return _Entry(_Label(os.urandom(8).hex(), disk.name), str(path), disk.port, disk.jobs_port, is_main)


class Disks:
    """The disks of one host. `paths` are its --disk options. Raises ConfigError if they overlap."""

    def __init__(
        self, directory: HostDirectory, host_name: str, base_port: int, paths: Sequence[Path]
    ) -> None:
        self._directory = directory
        self._file = directory.disks_file
        listed = _load_list(directory)
        self._is_format_saved = False
        self._entries = listed.disks if listed else []
        self._base_port = base_port
        shift = base_port - listed.base_port if listed and listed.base_port else 0
        for entry in self._entries:
            entry.port, entry.jobs_port = entry.port + shift, entry.jobs_port + shift
        self._states: list[DiskState] = []
        given = sorted(Path(os.path.abspath(path)) for path in paths)
        refuse_overlap(given)
        if listed is None:
            self._add(directory.webserver, host_name, is_main=True)
        found = {path: self._find(path) for path in given}
        # A path that never got a store, such as a mistyped one, goes away with its option.
        self._entries = [it for it in self._entries if it in found.values() or self._is_used(it)]
        self._given = [found[path] or self._add(path, host_name) for path in given]
        other_nodes = directory.balancer, directory.gateway, directory.etcd
        refuse_overlap([*other_nodes, *map(self._path, self._entries)])
        self._save()

    @property
    def names(self) -> tuple[str, ...]:
        """The names of the host's web servers, including those that cannot run."""
        return tuple(entry.label.name for entry in self._entries)

    @property
    def needs_status(self) -> bool:
        """True if a disk waits for its web server to be drained or forgotten."""
        return any(state.problem or state.notice for state in self._states)

    def check(self, servers: Sequence[ServerStatus] | None = None) -> list[DiskState]:
        """Return the state of each disk, and log the changes. `servers` are the cluster's, if known."""
        if not self._is_format_saved:
            self._save()
        states = [state for entry in [*self._entries] if (state := self._check(entry, servers))]
        for state in states:
            if state not in self._states and (text := state.problem or state.notice):
                _log.log(logging.ERROR if state.problem else logging.WARNING, "%s: %s", state.disk.name, text)
        self._states = states
        return states

    def _check(self, entry: _Entry, servers: Sequence[ServerStatus] | None) -> DiskState | None:
        """Return the disk's state, or None if the host has just given the disk up."""
        name, path = entry.label.name, self._path(entry)
        disk = Disk(name, path, entry.port, entry.jobs_port)
        known = [server for server in servers or () if server.name == name]
        is_forgotten = servers is not None and not known
        is_given = entry.is_main or entry in self._given
        if not is_given and is_forgotten:
            self._entries.remove(entry)
            self._save()
            _log.info("%s is retired: this host no longer uses %s", name, path)
            return None
        try:
            self._prepare(entry, is_forgotten)
        except OSError as error:
            return DiskState(disk, f"cannot use {path}: {error.strerror}; check the disk and its owner")
        except DwsError as error:
            return DiskState(disk, str(error))
        if is_given:
            return DiskState(disk)
        drained = DiskState(disk, f"{path} is drained and stopped; finish with {_command('forget', name)}")
        if all(map(is_emptied, known)) if known else drained in self._states:
            return drained
        advice = f"give the option again, or retire the disk with {_command('drain', name)}"
        return DiskState(disk, notice=f"{path} has no --disk option, but still serves its files: {advice}")

    def _prepare(self, entry: _Entry, is_forgotten: bool) -> None:
        """Make sure that the disk's web server may start. Raises Refused or OSError otherwise."""
        path = self._path(entry)
        label, has_store = load_document(path / _LABEL_NAME, _Label), _has_store(path)
        if label != entry.label and not exists(path / _LABEL_NAME):
            label = None  # the operator has deleted another web server's label, and only its copy is left
        if entry.is_adopted and has_store:
            save_document(path / _LABEL_NAME, label := entry.label)
        if label == entry.label and has_store:
            if entry.is_adopted or not entry.has_store:
                entry.has_store, entry.is_adopted, entry.is_mounted = True, False, self._is_mounted(path)
                self._save()
            return
        if entry.has_store and not is_forgotten:
            found = "holds another store" if has_store else "has no store" if path.exists() else "is missing"
            raise Refused(
                f"{path} {found}: mount this web server's disk there, and it starts by itself. If that disk"
                f" is lost, mount an empty one and run {_command('forget', entry.label.name)}"
            )
        if label is None:
            self._label(entry)
        elif label != entry.label:
            raise Refused(
                f"{path} holds the store of another web server, {label.name}: mount the right disk, or delete"
                f" {path / _LABEL_NAME} to use that store here"
            )
        if entry.has_store:
            entry.has_store = False
            self._save()

    def _label(self, entry: _Entry) -> None:
        """Label a new disk. It may hold the store of a web server that `dws serve` has run."""
        path = self._path(entry)
        if not _has_store(path):
            refuse_unmounted(path)
            if entry.is_mounted and not self._is_mounted(path):
                raise Refused(f"no disk is mounted for {path}: mount one, or remove its --disk option")
            if not path.parent.exists():
                raise Refused(f"{path.parent} is missing: mount the disk, or create that directory")
            make_directory(path)
            refuse_other_files(path)
        save_document(path / _LABEL_NAME, entry.label)
        if not (entry.is_main or self._is_mounted(path)):
            _log.warning("%s is on the same file system as %s: it adds no space", path, self._directory.path)

    def _find(self, path: Path) -> _Entry | None:
        """Return the listed disk at this path. A disk that has moved here is recognized by its label."""
        for entry in self._entries:
            if self._path(entry).resolve() == path.resolve():
                return entry
        for entry in self._entries:
            if _has_label(path, entry.label) and not _has_label(self._path(entry), entry.label):
                entry.path = str(path)
                return entry
        return None

    def _add(self, path: Path, host_name: str, *, is_main: bool = False) -> _Entry:
        """List a new disk under the lowest number whose name and ports are free."""
        taken = {port for entry in self._entries for port in (entry.port, entry.jobs_port)}
        for name, port in default_ports(host_name, self._base_port):
            if name not in self.names and taken.isdisjoint((port, port + 1)):
                self._entries.append(_new_entry(self._directory, Disk(name, path, port, port + 1), is_main))
                return self._entries[-1]
        raise ConfigError(f"no ports up to {PORT_MAX} are left for {path}: use a lower --port")

    def _path(self, entry: _Entry) -> Path:
        return self._directory.path / entry.path

    def _is_used(self, entry: _Entry) -> bool:
        return entry.is_main or entry.has_store or _has_label(self._path(entry), entry.label)

    def _is_mounted(self, path: Path) -> bool:
        existing = next(each for each in (path, *path.parents) if each.exists())
        return existing.stat().st_dev != self._directory.path.stat().st_dev

    def _save(self) -> None:
        listed = _DiskList(self._entries, self._base_port, FORMAT, FORMAT_SINCE)
        saved = _load_list(self._directory)
        # A full disk must not keep a host from starting if only the format is new. `check` tries again.
        with if_space() if saved == _DiskList(self._entries, self._base_port) else nullcontext():
            if listed != saved:
                save_document(self._file, listed, keep_spare=True)
            self._is_format_saved = True


def label_file(disk: Path) -> SourceFile:
    return SourceFile(disk / _LABEL_NAME)


def _has_store(path: Path) -> bool:
    """Return True if the directory has a store, even a damaged one, which its web server would repair."""
    return any(exists(path / name) for name in (STORE_NAME, SEGMENTS_NAME, ASIDE_NAME))


def _has_label(path: Path, label: _Label) -> bool:
    try:
        return load_document(path / _LABEL_NAME, _Label) == label
    except (OSError, Refused):
        return False  # `check` reports the error, and the other disks must still start


def refuse_other_files(path: Path) -> None:
    """Raise Refused if the directory has files, but is not that of a web server."""
    other = next((each for each in path.glob("*") if not each.name.startswith(_HARMLESS)), None)
    if other and not _has_store(path) and not (path / _LABEL_NAME).exists():
        raise Refused(f"{path} holds other files, such as {other.name}: use --disk {path / 'dws'}")


def refuse_overlap(paths: Sequence[Path]) -> None:
    for outer, inner in combinations(sorted(paths, key=Path.resolve), 2):
        if inner.resolve() == outer.resolve():
            raise ConfigError(f"{outer} and {inner} are the same directory: give each --disk its own")
        if inner.resolve().is_relative_to(outer.resolve()):
            raise ConfigError(f"{inner} is inside {outer}: give each --disk a separate directory")


def _command(verb: str, name: str) -> str:
    return f"`dws node {verb} {shlex.quote(name)}`"
