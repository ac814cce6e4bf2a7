"""Counts with their nouns, for messages."""


def counted(count: int, thing: str) -> str:
    """Format a count with a noun: `1 page`, `2 pages`, `2 copies`. A final "y" always becomes "ies"."""
    many = f"{thing[:-1]}ies" if thing.endswith("y") else f"{thing}s"
    return f"{count:,} {thing if count == 1 else many}"
