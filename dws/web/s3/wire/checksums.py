"""Verification of a request body against its declared size, SHA-256, Content-MD5 and x-amz-checksum-*.

Every declared value is verified, or the request is rejected. No hash is computed twice.
"""

import re
from base64 import b64decode, b64encode
from collections.abc import Mapping
from hashlib import sha256
from typing import Final, Protocol

from dws.protocol.limits import KIB, PAGE_MAX_BYTES
from dws.protocol.s3 import ALGORITHMS, CHECKSUM_PREFIX, Hash
from dws.web.s3.wire import xml
from dws.web.s3.wire.errors import S3Error
from dws.web.s3.wire.signatures import PAYLOAD_FIELD, UNSIGNED_PAYLOAD, SignatureChain
from patterns.pieces import Chunk

CHECKSUM_ALGORITHM: Final = f"{CHECKSUM_PREFIX}algorithm"
SDK_ALGORITHM: Final = "x-amz-sdk-checksum-algorithm"
CHECKSUM_TYPE: Final = f"{CHECKSUM_PREFIX}type"
#: A checksum of the parts' checksums, which ends with `-COUNT`, and a checksum of the content.
COMPOSITE: Final = "COMPOSITE"
FULL_OBJECT: Final = "FULL_OBJECT"
#: Headers that have the checksum prefix but carry no checksum.
_OPTIONS: Final = frozenset({CHECKSUM_ALGORITHM, CHECKSUM_TYPE, f"{CHECKSUM_PREFIX}mode"})
_SIGNED_CHUNKS: Final = ("STREAMING-AWS4-HMAC-SHA256-PAYLOAD", "STREAMING-AWS4-HMAC-SHA256-PAYLOAD-TRAILER")
_UNSIGNED_CHUNKS: Final = "STREAMING-UNSIGNED-PAYLOAD-TRAILER"
_DECODED_LENGTH: Final = "x-amz-decoded-content-length"
_SHA256: Final = re.compile(r"[0-9a-fA-F]{64}")

#: The maximum size of a chunk header, and of the trailer.
_TEXT_MAX_BYTES: Final = 4 * KIB
_HEAD: Final = re.compile(rb"([0-9a-fA-F]{1,16})(?:;chunk-signature=(\w*))?\r\n")


class ChunkDecoder:
    """Decodes an `aws-chunked` body and verifies chunk signatures, if `chain` is given. Raises S3Error.

    Decoding uses constant memory, regardless of how the input is split or what size a chunk declares. Bytes
    are therefore returned before their signature is checked, and are unverified until `end` returns.
    """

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


class BodyDecoder(Protocol):
    """Removes the framing from a request body. Both methods raise S3Error."""

    def feed(self, data: bytes, /) -> bytes: ...
    def end(self) -> Mapping[str, str]:
        """Check that the body is complete, and return its trailer fields."""


def checksum_fields(fields: Mapping[str, str]) -> list[str]:
    """Return the names of the x-amz-checksum-* headers that carry a checksum."""
    return [name for name in fields if name.startswith(CHECKSUM_PREFIX) and name not in _OPTIONS]


def digest_of(field: str, data: bytes) -> bytes:
    """Return the digest of `data`, using the algorithm in a header name such as x-amz-checksum-crc32."""
    computed = new_hash(field)
    computed.update(data)
    return computed.digest()


def asked_checksum(headers: Mapping[str, str], option: str = CHECKSUM_ALGORITHM) -> str:
    """Return the checksum header that the header `option` asks for, or "". Raises S3Error."""
    if not (algorithm := headers.get(option, "").lower()):
        return ""
    if algorithm not in ALGORITHMS:
        raise _unsupported(algorithm[:40])
    return CHECKSUM_PREFIX + algorithm


def typed_checksums(checksums: dict[str, str]) -> dict[str, str]:
    """Return an object's checksum headers together with their x-amz-checksum-type."""
    is_composite = any("-" in value for value in checksums.values())
    return checksums | {CHECKSUM_TYPE: COMPOSITE if is_composite else FULL_OBJECT} if checksums else {}


def checksum_xml(headers: Mapping[str, str]) -> str:
    """Return the XML elements that correspond to x-amz-checksum-* headers, such as ChecksumCRC32."""
    words = {name.removeprefix(CHECKSUM_PREFIX): value for name, value in headers.items()}
    cases = {word: word.upper() if word in ALGORITHMS else word.capitalize() for word in words}
    return xml.fields(**{f"Checksum{cases[word]}": value for word, value in words.items()})


def new_hash(field: str) -> Hash:
    """Return a hash object for the algorithm in a header name. Raises S3Error."""
    algorithm = field.rpartition("-")[2]
    if algorithm not in ALGORITHMS:
        raise _unsupported(field)
    return ALGORITHMS[algorithm]()


def _unsupported(checksum: str) -> S3Error:
    return S3Error("InvalidRequest", f"unsupported checksum {checksum}; supported: {', '.join(ALGORITHMS)}")


