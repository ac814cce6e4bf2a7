"""Reads exactly the versions that records describe, so content is never paired with other metadata.

Each function raises NotFound if a version is gone.
"""

import time
from collections.abc import Iterable, Iterator
from io import BytesIO
from itertools import groupby
from operator import attrgetter
from typing import BinaryIO

from dws.backup.base.buffers import own_buffers
from dws.client.download import Page, ReadPages
from dws.client.results import OnProgress
from dws.protocol.messages import Record
from dws.sdk.batching import grouped_by_size
from dws.sdk.client import Client
from dws.sdk.transfers import ChunkReader
from dws.sdk.transport.thread_runner import complete


def download(client: Client, record: Record, on_progress: OnProgress, target: BinaryIO) -> Page:
    reader = ChunkReader(
        client.internal.runner, client.timeout_s, record.name, None, on_progress, record=record
    )
    return complete(reader.write_to(target))


def read(client: Client, record: Record) -> bytes:
    download(client, record, None, content := BytesIO())
    return content.getvalue()


def read_group(client: Client, group: list[Record]) -> Iterable[bytes]:
    """Return the contents of one of the `small_groups`, in any order."""
    deadline = time.monotonic() + client.timeout_s
    reading = ReadPages(client.internal.runner.directory, deadline, [it.name for it in group], group)
    contents: dict[str, bytes] = complete(client.internal.runner.result(reading))[0]
    return contents.values()


def small_groups(records: Iterable[Record]) -> Iterator[list[Record]]:
    """Yield groups of several small versions that have distinct names and fit in the memory budget."""
    limit_bytes = own_buffers().group_bytes
    for layer in _with_distinct_names(records):
        yield from (group for group in grouped_by_size(layer, limit_bytes) if len(group) > 1)


def _with_distinct_names(records: Iterable[Record]) -> Iterable[list[Record]]:
    """Return a list with the first version of each page, a list with the second ones, and so on."""
    name_of = attrgetter("name")
    layers: dict[int, list[Record]] = {}
    for _, versions in groupby(sorted(records, key=name_of), name_of):
        for number, record in enumerate(versions):
            layers.setdefault(number, []).append(record)
    return layers.values()
