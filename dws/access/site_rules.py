"""Parsing and evaluation of a site's `_redirects` and `_headers` files.

The format follows Netlify and Cloudflare Pages. Where they differ:

- The default redirect status is 301 (as on Netlify; Cloudflare uses 302).
- A rule applies only if no page exists, unless its status ends with `!` (as on Netlify; Cloudflare always
  applies it). A trailing slash is ignored, and `/news/*` matches `/news` (as on Netlify).
- A status such as 404 serves the target with that status, and rules can match query parameters (Netlify
  only).
- Values of one header in one block are joined, and a later block replaces them (as on Netlify; Cloudflare
  joins those too). Cloudflare's `! Name`, which removes a header, is also supported.
- A redirect rule whose source is a URL applies only to that scheme and domain (Netlify only).

Anyone who can upload a page can write these files. So no rule can make a server fetch a URL, match or target
a path below `/_dws/`, or inject a header line. Rules are not applied again to a rewritten path, and a rule
that would redirect to itself is skipped. An invalid line is skipped and reported, and the other lines still
apply. An invalid password rule blocks its pages, or all pages if its path is unclear. No error or header
quotes it. A line with an invalid byte is skipped too. If it protects pages, it blocks all that it may mean.
"""

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import takewhile
from typing import Final, NamedTuple
from urllib.parse import parse_qsl, quote, unquote, urlsplit

from dws.access.basic_auth import NO_PASSWORDS, AuthRule, Passwords, digests_of
from dws.access.path_patterns import PLACEHOLDER, Pattern, RuleIndex, matches_chunks
from dws.primitives.pasted import UNREADABLE, decode_text, not_text
from dws.protocol.limits import KIB, MIB
from dws.protocol.names import RESERVED_PREFIX, is_reserved_name
from dws.protocol.urls import normalize_path
from dws.tenancy.records.domains import REFUSALS

FILE_MAX_BYTES: Final = MIB
#: The maximum number of redirect rules, and of paths in `_headers`. Cloudflare has the same limit.
RULES_MAX: Final = 2_000
#: The maximum number of non-comment lines, so that parsing is always fast.
LINES_MAX: Final = 20_000
#: The maximum characters in a line or header value. Many clients and proxies reject longer headers.
LINE_MAX: Final = 8 * KIB
#: Further errors are counted but not listed. Errors that affect a whole file are listed first.
ERRORS_MAX: Final = 100

REDIRECTS: Final = frozenset({301, 302, 303, 307, 308})

#: Only the server may set these transport and metadata headers. A cookie would be shared by all visitors.
SERVER_HEADERS: Final = frozenset(
    {
        "accept-ranges", "age", "allow", "alt-svc", "connection", "content-length",
        "content-range", "date", "etag", "keep-alive", "last-modified", "location", "proxy-connection",
        "server", "set-cookie", "te", "trailer", "transfer-encoding", "upgrade",
    }
)  # fmt: skip
_UNREMOVABLE: Final = (SERVER_HEADERS | {"vary"}) - {"set-cookie"}

_TARGET: Final = re.compile("/|https?://", re.IGNORECASE)
_SOURCE_URL: Final = re.compile("(https?://)([^/]*)/?(.*)", re.IGNORECASE)
_STATUS: Final = re.compile("([0-9]{3})(!?)")
_HOST: Final = re.compile(r"([\w.-]+|\[[0-9a-f:.]+\])(:[0-9]+)?", re.ASCII | re.IGNORECASE)
_HEADER_NAME: Final = re.compile(r"[\w!#$%&'*+.^`|~-]+", re.ASCII)
_CODINGS: Final = ("br", "deflate", "gzip", "zstd")
#: Matches Basic-Auth even if it is misspelled or follows a path, but not inside one: /docs/basic-auth.html.
_PASSWORD: Final = re.compile(
    r"""^[\s!"'\ufeff-]*basic[\W_]?auth|(?<![\w/])basic[\W_]?auth\w*\s*:""", re.IGNORECASE
)
#: Matches another `name:password` on its own line below `Basic-Auth`, which would look like a header.
_FURTHER_USER: Final = re.compile(r"[^\s:/-]+:\S")
#: A path followed by a comment, second path, query or quotation marks would not match what was intended.
_AMBIGUOUS_PATH: Final = re.compile(r"""\s[#/]|//|[?"\\\ufeff]|[:,;{']$""")
#: An invalid byte may be a no-break space, or form one character with the byte after it.
_UNCERTAIN: Final = re.compile(r"(?:\s?[^\x01-\x7f][^/*]?)+")
_BLANKS: Final = " \t\ufffd\0"
#: The status of a rule that may turn visitors away.
_DENIAL: Final = re.compile(r"(?<![\w/])(?:[45][0-9]{2}!?|30[0-9]!)(?![\w./])")
_STRAY_PERCENT: Final = re.compile("%(?![0-9A-Fa-f]{2})")
_PATH_PARAMETERS: Final = re.compile(";[^/]*")
_ENCODED_PLACEHOLDER: Final = re.compile(r":([\w%-]+)")
_ALPHANUMERIC: Final = re.compile("[A-Za-z0-9]")
_SLASHES: Final = re.compile("/{2,}")

