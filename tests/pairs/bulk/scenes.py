"""Each kind of bulk change in a bucket of its own, with its expected result and its invariants."""

from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path

import dws
from loadgen.bench.site_files import write_files
from tests.pairs.model import PASSWORD
from tests.support.launcher.cluster import Cluster
from tests.web.console.api_client import fetch

#: Contents by path.
Files = dict[str, bytes]
#: The content of a protected file ends with one of these words. A rule blocks a file only on its domain.
SECRET, BLOCKED = b"secret", b"blocked"
RELEASES = "/_dws-releases/"


def edition(with_password: str, blocked: str, numbers: range = range(3)) -> Files:
    """Return a site with the folders a to d, two of which are protected."""
    files = {
        "_headers": f"/{with_password}/*\n  Basic-Auth: {PASSWORD}\n".encode(),
        "_redirects": f"/{blocked}/* /404.html 404!\n".encode(),
    }
    for folder in "abcd":
        for path in (f"{folder}/{number}.txt" for number in numbers):
            files[path] = f"{path} ".encode() + {with_password: SECRET, blocked: BLOCKED}.get(
                folder, b"public"
            )
    return files


#: From one to the other, each folder gains or loses its protection, and a file.
FIRST, SECOND = edition("a", "b"), edition("c", "d", range(1, 4))


def below(folder: str, files: Files) -> Files:
    return {f"{folder}/{path}": body for path, body in files.items()}


class Scene:
    """A public bucket with a key, and a site with FIRST and a domain. `prepare` returns the command.

    Attributes:
        before: The bucket's files before the change.
        after: The files that the change must leave. `prepare` sets those of the site with `expect`.
    """

    def __init__(self, cluster: Cluster, prepare: Callable[["Scene"], tuple]) -> None:
        self.cluster, self.admin = cluster, cluster.admin
        self.bucket = cluster.bucket(public=True, is_site=True)
        self.folder, self.site = f"/{self.bucket}/", f"/{self.bucket}/site"
        self.domain = f"{self.bucket}.test"
        self.admin.create_access_key(self.bucket, write=[self.folder])
        self.after = {"site-map.txt": b"a neighbour with a similar name"}
        self.store(self.after | below("site", FIRST))
        self.admin.add_domain(self.domain, to=self.site)
        self.command = prepare(self)
        self.before = self.files()

    def store(self, files: Files) -> None:
        pages = {self.folder + path: body for path, body in files.items()}
        self.admin.put(pages, extras={self.folder + path: {"origin": path} for path in files})

    def replace_site(self, files: Files) -> None:
        self.admin.remove([record.name for record in self.admin.list(f"{self.site}/")])
        if files:
            self.store(below("site", files))

    def expect(self, folder: str, files: Files) -> None:
        self.after |= below(folder, files)

    def directory_with(self, files: Files) -> Path:
        write_files(directory := self.cluster.directory / f"files of {self.bucket}", files)
        return directory

    def deploy(self) -> None:
        """Hide the site's files behind a release. One of them has no other protection."""
        dws.Site(self.admin, self.site).deploy(self.directory_with(FIRST))
        self.store({"site/hidden.txt": SECRET})

    def prepare_move(self) -> str:
        """Return the target of a move. A domain would prevent it, and without one, no rule can block."""
        self.replace_site(files := edition("a", "none"))
        self.admin.remove_domain(self.domain)
        self.expect("moved", files)
        return f"{self.folder}moved"

    def back_up(self) -> Path:
        self.cluster.command("backup", target := self.cluster.directory / "backups")
        return target

    def files(self) -> Files:
        names = [record.name for record in self.admin.list(self.folder) if RELEASES not in record.name]
        return {name.removeprefix(self.folder): body for name, body in self.admin.get_many(names).items()}

    def check(self) -> None:
        """Assert what must hold wherever the change stops."""
        files = self.files()
        for path in sorted({*files, *self.before, *self.after}):
            accepted = self.before.get(path), self.after.get(path)
            assert files.get(path) in accepted, f"{path} is {files.get(path)}, not one of {accepted}"
            if (body := files.get(path, b"")).endswith(SECRET):
                assert self.visit(path) != body, f"anyone can read {path}"
            if body.endswith((SECRET, BLOCKED)):
                assert self.visit_domain(path) != body, f"the domain serves {path}"
        lost = set(self.before.values()).intersection(self.after.values()) - set(files.values())
        assert not lost, f"these contents have no name: {lost}"

    def visit(self, path: str) -> bytes:
        return fetch(self.cluster.gateway + self.folder + path).body

    def visit_domain(self, path: str) -> bytes:
        return fetch(
            f"{self.cluster.gateway}/{path.removeprefix('site/')}", headers={"Host": self.domain}
        ).body

    def result(self) -> dict[str, object]:
        """Assert that the change is complete, and return all that must not depend on interruptions."""
        files, records = self.files(), list(self.admin.list(self.folder))
        assert files == self.after, f"the result differs in {sorted(files.items() ^ self.after.items())}"
        assert not self.admin.bulk_changes(), "the finished change is still reported"
        plain = (it for it in records if RELEASES not in it.name)
        buckets = (it.settings for it in self.admin.buckets() if it.name == self.bucket)
        return {
            "metadata": [(it.content_type, it.extra, it.expires, it.copies) for it in plain],
            "pages": len(records),
            "served": [path for path in sorted(files) if self.visit(path) == files[path]],
            "releases": [it.state for it in dws.Site(self.admin, self.site).releases()],
            "domains": sum(it.prefix.startswith(self.folder) for it in self.admin.domains()),
            "keys": [
                bool(it.key.revoked_at) for it in self.admin.access_keys() if it.key.name == self.bucket
            ],
            "bucket": [(it.public, bool(it.removed_at)) for it in buckets],
        }


def restore(scene: Scene) -> tuple:
    scene.deploy()
    scene.after, backup = scene.files(), scene.back_up()
    scene.replace_site({})
    return "dws", "restore", backup, scene.site


def restore_over_changes(scene: Scene) -> tuple:
    scene.after, backup = scene.files(), scene.back_up()
    scene.replace_site(edition("c", "d"))
    return "dws", "restore", backup, scene.site, "--overwrite"


def undo(scene: Scene) -> tuple:
    scene.after, then = scene.files(), datetime.now(UTC)
    scene.replace_site(SECOND)
    return "dws", "undo", f"{scene.site}/", "--to", then.isoformat()


def move(scene: Scene) -> tuple:
    return "dws", "mv", scene.site, scene.prepare_move()


def mirror(scene: Scene) -> tuple:
    scene.expect("site", SECOND)
    return "dws", "put", scene.directory_with(SECOND), "--to", scene.site, "--delete", "--allow-public"


def remove_folder(scene: Scene) -> tuple:
    return "dws", "rm", "-r", scene.site


def remove_bucket(scene: Scene) -> tuple:
    scene.deploy()
    scene.after = {}
    return "dws", "bucket", "rm", "-r", scene.bucket


def remove_site(scene: Scene) -> tuple:
    scene.deploy()
    return "remove-site", scene.site


def fsspec_move(scene: Scene) -> tuple:
    return "fsspec", "mv", scene.site, scene.prepare_move()


def fsspec_remove(scene: Scene) -> tuple:
    return "fsspec", "rm", scene.site


CHANGES = (
    restore, restore_over_changes, undo, move, mirror, remove_folder, remove_bucket, remove_site, fsspec_move,
    fsspec_remove,
)  # fmt: skip
