"""Page names and versions: what is legal, and how they are written.

What lives here: the check of a name (a URL path: absolute, UTF-8, never
normalised), the parts of a version number, and the keys that both are hashed
to. What must not: anything that turns a name into a file path. Stores address
pages by `page_key`, so no name can climb out of a directory.
"""

import re
import struct
from typing import Final

from blake3 import blake3

from dws.errors import BadName
from dws.limits import COUNTER_BITS, EPOCH_BITS, MANIFEST_BUCKETS, NAME_MAX_BYTES

_COUNTER_MASK: Final = (1 << COUNTER_BITS) - 1
_BUCKET_MASK: Final = MANIFEST_BUCKETS - 1
_MASK_64: Final = (1 << 64) - 1
_SUMS: Final = struct.Struct(f">{MANIFEST_BUCKETS}Q")
_unpack_tail: Final = struct.Struct(">Q").unpack_from
_GOLDEN: Final = 0x9E3779B97F4A7C15

# One or more non-empty segments; the root page is "/". A trailing slash would
# be an empty last segment, so "/docs/" is no name: edges map it to an index.
_CONTROL: Final = re.compile(r"[\x00-\x1f\x7f-\x9f]")

RESERVED_PREFIX: Final = "/_dws/"
#: The only pages below it are the S3 gateway's own records and the reservations of app prefixes. Visitors
#: can neither read nor write them.
HIDDEN_PREFIX: Final = f"{RESERVED_PREFIX}s3/"
RESERVATIONS_PREFIX: Final = f"{RESERVED_PREFIX}apps/"
_INTERNAL_PREFIXES: Final = (HIDDEN_PREFIX, RESERVATIONS_PREFIX)
#: In any folder: the pages that its releases consist of (releases.py).
RELEASES_FOLDER: Final = "/_dws-releases/"
#: Folders in the prefix of a site with releases: each costs a name in every lookup.
SITE_DEPTH_MAX: Final = 8


def check_sendable(names: list[str]) -> None:
    """Raises BadName for one that no message can carry. It costs less than `check_name`."""
    for name in names:
        is_utf8 = name.isascii() or not any("\ud800" <= letter <= "\udfff" for letter in name)
        if not (is_utf8 and 0 < len(name) <= NAME_MAX_BYTES):
            check_name(name)


def check_name(name: str) -> None:
    """Raise BadName, saying which rule it breaks, unless `name` is a legal page name."""
    fault = name_fault(name)
    if fault:
        raise BadName(f"page name {name[:80]!r}: {fault}")


def name_fault(name: str) -> str | None:
    """The rule that `name` breaks, or None if it is legal."""
    if not name.startswith("/"):
        return "must start with '/'"
    try:
        size = len(name.encode())
    except UnicodeEncodeError:
        return "is not valid UTF-8"
    if size > NAME_MAX_BYTES:
        return f"is {size:,} bytes long, over the bound of {NAME_MAX_BYTES:,}"
    if _CONTROL.search(name):
        return "holds a control character"
    if is_below(name, RESERVED_PREFIX) and not name.startswith(_INTERNAL_PREFIXES):
        return f"{RESERVED_PREFIX} is reserved"
    if name == "/":
        return "names no page: a name has at least one segment"
    for segment in name[1:].split("/"):
        if segment == "":
            return "has an empty segment"
        if segment in (".", ".."):
            return f"has a {segment!r} segment"
    return None


def is_in_releases(name: str) -> bool:
    """Whether it is the folder of some site's releases, or lies in one."""
    return RELEASES_FOLDER in f"{name}/"


def site_of(name: str) -> str:
    """Return the site that a page of its releases belongs to: `/blog` for `/blog/_dws-releases/state`."""
    return name.partition(RELEASES_FOLDER)[0]


def site_name_fault(name: str) -> str | None:
    """As `name_fault`, where visitors come: a hidden page is no page of a site."""
    if is_in_releases(name):
        return f"lies in {RELEASES_FOLDER}, which is reserved"
    return f"{RESERVED_PREFIX} is reserved" if name.startswith(_INTERNAL_PREFIXES) else name_fault(name)


def reservation_name(prefix: str) -> str:
    """Return the page that reserves `prefix` for an app: `/_dws/apps/shop` for `/shop/`."""
    return RESERVATIONS_PREFIX + prefix.strip("/")