# Characters that `quote` keeps, besides letters, digits and "_.-~": in a path, and in a user-written URL.
_IN_PATH: Final = "/:@!$&'()*+,;="
_IN_URL: Final = _IN_PATH + "%?[]"


@dataclass(frozen=True, slots=True)
class _Outcome:
    """What a rule does with one request. `source` is the rule's file and line, relative to its site."""

    status: int
    source: str = field(default="", compare=False, kw_only=True)
    turns_away: bool = field(default=False, compare=False, kw_only=True)


@dataclass(frozen=True, slots=True)
class Redirect(_Outcome):
    """A redirect response. `location` is a path or absolute URL in ASCII, ready for the Location header."""

    location: str


@dataclass(frozen=True, slots=True)
class Rewrite(_Outcome):
    """An instruction to serve another page of the same site. `path` is decoded, like a page name.

    `query` is the target's own query string, which only an app can use. `raw_path` is the encoded path, if it
    keeps a `%2F` of the request.
    """

    path: str
    query: str = ""
    raw_path: str = field(default="", compare=False)


class _Target(NamedTuple):
    """The URL-encoded destination of a `_redirects` rule. `origin` is empty for a page of the same site."""

    origin: str
    path: str
    query: str
    fragment: str


class RedirectRule(NamedTuple):
    source: Pattern
    parameters: dict[str, str]  # the query must have exactly these parameters
    target: _Target
    status: int
    forced: bool
    origin: str  # the scheme and domain that the rule is limited to, or ""
    sample: str  # a path that the rule matches, because a wildcard matches itself
    where: str = ""  # the file and line

    def captures(self, query: dict[str, str]) -> dict[str, str] | None:
        """Match a query against this redirect rule's `name=:value` parameters. Return the values, or None."""
        if query.keys() != self.parameters.keys():
            return None
        found = {}
        for name, expected in self.parameters.items():
            if placeholder := PLACEHOLDER.fullmatch(expected):
                found[quote(placeholder[1])] = query[name]
            elif query[name] != expected:
                return None
        return found

    def outcome(
        self, path: str, query: str, captures: dict[str, str], page_exists: bool, origin: str
    ) -> Redirect | Rewrite | None:
        """Return the rule's redirect or rewrite, or None if its target is forbidden or it would loop."""
        location_path = _fill(self.target.path, captures)
        if not self.target.origin:
            location_path = _SLASHES.sub("/", location_path)  # "//host" would be another host
        page = unquote(location_path)
        if _forbidden(page):
            return None
        own_query = _fill(self.target.query, captures, kept="/")
        if self.status not in REDIRECTS:
            return Rewrite(self.status, page, own_query, source=self.where, turns_away=self.turns_away())
        stays_here = self.target.origin.lower() in ("", origin)
        if stays_here and self._would_loop(path, page, captures, page_exists):
            return None
        location = self.target.origin + location_path
        # The request's query is passed on only if the rule did not match on query parameters.
        if own := own_query or ("" if self.parameters else _encode(query)):
            location += "?" + own
        if self.target.fragment:
            location += "#" + _fill(self.target.fragment, captures)
        return Redirect(self.status, location, source=self.where, turns_away=self.turns_away())

    def applies_to_app(self, prefix: str) -> bool:
        """Return False for a rule that is meant for pages, such as the catch-all of a single-page site."""
        if self.target.path.startswith("/.netlify/") and self.status == 200:
            return False  # The app has taken the place of that function.
        return self.source.is_within(prefix) or (self.forced and self.status != 200)

    def turns_away(self) -> bool:
        """Return True for an error status, or a forced redirect to one fixed place such as a login page."""
        if self.status not in REDIRECTS:
            return self.status != 200
        is_fixed = ":" not in self.target.path + self.target.query
        return self.forced and is_fixed and self.source.match(lenient_path(unquote(self.target.path))) is None

    def _would_loop(self, path: str, page: str, captures: dict[str, str], page_exists: bool) -> bool:
        """Return True if this rule would redirect forever, as `/* /en/:splat` would for a path in /en/."""
        if page == path:
            return not self.parameters  # the redirect drops the parameters, so the rule would not match again
        if page_exists and page.rstrip("/") == path.rstrip("/"):
            return True  # the server would redirect back to add or remove the slash
        if self.parameters or len(page) < len(path) or self.source.match(page) is None:
            return False
        shape = unquote(_fill(self.target.path, dict.fromkeys(captures, "*"))).split("*")
        return matches_chunks(shape, path)


