"""What a site says in its files `_redirects` and `_headers`, which lie at its root.

The form is the one that static hosts share; Netlify and Cloudflare Pages are the reference. Where they
differ, this holds:

- A redirect without a status is 301 (Netlify; 302 on Cloudflare).
- A rule holds where there is no page, or with `!` after its status everywhere (Netlify; everywhere on
  Cloudflare). A slash at the end of a path makes no difference, and `/news/*` holds for `/news` (Netlify).
- A status like 404 serves the target with it, and a rule may ask for query parameters (Netlify alone).
- Values of one header in one block are joined. A later block that names the header replaces them (Netlify;
  Cloudflare joins these too, and `! Name` first takes away what was said before: that works here as well).

Guarantees: whoever may upload a page may write these files, so no rule makes a server fetch anything from
elsewhere, leads to or holds below `/_dws/`, or breaks a header line. A page served instead of another is
not looked up in the rules again, and a redirect that would lead round in circles by itself does not hold.
A line that means nothing is passed over, with a fault that says why; the others hold. But a password
that cannot be used closes its pages, or all if it is unclear which were meant; no fault or header quotes it.
"""

import re
from collections.abc import Iterator, Sequence
from itertools import takewhile
from typing import Final, NamedTuple
from urllib.parse import parse_qsl, quote, unquote, urlsplit

from dws.http.passwords import NO_PASSWORDS, Lock, Passwords, digests_of
from dws.http.path_patterns import PLACEHOLDER, Index, Pattern, matches_chunks
from dws.limits import KIB, MIB
from dws.names import RESERVED_PREFIX

FILE_MAX_BYTES: Final = MIB
#: Of each file: lines of redirects, paths with headers. As many as Cloudflare takes.
RULES_MAX: Final = 2_000
#: Besides comments, so that no file takes long to read.
LINES_MAX: Final = 20_000
#: In characters, of a line and of the value of a header. Many clients and proxies refuse a longer header.
LINE_MAX: Final = 8 * KIB
#: More are counted, not listed. Those that concern a whole file come first.
FAULTS_MAX: Final = 100

REDIRECTS: Final = frozenset({301, 302, 303, 307, 308})

#: These say how an answer travels or what it holds: the server's to know. A cookie would be one for all.
SERVERS_OWN: Final = frozenset(
    {
        "accept-ranges", "age", "allow", "alt-svc", "connection", "content-length",
        "content-range", "date", "etag", "keep-alive", "last-modified", "location", "proxy-connection",
        "server", "set-cookie", "te", "trailer", "transfer-encoding", "upgrade",
    }
)  # fmt: skip

_TARGET: Final = re.compile("/|https?://", re.IGNORECASE)
_STATUS: Final = re.compile("([0-9]{3})(!?)")
_HOST: Final = re.compile(r"([\w.-]+|\[[0-9a-f:.]+\])(:[0-9]+)?", re.ASCII | re.IGNORECASE)
_HEADER_NAME: Final = re.compile(r"[\w!#$%&'*+.^`|~-]+", re.ASCII)
_CODINGS: Final = ("br", "deflate", "gzip", "zstd")
#: Also as it is mistyped, or behind a path; but not as part of one: /docs/basic-auth.html.
_PASSWORD: Final = re.compile(
    r"""^[\s!"'\ufeff-]*basic[\W_]?auth|(?<![\w/])basic[\W_]?auth\w*\s*:""", re.IGNORECASE
)
#: Below `Basic-Auth`, a further user on a line of its own, which would pass for a header.
_FURTHER_USER: Final = re.compile(r"[^\s:/-]+:\S")
#: A path with a comment, a second path, a query or quotation marks holds for nothing that was meant.
_DOUBTFUL_PATH: Final = re.compile(r"""\s[#/]|//|[?"\\\ufeff]|[:,;{']$""")
_WIDE_TEXT: Final = re.compile(r"\x00.\x00")
_STRAY_PERCENT: Final = re.compile("%(?![0-9A-Fa-f]{2})")
_SLASHES: Final = re.compile("/{2,}")

# What `quote` leaves as it is besides letters, digits and "_.-~": in a path, and in a URL somebody wrote.
_IN_PATH: Final = "/:@!$&'()*+,;="
_IN_URL: Final = _IN_PATH + "%?[]"


