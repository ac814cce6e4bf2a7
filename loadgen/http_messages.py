"""The bytes of requests to any HTTP server, request by request.

What lives here: fields that every request has, and whose turn it is. Without rows a request is made once,
with rows each time anew. What must not: reading what people give (http_requests), connections.
"""

from collections.abc import Iterable, Iterator

from msgspec import Struct

from loadgen.credentials import masked
from loadgen.http_requests import HttpRequests, body_text
from loadgen.templates import URL, Row, Template, media_type_of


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