class _Block(NamedTuple):
    """The headers that are set and removed for one path in `_headers`."""

    values: dict[str, str]
    removed: set[str]


class _Errors(list[str]):
    """The error messages of a parser, and whether it stopped before the end of a file."""

    is_truncated = False

    def add_truncation(self, reason: str) -> None:
        self.insert(0, f"{reason}; the rest is ignored")
        self.is_truncated = True


class Rules:
    """The redirect and header rules of one site. Paths are decoded, start with `/` and are site-relative."""

    def __init__(
        self,
        redirects: Sequence[RedirectRule] = (),
        headers: Sequence[tuple[Pattern, _Block]] = (),
        errors: Sequence[str] = (),
        passwords: Passwords = NO_PASSWORDS,
        is_truncated: bool = False,
    ) -> None:
        self.passwords = passwords
        self._redirects = RuleIndex((rule.source, rule) for rule in redirects)
        self._redirect_list = redirects
        self._headers = RuleIndex((pattern, (pattern, block)) for pattern, block in headers)
        #: True if any rule applies even when the requested page exists.
        self.has_forced = any(rule.forced for rule in redirects)
        #: True if any rule depends on the request's query parameters.
        self.matches_queries = any(rule.parameters for rule in redirects)
        #: The host names that some rules are limited to.
        self.hosts = {rule.origin.partition("://")[2] for rule in redirects if rule.origin}
        #: True if a file has more rules or lines than are read.
        self.is_truncated = is_truncated
        #: One message for each skipped line, with its file, line number and reason.
        self.errors = list(errors[:ERRORS_MAX])
        if len(errors) > ERRORS_MAX:
            self.errors.append(f"and {len(errors) - ERRORS_MAX:,} more errors")

    @classmethod
    def parse(cls, redirects: bytes = b"", headers: bytes = b"") -> "Rules":
        """Parse the contents of `_redirects` and `_headers`. Errors are collected, never raised."""
        errors = _Errors(_unreadable_lines("_headers", headers))
        errors += _unreadable_lines("_redirects", redirects)
        redirections = _parse_redirects(redirects, errors)
        file = _HeadersFile(headers, errors)
        return cls(redirections, file.blocks, errors, file.passwords, errors.is_truncated)

    def target(
        self, path: str, query: str, *, page_exists: bool, origin: str = ""
    ) -> Redirect | Rewrite | None:
        """Return the redirect or rewrite of the first matching rule. `query` is the raw query string.

        `origin` is the request's scheme and domain, such as `https://example.org`, or "" if it has no domain.
        """
        if page_exists and not self.has_forced:
            return None
        for rule, captures in _matching(self._redirects, path, query, origin):
            if page_exists and not rule.forced:
                return None
            outcome = rule.outcome(path, query, captures, page_exists, origin)
            if outcome is not None:
                return outcome
        return None

    def forced_target(self, path: str, query: str, origin: str = "") -> Redirect | Rewrite | None:
        """Return where the first matching forced rule leads, unless that is the path itself."""
        for rule, captures in _matching(self._redirects, path, query, origin):
            if rule.forced and (outcome := rule.outcome(path, query, captures, True, origin)):
                return None if outcome == Rewrite(200, path) else outcome
        return None

    def app_target(self, path: str, query: str, prefix: str, origin: str = "") -> Redirect | Rewrite | None:
        """Return the redirect or rewrite for a path of the app at `prefix`, which has no trailing slash.

        A rule that turns visitors away also covers the other spellings that the app may accept.
        """
        if not self._redirects:
            return None
        exact = _first_for_app(self._redirects, path, query, prefix, origin)
        if exact is None or exact.status == 200:
            loose = _first_for_app(self._lowered_redirects, lenient_path(path), query, prefix.lower(), origin)
            if loose and loose.turns_away:
                return loose
        return exact

    def closing_rule(self, path: str, query: str, prefix: str, host: str) -> tuple[int, str] | None:
        """Return the status and the line of a rule within an app's `prefix` that denies a path on `host`."""
        for rule, _ in _matching(self._lowered_redirects, lenient_path(path), query, ""):
            leads_to_host = rule.target.origin.lower().endswith(f"//{host}")
            if rule.source.is_within(prefix.lower()) and not leads_to_host:
                if rule.turns_away():
                    return rule.status, rule.where
                if rule.status == 200:
                    break
        return None

    @property
    def denials(self) -> list[tuple[str, str]]:
        """The origin and a sample path of each rule with a status of 4xx."""
        return [(rule.origin, rule.sample) for rule in self._redirect_list if 400 <= rule.status < 500]

    @cached_property
    def _lowered_redirects(self) -> RuleIndex[RedirectRule]:
        rules = (rule._replace(source=rule.source.lowered()) for rule in self._redirect_list)
        return RuleIndex((rule.source, rule) for rule in rules)

    def headers(self, path: str) -> list[tuple[str, str]]:
        """Return the custom headers for `path` in file order, with unique lower-case names."""
        return list(self.block_for(path).values.items())

    def removed(self, path: str) -> frozenset[str]:
        """Return the lower-case names of the headers that the site removes for `path`, defaults included."""
        return frozenset(self.block_for(path).removed)

    def block_for(self, path: str, within: str | None = None) -> _Block:
        """Return the headers that are set and removed for `path`, optionally by rules `within` one folder."""
        merged = _Block({}, set())
        if not self._headers or _forbidden(path):
            return merged
        for (pattern, block), captures in self._headers.matching(path):
            if within is not None and not pattern.is_within(within):
                continue
            for name in block.removed:
                merged.values.pop(name, None)
            merged.removed.update(block.removed)
            for name, value in block.values.items():
                merged.values[name] = _fill(value, captures)
                merged.removed.discard(name)
        return merged