class Redirect(NamedTuple):
    """The browser goes elsewhere. `location` is ready for the header: pure ASCII, a path or a whole URL."""

    status: int
    location: str


class Rewrite(NamedTuple):
    """This page of the same site is served instead. `path` is decoded, as names of pages are."""

    status: int
    path: str


class _Target(NamedTuple):
    """In URL encoding, with its placeholders. `origin` is empty for a page of the same site."""

    origin: str
    path: str
    query: str
    fragment: str


class _Redirection(NamedTuple):
    source: Pattern
    parameters: dict[str, str]  # of the query: all must be there, and no others
    target: _Target
    status: int
    forced: bool

    def captures(self, query: dict[str, str]) -> dict[str, str] | None:
        """What its placeholders in the query stand for; None if the query is not the one it asks for."""
        if query.keys() != self.parameters.keys():
            return None
        found = {}
        for name, wanted in self.parameters.items():
            if placeholder := PLACEHOLDER.fullmatch(wanted):
                found[placeholder[1]] = query[name]
            elif query[name] != wanted:
                return None
        return found

    def outcome(
        self, path: str, query: str, captures: dict[str, str], page_exists: bool
    ) -> Redirect | Rewrite | None:
        """None if it would lead where no rule may lead, or round in circles."""
        there = _fill(self.target.path, captures)
        if not self.target.origin:
            there = _SLASHES.sub("/", there)  # "//host" would be another host
        page = unquote(there)
        if _forbidden(page):
            return None
        if self.status not in REDIRECTS:
            return Rewrite(self.status, page)
        if not self.target.origin and self._circles(path, page, captures, page_exists):
            return None
        location = self.target.origin + there
        # What a rule asks of the query it has used up.
        if own := _fill(self.target.query, captures, kept="/") or ("" if self.parameters else _encode(query)):
            location += "?" + own
        if self.target.fragment:
            location += "#" + _fill(self.target.fragment, captures)
        return Redirect(self.status, location)

    def _circles(self, path: str, page: str, captures: dict[str, str], page_exists: bool) -> bool:
        """Whether the visitor is where the rule leads to, and it would hold there again: `/* /en/:splat`."""
        if page == path:
            return not self.parameters  # which are gone the next time
        if page_exists and page.rstrip("/") == path.rstrip("/"):
            return True  # the server itself redirects to the name that has the slash, or has not
        if self.parameters or len(page) < len(path) or self.source.match(page) is None:
            return False
        shape = unquote(_fill(self.target.path, dict.fromkeys(captures, "*"))).split("*")
        return matches_chunks(shape, path)


class _Block(NamedTuple):
    """The lines below one path of `_headers`."""

    values: dict[str, str]
    removed: set[str]


class Rules:
    """Of one site. All paths are decoded, begin with a slash and are relative to the site's root."""

    def __init__(
        self,
        redirects: Sequence[_Redirection] = (),
        headers: Sequence[tuple[Pattern, _Block]] = (),
        faults: Sequence[str] = (),
        passwords: Passwords = NO_PASSWORDS,
    ) -> None:
        self.passwords = passwords
        self._redirects = Index((rule.source, rule) for rule in redirects)
        self._headers = Index(headers)
        #: Whether some rule holds although there is a page of that name.
        self.has_forced = any(rule.forced for rule in redirects)
        #: What was passed over, each with its file, line and reason.
        self.faults = list(faults[:FAULTS_MAX])
        if len(faults) > FAULTS_MAX:
            self.faults.append(f"{len(faults) - FAULTS_MAX:,} faults more")

    @classmethod
    def parse(cls, redirects: bytes = b"", headers: bytes = b"") -> "Rules":
        """From the files' bytes; never raises."""
        faults: list[str] = []
        redirections = _parse_redirects(redirects, faults)
        file = _HeadersFile(headers, faults)
        return cls(redirections, file.blocks, faults, file.passwords)

    def target(self, path: str, query: str, *, page_exists: bool) -> Redirect | Rewrite | None:
        """What the first rule that matches says. `query` is as it came, without "?"."""
        if (page_exists and not self.has_forced) or _forbidden(path):
            return None
        given = dict(reversed(parse_qsl(query, keep_blank_values=True))) if query else {}
        for rule, captures in self._redirects.matching(path):
            if rule.parameters:
                more = rule.captures(given)
                if more is None:
                    continue
                captures |= more
            if page_exists and not rule.forced:
                return None
            outcome = rule.outcome(path, query, captures, page_exists)
            if outcome is not None:
                return outcome
        return None

    def headers(self, path: str) -> list[tuple[str, str]]:
        """What the site says for this path, names in lower case, each once, in the order of the file."""
        return list(self._said(path).values.items())

    def removed(self, path: str) -> frozenset[str]:
        """Headers, in lower case, that the site does not want for this path, whoever else sets them."""
        return frozenset(self._said(path).removed)

    def _said(self, path: str) -> _Block:
        said = _Block({}, set())
        if _forbidden(path):
            return said
        for block, captures in self._headers.matching(path):
            for name in block.removed:
                said.values.pop(name, None)
            said.removed.update(block.removed)
            for name, value in block.values.items():
                said.values[name] = _fill(value, captures)
                said.removed.discard(name)
        return said


