"""A store in memory that can fail at any request, and backups to it without a cluster."""

import threading

from blake3 import blake3

from dws.backup.base.interface import Retention
from dws.backup.base.manifest import BackupEntry
from dws.backup.encrypted.keys import RecoveryKey
from dws.backup.encrypted.reader import reading
from dws.backup.encrypted.writer import writing
from dws.backup.stores.interface import Lifecycle, LockSettings, StoredObject, StoreError
from dws.errors import IntegrityError

KEY = RecoveryKey.generate()


class MemoryStore:
    """`changes_left` counts down the puts and deletions, after which all of them fail, as after a kill."""

    location = "memory:"

    def __init__(self, objects=()):
        self.objects = dict(objects)
        self.modified = dict.fromkeys(self.objects, 0.0)
        self.now = 1000.0
        self.changes_left = float("inf")
        self.uploaded_bytes = self.downloaded_bytes = self.requests = 0
        self.retention = None
        self.locked_until = {}
        self._lock = threading.Lock()

    def restart(self):
        self.changes_left = float("inf")
        self.now += 1000  # the dead writer's lock expires

    def names(self, *folders):
        return sorted(name for name in self.objects if name.startswith(folders))

    def list(self, folder=""):
        with self._lock:
            self.requests += 1
            return iter(
                [StoredObject(it, len(self.objects[it]), self.modified[it]) for it in self.names(folder)]
            )

    def get(self, name, offset=0, length=None):
        with self._lock:
            self.requests += 1
            if name not in self.objects:
                raise IntegrityError(f"{self.location}/{name} is missing")
            data = self.objects[name][offset:][:length]
            self.downloaded_bytes += len(data)
            return data

    def _change(self):
        self.requests += 1
        self.changes_left -= 1
        if self.changes_left < 0:
            raise StoreError("killed")

    def put(self, name, data):
        with self._lock:
            self._change()
            self.objects[name], self.modified[name] = data, self.now
            self.uploaded_bytes += len(data)

    def delete(self, names):
        with self._lock:
            for name in reversed(names):  # S3 promises no order within a request
                self._change()
                self.objects.pop(name, None)

    def lock_settings(self):
        return LockSettings(bool(self.retention), self.retention)

    def is_versioned(self):
        return False

    def lifecycle(self):
        return Lifecycle()

    def retain(self, name, mode, until):
        self.locked_until[name] = max(until, self.locked_until.get(name, 0))

    def close(self):
        pass


class Warnings(list):
    """A reporter that keeps only warnings."""

    warn = list.append

    def begin(self, *args, **options):
        pass

    advance = begin


def entry_of(name, data):
    return BackupEntry(name, "1.1", len(data), blake3(data).hexdigest(), "text/plain", 0.0, 0)


def stage(writer, pages):
    entries = [entry_of(*page) for page in sorted(pages.items())]
    for entry in entries:
        if not writer.has(entry.digest):
            writer.add(pages[entry.name])
    return writer.write_manifest("00", iter(entries))


def back_up(store, pages, *, keep=0, verify=False, key=KEY):
    """Write a backup, and return its closed writer."""
    with writing(store, key.write_key()) as writer:
        writer.prepare(Warnings(), verify=verify)
        writer.set_baseline(writer.finish(*stage(writer, pages)))
        writer.protect(Warnings())
        if keep:
            writer.keep(Retention(last=keep))
    return writer


def restored(store, backup="", *, prefixes=(), key=KEY):
    with reading(store, key, prefixes) as reader:
        reader.select(backup := reader.chosen(backup))
        return {entry.name: reader.read(entry.digest) for entry in reader.entries(backup)}


def backups_in(store):
    return [name.removeprefix("snapshots/") for name in store.names("snapshots/")]
