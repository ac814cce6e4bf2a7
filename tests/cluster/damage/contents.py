"""Stores the drill's data, and remembers what the cluster has acknowledged."""

import itertools
import time
from random import Random
from typing import NamedTuple

import dws
from dws.tenancy.records import LockSettings
from tests.cluster.troubles.visitors import PASSWORD, SECRET, USER, Page
from tests.support.launcher.cluster import Cluster
from tests.web.s3.sender import Sender, named_sender, parts_xml

#: The buckets whose versions the drill knows completely.
BUCKETS = ("www", "kept", "vault")
#: The bucket for writes that may fail.
BUSY_BUCKET = "busy"
_LARGE_BYTES = 270_000
_DAY_S = 86_400


class Version(NamedTuple):
    name: str
    number: int


class Contents:
    """What a cluster must hold. All content is random, so a search of the disks finds its copies.

    Attributes:
        parts: The content of each version. Only a multipart upload has several parts.
        current: The current version of each file.
        public: The pages that anybody may read.
        behind_passwords: The pages that only USER may read.
        outcomes: What each file in BUSY_BUCKET may contain, with None for a missing file.
    """

    def __init__(self, cluster: Cluster, rng: Random) -> None:
        self._cluster, self._client, self._rng = cluster, cluster.admin, rng
        self._numbers = itertools.count()
        self.parts: dict[Version, list[bytes]] = {}
        self.current: dict[str, Version] = {}
        self.public: dict[Page, Version] = {}
        self.behind_passwords: dict[Page, Version] = {}
        self.outcomes: dict[str, list[bytes | None]] = {}
        self.private: list[Page] = []
        self.locked: list[Version] = []
        self.revoked: list[Sender] = []
        self.valid_key = named_sender(cluster, admin=True)

    def content(self, version: Version) -> bytes:
        return b"".join(self.parts[version])

    def fill(self) -> None:
        self._client.create_bucket("www", history_s=0)
        self._client.create_bucket(BUSY_BUCKET, history_s=0)
        self._client.create_bucket("kept", history_s=_DAY_S)
        self._client.create_bucket("vault", object_lock=LockSettings())
        self._cluster.command("domain", "add", "www.test", "--to", "/www", "--yes")
        self.public |= self._deploy("shop", b"")
        self.behind_passwords |= self._deploy("staff", SECRET)
        self._client.set_password("/staff/", USER, PASSWORD)
        for batch in range(6):
            self._put({self.new_name("kept"): self._small() for _ in range(25)})
            self._put({self.new_name("www"): self._small() for _ in range(4)})
            if batch % 3 == 0:
                self._upload_parts()
                for change in self._CHANGES:
                    change(self)

    def change(self, rng: Random) -> None:
        """Make a few changes, of which any can be the last one before a fault."""
        self.add_file()
        for change in rng.sample(self._CHANGES, 3):
            change(self)

    def add_file(self) -> None:
        self._put({self.new_name("www"): self._small()})

    def write_at_risk(self, client: dws.Client, name: str, removes: bool, timeout_s: float) -> None:
        """Put or remove a file in BUSY_BUCKET. If that fails, both the old and the new state are right."""
        size_bytes = self._rng.choice((100, 100, 5_000, 50_000, _LARGE_BYTES))
        content = None if removes else self._rng.randbytes(size_bytes)
        self.outcomes.setdefault(name, [None]).append(content)
        self.parts.pop(self.current.pop(name, None), None)
        if removes:
            client.remove([name], timeout_s=timeout_s)
        else:
            number = client.put({name: content}, timeout_s=timeout_s).version
            self._remember(Version(name, number), [content])
        self.outcomes[name] = [content]

    def _add_large_file(self) -> None:
        self._put({self.new_name("www"): self._rng.randbytes(_LARGE_BYTES)})

    def _replace_files(self) -> None:
        self._put({self._any_name(bucket): self._small() for bucket in ("www", "kept")})

    def _remove_files(self) -> None:
        self._put({(large := self.new_name("www")): self._rng.randbytes(_LARGE_BYTES)})
        names = sorted({large, self._any_name("www"), self._any_name("kept")})
        self._client.remove(names)
        for name in names:
            self._retire(name)

    def _compact_segments(self) -> None:
        """Erase a file, because the web servers then compact its segment, however small that is."""
        self._client.put({(name := self.new_name("kept")): self._small()})
        self._client.remove([name])
        self._client.erase(name)

    def _lock_file(self) -> None:
        self._put({(name := self.new_name("vault")): SECRET + self._small()})
        self._client.set_retention(name, "compliance", time.time() + _DAY_S)
        self.locked.append(self.current[name])
        self.private.append(Page("127.0.0.1", name))

    def _set_password(self) -> None:
        folder = f"/members-{next(self._numbers)}/"
        page = Page("www.test", f"{folder}list.bin")
        self._put({f"/www{page.path}": SECRET + self._small()})
        self._client.set_password(f"/www{folder}", USER, PASSWORD)
        self.behind_passwords[page] = self.public.pop(page)

    def _revoke_key(self) -> None:
        key = named_sender(self._cluster, admin=True)
        self._client.revoke_access_key(key.name)
        self.revoked.append(key)

    _CHANGES = (
        _add_large_file, _replace_files, _remove_files, _lock_file, _set_password, _revoke_key,
        _compact_segments,
    )  # fmt: skip

    def _upload_parts(self) -> None:
        name, send = self.new_name("www"), self.valid_key
        parts = [self._rng.randbytes(size_bytes) for size_bytes in (1 << 20, _LARGE_BYTES)]
        upload = send.start_upload(name)
        etags = [send(f"PUT {upload}&partNumber={number}", it).etag for number, it in enumerate(parts, 1)]
        assert send(f"POST {upload}", parts_xml(*etags)).status == 200
        self._remember(Version(name, self._client.find_version(name).version), parts)

    def _deploy(self, site: str, prefix: bytes) -> dict[Page, Version]:
        """Deploy two releases, and return the pages of the second one."""
        (source := self._cluster.directory / site).mkdir()
        for _ in range(2):
            files = {f"{number}.bin": prefix + self._small() for number in range(3)}
            for name, content in files.items():
                (source / name).write_bytes(content)
            self._cluster.command("deploy", source, "--to", f"/{site}", "--domain", f"{site}.test")
        stored = {
            self._client.get(it.name): Version(it.name, it.version)
            for it in self._client.list(f"/{site}/_dws-releases/")
        }
        for content in files.values():
            self._remember(stored[content], [content])
        return {Page(f"{site}.test", f"/{name}"): stored[content] for name, content in files.items()}

    def _put(self, files: dict[str, bytes]) -> None:
        number = self._client.put(files).version
        for name, content in files.items():
            self._remember(Version(name, number), [content])

    def _remember(self, version: Version, parts: list[bytes]) -> None:
        self._retire(version.name)
        self.current[version.name], self.parts[version] = version, parts
        if version.name.startswith("/www/"):
            self.public[Page("www.test", version.name.removeprefix("/www"))] = version

    def _retire(self, name: str) -> None:
        """End a file's current version. The page stays in `public`, where it must now be missing."""
        if (version := self.current.pop(name, None)) and name.startswith("/www/"):
            del self.parts[version]

    def _small(self) -> bytes:
        return self._rng.randbytes(self._rng.randrange(32, 400))

    def new_name(self, bucket: str) -> str:
        return f"/{bucket}/file-{next(self._numbers)}.bin"

    def _any_name(self, bucket: str) -> str:
        """Draw a small file, so that the few large ones remain."""
        small = [name for name, it in self.current.items() if len(self.parts[it][0]) < _LARGE_BYTES]
        return self._rng.choice([name for name in small if name.startswith(f"/{bucket}/file-")])
