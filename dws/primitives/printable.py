"""Makes names safe to show on one line."""


def printable(text: str) -> str:
    """Return `text` with its unprintable characters escaped."""
    return text if text.isprintable() else "".join(c if c.isprintable() else ascii(c)[1:-1] for c in text)
