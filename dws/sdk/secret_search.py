"""The search of stored files for secrets, before a setting, a rollback, a move or an undo publishes them."""

from collections.abc import Iterable
from contextlib import suppress
from typing import Final, NamedTuple, Self

from dws.access.secret_files import HEAD_BYTES, Secret, hazards_by_kind, is_opaque, secret_in
from dws.errors import ErrorReason, IntegrityError, NotFound, Unavailable
from dws.hazards import ALLOW_SECRET, Hazard
from dws.protocol.limits import CHUNK_BYTES, GIB
from dws.protocol.messages import Record
from dws.protocol.releases import File, blob_name
from dws.sdk.calls import ClientCalls, upload_batches
from dws.sdk.inputs.content_types import content_type
from dws.sdk.inputs.name_order import unusual_first

FILES_MAX: Final = 100_000
#: The download for one search. The start of a large file costs a whole chunk.
_READ_MAX_BYTES: Final = 2 * GIB
#: A search that exceeds a limit cannot succeed, so it reads only this many files, of the rarest types.
_SAMPLE_FILES: Final = 100


class StoredFile(NamedTuple):
    """The page that has a file's content. A `version` of 0 stands for the current one."""

    page: str
    digest: bytes
    size: int
    content_type: str = ""
    version: int = 0

    @classmethod
    def of(cls, record: Record, version: int = 0) -> Self:
        return cls(record.name, record.digest, record.size, record.content_type, version)

    @classmethod
    def in_release(cls, site: str, file: File) -> Self:
        return cls(blob_name(site, file.digest), file.digest, file.size)


async def secret_hazards_among(
    client: ClientCalls, folder: str, files: Iterable[tuple[str, StoredFile]], *, unlisted: str = ""
) -> list[Hazard]:
    """Return the secrets among some files in a folder, and a hazard if any of them could not be searched.

    Args:
        files: Each file with the name that it has in a hazard.
        unlisted: The reason why `files` is not complete, if it is not.
    """
    offload = client.internal.runner.offload
    names, contents, excess = await offload(_candidates, files)
    kinds: list[tuple[str, Secret | None]] = []

    def classify(batch: list[StoredFile], heads: dict[str, bytes]) -> None:
        for file in (it for it in batch if it.page in heads):
            kinds.extend((it, secret_in(it, heads[file.page][:HEAD_BYTES])) for it in names[file.digest])

    failure = unlisted or excess
    try:
        for batch in upload_batches(contents, lambda file: file.size):
            await offload(classify, batch, await _starts(client, batch))
    except (IntegrityError, Unavailable) as error:
        failure = str(error)
    hazards = hazards_by_kind(kinds, "remove these files first")
    if failure:
        text = f"not all files of this folder were searched for secrets ({failure})"
        hazards.append(Hazard(ErrorReason.SECRET, text, [folder], "", ALLOW_SECRET))
    return hazards


def _candidates(
    files: Iterable[tuple[str, StoredFile]],
) -> tuple[dict[bytes, list[str]], list[StoredFile], str]:
    """Return the names of each content that may be a secret, the files to read, and any exceeded limit."""
    found: dict[str, StoredFile] = {}
    names: dict[bytes, list[str]] = {}
    size_bytes, excess = 0, ""
    for name, file in files:
        if is_opaque(name, file.content_type or content_type(name)):
            continue
        size_bytes += 0 if file.digest in names else min(file.size, CHUNK_BYTES)
        found[name] = file
        names.setdefault(file.digest, []).append(name)
        if len(found) > FILES_MAX or size_bytes > _READ_MAX_BYTES:
            excess = f"the limit is {FILES_MAX:,} files or {_READ_MAX_BYTES // GIB} GiB, apart from media"
            found = {it: found[it] for it in unusual_first(found)[:_SAMPLE_FILES]}
            break
    return names, list({it.digest: it for it in found.values()}.values()), excess


async def _starts(client: ClientCalls, batch: list[StoredFile]) -> dict[str, bytes]:
    """Return at least the first bytes of each page that still exists."""
    if len(batch) > 1 and not any(it.version for it in batch):
        with suppress(NotFound):
            return await client.get_many([it.page for it in batch])
    starts = {}
    for file in batch:
        with suppress(NotFound):
            starts[file.page] = await client.get(file.page, version=file.version, end=HEAD_BYTES)
    return starts
