"""Requests to any HTTP server, as people give them: a URL, a method, header fields, a body, a file of lines.

What lives here: reading and checking these, and the bytes that go to the server. What must not:
connections (http_connections), pages of a cluster (http_scenario).
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Final
from urllib.parse import quote, urlsplit

from msgspec import Struct
from msgspec.structs import replace

from dws.protocol.addresses import ascii_host, origin_of
from loadgen.credentials import masked, split_credentials
from loadgen.data_files import read_rows
from loadgen.expectations import Expected, parse_expected
from loadgen.http_access import ANONYMOUS, Access
from loadgen.plan import PlanError
from loadgen.templates import PLACEHOLDER, URL, Row, Template, media_type_of, names_in, text_of
from loadgen.text_files import check_local, read_lines

_LINE: Final = re.compile(r"(?:([A-Za-z]+)[ \t]+)?(/.*?)(?:[ \t]+HTTP/[\d.]+)?")
#: A request line with a full URL, which may lack a path.
_URL_LINE: Final = re.compile(r"(?P<method>[a-z]+[ \t]+)?(?P<origin>https?://[^/?#\s]+)/?(?P<rest>.*)", re.I)
_PATH_AND_REST: Final = re.compile(rf"(?P<path>(?>{PLACEHOLDER.pattern}|\S)+)(?:\s+HTTP/\S+)?\s+(?P<rest>.+)")
_TOKEN: Final = re.compile(r"[!#$%&'*+.^_`|~\w-]+", re.ASCII)
#: What a path and its query may hold as they stand; `%` too, since they may be encoded already.
_AS_IT_STANDS: Final = "/?:@!$&'()*+,;=%[]~|^"
#: Lines of a file go with the body where their method is one of these.
_WITH_BODY: Final = frozenset({"POST", "PUT", "PATCH"})
_WORKED_OUT: Final = frozenset({"content-length", "transfer-encoding"})


class HttpRequests(Struct, frozen=True):
    """What to ask one server for, in turn. `requests`: (method, path with its query)."""

    host: str
    port: int
    is_tls: bool
    authority: str
    """Host and port as the URL has them, for the `Host` field."""
    requests: list[tuple[str, str]]
    headers: list[tuple[str, str]] = []
    body: bytes = b""
    bodies: dict[int, bytes] = {}
    """Of requests that have their own, by their index."""
    rows: list[Row] = []
    """What `{name}` is filled from. Without any, braces mean nothing."""
    expected: Expected = Expected()
    access: Access = ANONYMOUS
    is_listed: bool = False
    """Whether the requests come from a file. The report then has figures for each URL."""

    def body_of(self, index: int) -> bytes | None:
        """None: this request has none, not even an empty one."""
        takes_common = self.requests[index][0] in _WITH_BODY or (self.body and len(self.requests) == 1)
        return self.bodies.get(index, self.body if takes_common else None)


def whole_url(text: str) -> str:
    """As it is asked for: `localhost:8000/a#b` is http://localhost:8000/a."""
    return (text if re.match(r"\w+://", text) else f"http://{text}").partition("#")[0]