class FolderRules(Rules):
    """A site's rules, and before them those of a release in one of its folders. Their paths begin at that
    folder, as those of its passwords do."""

    def __init__(self, outer: Rules, folder: str, inner: Rules) -> None:
        self._outer = outer
        self._folder = folder
        self._inner = inner
        self.passwords, self.faults = outer.passwords, outer.faults
        self.has_forced = outer.has_forced or inner.has_forced

    def target(self, path: str, query: str, *, page_exists: bool) -> Redirect | Rewrite | None:
        """path: one in the folder."""
        target = self._inner.target(path.removeprefix(self._folder), query, page_exists=page_exists)
        if isinstance(target, Rewrite):
            return Rewrite(target.status, self._folder + target.path)
        if target is not None and target.location.startswith("/"):
            return Redirect(target.status, quote(self._folder, _IN_PATH) + target.location)
        return target or self._outer.target(path, query, page_exists=page_exists)

    def _said(self, path: str) -> _Block:
        said = self._outer._said(path)
        if not path.startswith(f"{self._folder}/"):
            return said
        own = self._inner._said(path.removeprefix(self._folder))
        kept = {name: value for name, value in said.values.items() if name not in own.removed}
        return _Block(kept | own.values, (said.removed - own.values.keys()) | own.removed)


#: Of a site without these files.
NO_RULES: Final = Rules()


def too_large(name: str, size_bytes: int) -> str:
    """The fault of a file that is not read."""
    return f"{name}: {size_bytes:,} bytes, over the bound of {FILE_MAX_BYTES:,}: none of it holds"


def _parse_redirects(data: bytes, faults: list[str]) -> list[_Redirection]:
    rules: list[_Redirection] = []
    for where, line in _lines("_redirects", data, faults, most=RULES_MAX):
        try:
            rules.append(_redirection(line))
        except ValueError as error:
            faults.append(f"{where}: {error}")
    return rules


def _redirection(line: str) -> _Redirection:
    """From `source [name=value ...] target [status[!]]`, with a comment after it or not."""
    if _PASSWORD.search(line.partition(" #")[0]):
        raise ValueError("Basic-Auth protects nothing here: it belongs into _headers")
    source, *words = takewhile(lambda word: not word.startswith("#"), line.split())
    if source.endswith("*") and words and words[0].startswith("200"):
        words.insert(0, "/" + source.removeprefix("/")[:-1] + ":splat")  # these pages, and no later rule
    index = next((index for index, word in enumerate(words) if _TARGET.match(word)), None)
    if index is None:
        raise ValueError("there is no target: a path begins with /, a URL with https://")
    target, *rest = words[index:]
    for word in rest:
        if "=" in word:
            raise ValueError(f"{_shown(word)}: a rule is for all visitors or for none")
    status = _STATUS.fullmatch(rest[0] if rest else "301")
    if status is None or len(rest) > 1:
        raise ValueError(f"{_shown(' '.join(rest))} is not a status; a space in a path is written %20")
    code = int(status[1])
    if code not in REDIRECTS and code != 200 and not 400 <= code <= 599:
        raise ValueError(f"no page is sent with status {code}")

    source, _, query = source.partition("#")[0].partition("?")
    asked = words[:index] + [word for word in query.split("&") if word]
    for word in asked:
        if "=" not in word:
            raise ValueError(f"{_shown(word)} is no parameter (name=value); a space in a path is written %20")
    parameters = dict(parse_qsl("&".join(asked), keep_blank_values=True))
    pattern = _pattern(source, used=PLACEHOLDER.findall(target))
    aim = _target(target)
    if aim.origin and code not in REDIRECTS:
        raise ValueError(
            f"with status {code} a page of this site is served; 301 or 302 sends the browser elsewhere"
        )
    return _Redirection(pattern, parameters, aim, code, forced=bool(status[2]))


