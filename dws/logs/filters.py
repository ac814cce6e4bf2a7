"""The filters of `dws logs` and of the console, as people type them."""

import re
from collections.abc import Iterable
from typing import Final

from dws.errors import BadName
from dws.logs.entries import FIRST_ERROR_STATUS
from dws.logs.query import Query
from dws.protocol.addresses import ascii_host, host_name
from dws.protocol.names import checked_site

_STATUS: Final = re.compile(r"([1-5])xx|([1-5][0-9]{2})(?:-([1-5][0-9]{2}))?")


def query_of(
    *, site: str | None = None, bucket: str | None = None, key: str | None = None,
    statuses: Iterable[str] = (), has_routine: bool = False,
) -> Query:  # fmt: skip
    """Return the query for some filters. Asking for a successful status includes such requests.

    Raises BadName, also for an empty filter, which usually comes from a variable that is not set.
    """
    bucket = bucket and bucket.strip().removeprefix("s3://").strip("/")
    for name, text in {"site": site, "bucket": bucket, "key": key}.items():
        if text is not None and not text.strip():
            raise BadName(f"the name of the {name} is empty")
    prefix, domain = _site_and_domain(site.strip()) if site else ("", "")
    ranges = tuple(_range(word) for text in statuses for word in text.replace(",", " ").split() or [text])
    return Query(
        site=prefix, domain=domain, bucket=bucket or "", key=(key or "").strip(), statuses=ranges,
        has_routine=has_routine or any(first < FIRST_ERROR_STATUS for first, _ in ranges),
    )  # fmt: skip


def _range(word: str) -> tuple[int, int]:
    found = _STATUS.fullmatch(word.lower())
    if found is None or (found[3] and found[3] < found[2]):
        raise BadName(f"{word[:40]!r} is not an HTTP status; write 403, 5xx or 400-409")
    if found[1]:
        return 100 * int(found[1]), 100 * int(found[1]) + 99
    return int(found[2]), int(found[3] or found[2])


def _site_and_domain(text: str) -> tuple[str, str]:
    """Return the prefix and the domain that a site's name may mean. One of them may be ""."""
    if "://" in text:
        return "", _domain(text.partition("://")[2].partition("/")[0])
    prefix = f"{checked_site('/' + text.removeprefix('/'))}/"
    return prefix, "" if "/" in text.removesuffix("/") or prefix == "/" else _domain(text.removesuffix("/"))


def _domain(text: str) -> str:
    try:
        return ascii_host(host_name(text))
    except UnicodeError as error:
        raise BadName(f"{text[:80]!r} is not a host name: {error}") from None
