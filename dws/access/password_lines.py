"""Finds and checks the Basic-Auth rules of a `_headers` file, and copies them to another file.

Only `dws.access.site_rules` decides what a file means, so callers verify a result with a `Comparison`.
"""

import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import groupby
from typing import Final, NamedTuple
from urllib.parse import unquote

from dws.access.exposure import Guards, guarded_prefix
from dws.access.rule_sections import joined_sections, split_sections
from dws.primitives.pasted import decode_text
from dws.protocol.names import folders_above
from dws.protocol.urls import is_rules_file

_PASSWORD: Final = re.compile(r"[\s!]*basic-auth\s*(:|$)", re.IGNORECASE)
_NOT_A_PATH: Final = re.compile(r"\s*([#!]|[^\s/:]+\s*:|$)")


class _Line(NamedTuple):
    """A line, with the path pattern above it and that pattern's line number."""

    text: str
    pattern: str
    start: int

    @property
    def sample(self) -> str:
        """For a password line, a path that it applies to, and otherwise "". A wildcard matches itself."""
        return "/" + unquote(self.pattern.removeprefix("/")) if _PASSWORD.match(self.text) else ""


def sample_paths(data: bytes) -> set[str]:
    """Return a path for each rule that sets or lifts a password, such as `/members/*`."""
    return {line.sample for line in _lines(decode_text(data))} - {""}


def missed_folders(files: Mapping[str, bytes], names: Iterable[str]) -> list[str]:
    """Return a warning for each Basic-Auth rule that names a folder but does not match its files.

    Such a rule lacks its `*`, differs in letter case, or starts with the site's prefix in the cluster.

    Args:
        files: The content of the `_headers` files among the pages `names`.
    """
    guards, meant, warnings = Guards(files), {}, []
    for file, data in files.items():
        site = guarded_prefix(file)[:-1]
        for sample in sorted(it for it in sample_paths(data) if guards.rule_for(site + it)):
            folder = sample.removesuffix("*").rstrip("/") + "/"
            meant[(site + folder).lower()] = site, sample
            if site and folder.startswith(f"{site}/"):
                meant[folder.lower()] = site, sample
    for name in names if meant else ():
        folder = next((it for it in folders_above(name) if it.lower() in meant), "")
        # If the folder has its password, this file is exempt on purpose.
        if folder and not (is_rules_file(name) or guards.rule_for(name) or guards.rule_for(f"{folder}*")):
            site, sample = meant.pop(folder.lower())
            warnings.append(
                f"the password for {sample} does not cover {name.removeprefix(site)}; to protect that file"
                f" too, write the rule's path as {folder.removeprefix(site)}*"
            )
    return warnings


def with_passwords_of(
    old: bytes, live: bytes, is_replaced: Callable[[str], bool], is_valid: Callable[[str], bool]
) -> bytes:
    """Return the file `old` with the passwords of `live`. Those from `netlify.toml` stay in their section.

    Args:
        is_replaced: Given the sample path of a rule in `old`, returns True to turn it into a comment.
        is_valid: Given the sample path of a rule in `live`, returns True to copy it.
    """

    def merged(own: str, other: str) -> str:
        lines = [
            f"# Replaced by a rollback: {it.text.strip()}"
            if it.sample and is_replaced(it.sample)
            else it.text
            for it in _lines(own)
        ]
        copied = (it for it in _lines(other) if it.sample and is_valid(it.sample))
        for (_, pattern), block in groupby(copied, lambda it: (it.start, it.pattern)):
            lines += [pattern, *(it.text for it in block)]
        return "".join(f"{line}\n" for line in lines)

    sections = split_sections(old)
    before, section, after = result = tuple(map(merged, sections, split_sections(live)))
    if result == sections:
        return old
    return joined_sections(before, section, after) if section else (before + after).encode()


def _lines(text: str) -> Iterator[_Line]:
    pattern, start = "", 0
    for number, line in enumerate(text.removesuffix("\n").split("\n") if text else ()):
        if not _NOT_A_PATH.match(line):
            pattern, start = line.strip(), number
        yield _Line(line, pattern, start)
