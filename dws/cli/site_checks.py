"""What is wrong with the `_headers` and `_redirects` of sites: of files that are put, and of stored pages.

What lives here: finding these files, at a bounded cost, and whether they lie where they are read. What must
not: what their lines mean (dws/http/rules.py, which needs none of the HTTP libraries).

Which prefixes are sites is a setting of each gateway. All that is known here is the setting `sites` of this
process, so what is said of a file elsewhere says "unless".
"""

import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import islice
from typing import TYPE_CHECKING, Final

from dws.cli.output import printable
from dws.client.diagnosis import Finding
from dws.errors import DwsError, NotFound
from dws.http.passwords import DEPTH_MAX
from dws.http.rules import FILE_MAX_BYTES, Rules
from dws.nodes.trees import PlannedFile

if TYPE_CHECKING:
    from dws.nodes.client import Client

#: Of a cluster's names, the first so many are searched for files that are at no known root.
NAMES_MAX: Final = 20_000
#: Of a cluster's files, so many are read: those at known roots first.
FILES_MAX: Final = 100

_FILES: Final = ("_headers", "_redirects")
#: Also as editors and file managers misname them.
_NAME: Final = re.compile(r"/(_headers|_redirects)(\.txt)?\Z", re.ASCII | re.IGNORECASE)
_PASSWORD: Final = re.compile(rb"(?:^|\r)[ \t]*basic-auth\b", re.IGNORECASE | re.MULTILINE)


def holds_rules(name: str) -> bool:
    """Whether a page of this name is meant to."""
    return _NAME.search(name) is not None


def check_files(plan: Iterable[PlannedFile], sites: Mapping[str, str]) -> Iterator[Finding]:
    """Of what is about to be put; `where` is a file. sites: the setting, host → prefix."""
    roots = _roots(sites)
    for name, path, size in plan:
        if holds_rules(name):
            yield from _check(name, str(path), path.read_bytes() if size <= FILE_MAX_BYTES else None, roots)


def check_cluster(client: "Client", sites: Mapping[str, str]) -> list[Finding]:
    """Of the sites that are stored; `where` is a page."""
    known = [f"{root}/{file}" for root in _roots(sites) for file in _FILES]
    listed = [record.name for record in islice(client.list(), NAMES_MAX)]
    return check_pages(client, known + listed, sites)


def check_pages(client: "Client", names: Iterable[str], sites: Mapping[str, str]) -> list[Finding]:
    """Of those among these pages that hold rules. It ends at the first that cannot be read, and says so:
    each of them would take a time-out."""
    pages = client.stat(list(dict.fromkeys(filter(holds_rules, names))))
    found: list[Finding] = []
    for record in islice((page.record for page in pages if page), FILES_MAX):
        name = record.name
        try:
            data = client.get_many([name])[name] if record.size <= FILE_MAX_BYTES else None
        except NotFound:
            continue  # removed just now
        except DwsError as error:
            text = f"it cannot be read, so not all rules of sites were checked: {error}"
            return [*found, Finding("notice", "rules-unread", name, text, "dws doctor, once it can be read")]
        found += _check(name, name, data, _roots(sites))
    return found


def as_line(finding: Finding) -> str:
    """For whoever puts the file just now, and needs no advice to mend a line."""
    advice = "" if finding.code == "rules-unusable" else f"; {finding.next}"
    return printable(f"{finding.where}: {finding.text}{advice}")


def _roots(sites: Mapping[str, str]) -> list[str]:
    return sorted({"", *sites.values()})


def _check(name: str, where: str, data: bytes | None, roots: Collection[str]) -> Iterator[Finding]:
    """data: None if it is too large to be read."""
    folder, _, file = name.rpartition("/")
    meant = file.lower().removesuffix(".txt")
    # Without its zeros, UTF-16 reads as ASCII.
    has_password = meant == "_headers" and _PASSWORD.search((data or b"").replace(b"\0", b""))
    if has_password and file != meant:
        text = "by this name its Basic-Auth closes no page, and visitors can read the password"
        yield Finding("problem", "password-misplaced", where, text, f"call it {meant}, and remove {name}")
    elif has_password and folder.count("/") > DEPTH_MAX:
        text = f"more than {DEPTH_MAX} folders deep, its Basic-Auth closes no page"
        yield Finding("problem", "password-misplaced", where, text, "move its rules to a folder above")
    elif file != meant:
        yield Finding("notice", "rules-misplaced", where, "it has no effect by this name", f"call it {meant}")
    elif folder not in roots:
        effect = "only its Basic-Auth has an effect" if has_password else "it has no effect"
        text = f"{effect} in {folder}, unless a gateway has a site there"
        advice = f"move its rules to the {file} at the site's root, or name {folder} in [sites] of dws.toml"
        yield Finding("notice", "rules-misplaced", where, text, advice)
    for fault in _faults(file, data) if file == meant else ():
        yield Finding("notice", "rules-unusable", where, fault, "mend the file, and put it again")


def _faults(file: str, data: bytes | None) -> list[str]:
    """Without the file's name before them."""
    if data is None:
        effect = "all pages below its folder are closed" if file == "_headers" else "none of it holds"
        return [f"it is over the bound of {FILE_MAX_BYTES:,} bytes, so {effect}"]
    rules = Rules.parse(headers=data) if file == "_headers" else Rules.parse(redirects=data)
    return [fault.removeprefix(file).lstrip(",: ") for fault in rules.faults]
