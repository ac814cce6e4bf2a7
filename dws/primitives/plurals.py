"""Counts with their nouns, and shortened lists, for messages."""

from collections.abc import Collection
from itertools import islice


def counted(count: int, thing: str) -> str:
    """Format a count with a noun: `1 page`, `2 pages`, `2 copies`, `2 keys`."""
    many = f"{thing[:-1]}ies" if thing.endswith("y") and thing[-2] not in "aeiou" else f"{thing}s"
    return f"{count:,} {thing if count == 1 else many}"


def names_text(names: Collection[str], limit: int = 10) -> str:
    """Return the first few names and the number of the others."""
    more = f" and {len(names) - limit:,} more" if len(names) > limit else ""
    return ", ".join(islice(names, limit)) + more