class BodyCheck:
    """Decodes and verifies one S3 request body, raising S3Error as soon as a mismatch is detected.

    `payload` is the signed x-amz-content-sha256 value, and `chain` verifies chunk signatures. `is_object` is
    False for CompleteMultipartUpload, where x-amz-checksum-* describes the whole object, not the body.
    `decoder` is given for a body that is not framed as `payload` says, but as a form.
    """

    def __init__(
        self, fields: Mapping[str, str], payload: str, chain: SignatureChain | None, *,
        is_object: bool = True, decoder: BodyDecoder | None = None,
    ) -> None:  # fmt: skip
        self.decoded_bytes = 0
        self._hashes = {"md5": ALGORITHMS["md5"]()}
        self._expected: list[tuple[str, Hash, bytes]] = []
        self._decoder = decoder
        if payload in _SIGNED_CHUNKS:
            self._decoder = ChunkDecoder(chain)
        elif payload == _UNSIGNED_CHUNKS or (payload == UNSIGNED_PAYLOAD and _DECODED_LENGTH in fields):
            self._decoder = decoder or ChunkDecoder(None)
        elif _SHA256.fullmatch(payload):
            self._expected.append((PAYLOAD_FIELD, self._hash("sha256"), bytes.fromhex(payload)))
        elif payload != UNSIGNED_PAYLOAD:
            raise S3Error("InvalidArgument", f"{PAYLOAD_FIELD} must be a SHA-256 or a supported payload type")
        self.size = _size(fields, "content-length" if self._decoder is None else _DECODED_LENGTH)
        """The body size without aws-chunked framing, or -1 if the client did not declare it."""
        if "content-md5" in fields:
            self._expect("content-md5", fields["content-md5"])
        in_head = checksum_fields(fields) if is_object else []
        for name in in_head:
            self._expect(name, fields[name])
        self._in_trailer = fields.get("x-amz-trailer", "").lower().replace(",", " ").split()
        self._checksums = {name: self._hash(name) for name in (in_head + self._in_trailer)[:1]}
        for name in self._in_trailer:
            self._hash(name)

    @property
    def md5(self) -> bytes:
        return self._hashes["md5"].digest()

    @property
    def checksums(self) -> dict[str, str]:
        """The computed values of the request's first x-amz-checksum-* header, and of any added one."""
        return {name: b64encode(each.digest()).decode() for name, each in self._checksums.items()}

    def also_compute(self, name: str) -> None:
        """Add a checksum to `checksums`, even if the client sent none. Call this before reading the body."""
        self._checksums[name] = self._hash(name)

    def feed(self, data: Chunk) -> Chunk:
        """Hash body data and return it without aws-chunked framing. It is verified only at the body's end."""
        if self._decoder is not None:
            data = self._decoder.feed(bytes(data))
        self.decoded_bytes += len(data)
        if 0 <= self.size < self.decoded_bytes:
            raise S3Error("IncompleteBody", f"the body is longer than the declared {self.size:,} bytes")
        for each in self._hashes.values():
            each.update(data)
        return data

    def end(self) -> None:
        trailer = self._decoder.end() if self._decoder is not None else {}
        if self.decoded_bytes < self.size:
            text = f"the body has only {self.decoded_bytes:,} of the declared {self.size:,} bytes"
            raise S3Error("IncompleteBody", text)
        if trailer.keys() != set(self._in_trailer):
            raise S3Error("MalformedTrailerError", "the trailer fields do not match the x-amz-trailer header")
        for name, value in trailer.items():
            self._expect(name, value)
        for name, computed, digest in self._expected:
            if computed.digest() != digest:
                code = "XAmzContentSHA256Mismatch" if name == PAYLOAD_FIELD else "BadDigest"
                raise S3Error(code, f"the body does not match its {name}")

    def _hash(self, field: str) -> Hash:
        algorithm = field.rpartition("-")[2]
        if algorithm not in self._hashes:
            self._hashes[algorithm] = new_hash(field)
        return self._hashes[algorithm]

    def _expect(self, field: str, value: str) -> None:
        computed = self._hash(field)
        try:
            digest = b64decode(value, validate=True)
        except ValueError:
            digest = b""
        if len(digest) != computed.digest_size:
            code = "InvalidDigest" if field == "content-md5" else "InvalidRequest"
            raise S3Error(code, f"{field} must be {computed.digest_size} bytes in Base64")
        self._expected.append((field, computed, digest))


def _size(fields: Mapping[str, str], name: str) -> int:
    if (text := fields.get(name)) is None:
        return -1
    if not (text.isdecimal() and len(text) <= 20):
        raise S3Error("InvalidArgument", f"{name} must be a non-negative integer")
    if int(text) > PAGE_MAX_BYTES:
        raise S3Error("EntityTooLarge", f"the object is too large (limit: {PAGE_MAX_BYTES:,} bytes)")
    return int(text)
