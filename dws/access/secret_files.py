"""Recognizes the files that must not be published, by their names and their first bytes.

This catches a file that was left in a folder by mistake; it does not find a secret deep inside a file or an
archive. Pages, scripts and search indexes often quote example keys and SQL, so they count only if they begin
like a secret file or contain a complete credential of dws.
"""

import re
import zlib
from collections.abc import Iterable
from enum import Enum
from typing import Final

from dws.errors import ErrorReason
from dws.hazards import ALLOW_SECRET, Hazard
from dws.protocol.limits import KIB
from dws.protocol.roles import ROLES

#: How much of a file is examined. A certificate chain may precede a key.
HEAD_BYTES: Final = 8 * KIB


class Secret(Enum):
    """A kind of secret file. The values are for messages."""

    STORE = "a data directory or a backup of dws, with its private files"
    OWN = "credentials of dws"
    KEY = "private keys"
    CREDENTIALS = "passwords or other credentials"
    DATABASE = "databases or database dumps"
    SERVER_CODE = "server code, which dws does not run"


def _rules(*rules: tuple[Secret, bytes]) -> list[tuple[Secret, re.Pattern[bytes]]]:
    return [(kind, re.compile(pattern, re.DOTALL)) for kind, pattern in rules]


def _searches(*rules: tuple[Secret, bytes, bytes]) -> list[tuple[Secret, bytes, re.Pattern[bytes]]]:
    """Compile patterns that start with a literal. Looking for that first is several times faster."""
    return [(kind, start, re.compile(re.escape(start) + rest, re.DOTALL)) for kind, start, rest in rules]


_IN_ANY_TEXT: Final = _searches(
    (Secret.OWN, b"DWK", rb"(?!\w*EXAMPLE)[A-Z2-7]{17}\b.{1,200}?\b[0-9a-f]{40}\b"),  # an access key
    (Secret.OWN, b".eyJ3cml0ZSI6Wy", rb"[\w-]+\.[\w-]{43}"),  # a token whose claims start with "write"
    (Secret.OWN, b"dws1-", rb"[a-z2-7]{100}"),  # an invitation
)
_OUTSIDE_PAGES: Final = _searches(
    (Secret.OWN, b"dwskey:", rb"(?!\w*EXAMPLE)[\w.-]+:(?![A-Z_]+\b)[\w+/=-]{8}"),  # an imported access key
    (Secret.OWN, b".eyJyZWFkIjpb", rb"[\w-]+\.[\w-]{43}"),  # a read token, which a page may have in a link
    (Secret.OWN, b"AGE-SECRET-KEY-1", rb"[0-9A-Z]{58}"),  # a recovery key
    (Secret.OWN, b'identity = "', rb'[\w-]{43}="'),  # a key file
    *((Secret.OWN, f"{role}-".encode(), rb"[\w-]{91}=") for role in ROLES),
    (Secret.KEY, b"-----BEGIN ", rb"[A-Z0-9 ]{0,20}PRIVATE KEY.{0,200}?[\w+/]{60}"),
    (Secret.KEY, b"client-key-data:", rb" *[\w+/]{60}"),
    (Secret.CREDENTIALS, b"secret_access_key", rb" *= *(?!\S*EXAMPLE)[\w+/]{40}"),
    (Secret.CREDENTIALS, b":_authToken", rb" *= *[\w-]{20}"),
)
_AT_START: Final = _rules(
    (Secret.KEY, rb"-----BEGIN [A-Z0-9 ]{0,20}PRIVATE KEY|PuTTY-User-Key-File-"),
    (Secret.KEY, rb'\{\s*"type": *"service_account".{0,500}"private_key": *"-----BEGIN'),
    (Secret.CREDENTIALS, rb'\{\s*("version": *\d+,\s*"terraform_version"|"auths": *\{.{0,200}"auth":)'),
    (Secret.DATABASE, rb"SQLite format 3\0|PGDMP|REDIS\d{4}|PRAGMA foreign_keys=OFF;\s+BEGIN TRANSACTION;"),
    (
        Secret.DATABASE,
        rb"((--|/\*)[^\n]*\n){0,3}"
        rb"-- ((MySQL|MariaDB) dump|PostgreSQL database (cluster )?dump|phpMyAdmin|Adminer)",
    ),
    (Secret.SERVER_CODE, rb"<\?php\s"),
)
#: The kind of a file with a telling name, if its content agrees. A static export has HTML named page.php.
_BY_NAME: Final = [
    (kind, re.compile(name), re.compile(content, re.MULTILINE))
    for kind, name, content in (
        (Secret.STORE, r"/(store|catalog)\.mdb\Z", rb"\xde\xc0\xef\xbe"),  # LMDB's magic number
        (Secret.STORE, r"/manifests/\d{8}t\d{6}z[^/]*\.jsonl\Z", rb"\A\{"),
        (Secret.OWN, r"/dws\.toml\Z", rb"""^\s*(token|\w*secret|root_password) *= *["'][^"']"""),
        (Secret.CREDENTIALS, r"(/\.env(rc|[._-][^/]*)?|\.env)\Z", rb"""^ *(export )?\w+ *= *["']?[^\s"'#]"""),
        (Secret.CREDENTIALS, r"/[._](netrc|pgpass|htpasswd|git-credentials|pypirc)\Z", rb":|password"),
        (Secret.CREDENTIALS, r"/\.git/config\Z", rb"://[^/\s]+:[^/\s]+@|extraheader *= *(?i:authorization)"),
        (Secret.KEY, r"\.(p12|pfx|jks|kdbx)\Z", rb"."),
        (Secret.DATABASE, r"(dump|backup)[^/]*\.sql\Z", rb"^(INSERT INTO|COPY) "),
        (Secret.DATABASE, r"\.(sql|sqlite3?)\.(bz2|xz|zst|zip)\Z|\.(sqlite3?|db)-wal\Z", rb"."),
        (Secret.SERVER_CODE, r"\.(php\d?|phtml|aspx?|ashx|jsp|cfm)(\.bak|\.old|~)?\Z", rb"<(\?p|\?=|%|cf)"),
        (Secret.SERVER_CODE, r"/cgi-bin/|\.cgi\Z", rb"\A#!"),
        (Secret.SERVER_CODE, r"/_worker\.js(/|\Z)|/\.?netlify/(edge-)?functions(-internal)?/", rb"."),
        (Secret.SERVER_CODE, r"/functions/.*\.[cm]?[jt]s\Z", rb"^export .*\bonRequest|^exports\.handler\b"),
    )
]  # fmt: skip
_PAGE_NAME: Final = re.compile(
    r"\.(x?html?|mdx?|markdown|rst|adoc|ipynb|[cm]?js|json|map|css|xml|svg)(\.txt)?\Z|/_sources/|/llms[^/]*\Z"
)
_MEDIA_TYPES: Final = ("image/", "audio/", "video/", "font/", "application/pdf")
_ARCHIVE_NAME: Final = re.compile(r"\.(deb|rpm|apk|whl|jar|zip|tar\.gz|tgz|xz|zst|bz2|br|iso|wasm)\Z")
_SUPERVISOR_LOCK: Final = "supervisor.lock"
_SAMPLE_NAME: Final = re.compile(r"\b(example|sample|template|dist)\b[^/]*\Z")
_ENV_FILE: Final = re.compile(rb"(\s*+(#|(export +)?\w+=)[^\n]*+)++\s*")
_SECRET_VARIABLE: Final = re.compile(
    rb"""^(?:export +)?(\w*(?:PASSWORD|SECRET|TOKEN|(?:API|SECRET|ACCESS)_KEY))=["']?[^\s"'$<]""",
    re.MULTILINE,
)


