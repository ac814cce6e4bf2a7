"""What a client's calls return, and tell on their way."""

from collections.abc import Callable

from msgspec import Struct


class Progress(Struct):
    """How far a long call has got. `bytes` is None where the total is not known; `copies` is 0 until
    the balancer has told how many it will be."""

    pages_done: int
    pages: int
    bytes_done: int
    bytes: int | None
    copies_stored: int
    copies: int
    text: str


class PutResult(Struct):
    version: int
    pages: int
    bytes: int
    skipped: list[str]
    copies: int
    new: list[str] | None = None
    """Pages that were absent when their batch began; None: the balancer did not say."""


class UploadResult(Struct):
    pages: int
    bytes: int
    skipped: int
    batches: int
    copies: int


class RemoveResult(Struct):
    removed: int


OnProgress = Callable[[Progress], None] | None
