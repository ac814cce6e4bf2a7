"""Lists and downloads the files of a release."""

from pathlib import Path
from typing import Final

from msgspec import Struct

from dws.deploy.blobs import ReleaseBlobs
from dws.errors import ConfigError
from dws.primitives.grouping import grouped
from dws.protocol.limits import CHUNK_BYTES
from dws.protocol.names import check_path
from dws.protocol.namespace import FILES
from dws.protocol.releases import Release, blob_name
from dws.sdk.calls import ClientCalls
from dws.sdk.paging import pages_of

#: The number of small files that are fetched with one request.
_FILES_AT_ONCE: Final = 64


class ReleaseFile(Struct, frozen=True):
    """A file of a release.

    Attributes:
        path: Its path within the site, such as `/index.html`.
        digest: The BLAKE3 hash of its content.
        page: The name of the page that stores its content, for `Client.get` and `Client.open`.
    """

    path: str
    size: int
    digest: bytes
    page: str


async def list_files(client: ClientCalls, site: str, release: Release) -> list[ReleaseFile]:
    """Return the files of a release, sorted by path."""
    if not release.manifest:
        pages = pages_of(client, f"{site}/", FILES).records()
        return [ReleaseFile(it.name.removeprefix(site), it.size, it.digest, it.name) async for it in pages]
    files = sorted((await ReleaseBlobs(client, site).files(release.manifest)).items())
    return [ReleaseFile(path, it.size, it.digest, blob_name(site, it.digest)) for path, it in files]


async def download_files(client: ClientCalls, files: list[ReleaseFile], directory: Path) -> None:
    """Write files below a directory that is empty or does not exist yet. This blocks on the disk."""
    if directory.exists() and (not directory.is_dir() or any(directory.iterdir())):
        raise ConfigError(f"cannot download a release to {directory}: it is not an empty directory")
    for file in files:
        # Any client that may write can store a file list, so a path could lead out of the directory.
        check_path("/-", file.path)  # Any site will do, but the root has stricter rules.
    for folder in {(directory / file.path[1:]).parent for file in files}:
        folder.mkdir(parents=True, exist_ok=True)
    small = [file for file in files if file.size <= CHUNK_BYTES]
    for some in grouped(small, _FILES_AT_ONCE):
        pages = await client.get_many([file.page for file in some])
        for file in some:
            (directory / file.path[1:]).write_bytes(pages[file.page])
    for file in files:
        if file.size > CHUNK_BYTES:
            await client.download(file.page, directory / file.path[1:])
