"""Makes the `_redirects` and `_headers` files of a release from the deployed ones and from `netlify.toml`.

The translated rules go into a marked section of those files, and `netlify.toml` itself is not stored. So
servers of every version enforce the rules, and none can serve the file. A later translation replaces the
section, so a release can be downloaded and deployed again, with or without a `netlify.toml`.
"""

import re
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Final, NamedTuple

from dws.access.guard_files import is_headers_file
from dws.access.netlify_toml import SECTION_BEGIN, SECTION_END, NetlifyToml, joined_sections, split_sections
from dws.access.site_rules import ERRORS_MAX, FILE_MAX_BYTES, LINES_MAX, RULES_MAX, Rules
from dws.errors import BadRequest, Refused
from dws.primitives.pasted import checked_text, decode_text
from dws.protocol.urls import NETLIFY_TOML, is_netlify_toml, uncompressed

RULE_PATHS: Final = ("/_redirects", "/_headers")
_WITHHELD: Final = (
    "# This is a placeholder. It takes a deploy grant to download the site's own _headers file."
)
#: Replaces a `_headers` file in a reader's zip. A deploy refuses it, and after any other upload its invalid
#: rule blocks the pages, so the zip never becomes a site without its passwords.
WITHHELD_HEADERS: Final = f"{_WITHHELD}\n/*\n  Basic-Auth: withheld\n".encode()
_ROLE: Final = re.compile(r"\srole=", re.IGNORECASE)
_TARGET: Final = re.compile(r"\s(/|https?://|[0-9]{3}!?(?=\s))")
#: The maximum number of `netlify.toml` files in a deploy, each of which is parsed.
_CONFIGS_MAX: Final = 100


class RuleChanges(NamedTuple):
    """The files to write into a release and to leave out of it, by path, and messages for the user."""

    written: dict[str, bytes]
    left_out: list[str]
    warnings: list[str]


def rule_changes(paths: Collection[str], read: Callable[[str], bytes]) -> RuleChanges:
    """Return what `netlify.toml` changes among a site's files. Raises BadRequest if protection is lost."""
    if "/_redirects" in paths:
        _check_no_roles(read("/_redirects"))
    for path in filter(is_headers_file, paths):
        if is_withheld(read(path)):
            remedy = "Download the site again with a key that may deploy it"
            raise _refusal(path[1:], ["it is a placeholder from a download with a read key"], remedy)
    changes = RuleChanges({}, sorted(filter(is_netlify_toml, paths)), [])
    if len(changes.left_out) > _CONFIGS_MAX:
        raise _refusal(NETLIFY_TOML, [f"there are {len(changes.left_out):,} of them (limit: {_CONFIGS_MAX})"])
    configs = [path for path in changes.left_out if path == uncompressed(path)]
    own = f"/{NETLIFY_TOML}"
    for path in configs:
        if path != own:
            reason, remedy = f"is not the site's {own}", "Move or rename it, or leave it out"
            changes.warnings.append(unapplied(path[1:], NetlifyToml(read(path)), reason, remedy))
    if own not in paths:
        return changes
    config = NetlifyToml(read(own), set(paths).difference(changes.left_out, RULE_PATHS))
    if config.refusals:
        raise _refusal(NETLIFY_TOML, config.refusals)
    for folder in config.publish:
        if config.may_protect and f"/{folder}/index.html" in paths:
            raise _refusal(
                NETLIFY_TOML, [f"its rules are for the folder {folder}"], "Deploy only that folder"
            )
    changes.warnings.extend(f"{NETLIFY_TOML}: {text}" for text in _limited(config.warnings))
    for path, lines in zip(RULE_PATHS, (config.redirects, config.headers), strict=True):
        data = read(path) if path in paths else b""
        # Even an empty section in `_headers` tells `check_passwords_kept` that the file was applied.
        if lines or section_of(data) or path == "/_headers":
            changes.written[path] = _with_section(path, data, "".join(f"{line}\n" for line in lines))
    return changes


def check_text(path: str, data: bytes, origin: str) -> None:
    """Raise BadRequest if a new rule file is not text. `origin` names the file in the error."""
    if path.endswith((*RULE_PATHS, f"/{NETLIFY_TOML}")) and len(data) <= FILE_MAX_BYTES:
        try:
            checked_text(data, origin)
        except ValueError as error:
            raise BadRequest(f"nothing was stored: {error}") from None