def requests_of(
    url: str,
    method: str | None = None,
    headers: Sequence[str] = (),
    body: str | None = None,
    listed: Path | None = None,
    *,
    data: Path | None = None,
    expect: Sequence[str] = (),
    access: Access = ANONYMOUS,
) -> HttpRequests:
    """PlanError if something of it is none. body: text, or @ and a file's name. listed: a file of requests,
    instead of the URL's path. data: a file of rows, which fill `{name}`."""
    url, authorization = split_credentials(url)
    try:
        parts = urlsplit(url)
        port = parts.port or (443 if parts.scheme == "https" else 80)
        host = ascii_host(parts.hostname or "")
    except ValueError:
        host = ""
    if not host or parts.scheme not in ("http", "https") or parts.port == 0:
        raise PlanError(f"invalid URL {url!r}: expected http://HOST:PORT/PATH?QUERY")
    path = (parts.path or "/") + (f"?{parts.query}" if parts.query else "")
    bodies: dict[int, bytes] = {}
    asked = [((method or ("GET" if body is None else "POST")).upper(), path)]
    if listed is not None:
        if path != "/" or method:
            raise PlanError(
                "with --requests, methods and paths come from the file; remove --method and the URL's path"
            )
        asked, bodies = _listed(listed, url)
    if not _TOKEN.fullmatch(asked[0][0]):
        raise PlanError(f"invalid HTTP method {method!r}: expected a name such as GET or POST")
    authority = parts.netloc if parts.netloc.isascii() else f"{host}:{port}"
    fields = [_field(text) for text in headers]
    expected = parse_expected(expect)
    if expected.texts and any(
        name.lower() == "accept-encoding" and value != "identity" for name, value in fields
    ):
        raise PlanError("--expect cannot search a compressed body; remove the Accept-Encoding header")
    load = HttpRequests(
        host,
        port,
        parts.scheme == "https",
        authority,
        [(verb, _encoded(target, has_names=data is not None)) for verb, target in asked],
        fields,
        _body(body),
        bodies,
        expected=expected,
        access=replace(access, authorization=authorization or access.authorization),
        is_listed=listed is not None,
    )
    return replace(load, rows=_rows(load, data)) if data else load


def body_text(body: bytes | None) -> str:
    """Empty if it is no text: in a picture, what looks like `{a}` is no name."""
    try:
        return (body or b"").decode("utf-8-sig")
    except UnicodeDecodeError:
        return ""


def _rows(load: HttpRequests, data: Path) -> list[Row]:
    in_fields = [name for _, value in load.headers for name in names_in(value)]
    texts = [path for _, path in load.requests] + list(map(body_text, [load.body, *load.bodies.values()]))
    names = list(dict.fromkeys([name for text in texts for name in names_in(text)] + in_fields))
    if not names:
        raise PlanError(
            "--data needs a {name} placeholder in a path, header or body, but there is none; to send a "
            "file as the body, use --body"
        )
    rows = read_rows(data, names)
    for number, row in enumerate(rows, 1):
        for name in in_fields:
            if not text_of(row[name]).isprintable():
                raise PlanError(
                    f"{data}, row {number}: {{{name}}} contains a character that is not allowed in an HTTP "
                    "header"
                )
    return rows


def _encoded(path: str, *, has_names: bool) -> str:
    parts = PLACEHOLDER.split(path) if has_names else [path]
    parts[::2] = [quote(literal, safe=_AS_IT_STANDS) for literal in parts[::2]]
    return "".join(parts)


def _body(text: str | None, directory: Path = Path()) -> bytes:
    if text is None or not text.startswith("@"):
        return (text or "").encode()
    check_local(text[1:])
    try:
        return (directory / text[1:]).read_bytes()
    except OSError as error:
        raise PlanError(f"cannot read the body file {text[1:]!r}: {error.strerror or error}") from None


def _field(text: str) -> tuple[str, str]:
    name, colon, value = text.partition(":")
    name, value = name.strip(), value.strip()
    if not colon or not _TOKEN.fullmatch(name) or not value.isprintable():
        shown = re.sub(r"(?s)([\s:=]).+", r"\1…", text.strip())  # the rest may be a credential
        raise PlanError(f"invalid header {shown!r}: expected 'Name: value'")
    if name.lower() in _WORKED_OUT:
        raise PlanError(f"the {name} header is computed from the body and cannot be set")
    return name, value


def _listed(path: Path, url: str) -> tuple[list[tuple[str, str]], dict[int, bytes]]:
    """The requests, and the bodies of those that have their own."""
    found: list[tuple[str, str]] = []
    bodies = {}
    for number, line in read_lines(path):
        match = _LINE.fullmatch(_without_origin(line, url, f"{path}, line {number}"))
        if match is None:
            raise PlanError(f"{path}, line {number}: invalid request {line!r}: expected 'GET /path?query'")
        method, target = (match[1] or "GET").upper(), match[2]
        parts = _PATH_AND_REST.fullmatch(target)
        if parts and _is_body(method, parts["rest"]):
            target, bodies[len(found)] = parts["path"], _body(parts["rest"], path.parent)
            method = method if match[1] else "POST"
        found.append((method, target))
    if not found:
        raise PlanError(f"{path} contains no requests")
    return found, bodies


