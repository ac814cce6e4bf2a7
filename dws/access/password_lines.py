"""Finds and checks the Basic-Auth rules of a `_headers` file, and copies them to another file.

Only `dws.access.site_rules` decides what a file means, so callers verify a result with `changed_passwords`.
"""

import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import chain, groupby
from typing import Final, NamedTuple
from urllib.parse import unquote

from dws.access.basic_auth import DEPTH_MAX, AuthFiles, AuthRule, Passwords, auth_rule_for
from dws.access.guard_files import guarded_prefix, is_headers_file, is_password_file, passwords_in
from dws.access.netlify_toml import NetlifyToml, joined_sections, password_headers, split_sections
from dws.access.password_settings import passwords_for
from dws.access.site_rules import FILE_MAX_BYTES, LINE_MAX, Rules
from dws.errors import ErrorReason
from dws.hazards import ALLOW_LOSSES, ALLOW_PUBLIC, Hazard
from dws.primitives.pasted import decode_text
from dws.protocol.names import folders_above
from dws.protocol.urls import HEADERS, is_rules_file
from dws.tenancy.config import ClusterConfig

#: The content of `_headers` and `netlify.toml` files, by the page names under which they apply.
PasswordFiles = Mapping[str, bytes]

_PASSWORD: Final = re.compile(r"[\s!]*basic-auth\s*(:|$)", re.IGNORECASE)
_NOT_A_PATH: Final = re.compile(r"\s*([#!]|[^\s/:]+\s*:|$)")
_PASSWORD_FILE: Final = re.compile(r"(?i)/(_(headers|redirects)(\.txt)?|netlify\.toml|\.htaccess)\Z")
#: A line of `_redirects` with a forced error status, or with one of Netlify's roles. The group is its source.
_BLOCK: Final = re.compile(r"(?i)\s*(/[^\s=]*)(?=\s)[^#=]*\s(?:4\d\d\s*!|\d{3}!?\s+role=)")
_APACHE_LOGIN: Final = re.compile(rb"(?im)^[ \t]*require[ \t]+(valid-user|user|group)\b")
_APACHE_DENIAL: Final = re.compile(
    rb"(?im)^[ \t]*(require[ \t]+(all[ \t]+denied|ip|host|local)|deny[ \t]+from[ \t]+all)\b"
)
#: Boilerplate denies backup files in such sections, which says nothing about the rest of the folder.
_APACHE_SECTION: Final = re.compile(rb"(?is)<(files|if\s|limit).*?(</\1|</if>|\Z)")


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


def parsed_passwords(files: Mapping[str, bytes | None]) -> dict[str, Passwords]:
    """Return the passwords of the password files among `files`. An unreadable file blocks all its pages."""
    return {
        name: Passwords.closed("unreadable") if data is None else passwords_in(name, data)
        for name, data in files.items()
        if is_password_file(name)
    }


def sample_names(files: PasswordFiles) -> set[str]:
    """Return a page name for each rule of some files that sets or lifts a password."""
    rules = as_headers(files).items()
    return {guarded_prefix(name) + path[1:] for name, data in rules for path in ("/*", *sample_paths(data))}


def password_layout(files: PasswordFiles) -> list[tuple[str, str, bool]]:
    """Return the file and path of each password rule, and whether it is an exemption, in their order."""
    rules = sorted(as_headers(files).items())
    lines = ((name, it) for name, data in rules for it in _lines(decode_text(data)) if it.sample)
    return [(name, it.pattern, "!" in it.text.partition(":")[0]) for name, it in lines]


def changed_passwords(
    before: PasswordFiles, after: PasswordFiles, names: Iterable[str] = ()
) -> Iterator[tuple[str, AuthRule, AuthRule | None]]:
    """Yield each path of a rule, and each of `names`, whose password changes, with its old and new rule."""
    old, new = parsed_passwords(before), parsed_passwords(after)
    for name in chain(sample_names(before), sample_names(after), names):
        if (rule := _rule_for(old, name)) and (other := _rule_for(new, name)) != rule:
            yield name, rule, other


def _rule_for(auth: AuthFiles, name: str) -> AuthRule | None:
    return None if is_rules_file(name) else auth_rule_for(name, auth)


