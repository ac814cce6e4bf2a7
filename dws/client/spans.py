"""Server-side copy: builds a new page from byte ranges of stored pages, which the client never downloads."""

from collections.abc import Iterator, Mapping, Sequence
from itertools import islice
from typing import Final

from dws.protocol.limits import ASSEMBLE_MAX_PARTS, INLINE_MAX_BYTES
from dws.protocol.messages import Assembled, AssemblePart, Span
from dws.protocol.names import MULTIPART_PARTS

#: The most parts of a multipart upload that the balancer is told about, to find the servers that hold them.
_SAMPLE_PARTS: Final = 100


class SpanSource:
    """The content of a new page, given as byte ranges (spans) of pages that are already stored."""

    rereadable = True

    def __init__(self, spans: Sequence[Span]) -> None:
        self.spans = tuple(spans)
        self.size = sum(span.size for span in spans)

    @property
    def has_parts(self) -> bool:
        """True if the page is made of the parts of a multipart upload."""
        return all(span.name.startswith(MULTIPART_PARTS) for span in self.spans)

    @property
    def origins(self) -> list[tuple[str, int]]:
        """The (name, version) of source pages whose files can be reused: a sample of the parts of a
        multipart upload, or the source of what may be a copy of one whole page."""
        spans, first = self.spans, self.spans[0]
        if self.has_parts:
            return [(span.name, span.version) for span in spans[:: -(-len(spans) // _SAMPLE_PARTS)]]
        may_share = len(spans) == 1 and not first.start and first.end > INLINE_MAX_BYTES
        return [(first.name, first.version)] if may_share else []


class SpanOutbox:
    """The request queue of a server-side copy: tells a web server which stored byte ranges to concatenate.

    `sources` maps each new page's index in the batch to its byte ranges.
    """

    def __init__(self, sources: Mapping[int, SpanSource]) -> None:
        self.bytes_done = 0
        self.digests: dict[int, bytes] = {}
        self.is_asked = False
        """True while a server-side copy request is in flight. Only one is in flight at a time."""
        self._unsent = _parts(sources)
        self._before_bytes = 0
        self.parts = list(islice(self._unsent, ASSEMBLE_MAX_PARTS))
        """The byte ranges that the server is to copy next. Empty once it has copied all ranges."""
        self.copied: list[AssemblePart] = []
        """The byte ranges of the last request that the server has finished."""

    def record_progress(self, answer: Assembled) -> None:
        self.bytes_done = self._before_bytes + answer.done_bytes
        if answer.digests:
            self.digests.update(answer.digests)
            self._before_bytes = self.bytes_done
            self.copied, self.parts = self.parts, list(islice(self._unsent, ASSEMBLE_MAX_PARTS))


def _parts(sources: Mapping[int, SpanSource]) -> Iterator[AssemblePart]:
    for page, source in sources.items():
        offset = 0
        for span in source.spans:
            yield AssemblePart(page, offset, span, alone=len(source.spans) == 1)
            offset += span.size
