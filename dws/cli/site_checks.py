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
    if file != meant:
        yield _without_effect(where, data, "it has no effect by this name", f"call it {meant}")
    elif folder not in roots:
        yield _without_effect(
            where,
            data,
            f"it has no effect as {name}, unless a gateway has a site at {folder}",
            f"move its rules to the {file} at the site's root, or name {folder} in [sites] of dws.toml",
        )
    for fault in _faults(meant, data):
        yield Finding("notice", "rules-unusable", where, fault, "mend the file, and put it again")


def _without_effect(where: str, data: bytes | None, text: str, advice: str) -> Finding:
    if data and _PASSWORD.search(data.replace(b"\0", b"")):  # without its zeros, UTF-16 reads as ASCII
        text += ": its Basic-Auth closes no page, and visitors may be able to read the password"
        return Finding("problem", "password-misplaced", where, text, advice)
    return Finding("notice", "rules-misplaced", where, text, advice)


def _faults(file: str, data: bytes | None) -> list[str]:
    """Without the file's name before them."""
    if data is None:
        return [f"it is over the bound of {FILE_MAX_BYTES:,} bytes, and is not read"]
    rules = Rules.parse(headers=data) if file == "_headers" else Rules.parse(redirects=data)
    return [fault.removeprefix(file).lstrip(",: ") for fault in rules.faults]