class FolderRules(Rules):
    """The `_redirects` and `_headers` rules of a site (`outer`) plus those of a site nested in its `folder`.

    The nested site's rules take precedence. Their paths, also in password rules, are relative to the folder.
    """

    def __init__(self, outer: Rules, folder: str, inner: Rules) -> None:
        self._outer = outer
        self._folder = folder
        self._inner = inner
        self.passwords, self.errors = outer.passwords, outer.errors
        self.has_forced = outer.has_forced or inner.has_forced
        self.matches_queries = outer.matches_queries or inner.matches_queries

    def target(
        self, path: str, query: str, *, page_exists: bool, origin: str = ""
    ) -> Redirect | Rewrite | None:
        """Return the redirect or rewrite for a `path` in the nested site, whose rules are tried first."""
        inner_path = path.removeprefix(self._folder)
        target = self._inner.target(inner_path, query, page_exists=page_exists, origin=origin)
        return self._outward(target) or self._outer.target(
            path, query, page_exists=page_exists, origin=origin
        )

    def forced_target(self, path: str, query: str, origin: str = "") -> Redirect | Rewrite | None:
        target = self._inner.forced_target(path.removeprefix(self._folder), query, origin)
        return self._outward(target) or self._outer.forced_target(path, query, origin)

    def app_target(self, path: str, query: str, prefix: str, origin: str = "") -> Redirect | Rewrite | None:
        start = len(self._folder)
        target = self._inner.app_target(path[start:] or "/", query, prefix[start:], origin)
        return self._outward(target) or self._outer.app_target(path, query, prefix, origin)

    def _outward(self, target: Redirect | Rewrite | None) -> Redirect | Rewrite | None:
        """Return a target of the nested site with the path that it has in the outer site."""
        if target is None:
            return None
        target = replace(target, source=f"{self._folder}/{target.source}"[1:])
        if isinstance(target, Rewrite):
            return replace(target, path=self._folder + target.path)
        if target.location.startswith("/"):
            return replace(target, location=quote(self._folder, _IN_PATH) + target.location)
        return target

    def block_for(self, path: str, within: str | None = None) -> _Block:
        merged = self._outer.block_for(path, within)
        if not path.startswith(f"{self._folder}/"):
            return merged
        own = self._inner.block_for(path.removeprefix(self._folder), within and within[len(self._folder) :])
        kept = {name: value for name, value in merged.values.items() if name not in own.removed}
        return _Block(kept | own.values, (merged.removed - own.values.keys()) | own.removed)


