"""Any number of small files, whose names and contents follow from their numbers."""

import time
from collections.abc import Callable
from hashlib import md5, sha256
from typing import Final

import dws
from dws.primitives.grouping import grouped
from patterns.zeromq import interrupts

Naming = Callable[[int], str]

BUCKET: Final = "media"
ORDERED_FOLDER: Final = f"/{BUCKET}/cache/attachments/files/"
TIMEOUT_S: Final = 120.0
_BATCH_FILES: Final = 1_000


def ordered_name(number: int) -> str:
    """Return a name like those of Mastodon's attachments. Names sort by their numbers."""
    return f"{ORDERED_FOLDER}{number // 1000:06}/{number % 1000:03}/original/{_digest(number)[:16]}.jpg"


def random_name(number: int) -> str:
    """Return a name like those of restic's packs."""
    digest = _digest(number)
    return f"/{BUCKET}/data/{digest[:2]}/{digest}"


def content(number: int) -> bytes:
    return b"%200d" % number


def store(client: dws.Client, naming: Naming, numbers: range) -> float:
    """Store these files in batches, with ETags as S3 would. Return the seconds that the requests took."""
    elapsed_s = 0.0
    for batch in grouped(numbers, _BATCH_FILES):
        interrupts.check()
        files = {naming(number): content(number) for number in batch}
        extras = {name: {"etag": md5(it, usedforsecurity=False).hexdigest()} for name, it in files.items()}
        began = time.monotonic()
        client.put(files, extras=extras, timeout_s=TIMEOUT_S)
        elapsed_s += time.monotonic() - began
    return elapsed_s


def _digest(number: int) -> str:
    return sha256(b"%d" % number).hexdigest()
