"""Transition tables with a missing entry."""


def without(table: dict, pair: tuple[str, str]) -> dict:
    """Return a copy that lacks one entry. `monkeypatch.delitem` would reorder the table, and its diagram."""
    return {key: state for key, state in table.items() if key != pair}
