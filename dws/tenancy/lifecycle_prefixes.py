"""The check for lifecycle prefixes that would not match the pages that their author means."""

from dws.errors import BadRequest
from dws.protocol.names import setting_error


def prefix_problem(prefix: str) -> str | None:
    """Return why a lifecycle prefix is invalid, as a predicate such as "is a URL", or None if it is valid."""
    if "://" in prefix:
        return "is a URL"
    if prefix.startswith("/"):
        return "is not relative to the bucket"
    if "*" in prefix:
        return "has a *, which is not a wildcard here"
    # The last segment may be the start of a longer one, as `logs/.` is of `logs/.cache`.
    return setting_error(f"/b/{prefix}x")


def check_prefix(prefix: str) -> None:
    """Raise BadRequest if a new lifecycle rule may not have this prefix."""
    if problem := prefix_problem(prefix):
        raise BadRequest(
            f"the lifecycle prefix {prefix[:80]!r} {problem}; write only the start of the names within the"
            " bucket, such as logs/"
        )