#: The rules of a site that has neither file.
NO_RULES: Final = Rules()


def too_large(name: str, size_bytes: int) -> str:
    return f"{name}: file too large ({size_bytes:,} bytes, limit: {FILE_MAX_BYTES:,}), so it is ignored"


def _matching(
    rules: RuleIndex[RedirectRule], path: str, query: str, origin: str
) -> Iterator[tuple[RedirectRule, dict[str, str]]]:
    """Yield the rules that match a request, in file order, with the values of their placeholders."""
    given = dict(reversed(parse_qsl(query, keep_blank_values=True))) if query else {}
    for rule, captures in () if _forbidden(path) else rules.matching(path):
        more = rule.captures(given) if rule.parameters else {}
        if more is not None and rule.origin in ("", origin):
            yield rule, captures | more


def _first_for_app(
    rules: RuleIndex[RedirectRule], path: str, query: str, prefix: str, origin: str
) -> Redirect | Rewrite | None:
    for rule, captures in _matching(rules, path, query, origin):
        if rule.applies_to_app(prefix) and (outcome := rule.outcome(path, query, captures, False, origin)):
            return outcome
    return None


def lenient_path(path: str) -> str:
    """Return a path as a lenient server reads it: without letter case, backslashes and `;parameters`."""
    path = path.lower().replace("\\", "/")
    return normalize_path(_PATH_PARAMETERS.sub("", path) if ";" in path else path)


def _parse_redirects(data: bytes, errors: _Errors) -> list[RedirectRule]:
    rules: list[RedirectRule] = []
    for where, line in _lines("_redirects", data, errors, lines_left=RULES_MAX):
        try:
            if not UNREADABLE.search(rule := line.partition(" #")[0]):
                parsed = _parse_redirect(line)._replace(where=where)
                # Like any guard, a forced refusal covers everything below its path.
                is_guard = parsed.forced and parsed.status in REFUSALS and parsed.sample != "/"
                sources = parsed.source.with_contents() if is_guard else [parsed.source]
                rules += (parsed._replace(source=it) for it in sources)
            elif (status := _DENIAL.search(rule)) and ":splat" not in rule:
                errors.append(f"{where}: the rule may protect files, so all that it may mean are blocked")
                rules.append(_denial(rule.strip(_BLANKS), is_forced="!" in status[0])._replace(where=where))
        except ValueError as error:
            errors.append(f"{where}: {error}")
    return rules


def _denial(line: str, *, is_forced: bool) -> RedirectRule:
    """Return a rule that answers 403 wherever a line with invalid bytes may apply."""
    source, *rest = line.split()
    # Without a readable target after it, the first word may hold more than the source.
    is_whole = rest and _TARGET.match(rest[0])
    source = _widened(source) if is_whole else UNREADABLE.split(source)[0] + "*"
    action = "/403.html 403" + "!" * is_forced
    try:
        return _parse_redirect(f"{source} {action}")
    except ValueError:
        return _parse_redirect(f"/* {action}")