def _target(text: str) -> _Target:
    if text.startswith("//"):
        raise ValueError(f"{_shown(text)}: a URL begins with https://")
    url = urlsplit(text)
    if url.scheme and not _HOST.fullmatch(url.netloc):
        raise ValueError(f"{_shown(url.netloc)} is no host; letters beyond a-z are written xn--...")
    path = _encode(url.path) or "/"
    if fault := _forbidden(unquote(path, errors="strict")):
        raise ValueError(fault)
    origin = f"{url.scheme}://{url.netloc}" if url.scheme else ""
    return _Target(origin, path, _encode(url.query), _encode(url.fragment))


class _HeadersFile:
    """`_headers`, read line by line into `blocks` and `passwords`; what is wrong is added to `faults`."""

    def __init__(self, data: bytes, faults: list[str]) -> None:
        self.blocks: list[tuple[Pattern, _Block]] = []
        self._faults = faults
        self._block: _Block | None = None
        self._locks: dict[Pattern, Lock | None] = {}
        self._path: Pattern | None = None  # for which a password would hold; None: that is in doubt
        self._closed = ""  # why all pages are
        self._is_below_password = False
        unread: list[str] = []
        for where, line in _lines("_headers", data, unread, most=LINES_MAX):
            if len(self.blocks) == RULES_MAX and _is_path(line):
                unread.insert(0, f"{where}: too many paths; the rest is passed over")
                break
            try:
                self._take(where, line)
            except ValueError as error:
                faults.append(f"{where}: {error}")
        if unread and (len(data) > FILE_MAX_BYTES or any(map(_PASSWORD.search, _decode(data).splitlines()))):
            self._closed = unread[0] = f"{unread[0]}; a password may be lost, so all pages are closed"
        elif _WIDE_TEXT.search(_decode(data)):
            # As of a file to which PowerShell has appended UTF-16.
            self._closed = "_headers: it is not text in one encoding, so all pages are closed"
            unread.append(self._closed)
        faults[:0] = unread

    @property
    def passwords(self) -> Passwords:
        if self._closed:
            return Passwords.closed(self._closed)
        return Passwords(list(self._locks.items())) if self._locks else NO_PASSWORDS

    def _take(self, where: str, line: str) -> None:
        text = line.strip()
        is_further = self._is_below_password and _FURTHER_USER.match(text) and not _is_path(line)
        self._is_below_password = bool(is_further or _PASSWORD.search(text))
        if self._is_below_password:
            self._take_password(where, text)
        elif _is_path(line):
            # First, so that the headers below a path that is none go with it.
            self._block, self._path = _Block({}, set()), None
            pattern = _pattern(text)
            self.blocks.append((pattern, self._block))
            self._path = None if _DOUBTFUL_PATH.search(text) else pattern
        elif self._block is None:
            raise ValueError("a header stands below the path for which it holds")
        else:
            if "/" in text.partition(":")[0] or not (":" in text or text.startswith("!")):
                self._path = None  # it may have been meant as the next one
            _add_header(self._block, text)

    def _take_password(self, where: str, text: str) -> None:
        name, _, value = text.partition(":")
        name = "".join(name.lower().split())
        if self._path is None or "/" in name:
            self._closed = f"{where}: Basic-Auth stands below no path that is clear, so all pages are closed"
            self._faults.append(self._closed)
        elif name == "!basic-auth" and not value:
            self._locks.setdefault(self._path, None)
        else:
            lock = self._locks.get(self._path) or Lock()
            try:
                lock = lock._replace(digests=lock.digests | digests_of(value if name == "basic-auth" else ""))
            except ValueError as error:
                lock = Lock(fault=f"{where}: {error}; the pages of this path are closed")
                self._faults.append(lock.fault)
            self._locks[self._path] = lock