def listed_origin(path: Path) -> str:
    """Return the scheme, host and port of the first full URL in a file of requests, or "" if it has none."""
    return next((match["origin"] for _, line in read_lines(path) if (match := _URL_LINE.fullmatch(line))), "")


def _without_origin(line: str, url: str, where: str) -> str:
    """Return a request line with a path in place of a full URL. Raise PlanError if that is not on `url`."""
    match = _URL_LINE.fullmatch(line)
    if match is None:
        return line
    origin = match["origin"]
    if "@" in origin:
        raise PlanError(f"{where}: a URL in the file cannot have credentials; put them in the URL argument")
    if _normalized(origin) != _normalized(url):
        raise PlanError(f"{where}: {origin} is not {url.rstrip('/')}; one run tests only one server")
    # A fragment is never sent to the server.
    return f"{match['method'] or ''}/" + re.sub(r"^([^#\s]*)#\S*", r"\1", match["rest"])


def _normalized(origin: str) -> str:
    scheme, _, netloc = origin.lower().rstrip("/").partition("://")
    return origin_of(scheme, netloc)


def _is_body(method: str, rest: str) -> bool:
    """Whether what follows a space is a body, or more of the path, as in `GET /annual report.pdf`."""
    if method not in _WITH_BODY:
        return re.match(r'[\[\s]*\{\s*"', rest) is not None
    return rest.startswith("@") or bool(media_type_of(rest.encode()))


class Message(Struct, frozen=True):
    """One request, ready to be sent. `name`: what to call it where it fails; no row's values are in it."""

    data: bytes
    name: str
    method: str


class Messages:
    """All of one load. Requests take turns, and each goes through the rows in their order."""

    def __init__(self, load: HttpRequests) -> None:
        self._rows = load.rows
        drafts = (_Draft(load, index) for index in range(len(load.requests)))
        self._fillable = [_Fillable(draft) for draft in drafts] if load.rows else []
        self._fixed = [] if load.rows else [draft.as_it_stands() for draft in drafts]

    def names(self) -> list[str]:
        """Return the name of each request, in order."""
        return [request.name for request in self._fixed or self._fillable]

    def at(self, turns: Iterable[int]) -> Iterator[Message]:
        fixed, fillable, rows = self._fixed, self._fillable, self._rows
        if fixed:
            return (fixed[turn % len(fixed)] for turn in turns)
        places = (divmod(turn, len(fillable)) for turn in turns)
        return (fillable[index].fill(rows[lap % len(rows)]) for lap, index in places)


class _Draft:
    """The parts of one request."""

    def __init__(self, load: HttpRequests, index: int) -> None:
        method, path = load.requests[index]
        self.name, self._method = masked(f"{method} {path}"), method
        self.line = f"{method} {path} HTTP/1.1\r\n"
        self.body = load.body_of(index)
        own = {name.lower(): value for name, value in load.headers}
        self.media_type = own.get("content-type") or media_type_of(self.body or b"")
        common = {
            "Host": load.authority,
            "User-Agent": "dws-loadgen",
            "Accept": "*/*",
            "Authorization": load.access.authorization,
            "Content-Type": self.media_type,
        }
        fields = [(name, value) for name, value in common.items() if value and name.lower() not in own]
        self.fields = "".join(f"{name}: {value}\r\n" for name, value in fields + load.headers)

    def as_it_stands(self) -> Message:
        return self.message((self.line + self.fields).encode(), self.body or b"")

    def message(self, head: bytes, body: bytes) -> Message:
        length = b"" if self.body is None else b"Content-Length: %d\r\n" % len(body)
        return Message(head + length + b"\r\n" + body, self.name, self._method)


class _Fillable:
    def __init__(self, draft: _Draft) -> None:
        self.name = draft.name
        self._draft = draft
        self._line, self._fields = Template(draft.line, URL), Template(draft.fields)
        text = body_text(draft.body)
        self._body = Template(text, draft.media_type) if text else None

    def fill(self, row: Row) -> Message:
        body = self._body.fill(row) if self._body else self._draft.body or b""
        return self._draft.message(self._line.fill(row) + self._fields.fill(row), body)
