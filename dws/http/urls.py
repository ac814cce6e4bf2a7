"""Paths of URLs and the pages that they name.

What lives here: what browsers do to a path before they send it, done once more for
clients that do not; which page a path names; and a path as it stands in a URL. What must
not: whether there is such a page (site.py).
"""

from functools import lru_cache
from typing import Final, NamedTuple

from dws.http.heads import url_path
from dws.limits import NAME_MAX_BYTES
from dws.names import RESERVED_PREFIX, parse_version, site_name_error
from dws.releases import state_name

INDEX: Final = "index.html"
INDEXES: Final = (INDEX, "index.htm")
HEADERS: Final = "_headers"
#: What the name of the page ends in that says which release a site shows.
STATE: Final = state_name("")
_NOT_FOUND: Final = "404.html"
#: Directories above a missing page that are looked through for a 404.html.
_NOT_FOUND_DEPTH: Final = 32
#: Encoding → what the name of a page that is compressed so ends in.
SUFFIXES: Final = {"br": ".br", "zstd": ".zst", "gzip": ".gz"}
HEALTH: Final = "/health"
VERSIONS: Final = "/_dws/version/"
WHY: Final = "/_dws/why/"
#: Whether a process is up is told to everybody.
HEALTH_PATHS: Final = frozenset({HEALTH, "/_dws/livez", "/_dws/readyz"})
EXACT_MAX_CHARS: Final = NAME_MAX_BYTES + 100
#: Paths looked at that are remembered: at most 16 MiB of the longest.
_REMEMBERED: Final = 8192


class Plain(NamedTuple):
    """A path that names a page of the site as it stands. name: with the index of a directory."""

    name: str
    quoted: str


class Exact(NamedTuple):
    """What is below /_dws/version/: one version of a page, for ever."""

    cluster: str
    version: int
    name: str


def resolved(path: str) -> str:
    """Without `.` and `..` segments (RFC 3986, 5.2.4), and with single slashes, as most servers read it."""
    segments: list[str] = []
    parts = path.split("/")
    for part in parts:
        if part == "..":
            del segments[-1:]
        elif part not in ("", "."):
            segments.append(part)
    is_directory = bool(segments) and parts[-1] in ("", ".", "..")
    return "/" + "/".join(segments) + ("/" if is_directory else "")


@lru_cache(maxsize=_REMEMBERED)
def exact(path: str) -> Exact | None:
    """`/_dws/version/CLUSTER/EPOCH.COUNTER/name`; None if it is none. Not to be asked for a longer one than
    EXACT_MAX_CHARS."""
    cluster, _, rest = path.removeprefix(VERSIONS).partition("/")
    text, _, name = rest.partition("/")
    name = f"/{name}"
    try:
        return None if fault_of(name) else Exact(cluster, parse_version(text[:32]), name)
    except ValueError:
        return None


def read_by(path: str) -> tuple[str, ...]:
    """What a reserved path tells of: itself, and the page that it names."""
    if path.startswith(WHY):
        return path, path[len(WHY) - 1 :]
    if path.startswith(VERSIONS):
        # Also where it is none: what is behind the version.
        return path, "/" + "/".join(path.removeprefix(VERSIONS).split("/")[2:])
    return (path,)


def candidates(name: str) -> list[str]:
    """The pages that may answer for a name or a directory, the best first."""
    names = [name + index for index in INDEXES] if name.endswith("/") else [name, f"{name}.html"]
    return [each for each in names if not fault_of(each) and not is_rules_file(each)]


def not_found_pages(root: str, path: str) -> list[str]:
    """Names of the 404.html that a site may have for this path, the nearest first; its own is the last."""
    names: list[str] = []
    directory = path.rpartition("/")[0]
    while directory and len(names) < _NOT_FOUND_DEPTH:
        if not fault_of(name := f"{root}{directory}/{_NOT_FOUND}"):
            names.append(name)
        directory = directory.rpartition("/")[0]
    return [*names, f"{root}/{_NOT_FOUND}"]


def uncompressed(name: str) -> str:
    """`/app.js` of `/app.js.br`."""
    return name.rpartition(".")[0] if name.endswith(tuple(SUFFIXES.values())) else name


def is_rules_file(name: str) -> bool:
    """Whether it is for servers alone. In any folder: each may be a site's root at some gateway."""
    return "/_" in name and uncompressed(name).endswith((f"/{HEADERS}", "/_redirects"))


def is_reserved(path: str) -> bool:
    """Whether it is one of ours, and no page of a site."""
    return path == HEALTH or path.startswith(RESERVED_PREFIX) or path == RESERVED_PREFIX[:-1]


def fault_of(name: str) -> str | None:
    """Why there can be no such page."""
    if "\N{REPLACEMENT CHARACTER}" in name:
        # What the server makes of percent-encoded bytes that are no UTF-8.
        return "is not valid UTF-8"
    return site_name_error(name)


def status_of(name: str) -> int:
    """For a name with a fault: 414 if it is its length."""
    return 414 if len(name.encode("utf-8", "replace")) > NAME_MAX_BYTES else 400


def is_in_order(path: str) -> bool:
    """Whether `resolved` surely has nothing to do."""
    return "//" not in path and "/." not in path


@lru_cache(maxsize=_REMEMBERED)
def plain(path: str) -> Plain | None:
    """None: it has to be looked at more closely. Not to be asked for one of more than NAME_MAX_BYTES
    characters: what is remembered would have no bound."""
    if is_reserved(path) or is_rules_file(path) or path != resolved(path):
        return None
    name = path + INDEX if path.endswith("/") else path
    return None if fault_of(name) else Plain(name, url_path(path))