def _parse_redirect(line: str) -> RedirectRule:
    """Parse a line of the form `source [name=value ...] target [status[!]] [# comment]`."""
    if _PASSWORD.search(line.partition(" #")[0]):
        raise ValueError("Basic-Auth has no effect in _redirects; move it to _headers")
    source, *words = takewhile(lambda word: not word.startswith("#"), line.split())
    origin, source = _split_source(source)
    if source.endswith("*") and words and words[0].startswith("200"):
        # serve these pages, and skip later rules
        words.insert(0, "/" + source.removeprefix("/")[:-1] + ":splat")
    index = next((index for index, word in enumerate(words) if _TARGET.match(word)), None)
    if index is None:
        raise ValueError("missing target: expected a path starting with / or a URL starting with https://")
    target, *rest = words[index:]
    for word in rest:
        if "=" in word:
            raise ValueError(f"{_quoted(word)}: conditions such as Country= or Role= are not supported")
    status = _STATUS.fullmatch(rest[0] if rest else "301")
    if status is None or len(rest) > 1:
        raise ValueError(f"{_quoted(' '.join(rest))} is not a status; write a space in a path as %20")
    code = int(status[1])
    if code not in REDIRECTS and code != 200 and not 400 <= code <= 599:
        raise ValueError(f"status {code} is not supported")

    source, _, query = source.partition("#")[0].partition("?")
    query_words = words[:index] + [word for word in query.split("&") if word]
    for word in query_words:
        if "=" not in word:
            raise ValueError(f"{_quoted(word)} is not a name=value parameter; write a space in a path as %20")
    parameters = dict(parse_qsl("&".join(query_words), keep_blank_values=True))
    pattern = path_pattern(source, used=PLACEHOLDER.findall(target))
    parsed_target = _target(target)
    if parsed_target.origin and code not in REDIRECTS:
        raise ValueError(f"status {code} requires a target on this site; use 301 or 302 for an external URL")
    sample = "/" + unquote(source.removeprefix("/"))
    return RedirectRule(pattern, parameters, parsed_target, code, bool(status[2]), origin, sample)


def forced_redirect(path: str, target: str, status: int) -> RedirectRule:
    """Return the redirect of a domain's rule. Raises ValueError."""
    if not _TARGET.match(target):
        raise ValueError(f"{_quoted(target)} must be a path starting with / or a URL starting with https://")
    pattern = path_pattern(path, used=PLACEHOLDER.findall(target))
    return RedirectRule(pattern, {}, _target(target), status, True, "", path)


def _split_source(text: str) -> tuple[str, str]:
    """Split a rule's source into its scheme and domain, which are "" for a plain path, and the rest."""
    url = _SOURCE_URL.fullmatch(text)
    if url is None:
        return "", text
    host = _HOST.fullmatch(url[2])
    if host is None or host[2]:
        advice = "write it without a port or wildcard, and non-ASCII names as xn--..."
        raise ValueError(f"{_quoted(url[2])} is not a valid domain; {advice}")
    return (url[1] + url[2]).lower().removesuffix("."), "/" + url[3]


def _target(text: str) -> _Target:
    if text.startswith("//"):
        raise ValueError(f"{_quoted(text)}: a URL must start with https://")
    url = urlsplit(text)
    if url.scheme and not _HOST.fullmatch(url.netloc):
        raise ValueError(f"{_quoted(url.netloc)} is not a valid host; write non-ASCII names as xn--...")
    path = _encode(url.path) or "/"
    if reason := _forbidden(unquote(path, errors="strict")):
        raise ValueError(reason)
    origin = f"{url.scheme}://{url.netloc}" if url.scheme else ""
    return _Target(origin, path, _encode(url.query), _encode(url.fragment))


