"""What a put publishes that may not be meant for visitors: hidden files, and secrets.

What lives here: which files these are, the warnings, and the question. What must not: leaving anything out
unasked. Programs rely on hidden files being stored, as of a repository for `git clone`, and on not being
asked.

Secrets are known by their usual names, and only files of such names are opened: this catches slips, and is
no scanner.
"""

import errno
import os
import re
import sys
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

import click

from dws.cli import output, site_checks
from dws.limits import KIB
from dws.nodes.trees import PlannedFile

#: --no-hidden, as patterns of --exclude.
HIDDEN_PATTERNS: Final = (".*", "!.well-known", "**/.well-known/**/.*")

_HIDDEN: Final = re.compile(r"/\.(?!well-known(/|\Z))[^/]*/?")
_SECRET_NAME: Final = re.compile(r"\.env(rc|[._-].*)?|.*\.(env|p12|pfx)")
_SAMPLE_NAME: Final = re.compile(r"\b(example|sample|template|dist)\b")
#: Certificates, public keys and slides have such names too: what is in the file decides.
_KEY_NAME: Final = re.compile(r"^id_|(key|_rsa|_ecdsa|_ed25519|\.pem|\.ppk|\.asc)(\.(bak|old|txt)|~)?\Z")
_KEY: Final = re.compile(rb"-----BEGIN [A-Z0-9 ]{0,20}PRIVATE KEY|PuTTY-User-Key-File-")
#: A chain of certificates may stand before the key.
_KEY_WITHIN_BYTES: Final = 64 * KIB
_NAMED_MAX: Final = 10
_UNDOING: Final = {"put": "dws rm removes what is stored", "deploy": "with --grace 0 it is served no more"}


def review(
    plan: Sequence[PlannedFile], to: str, sites: Mapping[str, str], *, may_ask: bool, command: str = "put"
) -> bool:
    """Warn of faulty rules and of what is hidden or secret; ask about secrets if somebody is there.

    Returns whether to go on. sites: the setting, host → prefix.
    """
    for finding in site_checks.check_files(plan, sites):
        output.warn(site_checks.as_line(finding))
    if hidden := _hidden((page.name for page in plan), to):
        output.warn(f"hidden files are put too: {_listed(hidden)}; dws {command} --no-hidden leaves them out")
    secrets = [str(page.path) for page in plan if _is_secret(page)]
    if not secrets:
        return True
    output.warn(
        f"likely secrets, which anybody can read unless their pages are private: {_listed(secrets)};"
        f" dws {command} --exclude NAME leaves one out, and {_UNDOING[command]}"
    )
    if may_ask and is_attended() and not click.confirm("store them all the same?", err=True):
        output.say("nothing was stored")
        return False
    return True


def warn_of_kept(names: Iterable[str], to: str) -> None:
    """Of pages that --delete spares: with --no-hidden one might think that the hidden ones are gone."""
    if hidden := _hidden(names, to):
        output.warn(f"hidden pages that were stored before stay: {_listed(hidden)}; dws rm -r removes them")


def is_attended() -> bool:
    """Whether a question would be seen and answered. Scripts inherit a terminal too, so more is wanted than
    of commands that refuse without one: nothing is redirected, and this is no job in the background."""
    if not all(stream and stream.isatty() for stream in (sys.stdin, sys.stdout, sys.stderr)):
        return False
    try:
        return os.tcgetpgrp(sys.stdin.fileno()) == os.getpgrp()
    except OSError as error:
        return error.errno == errno.ENOTTY  # not the controlling terminal, so reading it stops no job


def _hidden(names: Iterable[str], to: str) -> list[str]:
    """A directory stands for all that is in it. A dot in `to` is the user's own."""
    start = len(to.rstrip("/"))
    return sorted({name[: found.end()] for name in names if (found := _HIDDEN.search(name, start))})


def _is_secret(page: PlannedFile) -> bool:
    name = page.path.name.lower()
    if _SECRET_NAME.fullmatch(name):
        return page.size > 0 and not _SAMPLE_NAME.search(name)
    if not (_KEY_NAME.search(name) or ".ssh" in page.path.parts):
        return False
    with page.path.open("rb") as file:
        return _KEY.search(file.read(_KEY_WITHIN_BYTES)) is not None


def _listed(names: Sequence[str]) -> str:
    more = f" and {len(names) - _NAMED_MAX:,} more" if len(names) > _NAMED_MAX else ""
    return output.printable(", ".join(names[:_NAMED_MAX])) + more