def password_folders(files: Mapping[str, bytes | None]) -> set[str]:
    """Return the folders, such as `/shop/members/`, in which some rule files set a password."""
    rules = {name: it.folders for name, it in parsed_passwords(files).items()}
    return {f"{guarded_prefix(file)[:-1]}{it.rstrip('/')}/" for file in rules for it in rules[file]}


def under_two_passwords(config: ClusterConfig, files: Mapping[str, bytes | None]) -> set[str]:
    """Return the paths that need a file's valid password as well as the wider one of a setting."""
    readable = {name: data for name, data in files.items() if data}
    auth = parsed_passwords(readable)
    valid = (it for it in sample_names(readable) if (rule := auth_rule_for(it, auth)) and not rule.error)
    return {it.removesuffix("*") for it in valid if len(passwords_for(config, it, auth)) == 2}


def second_password_hazards(prefixes: Collection[str]) -> list[Hazard]:
    text = "a visitor sends only one password, but would need that of a rule file and a wider one for"
    remedy = "first give each of these its own password with `dws password set`"
    return [Hazard(ErrorReason.OUTAGE, text, sorted(prefixes), remedy, ALLOW_LOSSES)] if prefixes else []


def as_headers(files: PasswordFiles) -> dict[str, bytes]:
    """Return one `_headers` file for each folder. It starts with the passwords of a stored `netlify.toml`."""
    joined: dict[str, bytes] = {}
    for name in sorted(filter(is_password_file, files), key=is_headers_file):
        data = decode_text(files[name]).encode() if is_headers_file(name) else password_headers(files[name])
        target = guarded_prefix(name) + HEADERS
        joined[target] = joined.get(target, b"") + data
    return joined


def may_set_passwords(name: str) -> bool:
    """Return True for a file that `ineffective_passwords` reads."""
    return _PASSWORD_FILE.search(name, max(name.rfind("/"), 0)) is not None


def restricts_access(name: str, data: bytes) -> bool:
    """Return True for an `.htaccess` file with which Apache would keep visitors out of a folder."""
    return name.lower().endswith("/.htaccess") and bool(
        _APACHE_LOGIN.search(data) or _APACHE_DENIAL.search(_APACHE_SECTION.sub(b"", data))
    )


def skipped_blocks(name: str, data: bytes, site: str | None = None) -> tuple[str, ...]:
    """Return the name prefixes that a `_redirects` file means to block, in lines that gateways skip.

    In the release of a `site`, they skip every line of a file that is not at the root.
    """
    folder, _, file = name.rpartition("/")
    if not file.lower().startswith("_redirects"):
        return ()
    is_read = file == "_redirects" and site in (None, folder)
    rules = Rules.parse(redirects=data if is_read else b"")
    lines = decode_text(data).split("\n") if rules.errors or not is_read else ()
    sources = (unquote(found[1]) for it in lines if (found := _BLOCK.match(it[:LINE_MAX])))
    paths = [re.split(r"\*|(?<=/):", it)[0] for it in sources if not rules.forced_target(it, "")]
    # The paths in a misplaced file may start at its own folder, or at the site's root.
    meant = (root + it for root in (folder, folder if site is None else site) for it in paths)
    return tuple(dict.fromkeys(it for it in meant if it.startswith(f"{folder}/")))


def ineffective_passwords(
    files: Mapping[str, bytes], names: Collection[str], site: str | None = None
) -> list[Hazard]:
    """Return a hazard for each password or block that would not protect the files that it is meant for.

    Each names the one folder or file that stays open, so that a caller can drop those with a password.

    Args:
        files: The content of the files that `may_set_passwords`, by page name.
        names: The pages that are published.
        site: The prefix of their site, if they are a release.
    """
    auth = parsed_passwords(files)
    root_rules = Rules.parse(b"" if site is None else files.get(f"{site}/_redirects", b""))

    def is_blocked(name: str) -> bool:
        rule = root_rules.target(name.removeprefix(site or ""), "", page_exists=True)
        return rule is not None and 400 <= rule.status < 500

    hazards = list(_missed_folders(auth, {it: files[it] for it in filter(is_headers_file, files)}, names))
    for name, data in files.items():
        folder = name[: name.rindex("/") + 1]
        if restricts_access(name, data):
            inside = (it for it in names if it.startswith(folder) and it != name and not is_rules_file(it))
            if not all(auth_rule_for(it, auth) for it in inside):
                remedy = "first protect it with `dws password set` or in _headers"
                hazards.append(_left_open(folder, f"dws does not apply {name}", remedy))
        elif blocks := skipped_blocks(name, data, site):
            meant = (it for it in names if it.startswith(blocks) and not is_rules_file(it))
            if pages := [it for it in meant if not is_blocked(it)]:
                text = f"a rule in {name} would be skipped, so it would not block files such as"
                remedy = "correct the rule, or the name, folder or size of that file"
                hazards.append(Hazard(ErrorReason.NO_EFFECT, text, pages[:1], remedy, ALLOW_PUBLIC))
        elif "/_headers" in name.lower() and sample_paths(data):
            if not is_headers_file(name):
                hazards.append(_left_open(folder, f"{name} is misnamed", "rename that file to _headers"))
            elif folder.count("/") > DEPTH_MAX + 1:
                cause = f"_headers has no effect more than {DEPTH_MAX} folders deep"
                hazards.append(_left_open(folder, cause, "move its rules to a parent folder"))
    return hazards


