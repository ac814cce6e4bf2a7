"""Conversion between `dws://` URLs and the balancer and page that they name."""

import inspect
import re
from typing import Final

from fsspec.core import get_fs_token_paths
from fsspec.utils import stringify_path

from dws.protocol.addresses import FILE, is_http_url, split_list
from dws.runtime.endpoints import endpoints_of
from dws.sdk.inputs.arguments import LocalPath

#: The first part of a URL names a balancer only if it has a port. Otherwise, it is a top-level folder.
_URL: Final = re.compile(r"dws://(?:(?P<balancer>[^/]+:\d+)(?=/|$))?(?P<path>.*)", re.DOTALL)
#: The number of stack frames from `check_url_in_list` up to `get_fs_token_paths`, including both.
_FRAMES_MAX: Final = 5


def page_name(path: LocalPath) -> str:
    """Return the page name in a path or URL."""
    text: str = stringify_path(path)
    url = _URL.fullmatch(text)
    return "/" + (url["path"] if url else text).strip("/")


def balancer_of(path: LocalPath) -> str | None:
    """Return the endpoints that a URL names, separated by commas, or None if it names no balancer."""
    url = _URL.fullmatch(stringify_path(path))
    if url is None or not url["balancer"]:
        return None
    return ",".join(f"tcp://{address}" for address in split_list(url["balancer"]))


def url_of(path: str, balancer: str | None) -> str:
    """Return the URL of a path in the cluster of `balancer`. A URL that names a balancer keeps it."""
    if balancer and is_http_url(balancer):
        balancer = None  # a URL cannot name a gateway, or it could choose where DWS_TOKEN is sent
    endpoints = split_list(balancer_of(path) or balancer or "")
    if any(each.startswith(FILE) for each in endpoints):
        endpoints = endpoints_of(",".join(endpoints))
    return "dws://" + ",".join(each.removeprefix("tcp://") for each in endpoints) + page_name(path)


def check_url_in_list(path: LocalPath) -> None:
    """Raise ValueError if fsspec is about to use a URL from a list with another cluster's file system.

    fsspec creates one file system for the first URL of a list, and drops the hosts of the other URLs by
    calling a class method. It has no hook for a check, so the file system is taken from the call stack.
    """
    frame = inspect.currentframe()
    for _ in range(_FRAMES_MAX):
        if frame is None:
            return
        if frame.f_code is get_fs_token_paths.__code__ and "fs" in frame.f_locals:
            frame.f_locals["fs"]._strip_protocol(path)  # noqa: SLF001
        frame = frame.f_back
