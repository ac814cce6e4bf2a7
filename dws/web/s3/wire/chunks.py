"""A decoder for `aws-chunked` bodies: sized chunks with optional signatures, then an optional trailer.

Decoding uses constant memory, regardless of how the input is split or what size a chunk declares. Bytes are
therefore returned before their signature is checked, and are unverified until `end` returns.
"""

import re
from hashlib import sha256
from typing import Final

from dws.protocol.limits import KIB
from dws.web.s3.wire.errors import S3Error
from dws.web.s3.wire.signatures import SignatureChain

#: The maximum size of a chunk header, and of the trailer.
_TEXT_MAX_BYTES: Final = 4 * KIB
_HEAD: Final = re.compile(rb"([0-9a-fA-F]{1,16})(?:;chunk-signature=(\w*))?\r\n")


class ChunkDecoder:
    """Decodes an `aws-chunked` body and verifies chunk signatures, if `chain` is given. Raises S3Error."""

    def __init__(self, chain: SignatureChain | None) -> None:
        self._chain = chain
        self._text = b""
        self._left_bytes = 0
        self._is_in_chunk = False
        self._is_in_trailer = False
        self._signature = ""
        self._hash = sha256()

    def feed(self, data: bytes) -> bytes:
        view, at, parts = memoryview(data), 0, []
        while at < len(data):
            if self._left_bytes:
                parts.append(part := view[at : at + self._left_bytes])
                at += len(part)
                self._left_bytes -= len(part)
                if self._chain is not None:
                    self._hash.update(part)
                continue
            end = data.find(b"\n", at) + 1 or len(data)
            self._text += data[at:end]
            at = end
            if len(self._text) > _TEXT_MAX_BYTES:
                raise _misframed()
            if self._text.endswith(b"\n") and not self._is_in_trailer:
                line, self._text = self._text, b""
                self._take_line(line)
        return b"".join(parts)

    def end(self) -> dict[str, str]:
        """Check that the body is complete, and return the trailer fields."""
        if not self._is_in_trailer:
            raise S3Error("IncompleteBody", "the body ends before its last chunk")
        # minio-go ends some of these lines with LF alone, and leaves empty ones between them.
        lines = [line.decode("latin-1").partition(":") for line in self._text.splitlines() if line]
        fields = {name.strip().lower(): value.strip() for name, _, value in lines}
        signature = fields.pop("x-amz-trailer-signature", "")
        if self._chain is not None and fields:
            signed = "".join(f"{name}:{value}\n" for name, value in fields.items())
            self._chain.check_trailer(sha256(signed.encode()).hexdigest(), signature)
        return fields

    def _take_line(self, line: bytes) -> None:
        if self._is_in_chunk:
            if line != b"\r\n":
                raise _misframed()
            self._end_chunk()
            return
        if (head := _HEAD.fullmatch(line)) is None:
            raise _misframed()
        self._left_bytes, self._signature = int(head[1], 16), (head[2] or b"").decode()
        self._is_in_chunk = True
        if not self._left_bytes:
            self._end_chunk()
            self._is_in_trailer = True

    def _end_chunk(self) -> None:
        self._is_in_chunk = False
        if self._chain is not None:
            self._chain.check_chunk(self._hash.hexdigest(), self._signature)
            self._hash = sha256()


def _misframed() -> S3Error:
    return S3Error("IncompleteBody", "invalid aws-chunked encoding, or a chunk has the wrong declared size")