def _left_open(folder: str, cause: str, remedy: str) -> Hazard:
    text = f"{cause}, so this folder would have no password"
    return Hazard(ErrorReason.NO_EFFECT, text, [folder], remedy, ALLOW_PUBLIC)


def protected_names(config: NetlifyToml, site: str, names: Sequence[str]) -> list[str]:
    """Return the names that have a password in `config`, or all of them if it protects in another way."""
    if not config.may_protect:
        return []
    # In a whole project, the rules are for the folder with the built site.
    files = [f"{site}/_headers", *(f"{site}/{folder}/_headers" for folder in config.publish)]
    auth = parsed_passwords(dict.fromkeys(files, "\n".join(config.headers).encode()))
    # A rule that denies access works in `_redirects` too, so it may have been copied there.
    if config.refusals or not (auth[files[0]].folders or f"{site}/_redirects" in names):
        auth = parsed_passwords(dict.fromkeys(files))
    return [it for it in names if _rule_for(auth, it)]


def _missed_folders(auth: AuthFiles, files: Mapping[str, bytes], names: Iterable[str]) -> Iterator[Hazard]:
    """Find the Basic-Auth rules that name a folder but do not match its files.

    Such a rule differs in letter case, or starts with the site's prefix in the cluster.
    """
    meant = {}
    for file, data in files.items():
        site = guarded_prefix(file)[:-1]
        for sample in sorted(it for it in sample_paths(data) if _rule_for(auth, site + it)):
            folder = sample.removesuffix("*").rstrip("/") + "/"
            meant[(site + folder).lower()] = site, sample
            if site and folder.startswith(f"{site}/"):
                meant[folder.lower()] = site, sample
    for name in names if meant else ():
        folder = next((it for it in folders_above(name) if it.lower() in meant), "")
        # If the folder has its password, this file is exempt on purpose.
        if folder and not (is_rules_file(name) or _rule_for(auth, name) or _rule_for(auth, f"{folder}*")):
            site, sample = meant.pop(folder.lower())
            cause = f"the password for {sample} does not cover {name.removeprefix(site)}"
            yield _left_open(folder, cause, f"write the rule's path as {folder.removeprefix(site)}*")


def with_live_passwords(live: PasswordFiles, old: PasswordFiles) -> dict[str, bytes]:
    """Return the `_headers` files to write among the `old` files, so that the `live` passwords stay.

    A path that has no password now gets its old one. Invalid rules are not copied.
    """
    auth, headers, changed = parsed_passwords(live), as_headers(live), {}

    def is_valid(folder: str, path: str) -> bool:
        return not ((rule := _rule_for(auth, folder + path)) and rule.error)

    def is_replaced(folder: str, path: str) -> bool:
        return _rule_for(auth, folder + path) is not None and is_valid(folder, path)

    for name in filter(is_headers_file, {*headers, *old}):
        folder, data = guarded_prefix(name)[:-1], old.get(name, b"")
        new = _merged(data, headers.get(name, b""), partial(is_replaced, folder), partial(is_valid, folder))
        # Only the start of a file that is too large was read. Such a file blocks its pages.
        if new != data and len(data) <= FILE_MAX_BYTES:
            changed[name] = new
    return changed


def _merged(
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