def _is_path(line: str) -> bool:
    return bool(_TARGET.match(line.strip())) or not (line[0].isspace() or ":" in line or line[0] == "!")


def _add_header(block: _Block, text: str) -> None:
    removal = text.startswith("!")
    name, colon, value = text.removeprefix("!").partition(":")
    name, value = name.strip().lower(), value.strip().replace("\t", " ")
    if not _HEADER_NAME.fullmatch(name) or removal == bool(colon):
        raise ValueError("the line is neither 'Name: value' nor '! Name'")  # it may be a password
    if name in SERVERS_OWN or (removal and name == "vary"):  # without it caches mix up encodings
        raise ValueError(f"the server itself answers for {name}")
    if removal:
        block.removed.add(name)
    elif not (value and value.isascii() and value.isprintable()):
        raise ValueError(f"the value of {name} must be of ASCII characters, and not empty")
    elif name == "content-encoding":
        if value.lower() not in _CODINGS:
            raise ValueError(f"content-encoding is one of {', '.join(_CODINGS)}")
        block.values[name] = value.lower()
    else:
        whole = f"{block.values[name]}, {value}" if name in block.values else value
        if len(whole) > LINE_MAX:
            raise ValueError(f"the values of {name} are together over the bound of {LINE_MAX:,} characters")
        block.values[name] = whole


def _pattern(text: str, used: Sequence[str] = ()) -> Pattern:
    if _TARGET.match(text) and not text.startswith("/"):
        raise ValueError(f"{_shown(text)}: a rule holds on every host, so it begins with a path")
    pattern = Pattern(text, used)
    if fault := _forbidden(pattern.folder):
        raise ValueError(fault)
    return pattern


def _lines(name: str, data: bytes, faults: list[str], most: int) -> Iterator[tuple[str, str]]:
    """Each line that says something, after where it stands."""
    if len(data) > FILE_MAX_BYTES:
        faults.append(too_large(name, len(data)))
        return
    text = _decode(data).replace("\r\n", "\n").replace("\r", "\n")
    for number, line in enumerate(text.split("\n"), 1):
        if not line.strip() or line.lstrip().startswith("#"):
            continue
        where = f"{name}, line {number}"
        if most == 0:
            faults.insert(0, f"{where}: too many lines; the rest is passed over")
            return
        most -= 1
        if len(line) > LINE_MAX:
            faults.append(f"{where}: {len(line):,} characters, over the bound of {LINE_MAX:,}")
        else:
            yield where, line


def _decode(data: bytes) -> str:
    """Text as editors save it: UTF-8, UTF-16, or of Windows in Western Europe. Never raises."""
    if data.startswith((b"\xff\xfe", b"\xfe\xff")):
        return data.decode("utf-16", errors="replace")
    if b"\0" in data[:2]:  # the same without its mark: the first character is ASCII
        return data.decode("utf-16-be" if data[0] == 0 else "utf-16-le", errors="replace")
    try:
        return data.decode("utf-8-sig")
    except UnicodeDecodeError:
        return data.decode("cp1252", errors="replace")


def _forbidden(path: str) -> str:
    """Why no rule holds for this path or leads there, if so."""
    if path.startswith(RESERVED_PREFIX) or path == RESERVED_PREFIX[:-1]:
        return f"{RESERVED_PREFIX} is the cluster's own"
    if "/." in path and any(segment in (".", "..") for segment in path.split("/")):
        return "a path has no '.' or '..' segments"
    return ""


def _fill(text: str, captures: dict[str, str], kept: str = _IN_PATH) -> str:
    """Put in what the placeholders stand for, in URL encoding, so that nothing of it has a meaning there."""
    if not captures or ":" not in text:
        return text
    return PLACEHOLDER.sub(
        lambda found: quote(captures[found[1]], kept, errors="replace") if found[1] in captures else found[0],
        text,
    )


def _encode(text: str) -> str:
    """As it may stand in a URL; what is encoded already stays."""
    return quote(_STRAY_PERCENT.sub("%25", text), _IN_URL, errors="replace")


def _shown(text: str) -> str:
    return repr(text if len(text) <= 80 else text[:80] + "…")
