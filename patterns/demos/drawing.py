"""Renders state diagrams and sequence diagrams as Mermaid text."""

from typing import Final

from patterns import heartbeat, jobs, request_reply

_KINDS: Final = {request_reply.REQUEST: "request", request_reply.REPLY: "reply"}


class Sequence:
    """Records messages between participants as a Mermaid sequence diagram."""

    def __init__(self, *participants: str) -> None:
        self._lines = ["sequenceDiagram", *(f"    participant {name}" for name in participants)]

    def sent(self, source: str, target: str, message: bytes | str, more: str = "") -> None:
        """Draw a delivered message as an arrow in the sequence diagram. Binary frames get a readable label.
        """
        self._lines.append(f"    {source}->>{target}: {_text(message, more)}")

    def lost(self, source: str, target: str, message: bytes | str, more: str = "") -> None:
        self._lines.append(f"    {source}-x{target}: {_text(message, more)} (lost)")

    def note(self, who: str, text: str) -> None:
        self._lines.append(f"    Note over {who}: {text}")

    def mermaid(self) -> str:
        return "\n".join(self._lines)


def _text(message: bytes | str, more: str) -> str:
    words = message if isinstance(message, str) else describe(message)
    return f"{words}, {more}" if more else words


def describe(frame: bytes) -> str:
    """Return a readable description of a request/reply, heartbeat or job frame."""
    match frame[0]:
        case request_reply.SIGNATURE:
            _, _, kind, _, request_id, _ = request_reply.HEADER.unpack_from(frame)
            body = frame[request_reply.HEADER_BYTES :].decode()
            return f"{_KINDS[kind]} {request_id} {body!r}"
        case heartbeat.SIGNATURE:
            beat = heartbeat.parse(frame)
            return f"heartbeat {beat.sequence}, process start {beat.incarnation}"
        case jobs.SIGNATURE:
            *_, epoch, incarnation, number = jobs.HEADER.unpack_from(frame)
            body = frame[jobs.HEADER_BYTES :].decode()
            return f"job {body!r} as number {number}, dispatcher start {epoch}, worker start {incarnation}"
    raise ValueError(f"unknown frame signature: {frame[:4].hex()}")
