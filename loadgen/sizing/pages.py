"""The pages of a sizing run, and a quick way to create a cluster that already stores them.

The pages look like a restic repository that was written through S3: long random names, an ETag, and one
version each. Uploading ten million takes a long time, so they are written to the nodes' stores directly.
"""

import hashlib
import time
from contextlib import ExitStack, closing
from itertools import combinations
from pathlib import Path
from typing import Final

import click
from blake3 import blake3
from msgspec.structs import replace

from dws.errors import DwsError
from dws.protocol.config import Config
from dws.protocol.extras import pack_extra
from dws.protocol.limits import BATCH_MAX_PAGES, RECORD_FORMAT
from dws.protocol.messages import Record
from dws.protocol.names import make_version
from dws.stores.catalog.catalog_file import FileView
from dws.stores.catalog.catalog_store import LmdbCatalogStore
from dws.stores.catalog.replay import replayed
from dws.stores.interface import Blob, Decision, StoreBatch
from dws.stores.pages.page_store import LmdbPageStore
from dws.supervisor.options import ClusterOptions
from dws.supervisor.supervisor import Supervisor
from patterns.zeromq import interrupts

PREFIX: Final = "/restic/"
WEBSERVERS: Final = 4
_PAGE_BYTES: Final = 200
_CONTENT_TYPE: Final = "application/octet-stream"
_PROGRESS_PAGES: Final = 1_000_000
_COMMIT_PAGES: Final = 20_000


def page(number: int) -> tuple[str, bytes]:
    """Return the name and the content of a page."""
    content = number.to_bytes(8) * (_PAGE_BYTES // 8)
    digest = hashlib.sha256(content).hexdigest()
    return f"{PREFIX}data/{digest[:2]}/{digest}", content


def metadata(content: bytes) -> dict[str, str]:
    return {"etag": hashlib.md5(content, usedforsecurity=False).hexdigest()}


def _blob(number: int, epoch: int, modified: float) -> Blob:
    name, content = page(number)
    version = make_version(epoch, number + 1)
    record = Record(
        name, version, version.to_bytes(16), len(content), blake3(content).digest(), b"", _CONTENT_TYPE,
        modified, RECORD_FORMAT, packed_extra=pack_extra(metadata(content)),
    )  # fmt: skip
    return Blob(record, content)


def create_cluster(data: Path, count: int) -> None:
    """Create the directories of a stopped cluster that stores the pages 0 to `count` - 1, twice each."""
    Supervisor(ClusterOptions(data=data, webservers=WEBSERVERS, port=0)).start().stop()
    with ExitStack() as stack:
        store = stack.enter_context(closing(LmdbCatalogStore(data / "balancer")))
        disks = {
            it.number: stack.enter_context(
                closing(LmdbPageStore(data / it.name, quota_bytes=Config().quota_bytes))
            )
            for it in store.head.servers
        }
        store.awaits_checkpoints = True
        catalog = replayed(view := FileView(store.file))
        pairs, epoch = list(combinations(disks, 2)), store.head.epoch
        for start in range(0, count, _COMMIT_PAGES):
            interrupts.check()
            end = min(count, start + _COMMIT_PAGES)
            blobs = [_blob(number, epoch, time.time()) for number in range(start, end)]
            # The store needs only the decision's number, because the checkpoint has its pages.
            store.commit([decision := Decision(store.decision + 1, bytes(16), 0, [], [], 0.0)], epoch)
            catalog.apply(replace(decision, puts=[blob.record for blob in blobs]), (), 0.0)
            for number, disk in disks.items():
                own = [blob for index, blob in enumerate(blobs) if number in pairs[index % len(pairs)]]
                _store(disk, own)
                catalog.add_server(number)
                catalog.inventories[number].hold_all([blob.record for blob in own], 0.0)
                catalog.inventories[number].change_number = disk.number
            store.write_checkpoint(catalog.checkpoint())
            view.renew()
            catalog.tables.written()
            if end % _PROGRESS_PAGES == 0 or end == count:
                click.echo(f"{end:,} of {count:,} pages stored", err=True)


def _store(disk: LmdbPageStore, blobs: list[Blob]) -> None:
    identity = disk.identity
    batches = [
        StoreBatch(blobs[at : at + BATCH_MAX_PAGES], identity.incarnation, identity.start_epoch)
        for at in range(0, len(blobs), BATCH_MAX_PAGES)
    ]
    for result in disk.commit(batches):
        if result.code:
            raise DwsError(f"cannot store the test pages: {result.text}")
