"""What an answer must be to count as a success: `status=200`, `body~OK`.

What lives here: reading expectations, and judging answers by them. A body is searched as it passes, so that
none is kept. What must not: connections (http_connections), counting.
"""

import re
from collections.abc import Container, Sequence
from typing import Final

from msgspec import Struct

from loadgen.plan import PlanError

_STATUS: Final = re.compile(r"\s*status\s*==?\s*([1-5][\dx]{2}(?:\s*[,|]\s*[1-5][\dx]{2})*)\s*", re.I)
_BODY: Final = re.compile(r"\s*body\s*(!?)~\s*(.+)", re.I | re.S)


class Unexpected(Exception):
    """An answer's body is not as it must be."""


class Expected(Struct, frozen=True):
    statuses: frozenset[int] = frozenset(range(400))
    present: tuple[bytes, ...] = ()
    absent: tuple[bytes, ...] = ()

    @property
    def texts(self) -> tuple[bytes, ...]:
        """What bodies are searched for."""
        return self.present + self.absent

    def body_fault(self, found: Container[bytes]) -> str:
        """What is wrong with a body in which these texts were found; empty if nothing is."""
        for text in self.present:
            if text not in found:
                return f"the body does not contain {text.decode(errors='replace')!r}"
        for text in self.absent:
            if text in found:
                return f"the body contains {text.decode(errors='replace')!r}"
        return ""


def parse_expected(texts: Sequence[str]) -> Expected:
    """Any of the statuses will do; all that is said of the body must hold. PlanError if one is none."""
    statuses: set[int] = set()
    present: list[bytes] = []
    absent: list[bytes] = []
    for text in texts:
        if match := _STATUS.fullmatch(text):
            pattern = "|".join(re.findall(r"\w+", match[1])).lower().replace("x", ".")
            statuses.update(status for status in range(100, 600) if re.fullmatch(pattern, str(status)))
        elif match := _BODY.fullmatch(text):
            (absent if match[1] else present).append(match[2].encode(errors="surrogateescape"))
        else:
            raise PlanError(
                f"--expect must look like status=200, status=2xx,404, body~TEXT or body!~TEXT, got {text!r}"
            )
    return Expected(frozenset(statuses) or Expected().statuses, tuple(present), tuple(absent))


class Search:
    """Which of some texts are in one body, however it is cut into parts."""

    def __init__(self, texts: Sequence[bytes]) -> None:
        self.found: set[bytes] = set()
        self._texts = texts
        self._tail = b""
        self._tail_bytes = max(map(len, texts))

    def feed(self, part: bytes) -> None:
        data = self._tail + part
        self.found.update(text for text in self._texts if text in data)
        self._tail = data[-self._tail_bytes :]