class _HeadersFile:
    """A parser of `_headers`. It fills `blocks` and `passwords`, and appends errors to the given list."""

    def __init__(self, data: bytes, errors: _Errors) -> None:
        self.blocks: list[tuple[Pattern, _Block]] = []
        self._errors = errors
        self._block: _Block | None = None
        self._auth_rules: dict[Pattern, AuthRule | None] = {}
        self._auth_lines: dict[Pattern | None, str] = {}
        self._path: Pattern | None = None  # the path for the next password; None if it is ambiguous
        self._is_path_uncertain = False  # True if the path's line has an invalid byte
        self._blocked = ""  # the reason why all pages are blocked, if they are
        self._is_below_password = False
        unread = _Errors()
        for where, line in _lines("_headers", data, unread, lines_left=LINES_MAX):
            if len(self.blocks) == RULES_MAX and _is_path(line):
                unread.add_truncation(f"{where}: too many paths")
                break
            try:
                self._parse_line(where, line)
            except ValueError as error:
                if not UNREADABLE.search(line):  # such a line is already reported
                    errors.append(f"{where}: {error}")
        text = decode_text(data)
        if unread and (len(data) > FILE_MAX_BYTES or any(map(_PASSWORD.search, text.splitlines()))):
            reason = "a Basic-Auth rule may be in the unread part, so all files are blocked"
            self._blocked = unread[0] = f"{unread[0]}; {reason}"
        elif "\0" in text and any(map(_PASSWORD.search, text.replace("\0", "").splitlines())):
            # This happens when PowerShell appends UTF-16 to a file, for example.
            self._blocked = "_headers: the file has passwords and NUL bytes, so all files are blocked"
            unread.append(self._blocked)
        errors[:0] = unread
        errors.is_truncated |= unread.is_truncated

    @property
    def passwords(self) -> Passwords:
        if self._blocked:
            return Passwords.closed(self._blocked)
        rules = [(path, rule, self._auth_lines[path]) for path, rule in self._auth_rules.items()]
        return Passwords(rules) if rules else NO_PASSWORDS

    def _parse_line(self, where: str, line: str) -> None:
        text = line.strip()
        is_further = self._is_below_password and _FURTHER_USER.match(text) and not _is_path(line)
        self._is_below_password = bool(is_further or _PASSWORD.search(text) or _is_mistyped_password(text))
        if self._is_below_password:
            self._parse_password(where, text)
        elif _is_path(line):
            # Start the block before parsing, so that the headers of an invalid path are dropped with it.
            self._block, self._path = _Block({}, set()), None
            self._is_path_uncertain = bool(UNREADABLE.search(text))
            if self._is_path_uncertain:
                pattern = path_pattern(text := _widened(text.lstrip(_BLANKS)))
            else:
                self.blocks.append((pattern := path_pattern(text), self._block))
            self._path = None if _AMBIGUOUS_PATH.search(text) else pattern
        elif self._block is None:
            raise ValueError("a header must come after the path that it applies to")
        else:
            if "/" in text.partition(":")[0] or not (":" in text or text.startswith("!")):
                self._path = None  # this line may have been intended as the next path
            _add_header(self._block, text)

    def _parse_password(self, where: str, text: str) -> None:
        name, _, value = text.partition(":")
        name = "".join(name.lower().split())
        self._auth_lines.setdefault(self._path, where)
        if self._path is None or "/" in name:
            self._blocked = f"{where}: Basic-Auth does not follow a valid path, so all files are blocked"
            self._errors.append(self._blocked)
        elif name == "!basic-auth" and not value:
            if not self._is_path_uncertain:
                self._auth_rules.setdefault(self._path, None)
        elif self._is_path_uncertain or UNREADABLE.search(text):
            error = f"{where}: this rule or its path is not UTF-8 text, so the files of that path are blocked"
            self._auth_rules[self._path] = AuthRule(error=error, overrides=self._is_path_uncertain)
            self._errors.append(error)
        else:
            rule = self._auth_rules.get(self._path) or AuthRule()
            try:
                rule = rule._replace(digests=rule.digests | digests_of(value if name == "basic-auth" else ""))
            except ValueError as error:
                rule = AuthRule(error=f"{where}: {error}; the files of this path are blocked")
                self._errors.append(rule.error)
            self._auth_rules[self._path] = rule


def _is_mistyped_password(text: str) -> bool:
    """Return True for a line such as `Basic-Auht: ann:secret`, which would send the password to everyone."""
    name, _, value = text.lower().partition(":")
    is_similar = abs(len(name) - len("basic-auth")) <= 2 and len(set(name) ^ set("basic-auth")) <= 2
    return is_similar and ":" in value and "/" not in name


def _is_path(line: str) -> bool:
    return bool(_TARGET.match(line.strip())) or not (line[0].isspace() or ":" in line or line[0] == "!")


