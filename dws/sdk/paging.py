"""Starts the listings of a client's pages or versions. The iterator is in transport/pager.py."""

from collections.abc import Awaitable, Callable
from typing import Any

from dws.protocol.limits import LIST_MAX_ENTRIES
from dws.protocol.messages import List, Versions
from dws.protocol.names import ALL_KINDS, Kinds
from dws.sdk.calls import ClientCalls
from dws.sdk.inputs.arguments import check_listing, checked_kinds
from dws.sdk.transport.pager import OnSkip, Pager, VersionPager

__all__ = ["Ask", "OnSkip", "Pager", "VersionPager", "pages_of", "start_list", "versions_of"]

#: Sends a request to the balancer, and returns the reply, whose type depends on the request.
Ask = Callable[[List | Versions], Awaitable[Any]]


def start_list(ask: Ask, prefix: str, kinds: Kinds | None, on_skip: OnSkip) -> Pager:
    """Check the arguments of a client's `list`, and return a pager that sends its requests with `ask`."""
    check_listing(LIST_MAX_ENTRIES, prefix=prefix)
    return Pager(ask, List(prefix, "", LIST_MAX_ENTRIES), checked_kinds(prefix, kinds), on_skip)


def pages_of(
    client: ClientCalls, prefix: str, kinds: Kinds = ALL_KINDS, *, after: str = "", delimiter: str = ""
) -> Pager:
    return client.internal.pager(List(prefix, after, LIST_MAX_ENTRIES, delimiter), kinds)


def versions_of(client: ClientCalls, request: Versions, kinds: Kinds = ALL_KINDS) -> VersionPager:
    check_listing(request.limit, prefix=request.prefix, after=request.after, delimiter=request.delimiter)
    return VersionPager(client.internal.call, request, kinds)