def reserved_app_prefix(name: str) -> str:
    """Return the prefix that the page `name` reserves. This is the inverse of `reservation_name`."""
    return f"/{name.removeprefix(RESERVATIONS_PREFIX)}/"


def below(text: str) -> str:
    """The prefix `/site/` of this name and all names below it, however it is written: `site` or `//site/./`.
    Raises ValueError where no page can be."""
    if not text.strip():
        raise ValueError("wanted a prefix of page names, such as /site/, or / for all")
    segments = [segment for segment in text.strip().split("/") if segment not in ("", ".")]
    prefix = "".join(f"/{segment}" for segment in segments) + "/"
    # What is reserved has a prefix, too, and no pages.
    if fault := name_fault(f"/-{prefix}-"):
        raise ValueError(f"no page lies below {text.strip()[:80]!r}: its name {fault}")
    return prefix


def checked_site(text: str) -> str:
    """The site of a prefix, however that is written. Raises BadName."""
    if "://" in text:
        raise BadName(f"{text[:80]!r} is a URL: a site is a prefix, such as /blog")
    try:
        site = below(text).removesuffix("/")
    except ValueError as error:
        raise BadName(str(error)) from None
    if site.count("/") > SITE_DEPTH_MAX:
        raise BadName(f"a site with releases lies at most {SITE_DEPTH_MAX} folders deep")
    if site:
        check_path("", site)
    return site


def check_path(site: str, path: str) -> None:
    """Raises BadName unless a release can have a file there."""
    name = site + path if path.startswith("/") else path
    if fault := site_name_fault(name):
        raise BadName(f"page name {name[:80]!r}: {fault}")


def is_below(name: str, prefix: str) -> bool:
    """Whether it is the name that the prefix (as `below` has it) is of, or one below it: for `/site/` `/site`
    and `/site/a.html` are, and `/site-b` and `/Site/a.html` are not."""
    return name.startswith(prefix) or name == prefix[:-1]


def is_content_type(text: str) -> bool:
    """Whether it can stand in an HTTP header: printable ASCII. May be empty."""
    return text.isascii() and text.isprintable()


def page_key(name: str) -> bytes:
    """16 bytes that stand for a name in every store: BLAKE3-128 of its UTF-8."""
    digest: bytes = blake3(name.encode()).digest(16)
    return digest


def bucket_of(version: int) -> int:
    """The manifest bucket, 0..255, of a record: the lowest byte of its version, so that a batch's records
    lie in one, where a store writes them side by side, and batches go round all of them."""
    return version & _BUCKET_MASK


def record_hash(key: bytes, version: int) -> int:
    """What a held record adds to its bucket's sum: 64 bits.

    The key is already uniform, so mixing the version in by a multiplication
    (Fibonacci hashing) is enough to tell two versions of one page apart.
    """
    (tail,) = _unpack_tail(key, 8)
    mixed: int = (tail ^ (version * _GOLDEN)) * _GOLDEN & _MASK_64
    return mixed ^ (mixed >> 29)


def sums_digest(sums: list[int]) -> int:
    """64 bits that stand for a manifest's 256 bucket sums: what a heartbeat carries."""
    return int.from_bytes(blake3(_SUMS.pack(*sums)).digest(8))


def make_version(epoch: int, counter: int) -> int:
    if not 0 < epoch < 1 << EPOCH_BITS:
        raise ValueError(f"epoch {epoch} is outside 1..2^{EPOCH_BITS}-1")
    if not 0 <= counter <= _COUNTER_MASK:
        raise ValueError(f"counter {counter} is outside 0..2^{COUNTER_BITS}-1")
    return epoch << COUNTER_BITS | counter


def epoch_of(version: int) -> int:
    return version >> COUNTER_BITS


def format_version(version: int) -> str:
    """`epoch.counter`, as users see it."""
    return f"{version >> COUNTER_BITS}.{version & _COUNTER_MASK}"


def parse_version(text: str) -> int:
    """The version that `epoch.counter` names; ValueError if it is not one."""
    epoch, dot, counter = text.partition(".")
    if not (dot and epoch.isascii() and epoch.isdigit() and counter.isascii() and counter.isdigit()):
        raise ValueError(f"version {text!r} is not of the form EPOCH.COUNTER, such as 3.17")
    return make_version(int(epoch), int(counter))
