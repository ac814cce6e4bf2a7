"""The result and progress types of client calls."""

from collections.abc import Callable

from msgspec import Struct


class Progress(Struct):
    """The progress of a transfer. The totals are `bytes` (None if unknown) and `copies` (0 if unknown)."""

    pages_done: int
    pages: int
    bytes_done: int
    bytes: int | None
    copies_stored: int
    copies: int
    text: str


class PutResult(Struct):
    """The result of `put`. `skipped` lists the pages whose content was unchanged and was not sent."""

    version: int
    pages: int
    bytes: int
    skipped: list[str]
    copies: int
    new: list[str] | None = None
    """The pages that did not exist before the put, or None if the balancer did not report them."""


class UploadResult(Struct):
    """The result of `upload`. `pages` and `bytes` include the `skipped` files, which were unchanged."""

    pages: int
    bytes: int
    skipped: int
    batches: int
    copies: int
    new: list[str] = []
    """The pages that did not exist before."""
    replaced: list[str] = []
    """The pages that existed and were stored again."""


class RemoveResult(Struct):
    removed: int


OnProgress = Callable[[Progress], None] | None
