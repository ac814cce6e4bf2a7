"""Pages of a put that are made of spans of stored pages: none of their bytes pass through the client.

What lives here: how spans are cut into Assemble messages, one under way at a time, and what the answers have
told. What must not: where they are sent, and what a refusal means (upload.py).
"""

from collections.abc import Iterator, Mapping, Sequence
from itertools import islice

from dws.limits import ASSEMBLE_MAX_PARTS, INLINE_MAX_BYTES
from dws.messages import Assembled, AssemblePart, Span


class SpanSource:
    """What a PutItem has in place of a source of bytes."""

    rereadable = True

    def __init__(self, spans: Sequence[Span]) -> None:
        self.spans = tuple(spans)
        self.size = sum(span.size for span in spans)

    @property
    def origin(self) -> tuple[str, int] | None:
        """The page whose file the new one may share, if the span is all of it."""
        first = self.spans[0]
        may_share = len(self.spans) == 1 and not first.start and first.end > INLINE_MAX_BYTES
        return (first.name, first.version) if may_share else None


class SpanOutbox:
    """The spans of one attempt to put a batch. sources: by the index of their page."""

    def __init__(self, sources: Mapping[int, SpanSource]) -> None:
        self.bytes_done = 0
        self.digests: dict[int, bytes] = {}
        self.is_asked = False
        """Whether an Assemble is on the way."""
        self._unsent = _parts(sources)
        self._before_bytes = 0
        self.parts = list(islice(self._unsent, ASSEMBLE_MAX_PARTS))
        """To be named until they are staged; none: all are."""

    def told(self, answer: Assembled) -> None:
        self.bytes_done = self._before_bytes + answer.done_bytes
        if answer.digests:
            self.digests.update(answer.digests)
            self._before_bytes = self.bytes_done
            self.parts = list(islice(self._unsent, ASSEMBLE_MAX_PARTS))


def _parts(sources: Mapping[int, SpanSource]) -> Iterator[AssemblePart]:
    for page, source in sources.items():
        offset = 0
        for span in source.spans:
            yield AssemblePart(page, offset, span, alone=len(source.spans) == 1)
            offset += span.size