def _add_header(block: _Block, text: str) -> None:
    removal = text.startswith("!")
    name, colon, value = text.removeprefix("!").partition(":")
    name, value = name.strip().lower(), value.strip().replace("\t", " ")
    if not _HEADER_NAME.fullmatch(name) or removal == bool(colon):
        raise ValueError("the line is neither 'Name: value' nor '! Name'")  # do not quote a possible password
    # Without Vary, caches mix up encodings. Removing Set-Cookie turns the release cookie off.
    if name in (_UNREMOVABLE if removal else SERVER_HEADERS):
        raise ValueError(f"the {name} header is controlled by the server")
    if removal:
        block.removed.add(name)
    elif not (value and value.isascii() and value.isprintable()):
        raise ValueError(f"the value of {name} must be non-empty, printable ASCII")
    elif name == "content-encoding":
        if value.lower() not in _CODINGS:
            raise ValueError(f"content-encoding must be one of {', '.join(_CODINGS)}")
        block.values[name] = value.lower()
    else:
        whole = f"{block.values[name]}, {value}" if name in block.values else value
        if len(whole) > LINE_MAX:
            raise ValueError(f"the combined values of {name} are too long (limit: {LINE_MAX:,} characters)")
        block.values[name] = whole


def path_pattern(text: str, used: Sequence[str] = ()) -> Pattern:
    if _TARGET.match(text) and not text.startswith("/"):
        raise ValueError(f"{_quoted(text)}: header rules apply to every host, so use a path instead of a URL")
    pattern = Pattern(text, used)
    if reason := _forbidden(pattern.folder):
        raise ValueError(reason)
    return pattern


def _lines(name: str, data: bytes, errors: _Errors, lines_left: int) -> Iterator[tuple[str, str]]:
    """Yield (location, line) for each line that is neither blank nor a comment."""
    if len(data) > FILE_MAX_BYTES:
        errors.append(too_large(name, len(data)))
        return
    text = decode_text(data)
    for number, line in enumerate(text.split("\n"), 1):
        if line.strip().strip(_BLANKS)[:1] in ("", "#"):
            continue
        where = f"{name}, line {number}"
        if lines_left == 0:
            errors.add_truncation(f"{where}: too many lines")
            return
        lines_left -= 1
        if len(line) > LINE_MAX:
            errors.append(f"{where}: line too long ({len(line):,} characters, limit: {LINE_MAX:,})")
        else:
            yield where, line


def _unreadable_lines(name: str, data: bytes) -> Iterator[str]:
    text = decode_text(data) if len(data) <= FILE_MAX_BYTES else ""
    for number, line in enumerate(text.split("\n") if UNREADABLE.search(text) else (), 1):
        if UNREADABLE.search(line):
            yield not_text(name, number)


def _widened(path: str) -> str:
    """Return a pattern for every path that one with invalid bytes may mean, in whatever code page."""
    return _UNCERTAIN.sub("*", path)


def _forbidden(path: str) -> str:
    """Return the reason why rules may not match or target `path`, or "" if they may."""
    if is_reserved_name(path):
        return f"{RESERVED_PREFIX} is reserved for dws"
    if "/." in path and any(segment in (".", "..") for segment in path.split("/")):
        return "a path must not contain '.' or '..' segments"
    return ""


def _fill(text: str, captures: dict[str, str], kept: str = _IN_PATH) -> str:
    """Substitute placeholders in `text`. Values are URL-encoded, so they cannot inject URL syntax."""
    if not captures or ":" not in text:
        return text

    def value_of(found: re.Match[str]) -> str:
        # In `:year-archive`, the name may be `year`.
        word = found[1]
        names = (it for it in captures if word.startswith(it) and not _ALPHANUMERIC.match(word, len(it)))
        name = word if word in captures else max(names, key=len, default="")
        return quote(captures[name], kept, errors="replace") + word[len(name) :] if name else found[0]

    return _ENCODED_PLACEHOLDER.sub(value_of, text)


def _encode(text: str) -> str:
    """Percent-encode text for a URL, keeping existing escapes."""
    return quote(_STRAY_PERCENT.sub("%25", text), _IN_URL, errors="replace")


def _quoted(text: str) -> str:
    return repr(text if len(text) <= 80 else text[:80] + "…")