def secret_in(name: str, head: bytes) -> Secret | None:
    """Return the kind of secret that a file is, given its path and its first HEAD_BYTES, or None."""
    name, head = f"/{name.lower().removesuffix('.gz')}", _plain(head)
    is_text, is_sample = b"\0" not in head, _SAMPLE_NAME.search(name)
    found = [kind for kind, pattern in _AT_START if pattern.match(head)]
    if is_text:
        found += (kind for kind, start, pattern in _IN_ANY_TEXT if start in head and pattern.search(head))
    # A single word is no page, whatever its name.
    if is_text and not (_PAGE_NAME.search(name) and (b" " in head or b"<" in head or b'"' in head)):
        found += (kind for kind, start, pattern in _OUTSIDE_PAGES if start in head and pattern.search(head))
        for variable in _SECRET_VARIABLE.findall(head) if not is_sample and _ENV_FILE.fullmatch(head) else ():
            found.append(Secret.OWN if variable.startswith(b"DWS_") else Secret.CREDENTIALS)
    if not (is_sample or name.endswith(".html") or "/_sources/" in name):
        found += (kind for kind, names, content in _BY_NAME if names.search(name) and content.search(head))
    return Secret.OWN if Secret.OWN in found else next(iter(found), None)


def is_opaque(name: str, content_type: str) -> bool:
    """Return True for media and archives, in which `secret_in` finds nothing unless their type is wrong."""
    name = f"/{name.lower()}"
    is_binary = content_type.startswith(_MEDIA_TYPES) or _ARCHIVE_NAME.search(name)
    return bool(is_binary) and not any(names.search(name) for _, names, _ in _BY_NAME)


def secret_hazards(files: Iterable[tuple[str, bytes]]) -> list[Hazard]:
    """Return the hazards of publishing some files, given as in `secret_in`."""
    return hazards_by_kind(((name, secret_in(name, head)) for name, head in files), "leave these files out")


def hazards_by_kind(files: Iterable[tuple[str, Secret | None]], remedy: str) -> list[Hazard]:
    names: dict[Secret, list[str]] = {kind: [] for kind in Secret}
    supervised = []
    for name, kind in files:
        if kind:
            names[kind].append(name)
        elif name.endswith(_SUPERVISOR_LOCK):
            supervised.append(name.removesuffix(_SUPERVISOR_LOCK))
    # Stored files have meaningless names, so the remedy must cover the whole directory.
    stores = (it[: it.rfind("/") + 1].removesuffix("manifests/") for it in names[Secret.STORE])
    names[Secret.STORE] = sorted({next(filter(it.startswith, supervised), it) or "./" for it in stores})
    return [
        Hazard(
            ErrorReason.SECRET, f"this would publish {kind.value}", names[kind], remedy,
            "" if kind in (Secret.STORE, Secret.OWN) else ALLOW_SECRET,
        )
        for kind in Secret
        if names[kind]
    ]  # fmt: skip


def _plain(head: bytes) -> bytes:
    """Return the start of a file's content without gzip, UTF-16, a byte order mark and leading space."""
    if head.startswith(b"\x1f\x8b"):
        try:
            head = zlib.decompressobj(wbits=zlib.MAX_WBITS | 16).decompress(head, HEAD_BYTES)
        except zlib.error:
            return head
    if head.startswith(b"\xff\xfe"):  # PowerShell writes redirected output like this
        head = head[2::2]
    return head.removeprefix(b"\xef\xbb\xbf").lstrip()
