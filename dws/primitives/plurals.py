"""Counts with their nouns, for messages."""


def counted(count: int, thing: str) -> str:
    """Format a count with a noun: `1 page`, `2 pages`, `2 copies`, `2 keys`."""
    many = f"{thing[:-1]}ies" if thing.endswith("y") and thing[-2] not in "aeiou" else f"{thing}s"
    return f"{count:,} {thing if count == 1 else many}"
