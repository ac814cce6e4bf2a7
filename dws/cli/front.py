"""How a gateway shows pages to browsers, as people write it down.

What lives here: the parsing of the gateway's mode, its public URLs, its sites by host
name, its proxies, its workers and how old its pages may be. What must not: where such text comes from
(settings.py), and what a gateway does with it (dws/http).
"""

import os
import re
from ipaddress import ip_network
from typing import Final
from urllib.parse import urlsplit

from dws.addresses import host_name, origin_of
from dws.cli.times import seconds_of
from dws.config import MODES, PROXY, REDIRECT
from dws.limits import GIB
from dws.names import site_name_fault

#: Labels with dots between them, or an IPv6 address.
_HOST: Final = re.compile(r"(?!-)[a-z0-9_-]+(?<!-)(\.(?!-)[a-z0-9_-]+(?<!-))*|[0-9a-f.]*:[0-9a-f:.]+")
_STALE_MAX_S: Final = 86_400
#: Where one of several HOST=PREFIX ends: a prefix may hold commas.
_NEXT: Final = re.compile(r",(?=[^,=/]*=)")
_WORKERS_MAX: Final = 32
#: Each worker holds pages of its own, and has to hear of each change.
_AUTO_WORKERS_MAX: Final = 8


def parse_workers(text: str) -> int:
    word = text.strip().lower()
    if word == "auto":
        memory_bytes = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
        return workers_for(len(os.sched_getaffinity(0)), memory_bytes)
    if not (word.isdecimal() and 1 <= int(word) <= _WORKERS_MAX):
        raise ValueError(f"{text!r} is neither auto nor a number from 1 to {_WORKERS_MAX}")
    return int(word)


def workers_for(cores: int, memory_bytes: int) -> int:
    """One a core, but no more than one a GiB: a small machine needs its memory for the page cache."""
    return max(1, min(cores, round(memory_bytes / GIB), _AUTO_WORKERS_MAX))


def parse_mode(text: str) -> str:
    mode = text.strip().lower()
    if mode not in MODES:
        raise ValueError(f"{text!r} is neither {REDIRECT} nor {PROXY}")
    return mode


def parse_stale(text: str) -> float:
    """How old a page may be, in seconds; 0: not at all."""
    seconds = seconds_of(text)
    if seconds > _STALE_MAX_S:
        raise ValueError(f"{text!r} is not a time of up to a day")
    return seconds


def parse_yes(text: str) -> bool:
    answer = {"true": True, "yes": True, "1": True, "false": False, "no": False, "0": False}.get(text.lower())
    if answer is None:
        raise ValueError(f"{text!r} is neither true nor false")
    return answer


def parse_proxies(text: str) -> tuple[str, ...]:
    """Addresses and networks, told apart by commas or spaces. Each as a network: `192.0.2.1/32`."""
    return tuple(map(_network, text.replace(",", " ").split()))


def _network(text: str) -> str:
    try:
        return str(ip_network(text.strip("[]"), strict=False))
    except ValueError:
        raise ValueError(f"{text!r} is no address or network, such as 127.0.0.1 or 10.0.0.0/8") from None


def parse_public_urls(text: str) -> tuple[str, ...]:
    """Several are told apart by commas. Each as an origin: `https://www.example.org`."""
    return tuple(dict.fromkeys(parse_origin(url) for url in text.split(",") if url.strip()))


def parse_hosts(text: str) -> tuple[str, ...]:
    """Parse a comma-separated list of host names. Ports are dropped."""
    return tuple(_host(name) for name in text.split(",") if name.strip())


def parse_origin(url: str) -> str:
    url = url.strip()
    try:
        parts = urlsplit(url)
        port = parts.port
    except ValueError as error:
        raise ValueError(f"{url!r}: {error}") from None
    if parts.scheme not in ("http", "https") or not parts.hostname:
        raise ValueError(f"{url!r} is no URL of the form https://www.example.org")
    if parts.path.strip("/") or parts.query or parts.fragment or parts.username is not None:
        raise ValueError(f"{url!r}: wanted the URL of the front page, with nothing behind the host")
    host = _host(parts.hostname)
    netloc = f"[{host}]" if ":" in host else host
    return origin_of(parts.scheme, netloc if port is None else f"{netloc}:{port}")


def parse_sites(text: str) -> dict[str, str]:
    """HOST=PREFIX, several told apart by commas: host, without port → prefix, without a slash at its end."""
    sites: dict[str, str] = {}
    for site in filter(str.strip, _NEXT.split(text)):
        netloc, equals, prefix = site.partition("=")
        if not equals:
            raise ValueError(f"{site!r} is not of the form www.example.org=/www")
        host, below = _host(netloc), _prefix(prefix)
        if sites.setdefault(host, below) != below:
            raise ValueError(f"{host} has two sites, {sites[host] or '/'} and {below or '/'}")
    return sites


def _host(text: str) -> str:
    """Also of HOST:PORT, and of a URL that was copied from a browser."""
    netloc = re.sub(r"^https?://([^/]*)/?$", r"\1", text.strip(), flags=re.IGNORECASE)
    name = host_name(netloc)
    try:
        # As browsers send it.
        name = name if name.isascii() else name.encode("idna").decode()
    except UnicodeError:
        name = ""
    if len(name) > 253 or not _HOST.fullmatch(name):
        raise ValueError(f"{text.strip()!r} is no host name, such as www.example.org")
    return name


def _prefix(text: str) -> str:
    segments = text.strip().removeprefix("./").strip("/")
    prefix = f"/{segments}" if segments else ""
    if fault := site_name_fault(f"{prefix}/index.html"):
        raise ValueError(f"no page lies below {text.strip()!r}: its name {fault}")
    return prefix