def is_withheld(data: bytes) -> bool:
    """Return True if a `_headers` file is the placeholder, even after an editor has saved it."""
    return _WITHHELD in decode_text(data)


def section_of(data: bytes) -> str:
    """Return the rules in a `_redirects` or `_headers` file that came from `netlify.toml`."""
    return split_sections(data)[1]


def with_old_section(path: str, old: bytes, new: bytes) -> bytes | None:
    """Add the marked section of a rule file to its replacement. Return None if that is not needed."""
    section = section_of(old)
    return _with_section(path, new, section) if section and SECTION_BEGIN not in decode_text(new) else None


def check_passwords_kept(old: bytes, new: bytes) -> None:
    """Raise Refused if a new `_headers` file lacks passwords because `netlify.toml` was left behind."""
    if SECTION_BEGIN not in decode_text(new) and (lost := _lost_passwords(section_of(old).encode(), new)):
        raise Refused(
            f"nothing was deployed: the site's password for {lost} comes from {NETLIFY_TOML}, which is not"
            " among these files. Add that file. To remove the password, deploy the file without its"
            " Basic-Auth line"
        )


def _lost_passwords(old: bytes, new: bytes) -> str:
    """Return a list of the paths that have a password only in the old `_headers` file, or ""."""
    before, after = (Rules.parse(headers=it).passwords for it in (old, new))
    lost = (it or "/" for it in before.folders if it not in after.folders and not after.rule_for(it))
    return ", ".join(_limited(sorted(lost)))


def lost_section_warnings(release: int, old: Mapping[str, bytes], new: Mapping[str, bytes]) -> list[str]:
    """Compare the rule files of a release, by path, with those of its successor."""
    if not any(map(section_of, old.values())) or any(SECTION_BEGIN in decode_text(it) for it in new.values()):
        return []
    return [
        f"release {release} had rules from {NETLIFY_TOML}, but the new one lacks that file."
        " To keep its redirects and headers, deploy again with the file"
    ]


def unapplied(name: str, config: NetlifyToml, reason: str, remedy: str) -> str:
    """Return a warning that a whole `netlify.toml` is ignored. Raises BadRequest if it may protect files."""
    if config.may_protect:
        raise _refusal(name, [f"the file {reason}"], remedy)
    return f"{name} is ignored, because it {reason}. {remedy}"


def _refusal(
    name: str, reasons: Sequence[str],
    remedy: str = "Correct or remove that part; a Basic-Auth header can protect the files instead",
) -> BadRequest:  # fmt: skip
    failure = f"nothing was deployed, because {name} may protect files and cannot be applied"
    return BadRequest(f"{failure}: {'; '.join(_limited(reasons))}. {remedy}")


def _limited(messages: Sequence[str]) -> list[str]:
    more = len(messages) - ERRORS_MAX
    return [*messages[:ERRORS_MAX], f"and {more:,} more"] if more > 0 else [*messages]


def _check_no_roles(redirects: bytes) -> None:
    for number, line in enumerate(decode_text(redirects).split("\n"), 1):
        rule = f" {line.strip()}".partition(" #")[0].strip()
        # Before the target, `role=` is a query parameter.
        if (target := _TARGET.search(rule)) and _ROLE.search(rule, target.end()):
            raise _refusal("_redirects", [f"line {number}: Role conditions are not supported"])


def _with_section(path: str, data: bytes, section: str) -> bytes:
    """Replace or append the marked section. As on Netlify, the file's own rules come first."""
    before, old, after = split_sections(data)
    if old and SECTION_END.strip() not in decode_text(data):
        raise _refusal(
            NETLIFY_TOML, [f"{path[1:]} lacks the line {SECTION_END.strip()!r}"], "Put that line back"
        )
    merged = joined_sections(before, section, after)
    rules = Rules.parse(headers=merged) if path == "/_headers" else Rules.parse(redirects=merged)
    if max(len(data), len(merged)) > FILE_MAX_BYTES or rules.is_truncated:
        limits = f"{RULES_MAX:,} rules, {LINES_MAX:,} lines or {FILE_MAX_BYTES:,} bytes"
        raise _refusal(
            NETLIFY_TOML, [f"with {path[1:]}, it exceeds {limits}"], "Combine rules with wildcards"
        )
    return merged
